#!/usr/bin/env bash
# uv.sh [PYTHON]: prints the path of uv, which installs and resolves the lock files. On first use, installs it into
# .deps with this interpreter (default: that of .venv).
set -euo pipefail
cd "$(dirname "$0")/.."
version=0.14.1
directory="$PWD/.deps/uv-$version"
if ! [ -x "$directory/bin/uv" ]; then
    rm -rf "$directory" "$directory.partial"
    "${1:-.venv/bin/python}" -m venv "$directory.partial"
    "$directory.partial/bin/python" -m pip --quiet --disable-pip-version-check install --no-deps "uv==$version" >&2
    mv "$directory.partial" "$directory" # uv is a relocatable binary
fi
echo "$directory/bin/uv"
