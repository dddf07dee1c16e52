"""Runs the tests for capturing on several interfaces that see the same packets, inside a network namespace."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.tools.netns.network import Network
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip")]


def test_several_interfaces() -> None:
    with Network() as network:
        network.lan("lan")
        host = network.host("sniffer", eth0=("lan", "10.1.0.1/24"))
        tests = Path(__file__).with_name("netns_interfaces.py")
        command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "--tb=short", str(tests)]
        done = subprocess.run(host.command(*command), capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout[-8_000:] + done.stderr[-2_000:]
