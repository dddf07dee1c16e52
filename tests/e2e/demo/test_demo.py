"""Runs `make demo` as an unprivileged user. tests/integration/agents/conntrack/test_gateways.py covers the scenarios
that require root."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.e2e.demo.balancers import CLIENTS
from tests.e2e.demo.loopback import ROOT

AS_NOBODY = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
READ_ANY_FILE = ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]
"""Capabilities needed if the checkout or the interpreter is in root's home directory."""


def unprivileged() -> list[str]:
    """Returns the command prefix that runs a program as a non-root user."""
    if os.geteuid() != 0:
        return []
    for prefix in (AS_NOBODY, AS_NOBODY + READ_ANY_FILE):
        probe = [*prefix, sys.executable, "-c", f"import rich; open({__file__!r}).close()"]
        if subprocess.run(probe, cwd=ROOT, capture_output=True, check=False).returncode == 0:
            return prefix
    pytest.skip("no other user can read this checkout")


def test_demo_without_root_shows_that_clients_keep_their_backend() -> None:
    with tempfile.TemporaryDirectory() as directory:  # Other users cannot access pytest's temporary directories.
        Path(directory).chmod(0o777)
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": directory, "HOME": directory}
        command = [*unprivileged(), sys.executable, "-m", "tests.e2e.demo"]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0, ""), done.stdout
        assert list(Path(directory).iterdir()) == []
    kept = [(int(some), int(total)) for some, total in re.findall(r"(\d+) of (\d+) kept", done.stdout)]
    assert [some < total for some, total in kept[:2]] == [True, True], "some clients must lose their backend without Rocinante"
    assert kept[2:] == [(CLIENTS // 2, CLIENTS // 2), (CLIENTS, CLIENTS)]
    assert "was open through lb1 died with it" in done.stdout
    assert "`sudo make demo` continues" in done.stdout
    assert max(map(len, done.stdout.splitlines())) <= 80
