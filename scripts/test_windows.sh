#!/usr/bin/env bash
# Runs tests/windows, with its arguments as options for pytest. Run it through `make test-windows`.
# It needs Debian's wine and wine64, and micromamba, and installs the rest in .matrix/wine.
set -euo pipefail
cd "$(dirname "$0")/.."
folder=$PWD/.matrix/wine

type wine wineserver micromamba >/dev/null

unset DISPLAY WAYLAND_DISPLAY PYTHONIOENCODING PYTHONDONTWRITEBYTECODE
export PYTHONUTF8=1 # the default of Python 3.15
export LC_ALL=C.UTF-8 # Wine reads the names of files in this encoding
export WINEPREFIX=$folder/prefix WINEDEBUG=-all
export WINEPATH="Z:$folder/python;Z:$folder/python/Library/bin"
# No downloads of Mono and Gecko, no menu entries, and no drivers, which slow down every `stat`.
export WINEDLLOVERRIDES='mscoree,mshtml,winemenubuilder.exe,winedevice.exe,plugplay.exe='

install() {
    rm -rf "$folder"/{ready,python,prefix,bytecode}
    # conda-forge has no 3.15 for Windows, so Wine runs a copy that is rewritten for 3.14.
    micromamba create --yes --quiet --prefix "$folder/python" --platform win-64 \
        --override-channels --channel conda-forge python=3.14
    # These two crash Wine 8. The modules `platform` and `shutil` can do without them.
    rm "$folder/python/DLLs/_wmi.pyd"
    echo 'import _winapi; del _winapi.CopyFile2' >"$folder/python/Lib/sitecustomize.py"
    # Wine 8 can't load the pydantic that later versions of typer need.
    printf '%s\n' 'typer==0.20.*' 'click==8.3.*' >"$folder/older.txt"
    grep -v '^\(typer\|click\)==' constraints.txt >"$folder/pins.txt"
    .venv/bin/uv --quiet pip install --python .venv --python-platform windows --python-version 3.14 \
        --target "$folder/python/Lib/site-packages" --constraint "$folder/pins.txt" \
        --requirement "$folder/tree/pyproject.toml" --override "$folder/older.txt" \
        django django-tasks flask flask-sqlalchemy hypothesis psutil pytest pytest-timeout
    winecfg -v win10 </dev/null &>/dev/null
    wineserver --wait
    touch "$folder/ready"
}

.venv/bin/python -m scripts.python314 "$folder/tree"
[[ $folder/ready -nt constraints.txt && $folder/ready -nt $0 ]] || install

# Wine's services would keep the pipes of its first process open, so that one has none.
trap 'wineserver --kill || true' EXIT
wineserver --persistent
wine cmd /c exit </dev/null &>/dev/null

WINE_PYTHON=$folder/python/python.exe WINE_TREE=$folder/tree \
    .venv/bin/python -m pytest tests/windows "$@"
