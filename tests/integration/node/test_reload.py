"""Tests configuration reloads: SIGHUP applies some options at run time and logs those that require a restart."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from dataclasses import fields, is_dataclass, replace
from pathlib import Path

import pytest

from rocinante.config import (
    ClusterConfig,
    Controller,
    Datacenter,
    LinkOptions,
    RotationMode,
    StorageEngine,
    StorageOptions,
    Timers,
)
from rocinante.config.model import IngressLimits, LogLevel, LogOptions, RestOptions, Rotation
from rocinante.config.parsers import META
from rocinante.server.daemon.reload import NEEDS_RESTART, plan
from rocinante.server.node.consensus.ticker import core_options
from tests.integration.node.helpers import FAST, log_size, wait_log
from tests.support.cluster import Cluster

BASE = ClusterConfig("test", (Controller("node1", "127.0.0.1", 35001, 8001),))

CASES = [
    # Each case: new configuration, applied keys, keys that require a restart.
    (replace(BASE, log=LogOptions(LogLevel.DEBUG)), ["log.level"], []),
    (replace(BASE, timers=Timers(election_ms=3_000)), ["timers.electionMs"], []),
    (replace(BASE, timers=Timers(request_timeout_ms=900)), ["timers.requestTimeoutMs"], []),
    (replace(BASE, timers=Timers(tick_ms=10)), [], ["timers.tickMs"]),
    (replace(BASE, rotation=Rotation(RotationMode.TRANSFER)), ["rotation.mode"], []),
    (replace(BASE, limits=IngressLimits(key_bytes=5_000_000)), ["limits.keyBytes"], []),
    (replace(BASE, storage=StorageOptions(compact_entries=300)), ["storage.compactEntries"], []),
    (replace(BASE, storage=StorageOptions(StorageEngine.MEMORY, keep_entries=9)),
                                                                    ["storage.keepEntries"], ["storage.engine"]),
    (replace(BASE, rest=RestOptions(allowed_hosts=("proxy",), threads=3)),
                                                                    ["rest.allowedHosts"], ["rest.threads"]),
    (replace(BASE, name="other", datacenter="dc2"),                      [], ["name", "datacenter"]),
    (replace(BASE, controllers=()), [], ["controllers"]),
    (replace(BASE, datacenters=(Datacenter("dc2", ("127.0.0.1:35009",)),), links=LinkOptions(60, 1_000, via="dc2")),
                                    ["datacenters", "links.holdSeconds", "links.bytesPerSecond", "links.via"], []),
    (replace(BASE, links=LinkOptions(verify_seconds=5)), ["links.verifySeconds"], []),
    # The tick stays at 20 ms, so the 25 ms election timeout and the heartbeat would both be one tick, which Raft
    # rejects.
    (replace(BASE, timers=Timers(tick_ms=5, heartbeat_ms=5, election_ms=25)),
                                        [], ["timers.tickMs", "timers.heartbeatMs", "timers.electionMs"]),
    (BASE, [], []),
]  # fmt: skip


@pytest.mark.parametrize(("wanted", "changed", "needs_restart"), CASES)
def test_each_option_is_named_by_its_key(wanted: ClusterConfig, changed: list[str], needs_restart: list[str]) -> None:
    planned = plan(BASE, wanted)
    assert [text.split()[0] for text in planned.changed] == changed
    assert [text.split()[0] for text in planned.needs_restart] == needs_restart
    assert planned.core == core_options(planned.running)
    again = plan(planned.running, wanted)
    assert again.changed == ()
    assert again.needs_restart == planned.needs_restart, "should be reported until the node restarts"


def test_what_needs_a_restart_are_options() -> None:
    keys = {"cleanupOnFailure"}
    for field in fields(ClusterConfig):
        section = getattr(BASE, field.name)
        keys |= (
            {f"{field.name}.{item.metadata[META].key}" for item in fields(section)}
            if is_dataclass(section)
            else {field.name}
        )
    assert keys >= NEEDS_RESTART


def test_a_running_cluster_takes_other_times_and_rotates(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        cluster.put(leader, "key", "before")
        cluster.options["timers"] = {**FAST, "electionMs": 400, "heartbeatMs": 40, "tickMs": 20}
        cluster.options["rotation"] = {"mode": "transfer", "minSeconds": 1, "maxSeconds": 1}
        cluster.options["log"] = {"level": "debug"}
        cluster.write_config(cluster.config)
        for number in cluster.running():
            offset = log_size(cluster, number)
            os.kill(cluster.pid(number), signal.SIGHUP)
            wait_log(cluster, number, "configuration reloaded: ", offset)
            wait_log(cluster, number, "these changes require a restart: timers.tickMs (10 -> 20)", offset)
            text = cluster.nodes[number].log.read_bytes()[offset:].decode()
            assert all(
                key in text
                for key in (f"timers.electionMs ({FAST['electionMs']} -> 400)", "rotation.mode", "log.level")
            )
        cluster.wait_leader(other_than=leader)  # only rotation can change the leader
        assert cluster.get(1, "key") == "before"


EARLY = """
import os, signal
import rocinante.cli
os.kill(os.getpid(), signal.SIGHUP)
print("survived SIGHUP", flush=True)
from rocinante.cli.main import main
main()
"""


def test_a_reload_while_the_node_starts(tmp_path: Path) -> None:
    """SIGHUP must be safe throughout startup: during Python's imports, and while the node reads its configuration and
    log."""
    with Cluster(tmp_path, nodes=1, timers=FAST) as cluster:
        node = cluster.nodes[1]
        arguments = ["node", "--config", str(cluster.config), "--data-dir", str(node.data)]
        with node.log.open("wb") as log:
            node.process = subprocess.Popen([sys.executable, "-c", EARLY, *arguments], stdout=log, stderr=log)
        node.expected_to_run = True
        pid, status = node.process.pid, node.status
        wait_log(cluster, 1, "survived SIGHUP")

        def leads_under_reloads() -> bool:
            os.kill(pid, signal.SIGHUP)
            return (status() or {}).get("role") == "leader"

        cluster.wait_until(leads_under_reloads, "the node becomes the leader")
        wait_log(cluster, 1, "configuration reloaded: nothing changed")
        assert cluster.stop(1) == 0
