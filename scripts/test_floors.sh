#!/usr/bin/env bash
# Tests the integrations with the oldest frameworks that the extras in pyproject.toml allow.
# Its arguments are options for pytest. Run it through `make test-floors`.
set -euo pipefail
cd "$(dirname "$0")/.."
folder=.matrix/floors

# The long tests in which our code meets a framework's internals.
long_tests=(
    tests/contrib/celery/processes/test_{at_most_once,beat_commands,django_site}.py
    tests/contrib/celery/processes/test_{same_as_celery,worker}.py
    tests/contrib/django/test_{connections,hooks}.py
    tests/contrib/{test_alembic.py,sqlalchemy}
    tests/store/postgres/test_{notifications,store}.py
)

uv() { .venv/bin/uv --quiet "$@"; }

install() {
    uv venv --allow-existing --python .venv/bin/python "$folder"
    uv pip compile --python "$folder" pyproject.toml --all-extras --no-deps --no-strip-extras \
        --resolution lowest-direct --no-header --no-annotate --output-file "$folder/lowest.txt" --upgrade
    grep -E '^(celery|django|flask|psycopg|sqlalchemy)(\[.*\])?==' "$folder/lowest.txt" |
        tee "$folder/floors.txt"

    # uv keeps the pins that it finds in its output file, as far as the floors allow.
    cp constraints.txt "$folder/pins.txt"
    # .venv has the package django-tasks, as a Wagtail site does, so this environment goes without.
    uv pip compile --python "$folder" pyproject.toml --all-extras --override "$folder/floors.txt" \
        --group test --group gil --group long --group celery-sites \
        --no-emit-package django-tasks --output-file "$folder/pins.txt"
    uv pip install --python "$folder" --exact --no-deps --requirement "$folder/pins.txt" --editable .
}

install
"$folder/bin/python" -m pytest tests/contrib --quiet -m 'not long or celery_sites' "$@"
# No framework takes part in talking to S3, so the cases on SeaweedFS would show nothing new.
"$folder/bin/python" -m pytest "${long_tests[@]}" --quiet -m 'long and not heavy' -k 'not seaweed' "$@"
