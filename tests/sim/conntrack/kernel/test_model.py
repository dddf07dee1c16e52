"""Compares the simulated kernel with the recorded output of a real kernel and, when run as root, with this host's
kernel."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tools import requires

from .__main__ import SCRIPTS, parse_steps, run_on_simulated_kernel

ROOT = Path(__file__).parents[4]
GENERATED_SCRIPTS = 15


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_simulated_kernel_matches_recorded_real_kernel_output(path: Path) -> None:
    script = path.read_text()
    assert run_on_simulated_kernel(parse_steps(script)) == script


@pytest.mark.root
@requires("ip", "nft")
def test_model_matches_host_kernel() -> None:
    command = [
        "unshare",
        "--net",
        sys.executable,
        "-m",
        "tests.sim.conntrack.kernel",
        "--seeds",
        str(GENERATED_SCRIPTS),
    ]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stdout[-8_000:] + result.stderr[-2_000:]
