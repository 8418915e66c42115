"""Random programs that test one rule, in Django, Flask and SQLAlchemy.

Inside a transaction, your calls take effect in order at the commit. After a rollback, it's as if
you had never made them.

To run more programs than CI does, see `python -m tests.contrib.transactions --help`.
"""
