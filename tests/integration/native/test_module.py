"""A new process falls back to numpy if the C extension is missing, outdated or disabled."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from rocinante import native
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

STATUS_PROGRAM = "from rocinante import native; print(native.in_use, native.fallback_reason)"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Provides a minimal copy of the source tree, including the built C extension."""
    for name in ("__init__.py", "version.py"):
        (tmp_path / "rocinante").mkdir(exist_ok=True)
        shutil.copy(ROOT / "rocinante" / name, tmp_path / "rocinante")
    shutil.copytree(ROOT / "rocinante" / "native", tmp_path / "rocinante" / "native")
    return tmp_path


def run_status(directory: Path, setting: str = "", program: str = STATUS_PROGRAM) -> str:
    environment = {**os.environ, "PYTHONPATH": str(directory), native.ENV_VAR: setting}
    result = subprocess.run(
        [sys.executable, "-c", program], cwd=directory, env=environment, capture_output=True, text=True, check=False
    )
    return result.stdout.strip() or result.stderr.strip().splitlines()[-1]


def test_outdated_extension_is_not_used(clone: Path) -> None:
    """The extension is outdated after `git pull`, until it is rebuilt."""
    assert run_status(clone) == "True"
    header = clone / "rocinante" / "native" / "index.h"
    header.write_text(header.read_text() + "\n")
    assert run_status(clone) == "False the extension is out of date: rebuild it with `make run`"
    assert "ImportError: rocinante.native: the extension is out of date" in run_status(clone, "yes")
    for source in [*header.parent.glob("*.[ch]")]:
        source.unlink()
    assert run_status(clone) == "True", "an installed package has no sources"


def test_disabled_broken_or_missing_extension_falls_back(clone: Path) -> None:
    assert run_status(clone, "no") == "False disabled by ROCINANTE_COMPILED=no"
    (module,) = (clone / "rocinante" / "native").glob("_compiled*.so")
    module.write_bytes(b"of another machine")
    assert run_status(clone).startswith("False ")
    module.unlink()
    assert "a C compiler" in run_status(clone)
