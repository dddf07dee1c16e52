"""Tests flow expiry on real nodes: timeouts, wall clock jumps, mass expiry and a full flow table."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.client import Client, FlowEntry, FlowSelection
from rocinante.flows import FlowFlag, FlowRecord, FlowTuple, TcpState, encode_batch
from rocinante.flows.timeouts import NO_DEADLINE
from tests.integration.node.helpers import FAST_TIMERS, expect_flows_rejected, get_alarms, send_rest
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

HOUR_S = 3600
TIME_ALARM_TEXTS = ("cluster time", "cluster's time")
FAKE_WALL = """\
import os, time

_path, _time_ns = os.environ["FAKE_WALL"], time.time_ns

def _now_ns():
    try:
        with open(_path) as file:
            return _time_ns() + int(float(file.read() or 0) * 1e9)
    except (OSError, ValueError):
        return _time_ns()

time.time_ns = _now_ns
time.time = lambda: _now_ns() / 1e9
"""
"""A `sitecustomize` module that shifts a node's wall clock by the seconds in a file. The monotonic clock is
unaffected."""


def make_flow(number: int, protocol: str = "udp", *, zone: int = 0, **fields: object) -> FlowRecord:
    source = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}:1024"
    return FlowRecord(FlowTuple.from_text(protocol, source, "192.0.2.1:53", zone), **fields)  # type: ignore[arg-type]


def get_flow(client: Client, record: FlowRecord) -> FlowEntry | None:
    (entry,) = client.flows.get([record])
    return entry


def count_flows(cluster: Cluster, number: int) -> int:
    return int(str(cluster.status(number)["flows"]))


def test_timeouts_depend_on_protocol_state_and_zone(tmp_path: Path) -> None:
    options = {"timeouts": {"udp": 600, "udpStream": 700, "tcpClose": 1}, "zones": {7: {"udp": 800}}}
    with Cluster(tmp_path, nodes=1, flows=options, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            start_ms = int(time.time() * 1000)
            written = [
                (make_flow(1), 600),
                (make_flow(2, flags=FlowFlag.SEEN_REPLY), 700),
                (make_flow(3, zone=7), 800),
                (make_flow(4, "tcp", tcp_state=TcpState.ESTABLISHED), 432_000),
                (make_flow(5, backend_name="web"), 600),
            ]
            client.flows.put([record for record, _ in written])
            for record, seconds in written:
                entry = get_flow(client, record)
                assert entry is not None
                remaining_s = (entry.record.deadline_ms - start_ms) / 1000
                assert seconds - 2 < remaining_s < seconds + 90, record
            permanent = make_flow(6, deadline_ms=NO_DEADLINE)
            client.flows.put([permanent, make_flow(7, "tcp", tcp_state=TcpState.CLOSE)])
            cluster.wait_until(lambda: count_flows(cluster, 1) == 6, "the closed TCP flow expires after one second")
            entry = get_flow(client, permanent)
            assert entry is not None
            assert entry.record.deadline_ms == NO_DEADLINE


def test_flow_update_extends_deadline(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, flows={"timeouts": {"udp": 4}}, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            client.flows.put([make_flow(1), make_flow(2)])
            first = get_flow(client, make_flow(1))
            assert first is not None
            # Keep updating flow 1 until flow 2, which was written with it, has expired.
            while True:
                is_expired = get_flow(client, make_flow(2)) is None
                client.flows.put([make_flow(1)])
                entry = get_flow(client, make_flow(1))
                assert entry is not None
                if is_expired:
                    break
            assert entry.record.deadline_ms > first.record.deadline_ms
            cluster.wait_until(lambda: count_flows(cluster, 1) == 0, "both flows expire")


def test_flow_timeouts_can_be_disabled(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, flows={"timeouts": "off"}, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            client.flows.put([make_flow(1)])
            entry = get_flow(client, make_flow(1))
            assert entry is not None
            assert entry.record.deadline_ms == 0


class FakeWallClocks:
    """Fake wall clocks for the nodes of a cluster, each with its own offset."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        code = directory / "code"
        code.mkdir()
        (code / "sitecustomize.py").write_text(FAKE_WALL)
        self._files = {number: directory / f"wall{number}" for number in cluster.nodes}
        for number, node in cluster.nodes.items():
            node.environment |= {"PYTHONPATH": str(code), "FAKE_WALL": str(self._files[number])}

    def set_offset(self, seconds: float, *numbers: int) -> None:
        for number in numbers or self._files:
            self._files[number].write_text(str(seconds))


@pytest.fixture
def cluster_with_clocks(tmp_path: Path) -> Iterator[tuple[Cluster, FakeWallClocks]]:
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST_TIMERS) as cluster:
        clocks = FakeWallClocks(cluster, tmp_path)
        cluster.start()
        yield cluster, clocks


def wait_for_cluster_time(cluster: Cluster, leader: int) -> None:
    """Waits for the leader's first CLOCK command. Until then, there is no cluster time."""

    def has_clock_command() -> bool:
        lines = send_rest(cluster, leader, "GET", "/v1/committed?last=100").json["entries"]
        return any("clock: " in command for line in lines for command in line["commands"])

    cluster.wait_until(has_clock_command, "the leader commits a clock command")


