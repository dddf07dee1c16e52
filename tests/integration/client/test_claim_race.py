"""Eight processes race to claim the same flows while leaders are killed.

ROCINANTE_LIVES=all runs the full size: 100,000 flows and five kills.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from rocinante.client import Client
from tests.integration.client.claim_racer import TIMEOUT_S, make_columns
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

PORTS = range(1, 9)
"""Backend ports, one per racing process."""
FLOWS, KILLS = (100_000, 5) if os.environ.get("ROCINANTE_LIVES") == "all" else (4_000, 2)


def run_race(cluster: Cluster, directory: Path) -> None:
    with ExitStack() as stack:
        racers = []
        for port in PORTS:
            arguments = [",".join(cluster.endpoints()), port, FLOWS, KILLS, directory / f"{port}.npz"]
            command = [sys.executable, "-m", "tests.integration.client.claim_racer", *map(str, arguments)]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            racers.append(stack.enter_context(subprocess.Popen(command, cwd=Path(__file__).parents[3], **pipes)))
            stack.callback(racers[-1].kill)
        for _ in range(KILLS):
            assert [racer.stdout.readline() for racer in racers] == [b"ready\n"] * len(racers)
            leader = cluster.wait_leader()
            for racer in racers:
                racer.stdin.write(b"\n")
            assert [racer.stdout.readline() for racer in racers] == [b"racing\n"] * len(racers)
            cluster.kill(leader)
            for racer in racers:
                racer.stdin.write(b"\n")
            cluster.start(leader)
        assert [racer.wait(TIMEOUT_S) for racer in racers] == [0] * len(racers)


def test_racing_put_if_absent_has_one_winner_despite_leader_kills(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        cluster.wait_cluster_version(5)
        run_race(cluster, tmp_path)
        with Client(cluster.endpoints(), timeout_s=TIMEOUT_S) as client:
            assert client.flows.count().flows == FLOWS
            parts = np.array_split(np.arange(FLOWS), 4)
            stored = np.concatenate([client.flows.get_columns(make_columns(part))[1].backend_port for part in parts])
        cluster.wait_equal_digests()
    assert set(stored.tolist()) <= set(PORTS)
    for port in PORTS:
        with np.load(tmp_path / f"{port}.npz") as outcomes:
            assert (outcomes["winners"] == stored).all(), "every process learns the same winner"
            assert (outcomes["applied"] == (stored == port)).all(), "only the winner's claim is applied"
