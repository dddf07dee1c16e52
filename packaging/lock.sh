#!/usr/bin/env bash
# Resolves pyproject.toml into requirements.lock (runtime), requirements-dev.lock (tests) and one lock each for
# `make molecule`, `make docs` and `make mutate`, with versions and hashes for the Python of .python-version on
# Linux. Extra arguments are passed to `uv pip compile`, such as `--upgrade` or `--upgrade-package grpcio`.
set -euo pipefail
cd "$(dirname "$0")/.."
uv=$(packaging/uv.sh)
compile=("$uv" pip compile --quiet --universal --python-version "$(<.python-version)" --generate-hashes
    --no-emit-index-url --no-emit-find-links --no-header --group build pyproject.toml)
"${compile[@]}" --output-file requirements.lock "$@"
"${compile[@]}" --group dev --constraint requirements.lock --output-file requirements-dev.lock "$@"
"${compile[@]}" --group molecule --constraint requirements-dev.lock --output-file requirements-molecule.lock "$@"
"${compile[@]}" --group docs --constraint requirements-dev.lock --output-file requirements-docs.lock "$@"
"${compile[@]}" --group mutate --constraint requirements-dev.lock --output-file requirements-mutate.lock "$@"
# Linux is the only platform, so its marker is redundant.
sed -i "s/ ; sys_platform == 'linux'//; s/ and sys_platform == 'linux'//" requirements*.lock
.venv/bin/python -m tests.tools.check_lock
