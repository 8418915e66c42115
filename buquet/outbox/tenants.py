"""Notices that each tenant's schema has its own outbox table, although a relay reads only one."""

from buquet.outbox.table import ROW_OVERDUE_AFTER, TABLE_NAME, Table

_READABLE_TABLES_QUERY = f"""
SELECT nspname, quote_ident(nspname), pg_table_is_visible(pg_class.oid)
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE relname = '{TABLE_NAME}' AND relkind = 'r'
AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(pg_class.oid, 'SELECT')
"""  # noqa: S608 -- a constant

_LOCKED_TABLES_QUERY = f"""
SELECT quote_ident(nspname)
FROM pg_locks JOIN pg_class ON pg_class.oid = relation
JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE relname = '{TABLE_NAME}' AND mode = 'AccessExclusiveLock'
"""  # noqa: S608 -- a constant

_OWN_SEARCH_PATH_QUERY = """
SELECT 1 FROM pg_settings WHERE name = 'search_path'
AND (source IN ('client', 'user', 'database user') OR current_schema() = session_user)
"""
"""Finds a row if the URL or the role chooses the schema. Other schemas then belong to other apps.
A switch to a tenant changes the source to `session`."""

SEPARATE_APPS_ADVICE = (
    "This concerns only the tenants of one app. Separate apps must each keep their own outbox, so "
    "set their search_path in the database URL or the role instead."
)


def belongs_to_tenant(table: Table) -> bool:
    """Return whether this thread's queries seem to reach a tenant's table, not the shared one."""
    if table.schema and not table.is_translated():
        return False
    is_own_by_schema = _schemas_with_outbox(table)
    if not is_own_by_schema:
        return table.is_translated()
    if len(is_own_by_schema) == 1 or is_own_by_schema.get("public"):
        return False
    return table.is_translated() or not table.query_postgresql(_OWN_SEARCH_PATH_QUERY)


def describe_unread_rows(table: Table) -> str:
    """Return a message if the outbox of another PostgreSQL schema has overdue rows, or else ""."""
    created_before = table.now() - ROW_OVERDUE_AFTER
    is_waiting = f"error = '' AND created_at < '{created_before:%Y-%m-%d %H:%M:%S}'"
    others = [schema for schema, is_own in _schemas_with_outbox(table).items() if not is_own]
    if not others or table.query_postgresql(_OWN_SEARCH_PATH_QUERY):
        return ""
    # Reading a table would wait for the whole of a migration that has locked it.
    locked = {row[0] for row in table.query_postgresql(_LOCKED_TABLES_QUERY)}
    for schema in others:
        query = f"SELECT 1 FROM {schema}.{TABLE_NAME} WHERE {is_waiting} LIMIT 1"  # noqa: S608 -- quoted
        if schema not in locked and table.query_postgresql(query):
            return (
                f"Tasks are waiting in {schema}.{TABLE_NAME} of database {table.database!r}, but "
                f"this process doesn't read that table. {table.tenant_advice} "
                f"{SEPARATE_APPS_ADVICE}"
            )
    return ""


def _schemas_with_outbox(table: Table) -> dict[str, bool]:
    """Return the quoted names of PostgreSQL's schemas, and whether each one holds `table`."""
    return {
        quoted: name == table.schema if table.schema else is_visible
        for name, quoted, is_visible in table.query_postgresql(_READABLE_TABLES_QUERY)
    }
