"""Runs the `netns_*.py` tests against a real conntrack table, in a network namespace between a client and a server."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.tools.netns.gateway import server, user
from rocinante.tools.netns.network import Network
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]


@pytest.mark.parametrize("tests", ["netns_agent.py", "netns_extensions.py", "netns_addresses.py"])
def test_with_a_kernel(tests: str) -> None:
    with Network() as network:
        network.lan("lan", "wan")
        hosts = {f"ROCINANTE_TEST_{each.name.upper()}": each.namespace for each in (user(network), server(network))}
        host = network.host(
            "gateway", lan0=("lan", "10.1.0.1/24", "fd00:1::1/64"), wan0=("wan", "10.2.0.1/24", "fd00:2::1/64")
        )
        command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "--tb=short"]
        command.append(str(Path(__file__).with_name(tests)))
        done = subprocess.run(
            host.command(*command), env=os.environ | hosts, capture_output=True, text=True, timeout=300, check=False
        )
    assert done.returncode == 0, done.stdout[-8_000:] + done.stderr[-2_000:]
