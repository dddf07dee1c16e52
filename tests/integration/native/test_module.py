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

SHOW = "from rocinante import native; print(native.in_use, native.fallback_reason)"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Provides a minimal copy of the source tree, including the built C extension."""
    for name in ("__init__.py", "version.py"):
        (tmp_path / "rocinante").mkdir(exist_ok=True)
        shutil.copy(ROOT / "rocinante" / name, tmp_path / "rocinante")
    shutil.copytree(ROOT / "rocinante" / "native", tmp_path / "rocinante" / "native")
    return tmp_path


def show(place: Path, wanted: str = "", program: str = SHOW) -> str:
    environment = {**os.environ, "PYTHONPATH": str(place), native.VARIABLE: wanted}
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=place, env=environment, capture_output=True, text=True, check=False
    )
    return done.stdout.strip() or done.stderr.strip().splitlines()[-1]


def test_a_module_of_other_sources_is_not_used(clone: Path) -> None:
    """The extension is outdated after `git pull`, until it is rebuilt."""
    assert show(clone) == "True"
    header = clone / "rocinante" / "native" / "index.h"
    header.write_text(header.read_text() + "\n")
    assert show(clone) == "False the extension is out of date: rebuild it with `make run`"
    assert "ImportError: rocinante.native: the extension is out of date" in show(clone, "yes")
    for source in [*header.parent.glob("*.[ch]")]:
        source.unlink()
    assert show(clone) == "True", "an installed package has no sources"


def test_it_can_be_left_out(clone: Path) -> None:
    assert show(clone, "no") == "False disabled by ROCINANTE_COMPILED=no"
    (module,) = (clone / "rocinante" / "native").glob("_compiled*.so")
    module.write_bytes(b"of another machine")
    assert show(clone).startswith("False ")
    module.unlink()
    assert "a C compiler" in show(clone)
