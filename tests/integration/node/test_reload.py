"""Tests configuration reloads: SIGHUP applies some options at run time and logs those that require a restart."""

import os
import signal
import subprocess
import sys
from dataclasses import fields, is_dataclass, replace
from pathlib import Path

import pytest

from rocinante.config import (
    ClusterConfig,
    DatacenterConfig,
    DatacenterLinkOptions,
    LeaderRotationMode,
    NodeConfig,
    StorageEngine,
    StorageOptions,
    TimerOptions,
)
from rocinante.config.model import IngressLimits, LeaderRotationOptions, LogLevel, LogOptions, RestOptions
from rocinante.config.parsers import OPTION_METADATA_KEY
from rocinante.server.daemon.reload import RESTART_REQUIRED_OPTIONS, plan_reload
from rocinante.server.node.consensus.ticker import build_raft_options
from tests.integration.node.helpers import FAST_TIMERS, log_size, wait_log
from tests.support.cluster import Cluster

BASE = ClusterConfig("test", (NodeConfig("node1", "127.0.0.1", 35001, 8001),))

CASES = [
    # Each case: new configuration, applied keys, keys that require a restart.
    (replace(BASE, log=LogOptions(LogLevel.DEBUG)), ["log.level"], []),
    (replace(BASE, timers=TimerOptions(election_ms=3_000)), ["timers.electionMs"], []),
    (replace(BASE, timers=TimerOptions(request_timeout_ms=900)), ["timers.requestTimeoutMs"], []),
    (replace(BASE, timers=TimerOptions(tick_ms=10)), [], ["timers.tickMs"]),
    (replace(BASE, rotation=LeaderRotationOptions(LeaderRotationMode.TRANSFER)), ["rotation.mode"], []),
    (replace(BASE, limits=IngressLimits(key_bytes=5_000_000)), ["limits.keyBytes"], []),
    (replace(BASE, storage=StorageOptions(compact_entries=300)), ["storage.compactEntries"], []),
    (
        replace(BASE, storage=StorageOptions(StorageEngine.MEMORY, keep_entries=9)),
        ["storage.keepEntries"],
        ["storage.engine"],
    ),
    (replace(BASE, storage=StorageOptions(cache_bytes=1 << 30)), [], ["storage.cacheBytes"]),
    (replace(BASE, rest=RestOptions(allowed_hosts=("proxy",), threads=3)), ["rest.allowedHosts"], ["rest.threads"]),
    (replace(BASE, name="other", datacenter="dc2"), [], ["name", "datacenter"]),
    (replace(BASE, controllers=()), [], ["controllers"]),
    (
        replace(
            BASE,
            datacenters=(DatacenterConfig("dc2", ("127.0.0.1:35009",)),),
            links=DatacenterLinkOptions(60, 1_000, via="dc2"),
        ),
        ["datacenters", "links.holdSeconds", "links.bytesPerSecond", "links.via"],
        [],
    ),
    (replace(BASE, links=DatacenterLinkOptions(verify_seconds=5)), ["links.verifySeconds"], []),
    # The tick stays at 20 ms, so the 25 ms election timeout and the heartbeat would both be one tick, which Raft
    # rejects.
    (
        replace(BASE, timers=TimerOptions(tick_ms=5, heartbeat_ms=5, election_ms=25)),
        [],
        ["timers.tickMs", "timers.heartbeatMs", "timers.electionMs"],
    ),
    (
        replace(BASE, controllers=(*BASE.controllers, NodeConfig("node2", "127.0.0.1", 35002, 8002))),
        ["controllers"],
        [],
    ),
    (BASE, [], []),
]


@pytest.mark.parametrize(("new_config", "changed", "needs_restart"), CASES)
def test_reload_separates_applied_options_from_those_requiring_restart(
    new_config: ClusterConfig, changed: list[str], needs_restart: list[str]
) -> None:
    first_plan = plan_reload(BASE, new_config, BASE.controllers[0].id)
    assert [text.split()[0] for text in first_plan.changed] == changed
    assert [text.split()[0] for text in first_plan.needs_restart] == needs_restart
    assert first_plan.raft_options == build_raft_options(first_plan.running)
    second_plan = plan_reload(first_plan.running, new_config, BASE.controllers[0].id)
    assert second_plan.changed == ()
    assert second_plan.needs_restart == first_plan.needs_restart, "should be reported until the node restarts"


def test_restart_required_keys_are_valid_options() -> None:
    keys = {"cleanupOnFailure"}
    for field in fields(ClusterConfig):
        section = getattr(BASE, field.name)
        keys |= (
            {f"{field.name}.{item.metadata[OPTION_METADATA_KEY].key}" for item in fields(section)}
            if is_dataclass(section)
            else {field.name}
        )
    assert keys >= RESTART_REQUIRED_OPTIONS


@pytest.mark.slow
def test_reload_applies_timers_and_leader_rotation(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        cluster.put(leader, "key", "before")
        cluster.options["timers"] = {**FAST_TIMERS, "electionMs": 400, "heartbeatMs": 40, "tickMs": 20}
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
                for key in (f"timers.electionMs ({FAST_TIMERS['electionMs']} -> 400)", "rotation.mode", "log.level")
            )
        cluster.wait_leader(other_than=leader)  # only rotation can change the leader
        assert cluster.get(1, "key") == "before"


EARLY_SIGHUP_SCRIPT = """
import os, signal
import rocinante.cli
os.kill(os.getpid(), signal.SIGHUP)
print("survived SIGHUP", flush=True)
from rocinante.cli.main import main
main()
"""


@pytest.mark.slow
def test_node_survives_sighup_during_startup(tmp_path: Path) -> None:
    """SIGHUP must be safe throughout startup: during Python's imports, and while the node reads its configuration and
    log."""
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster:
        node = cluster.nodes[1]
        arguments = ["node", "--config", str(cluster.config), "--data-dir", str(node.data)]
        with node.log.open("wb") as log:
            node.process = subprocess.Popen(
                [sys.executable, "-c", EARLY_SIGHUP_SCRIPT, *arguments], stdout=log, stderr=log
            )
        node.expected_to_run = True
        pid, status = node.process.pid, node.status
        wait_log(cluster, 1, "survived SIGHUP")

        def reload_and_check_leader() -> bool:
            os.kill(pid, signal.SIGHUP)
            return (status() or {}).get("role") == "leader"

        cluster.wait_until(reload_and_check_leader, "the node becomes the leader")
        wait_log(cluster, 1, "configuration reloaded: nothing changed")
        assert cluster.stop(1) == 0
