"""Failover between three datacenters over links with a round trip of 80 ms and 1 % packet loss."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.namespaces import list_namespaces
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]


def test_three_sites_converge_after_lossy_failover(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.integration.links.lossy_sites", str(tmp_path)]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd=ROOT, text=True
    ) as scenario:
        try:
            output, _ = scenario.communicate()
        finally:
            scenario.terminate()  # unlike SIGKILL, this lets it remove its namespaces
    assert scenario.returncode == 0, output
    assert list_namespaces(scenario.pid) == []
