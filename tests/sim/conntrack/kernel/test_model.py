"""Compares the simulated kernel with the recorded output of a real kernel and, when run as root, with this host's
kernel."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tools import requires

from .__main__ import SCRIPTS, simulated, steps_of

ROOT = Path(__file__).parents[4]
DRAWN = 15


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_a_script(path: Path) -> None:
    script = path.read_text()
    assert simulated(steps_of(script)) == script


@pytest.mark.root
@requires("ip", "nft")
def test_a_real_kernel_does_the_same() -> None:
    command = ["unshare", "--net", sys.executable, "-m", "tests.sim.conntrack.kernel", "--seeds", str(DRAWN)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout[-8_000:] + done.stderr[-2_000:]
