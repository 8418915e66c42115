"""A new table stays out of `public`, and a database never gets a second one unnoticed."""

import secrets

import pytest

from buquet import StoreAccessDenied, StoreMisconfigured, connect
from buquet.cli.doctor.store_checks import check_privacy
from buquet.store.postgres.table import CREATE_TABLE
from buquet.testing.conformance import at_once

TABLES = "SELECT string_agg(schemaname, ' ' ORDER BY 1) FROM pg_tables WHERE tablename = 'buquet'"
ANON_MAY_READ = """SELECT has_schema_privilege('anon', relnamespace, 'USAGE')
    AND has_table_privilege('anon', oid, 'SELECT') FROM pg_class WHERE relname = 'buquet'"""


@pytest.fixture(scope="module", autouse=True)
def _anonymous_role(postgres):
    postgres.run(postgres.url(), "CREATE ROLE anon")


@pytest.fixture
def modest_url(postgres, url):
    """The URL of a role that may create tables in `public`, but no schemas."""
    role = f"role_{secrets.token_hex(4)}"
    postgres.run(url, f"CREATE ROLE {role} LOGIN PASSWORD 'x'")
    postgres.run(url, f"GRANT CREATE ON SCHEMA public TO {role}")
    return url.replace("postgres@", f"{role}:x@")


def submit(url, input=None):
    with connect(url) as queue:
        return queue.submit("mail", input)


def inputs(url):
    with connect(url) as queue:
        return sorted(task.input for task in queue.list())


def privacy(url):
    with connect(url) as queue:
        [finding] = check_privacy(queue)
    return finding


@pytest.mark.parametrize(("creator", "schema"), [("url", "buquet_queue"), ("modest_url", "public")])
@pytest.mark.parametrize("reader", ["anon", "PUBLIC"])
def test_default_grants_do_not_expose_a_new_queue(request, postgres, url, creator, schema, reader):
    creators_url = request.getfixturevalue(creator)
    grant = f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO {reader}"
    postgres.run(creators_url, grant)

    submit(creators_url, 1)

    assert (postgres.run(url, TABLES), postgres.run(url, ANON_MAY_READ)) == (schema, "f")
    assert (inputs(creators_url), privacy(creators_url).level) == ([1], "ok")


@pytest.mark.parametrize("reader", ["anon", "PUBLIC"])
@pytest.mark.parametrize("names", ["buquet", "tasks", "buquet, tasks"])
def test_an_existing_table_stays_and_doctor_says_how_to_hide_it(postgres, url, reader, names):
    postgres.run(url, CREATE_TABLE.format(table="buquet"))
    postgres.run(url, f"CREATE VIEW tasks AS TABLE buquet; GRANT SELECT ON {names} TO {reader}")
    submit(url, 1)

    finding = privacy(url)
    postgres.run(url, finding.text.partition("Run: ")[2])

    assert (finding.level, privacy(url).level) == ("fail", "ok")
    assert (postgres.run(url, TABLES), inputs(url)) == ("public", [1])


def test_a_role_without_access_to_the_schema_creates_no_second_queue(postgres, url, modest_url):
    submit(url)

    for use in (submit, inputs):
        with pytest.raises(StoreAccessDenied, match="schema buquet_queue"):
            use(modest_url)
    assert postgres.run(url, TABLES) == "buquet_queue"


def test_roles_that_would_choose_different_schemas_create_one_table(postgres, url, modest_url):
    def submit_as_either_role(number):
        try:
            return submit([url, modest_url][number % 2], number).input
        except StoreAccessDenied:
            return None

    for _ in range(10):
        stored = [each for each in at_once(submit_as_either_role, threads=4) if each is not None]

        assert inputs(url) == sorted(stored)
        postgres.run(url, f"DROP TABLE {postgres.run(url, TABLES)}.buquet")


def test_a_process_follows_a_table_that_is_recreated_in_the_other_schema(postgres, url):
    postgres.run(url, CREATE_TABLE.format(table="buquet"))
    with connect(url) as queue:
        queue.submit("mail", 1)
        postgres.run(url, "DROP TABLE buquet")
        submit(url, 2)

        queue.submit("mail", 3)

    assert inputs(url) == [2, 3]


@pytest.mark.parametrize("schema", ["public", "buquet_queue"])
def test_a_url_may_name_either_schema_but_only_that_of_the_queue(url, schema):
    other = "buquet_queue" if schema == "public" else "public"
    submit(f"{url}?table={schema}.buquet", 1)

    with pytest.raises(StoreMisconfigured, match=rf"Use \?table={schema}\.buquet"):
        submit(f"{url}?table={other}.buquet", 2)
    assert inputs(url) == [1]


def test_two_tables_are_refused_until_the_url_names_one(postgres, url):
    submit(url, 1)
    postgres.run(url, CREATE_TABLE.format(table="public.buquet"))  # as 0.13 or a restore would

    with pytest.raises(StoreMisconfigured, match="two queues"):
        submit(url, 2)
    assert inputs(f"{url}?table=buquet_queue.buquet") == [1]


def test_an_app_with_its_own_search_path_has_its_own_queue(postgres, url):
    postgres.run(url, "CREATE SCHEMA blog")
    blogs_url = f"{url}?options=-csearch_path=blog"

    submit(url, 1)
    submit(blogs_url, 2)

    assert (inputs(url), inputs(blogs_url)) == ([1], [2])


@pytest.mark.parametrize("has_own_schema", [False, True])
@pytest.mark.parametrize(
    "lockdown", ["REVOKE ALL ON SCHEMA public FROM PUBLIC", "DROP SCHEMA public"]
)
def test_a_role_that_cannot_use_public_finds_the_queue(
    postgres, url, modest_url, lockdown, has_own_schema
):
    role = modest_url.partition("//")[2].partition(":")[0]
    submit(url, 1)
    postgres.run(url, f"REVOKE ALL ON SCHEMA public FROM {role}; {lockdown}")
    if has_own_schema:
        postgres.run(url, f"CREATE SCHEMA AUTHORIZATION {role}")
    with pytest.raises(StoreAccessDenied):
        inputs(modest_url)
    postgres.run(url, f"GRANT USAGE ON SCHEMA buquet_queue TO {role}")
    postgres.run(url, f"GRANT SELECT, INSERT, UPDATE, DELETE ON buquet_queue.buquet TO {role}")

    submit(modest_url, 2)

    assert (inputs(modest_url), postgres.run(url, TABLES)) == ([1, 2], "buquet_queue")


@pytest.mark.parametrize("schema", ["public", "Jobs"])
def test_a_queue_in_a_schema_that_the_role_cannot_use_is_not_taken_for_empty(
    postgres, url, modest_url, schema
):
    role = modest_url.partition("//")[2].partition(":")[0]
    postgres.run(url, f'CREATE SCHEMA IF NOT EXISTS "{schema}"; CREATE SCHEMA AUTHORIZATION {role}')
    postgres.run(url, CREATE_TABLE.format(table=f'"{schema}".buquet'))
    postgres.run(url, f"REVOKE ALL ON SCHEMA public FROM PUBLIC, {role}")
    postgres.run(url, f"""ALTER ROLE {role} SET search_path = "$user", "Jobs", PUBLIC""")

    for use in (submit, inputs):
        with pytest.raises(StoreAccessDenied, match=f"schema {schema}"):
            use(modest_url)


def test_a_database_without_public_gets_a_queue_in_its_own_schema(postgres, url):
    postgres.run(url, "DROP SCHEMA public")

    submit(url, 1)

    assert (inputs(url), postgres.run(url, TABLES)) == ([1], "buquet_queue")
