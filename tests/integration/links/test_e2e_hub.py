"""Tests of three datacenters in a hub topology whose clocks differ by an hour."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.client import Client, EventKind
from rocinante.flows import FlowRecord, FlowTuple
from tests.support.datacenters import Datacenters, table_of

HUB, AHEAD, BEHIND = NAMES = ("dc1", "dc2", "dc3")
CLOCK = "import time\n_time_ns = time.time_ns\ntime.time_ns = lambda: _time_ns() + {hours} * 3600 * 10**9\n"
HOUR_MS = 3_600_000
FLOWS = 50
SHORT_S = 3


def flow(number: int, packets: int = 1) -> FlowRecord:
    """Builds a UDP flow without a deadline, which expires after 30 s on the clock of its datacenter."""
    original = FlowTuple(0, 17, b"\x0a" + number.to_bytes(3), 40_000, bytes((192, 0, 2, 1)), 53)
    return FlowRecord(original, packets_original=packets)


SHORT = FlowRecord(FlowTuple(0, 47, b"\x0a\0\0\x01", 0, bytes((192, 0, 2, 1)), 0))
"""A GRE flow, which expires after `SHORT_TTL_S`."""


@pytest.fixture
def datacenters(tmp_path: Path) -> Iterator[Datacenters]:
    via = {"links": {"via": HUB}}
    timeouts = {"gre": SHORT_S}
    with Datacenters(tmp_path, NAMES, 1, own={AHEAD: via, BEHIND: via}, flows={"timeouts": timeouts}) as datacenters:
        for name, hours in ((AHEAD, 1), (BEHIND, -1)):
            (tmp_path / name / "clock").mkdir()
            (tmp_path / name / "clock" / "sitecustomize.py").write_text(CLOCK.format(hours=hours))
            paths = [str(tmp_path / name / "clock"), *filter(None, [os.environ.get("PYTHONPATH")])]
            datacenters[name].nodes[1].environment["PYTHONPATH"] = os.pathsep.join(paths)
        datacenters.start()
        datacenters.wait_links()
        yield datacenters


def changes_of(client: Client, from_index: int, origin: str) -> list[tuple[EventKind, str, int]]:
    """Returns the events of an origin's flows after `from_index`, up to the event of flow number `FLOW_COUNT`."""
    seen = []
    with client.flows.watch(from_index=from_index) as changes:
        for change in changes:
            if change.origin == origin:
                seen += [(change.kind, entry.id, entry.record.packets_original) for entry in change.flows]
                if any(entry.id == flow(FLOWS).key.hex() for entry in change.flows):
                    return seen
    raise AssertionError("the watch ended")


def test_each_record_comes_once_round_a_hub_and_lives_as_long_as_at_home(datacenters: Datacenters) -> None:
    clients = {name: datacenters.clients(name) for name in NAMES}
    times_ms = [client.flows.get_many(flow(0)).now_ms for client in clients.values()]
    assert times_ms[1] - times_ms[0] == pytest.approx(HOUR_MS, abs=HOUR_MS / 10)
    assert times_ms[0] - times_ms[2] == pytest.approx(HOUR_MS, abs=HOUR_MS / 10)
    before = {name: client.cluster.status().applied for name, client in clients.items()}
    for client in clients.values():
        for packets in (1, 2):
            client.flows.put([flow(number, packets) for number in range(FLOWS)])
        client.flows.put(SHORT)
        client.flows.put(flow(FLOWS))
    written = [(EventKind.PUT, flow(number).key.hex(), packets) for packets in (1, 2) for number in range(FLOWS)]
    written += [(EventKind.PUT, SHORT.key.hex(), 0), (EventKind.PUT, flow(FLOWS).key.hex(), 1)]
    for name, client in clients.items():
        for origin in NAMES:
            seen = changes_of(client, before[name], origin)
            # A datacenter that lags briefly receives only the last change of a flow.
            assert len(seen) == len(set(seen)), f"duplicate events for the flows of {origin} in {name}"
            assert set(seen) <= set(written)
            assert {change for change in written if change[2] != 1 or change[1] == flow(FLOWS).key.hex()} <= set(seen)
    last = clients[AHEAD].flows.put(flow(FLOWS, 2), until=f"applied:{BEHIND}")
    assert last is not None, "a write can wait for a datacenter behind the hub"
    assert clients[BEHIND].flows.get(flow(FLOWS)) is not None
    for name, client in clients.items():
        datacenters[name].wait_until(
            lambda client=client: [len(table_of(client, origin)) for origin in NAMES] == [FLOWS + 1] * 3,  # type: ignore[misc]
            "only the short-lived flows have expired",
            timeout_s=20,
        )


def test_deletion_of_a_hub_flow_is_confirmed_after_it_has_arrived(tmp_path: Path) -> None:
    """The deletion reaches dc3 in the stream of the hub's own flows, which has a backlog here."""
    own = {AHEAD: {"links": {"via": HUB}}, BEHIND: {"links": {"via": HUB, "bytesPerSecond": 100_000}}}
    with Datacenters(tmp_path, NAMES, 1, own=own) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        hub, deleter, reader = map(datacenters.clients, NAMES)
        hub.flows.put(flow(0), until=f"applied:{BEHIND}")
        hub.flows.put([flow(number) for number in range(1, 2_500)], until=f"applied:{BEHIND}")  # delays what follows
        deleter.flows.delete(flow(0))
        deleter.flows.put(SHORT, until=f"applied:{BEHIND}")  # this also confirms all earlier writes
        assert reader.flows.get(flow(0)) is None
