"""Tests that the cluster time tolerates incorrect wall clocks on real nodes and can be corrected."""

import json
import os
import time
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.errors import FailedPrecondition
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.formats.flow_json import record_to_json
from tests.integration.node.helpers import FAST_TIMERS, run_cli, send_rest
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS
SITECUSTOMIZE = """
import pathlib, time
offset, real = pathlib.Path(__file__).with_name("offset_ms"), time.time_ns
time.time_ns = lambda: real() + int(offset.read_text()) * 1_000_000
"""


class FakeWallClock:
    """A fake wall clock shared by the given nodes (default: all). It can be set while they run."""

    def __init__(self, cluster: Cluster, offset_ms: int, *numbers: int) -> None:
        self._site = cluster.directory / "site"
        self._site.mkdir()
        (self._site / "sitecustomize.py").write_text(SITECUSTOMIZE)
        self.set(offset_ms)
        for node in (cluster.nodes[number] for number in numbers or cluster.nodes):
            node.environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(self._site), os.getenv("PYTHONPATH"))))

    def set(self, offset_ms: int) -> None:
        (self._site / "next").write_text(str(offset_ms))
        (self._site / "next").replace(self._site / "offset_ms")


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def make_flow(port: int) -> FlowTuple:
    return FlowTuple.from_text("sctp", f"192.0.2.1:{port}", "192.0.2.2:80")


def remaining_ms(client: Client, port: int) -> int | None:
    """Returns the flow's remaining lifetime by the real clock, or None if the cluster does not have the flow."""
    entry = client.flows.get(make_flow(port))
    return None if entry is None else entry.record.deadline_ms - now_ms()


def put_with_ttl(client: Client, port: int) -> None:
    client.flows.put(FlowRecord(make_flow(port), deadline_ms=now_ms() + HOUR_MS))


def wait_alarm(cluster: Cluster, text: str) -> None:
    cluster.wait_until(lambda: text in str(cluster.status(1)["alarms"]), f"the alarm {text!r} is raised")


def wait_time_correct(cluster: Cluster) -> None:
    with Client(cluster.endpoints()) as client:
        cluster.wait_until(
            lambda: all(
                abs(client.cluster.status(endpoint).now_ms - now_ms()) < 60_000 for endpoint in cluster.endpoints()
            ),
            "the cluster time is correct",
        )
    cluster.wait_until(
        lambda: not any(status["alarms"] for status in cluster.statuses().values()), "all alarms are cleared"
    )


