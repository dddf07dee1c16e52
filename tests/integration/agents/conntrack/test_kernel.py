"""Runs the `netns_*.py` tests against a real conntrack table, in a network namespace between a client and a server."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.tools.netns.topology import GatewayLab
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]


@pytest.mark.parametrize("test_file", ["netns_agent.py", "netns_extensions.py", "netns_addresses.py"])
def test_netns_suite_passes_with_real_kernel(tmp_path: Path, test_file: str) -> None:
    with GatewayLab(tmp_path) as lab:
        hosts = {f"ROCINANTE_TEST_{endpoint.name.upper()}": endpoint.namespace for endpoint in (lab.client, lab.server)}
        host = lab.network.add_host(
            "gateway", lan0=("lan", "10.1.0.1/24", "fd00:1::1/64"), wan0=("wan", "10.2.0.1/24", "fd00:2::1/64")
        )
        command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "--tb=short"]
        command.append(str(Path(__file__).with_name(test_file)))
        result = subprocess.run(
            host.wrap_command(*command),
            env=os.environ | hosts,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
    assert result.returncode == 0, result.stdout[-8_000:] + result.stderr[-2_000:]
