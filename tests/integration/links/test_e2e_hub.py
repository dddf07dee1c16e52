"""Tests of three datacenters in a hub topology whose clocks differ by an hour."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.client import Client, EventKind
from rocinante.flows import FlowRecord, FlowTuple
from tests.support.datacenters import Datacenters, list_origin_flows

pytestmark = pytest.mark.slow

HUB, SITE_AHEAD, SITE_BEHIND = NAMES = ("dc1", "dc2", "dc3")
CLOCK_SHIFT_SCRIPT = (
    "import time\n_time_ns = time.time_ns\ntime.time_ns = lambda: _time_ns() + {hours} * 3600 * 10**9\n"
)
HOUR_MS = 3_600_000
FLOW_COUNT = 50
SHORT_TTL_S = 3


def make_udp_flow(number: int, packets: int = 1) -> FlowRecord:
    """Builds a UDP flow without a deadline, which expires after 30 s on the clock of its datacenter."""
    original = FlowTuple(0, 17, b"\x0a" + number.to_bytes(3), 40_000, bytes((192, 0, 2, 1)), 53)
    return FlowRecord(original, packets_original=packets)


SHORT_LIVED_FLOW = FlowRecord(FlowTuple(0, 47, b"\x0a\0\0\x01", 0, bytes((192, 0, 2, 1)), 0))
"""A GRE flow, which expires after `SHORT_TTL_S`."""


@pytest.fixture
def datacenters(tmp_path: Path) -> Iterator[Datacenters]:
    via = {"links": {"via": HUB}}
    timeouts = {"gre": SHORT_TTL_S}
    with Datacenters(
        tmp_path, NAMES, 1, own={SITE_AHEAD: via, SITE_BEHIND: via}, flows={"timeouts": timeouts}
    ) as datacenters:
        for name, hours in ((SITE_AHEAD, 1), (SITE_BEHIND, -1)):
            (tmp_path / name / "clock").mkdir()
            (tmp_path / name / "clock" / "sitecustomize.py").write_text(CLOCK_SHIFT_SCRIPT.format(hours=hours))
            paths = [str(tmp_path / name / "clock"), *filter(None, [os.environ.get("PYTHONPATH")])]
            datacenters[name].nodes[1].environment["PYTHONPATH"] = os.pathsep.join(paths)
        datacenters.start()
        datacenters.wait_links()
        yield datacenters


def read_origin_events(client: Client, from_index: int, origin: str) -> list[tuple[EventKind, str, int]]:
    """Returns the events of an origin's flows after `from_index`, up to the event of flow number `FLOW_COUNT`."""
    events = []
    with client.flows.watch(from_index=from_index) as changes:
        for change in changes:
            if change.origin == origin:
                events += [(change.kind, entry.id, entry.record.packets_original) for entry in change.flows]
                if any(entry.id == make_udp_flow(FLOW_COUNT).key.hex() for entry in change.flows):
                    return events
    raise AssertionError("the watch ended")


def test_hub_relays_records_once_and_preserves_ttl(datacenters: Datacenters) -> None:
    clients = {name: datacenters.clients(name) for name in NAMES}
    times_ms = [client.flows.get_many(make_udp_flow(0)).now_ms for client in clients.values()]
    assert times_ms[1] - times_ms[0] == pytest.approx(HOUR_MS, abs=HOUR_MS / 10)
    assert times_ms[0] - times_ms[2] == pytest.approx(HOUR_MS, abs=HOUR_MS / 10)
    before = {name: client.cluster.status().applied for name, client in clients.items()}
    for client in clients.values():
        for packets in (1, 2):
            client.flows.put([make_udp_flow(number, packets) for number in range(FLOW_COUNT)])
        client.flows.put(SHORT_LIVED_FLOW)
        client.flows.put(make_udp_flow(FLOW_COUNT))
    written = [
        (EventKind.PUT, make_udp_flow(number).key.hex(), packets) for packets in (1, 2) for number in range(FLOW_COUNT)
    ]
    written += [(EventKind.PUT, SHORT_LIVED_FLOW.key.hex(), 0), (EventKind.PUT, make_udp_flow(FLOW_COUNT).key.hex(), 1)]
    for name, client in clients.items():
        for origin in NAMES:
            events = read_origin_events(client, before[name], origin)
            # A datacenter that lags briefly receives only the last change of a flow.
            assert len(events) == len(set(events)), f"duplicate events for the flows of {origin} in {name}"
            assert set(events) <= set(written)
            assert {
                change for change in written if change[2] != 1 or change[1] == make_udp_flow(FLOW_COUNT).key.hex()
            } <= set(events)
    result = clients[SITE_AHEAD].flows.put(make_udp_flow(FLOW_COUNT, 2), until=f"applied:{SITE_BEHIND}")
    assert result is not None, "a write can wait for a datacenter behind the hub"
    assert clients[SITE_BEHIND].flows.get(make_udp_flow(FLOW_COUNT)) is not None
    for name, client in clients.items():
        datacenters[name].wait_until(
            lambda client=client: [len(list_origin_flows(client, origin)) for origin in NAMES] == [FLOW_COUNT + 1] * 3,  # type: ignore[misc]
            "only the short-lived flows have expired",
            timeout_s=20,
        )


def test_remote_write_barrier_covers_earlier_delete_relayed_by_hub(tmp_path: Path) -> None:
    """The deletion reaches dc3 in the stream of the hub's own flows, which has a backlog here."""
    overrides = {SITE_AHEAD: {"links": {"via": HUB}}, SITE_BEHIND: {"links": {"via": HUB, "bytesPerSecond": 100_000}}}
    with Datacenters(tmp_path, NAMES, 1, own=overrides) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        hub, deleter, reader = map(datacenters.clients, NAMES)
        hub.flows.put(make_udp_flow(0), until=f"applied:{SITE_BEHIND}")
        # Delays what follows.
        hub.flows.put([make_udp_flow(number) for number in range(1, 2_500)], until=f"applied:{SITE_BEHIND}")
        deleter.flows.delete(make_udp_flow(0))
        deleter.flows.put(SHORT_LIVED_FLOW, until=f"applied:{SITE_BEHIND}")  # this also confirms all earlier writes
        assert reader.flows.get(make_udp_flow(0)) is None
