"""Runs `make demo` as an unprivileged user. tests/integration/agents/conntrack/test_gateways.py covers the scenarios
that require root."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.e2e.demo.balancers import CLIENTS
from tests.e2e.demo.loopback import ROOT

pytestmark = pytest.mark.slow

AS_NOBODY = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
READ_ANY_FILE = ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]
"""Capabilities needed if the checkout or the interpreter is in root's home directory."""


def unprivileged_prefix() -> list[str]:
    """Returns the command prefix that runs a program as a non-root user."""
    if os.geteuid() != 0:
        return []
    for prefix in (AS_NOBODY, AS_NOBODY + READ_ANY_FILE):
        probe = [*prefix, sys.executable, "-c", f"import rich; open({__file__!r}).close()"]
        if subprocess.run(probe, cwd=ROOT, capture_output=True, check=False).returncode == 0:
            return prefix
    pytest.skip("no other user can read this checkout")


def test_unprivileged_demo_shows_clients_keep_backend() -> None:
    with tempfile.TemporaryDirectory() as directory:  # Other users cannot access pytest's temporary directories.
        Path(directory).chmod(0o777)
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": directory, "HOME": directory}
        command = [*unprivileged_prefix(), sys.executable, "-m", "tests.e2e.demo"]
        process = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        assert (process.returncode, process.stderr) == (0, ""), process.stdout
        assert list(Path(directory).iterdir()) == []
    kept = [(int(count), int(total)) for count, total in re.findall(r"(\d+) of (\d+) kept", process.stdout)]
    assert [count < total for count, total in kept[:2]] == [True, True], (
        "some clients must lose their backend without Rocinante"
    )
    assert kept[2:] == [(CLIENTS // 2, CLIENTS // 2), (CLIENTS, CLIENTS)]
    assert "was open through lb1 died with it" in process.stdout
    assert "`sudo make demo` continues" in process.stdout
    assert max(map(len, process.stdout.splitlines())) <= 80