def test_leader_clock_jump_alarms_without_expiring_flows(cluster_with_clocks: tuple[Cluster, FakeWallClocks]) -> None:
    cluster, clocks = cluster_with_clocks
    leader = cluster.wait_leader()
    wait_for_cluster_time(cluster, leader)
    followers = [number for number in cluster.nodes if number != leader]
    with Client(cluster.endpoints(), timeout_s=60) as client:
        client.flows.put([make_flow(number, deadline_ms=int((time.time() + 200) * 1000)) for number in range(100)])
        for jump_s, direction in ((288, "ahead of"), (-288, "behind"), (5 * HOUR_S, "ahead of")):
            clocks.set_offset(jump_s, leader)
            cluster.wait_until(
                lambda: f"{direction} the cluster time" in get_alarms(cluster, leader),  # noqa: B023
                "the clock alarm is raised",
            )
            assert len(list(client.flows.list())) == 100
            assert not any(text in get_alarms(cluster, number) for number in followers for text in TIME_ALARM_TEXTS)
            client.flows.put([make_flow(1000)])
            entry = get_flow(client, make_flow(1000))
            assert entry is not None
            assert abs(entry.record.deadline_ms / 1000 - time.time() - 30) < 15, (
                "the deadline should be based on the cluster time"
            )
            client.flows.delete([make_flow(1000)])
        clocks.set_offset(0, leader)
        cluster.wait_until(lambda: not get_alarms(cluster, leader), "the alarm is cleared")


def test_cluster_time_steps_forward_after_downtime(cluster_with_clocks: tuple[Cluster, FakeWallClocks]) -> None:
    cluster, clocks = cluster_with_clocks
    wait_for_cluster_time(cluster, cluster.wait_leader())
    with Client(cluster.endpoints(), timeout_s=60) as client:
        client.flows.put([*(make_flow(number) for number in range(50)), make_flow(99, deadline_ms=NO_DEADLINE)])
        for number in cluster.nodes:
            cluster.stop(number)
        clocks.set_offset(HOUR_S)
        cluster.start()
        cluster.wait_leader()
        cluster.wait_until(
            lambda: all(count_flows(cluster, number) == 1 for number in cluster.nodes), "the flows expire"
        )
        assert [entry.record.original for entry in client.flows.list()] == [make_flow(99).original]
    assert not any(text in get_alarms(cluster, number) for number in cluster.nodes for text in TIME_ALARM_TEXTS)


def test_mass_expiry_completes_on_all_nodes(tmp_path: Path) -> None:
    count, ttl_ms = 60_000, 6_000
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS, storage={"engine": "memory"}) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            deadline_ms = int(time.time() * 1000) + ttl_ms
            for batch in encode_batch(make_flow(number, deadline_ms=deadline_ms) for number in range(count)):
                client.flows.put(batch)
            client.flows.put([make_flow(count + 1, deadline_ms=NO_DEADLINE)])
            cluster.wait_until(lambda: time.time() * 1000 > deadline_ms, "the deadline passes")
            cluster.wait_until(lambda: client.flows.get([make_flow(1)]) == (None,), "reads hide the expired flows")
            cluster.wait_until(
                lambda: all(count_flows(cluster, number) == 1 for number in cluster.nodes),
                "all nodes delete the expired flows",
            )
            cluster.wait_equal_digests()
            client.flows.put([make_flow(1, deadline_ms=NO_DEADLINE)])
            assert client.flows.delete_where(FlowSelection(protocol=["udp"])).deleted == 2


def test_full_flow_table_accepts_only_updates(tmp_path: Path) -> None:
    # The 30 s UDP timeout could expire flows before the table is full.
    flows = {"max": 1000, "maxBytes": 1 << 20, "timeouts": "off"}
    with Cluster(tmp_path, nodes=1, flows=flows, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            client.flows.put([make_flow(number) for number in range(950)])
            cluster.wait_until(
                lambda: "little room for more flows: 950 of 1000" in get_alarms(cluster, 1),
                "the nearly-full alarm is raised",
            )
            client.flows.put([make_flow(number) for number in range(1000)])
            client.flows.put([make_flow(number, mark=7) for number in range(500, 1000)])
            assert "1000 of 1000 records (flows.max)" in expect_flows_rejected(
                cluster, 1, [make_flow(5), make_flow(1001)]
            )
            entry = get_flow(client, make_flow(5))
            assert entry is not None
            assert client.flows.delete([make_flow(number) for number in range(900)]).deleted == 900
            data = b"x" * 1000
            client.flows.put([make_flow(number, application_data=data) for number in range(2000, 2750)])
            excess = [make_flow(number, application_data=data) for number in range(3000, 3100)]
            assert "bytes (flows.maxBytes)" in expect_flows_rejected(cluster, 1, excess)
            cluster.wait_until(
                lambda: "little room for more flows" in get_alarms(cluster, 1), "the byte quota alarm is raised"
            )
