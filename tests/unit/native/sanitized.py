"""Implements `make sanitize`: builds the C extension with AddressSanitizer and UndefinedBehaviorSanitizer in a copy of
the tree.

It then runs the tests of the extension and of the code that uses it. An out-of-bounds read or write aborts the run and
reports its location in the C source."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from rocinante.native import ENV_VAR
from tests.support.tools import ROOT

TESTS: Final = (
    "tests/unit/native/test_batches.py",
    "tests/unit/native/test_checksum_module.py",
    "tests/unit/native/test_flow_objects.py",
    "tests/unit/native/test_flow_requests.py",
    "tests/unit/native/test_flow_rounds.py",
    "tests/unit/native/test_index.py",
    "tests/unit/agents/haproxy",
    "tests/unit/flows/test_columnar.py",
    "tests/integration/grpc/test_etcd_database.py",
    "tests/unit/state/test_flow_write_runs.py",
    "tests/unit/tables/test_rows.py",
    "tests/unit/state/test_flow_tables.py",
)
FLAGS: Final = "-fsanitize=address,undefined -fno-sanitize-recover=all -fno-omit-frame-pointer -g"


def main() -> int:
    compiler = os.environ.get("CC", "gcc")
    asan_lookup = subprocess.run([compiler, "-print-file-name=libasan.so"], capture_output=True, text=True, check=True)
    with tempfile.TemporaryDirectory(prefix="rocinante-sanitized-") as directory:
        tree_copy = Path(directory)
        for name in ("rocinante", "tests"):
            shutil.copytree(ROOT / name, tree_copy / name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
        for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, tree_copy)
        environment = {**os.environ, "PYTHONPATH": directory, ENV_VAR: "yes"}
        build_command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
        subprocess.run(build_command, cwd=tree_copy, env={**environment, "CFLAGS": FLAGS, "LDFLAGS": FLAGS}, check=True)
        environment |= {"LD_PRELOAD": asan_lookup.stdout.strip(), "ASAN_OPTIONS": "detect_leaks=0:abort_on_error=1"}
        test_command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *(sys.argv[1:] or TESTS)]
        return subprocess.run(test_command, cwd=tree_copy, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
