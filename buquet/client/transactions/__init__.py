"""The calls that wait for an app's transaction.

Inside a transaction, submits, cancels and changes to schedules take effect in order at the commit.
After a rollback, it's as if they had never been made. Each framework in `contrib` subclasses
`transaction.Transaction`, and passes a commit's calls to `commit.store_calls`.
"""
