#!/usr/bin/env bash
# Runs the tests that involve threads on free-threaded Python. Its arguments are options for pytest.
# It needs micromamba, and installs the rest in .matrix. Run it through `make test-free-threaded`.
set -euo pipefail
cd "$(dirname "$0")/.."
folder=$PWD/.matrix/free-threaded

tests=(
    tests/{concurrency,events,store,worker}
    tests/{test_free_threading,client/draining/test_loop,client/test_registry}.py
    tests/{contrib/test_sandbox,ledger/test_worker_records}.py
)

type micromamba >/dev/null

# conda-forge has no free-threaded 3.15, so this tests a copy that is rewritten for 3.14.
[[ -x $folder/python/bin/python ]] || micromamba create --yes --quiet --prefix "$folder/python" \
    --override-channels --channel conda-forge python=3.14 python-freethreading
.venv/bin/python -m scripts.python314 "$folder/tree"

# Several packages of the other groups have no free-threaded wheels.
uv=$PWD/.venv/bin/uv
cd "$folder/tree"
"$uv" --quiet venv --allow-existing --python ../python/bin/python ../venv
"$uv" --quiet pip install --python ../venv --constraint constraints.txt --group test --editable .

# With the GIL, every test would pass, and tests/test_free_threading.py would define none.
"$folder/venv/bin/python" -c 'import sys; assert not sys._is_gil_enabled()'
"$folder/venv/bin/python" -m pytest "${tests[@]}" --quiet \
    -m '(not long or free_threaded) and not python315' "$@"
