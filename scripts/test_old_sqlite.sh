#!/usr/bin/env bash
# Tests the store on the oldest SQLite that buquet accepts. Its arguments are options for pytest.
# It needs micromamba and gcc. Run it through `make test-old-sqlite`.
set -euo pipefail
cd "$(dirname "$0")/.."
version=3.24
folder=$PWD/.matrix/sqlite-$version

type micromamba gcc >/dev/null

[[ -e $folder/lib/libsqlite3.so.0 ]] || micromamba create --yes --quiet --prefix "$folder" --no-deps \
    --override-channels --channel conda-forge "sqlite=$version"
# Python's module won't load without these newer functions, which buquet never calls.
printf 'int sqlite3_%s(void) { return 1; }\n' create_window_function serialize deserialize |
    gcc -shared -fPIC -x c - -o "$folder/stubs.so"
export LD_PRELOAD="$folder/lib/libsqlite3.so.0 $folder/stubs.so"

# A Python with a built-in SQLite would ignore the preloaded library.
.venv/bin/python -c "import sqlite3; assert sqlite3.sqlite_version.startswith('$version')"
.venv/bin/python -m pytest tests/store/{sqlite,test_conformance.py} --quiet -k sqlite -m 'not long' "$@"
