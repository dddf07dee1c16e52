#!/usr/bin/env bash
# install-lock.sh PYTHON LOCK: installs exactly the packages of a lock file into this interpreter's environment.
#
# A lock file is complete, so nothing is resolved (--no-deps) and later releases have no effect. uv takes seconds where
# pip takes a minute. pip is the fallback if uv is unavailable or finds no packages (it ignores pip.conf).
set -euo pipefail
cd "$(dirname "$0")/.."
python=$1 lock=$2
if uv=$(packaging/uv.sh "$python") &&
    "$uv" pip install --quiet --no-config --python "$python" --compile-bytecode --no-deps --require-hashes --requirement "$lock"; then
    exit 0
fi
echo "uv could not install the packages of $lock; trying with pip" >&2
"$python" -m pip --quiet --disable-pip-version-check --no-input install --no-deps --require-hashes --requirement "$lock"