def test_restart_with_host_clock_ahead_does_not_expire_flows(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster, Client(cluster.endpoints()) as client:
        cluster.start()
        put_with_ttl(client, 1)
        cluster.wait_until(
            lambda: any("clock" in str(line) for line in client.admin.log()), "the log has a clock entry"
        )
        put_with_ttl(client, 1)
        # The stored commit index may lag, and a cluster without a stored time adopts the host's clock.
        client.admin.snapshot()
        cluster.stop(1)
        clock = FakeWallClock(cluster, YEAR_MS)
        cluster.start()
        wait_alarm(cluster, "the cluster's time is behind the clock of this host by 365 d")
        assert remaining_ms(client, 1)
        with pytest.raises(FailedPrecondition, match="ahead of the caller's"):
            client.cluster.set_time(expected_ms=now_ms())
        clock.set(0)
        wait_time_correct(cluster)
        put_with_ttl(client, 2)
        assert remaining_ms(client, 2)


def test_one_wrong_clock_after_power_failure_expires_no_flow(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=2, timers=FAST_TIMERS) as cluster, Client(cluster.endpoints()) as client:
        cluster.start()
        cluster.wait_voting()
        put_with_ttl(client, 1)
        cluster.wait_until(
            lambda: any("clock" in str(line) for line in client.admin.log()), "the log has a clock entry"
        )
        client.kv.put("a", "b")  # the commit index reaches the disk with the next entry
        cluster.wait_applied()
        cluster.stop(2)
        cluster.stop(1)
        FakeWallClock(cluster, 2 * HOUR_MS, 1)
        cluster.start(1)
        with Client(cluster.endpoint(1)) as alone:
            assert alone.flows.get(make_flow(1), stale=True)
            assert alone.flows.get_many([make_flow(1)], stale=True).now_ms == 0
        response = send_rest(cluster, 1, "POST", "/v1/flows", [record_to_json(FlowRecord(make_flow(2)), "dc1")])
        assert "has not learned the cluster time" in response.body.decode()
        cluster.start(2)
        cluster.wait_leader()
        assert remaining_ms(client, 1)
        assert "no majority of the voters" in send_rest(cluster, 1, "POST", "/v1/admin/time", {}).body.decode()
        assert abs(client.cluster.status(cluster.endpoint(1)).now_ms - now_ms()) < 60_000


def test_cluster_time_follows_corrected_clock_after_bootstrap_in_1970(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster, Client(cluster.endpoints()) as client:
        clock = FakeWallClock(cluster, HOUR_MS - now_ms())
        cluster.start()
        client.flows.put([FlowRecord(make_flow(1)), FlowRecord(make_flow(2), deadline_ms=now_ms())])
        clock.set(0)
        wait_time_correct(cluster)
        assert (remaining_ms(client, 1) or 0) > 0, "a deadline set by the node should move with the cluster time"
        assert remaining_ms(client, 2) is None


def test_future_cluster_time_is_corrected_by_time_set_or_restore(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=2, timers=FAST_TIMERS) as cluster, Client(cluster.endpoints()) as client:
        clock, backup = FakeWallClock(cluster, YEAR_MS), str(tmp_path / "backup.snap")
        cluster.start()
        cluster.wait_cluster_version(5)
        client.flows.put(FlowRecord(make_flow(1)))
        clock.set(0)
        wait_alarm(cluster, "the cluster's time is ahead of the clocks of 2 nodes by 365 d")
        put_with_ttl(client, 2)
        assert remaining_ms(client, 2) is None
        Path(backup).write_bytes(send_rest(cluster, 1, "GET", "/v1/snapshot").body)

        result = run_cli("time", "set", "--yes", "-o", "json", "-c", cluster.endpoint(1))
        change = json.loads(result.stdout)
        assert change["previous_ms"] - change["now_ms"] == pytest.approx(YEAR_MS, abs=60_000)
        wait_time_correct(cluster)
        put_with_ttl(client, 3)
        assert 0 < (remaining_ms(client, 1) or 0) < YEAR_MS // 2
        assert remaining_ms(client, 3)
        cluster.wait_equal_digests()
        cluster.wait_until(
            lambda: all(event.at_ms < now_ms() + HOUR_MS for event in client.cluster.events()), "no future events"
        )

    with Cluster(tmp_path / "restored", nodes=1, timers=FAST_TIMERS) as cluster, Client(cluster.endpoints()) as client:
        node_args = ("--name", "node1", "--data-dir", str(cluster.nodes[1].data))
        assert run_cli("snapshot", "restore", backup, "--config", str(cluster.config), *node_args).returncode == 0
        cluster.start()
        wait_time_correct(cluster)
        put_with_ttl(client, 4)
        assert 0 < (remaining_ms(client, 1) or 0) < YEAR_MS // 2
        assert remaining_ms(client, 4)


def test_linked_datacenter_follows_backward_time_correction(tmp_path: Path) -> None:
    with Datacenters(tmp_path, nodes=1) as datacenters:
        skewed = datacenters["dc1"]
        clock = FakeWallClock(skewed, YEAR_MS)
        datacenters.start()
        datacenters.wait_links()
        skewed_client, remote_client = datacenters.clients("dc1"), datacenters.clients("dc2")
        skewed_client.flows.put(FlowRecord(make_flow(1)))
        remote_client.flows.put(FlowRecord(make_flow(2)))
        skewed.wait_until(
            lambda: bool(remaining_ms(remote_client, 1) and remaining_ms(skewed_client, 2)), "the flows are replicated"
        )
        clock.set(0)
        with skewed_client.flows.mirror() as mirror:
            assert send_rest(skewed, 1, "POST", "/v1/admin/time", {}).status == 200
            skewed.wait_until(
                lambda: bool((entry := mirror.get(make_flow(1))) and entry.record.updated_ms <= now_ms()),
                "the mirror has the corrected flow",
            )
        put_with_ttl(skewed_client, 3)
        skewed.wait_until(
            lambda: all(
                0 < (remaining_ms(client, port) or 0) < YEAR_MS // 2
                for client in (skewed_client, remote_client)
                for port in (1, 2, 3)
            ),
            "both datacenters have all flows with corrected deadlines",
        )
