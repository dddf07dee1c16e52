"""Runs the tests for capturing on several interfaces that see the same packets, inside a network namespace."""

import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.tools.netns.network import NamespaceNetwork
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip")]


def test_multi_interface_capture_in_namespace() -> None:
    with NamespaceNetwork() as network:
        network.add_bridges("lan")
        host = network.add_host("sniffer", eth0=("lan", "10.1.0.1/24"))
        tests = Path(__file__).with_name("netns_interfaces.py")
        command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "--tb=short", str(tests)]
        result = subprocess.run(host.wrap_command(*command), capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stdout[-8_000:] + result.stderr[-2_000:]
