"""Tests how `make run` reacts to a host or an environment without the required Python."""

import os
import shutil
import subprocess

import pytest

from tests.support.tools import ROOT

OLD_PYTHON = """#!/bin/sh
case "$2" in *version_info*) exit 1 ;; esac
echo 3.11.2
"""


@pytest.mark.parametrize("has_environment", [False, True], ids=["fresh clone", "environment of an older Python"])
def test_missing_python_is_explained_in_one_line(tmp_path, has_environment):
    (tmp_path / "packaging").mkdir()
    for name in ("packaging/bootstrap.sh", ".python-version"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name in ("bin/python3", "bin/python3.15", *[".venv/bin/python"] * has_environment):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(OLD_PYTHON)
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    result = subprocess.run(
        [tmp_path / "packaging/bootstrap.sh", "run"], env=environment, capture_output=True, text=True
    )
    (message,) = result.stderr.splitlines()
    assert result.returncode == 1
    assert "needs Python 3.15" in message
    assert "uv python install 3.15" in message
