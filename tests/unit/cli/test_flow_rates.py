"""Tests how `flow top` computes packet and byte rates from successive flow counters."""

import pytest

from rocinante.cli.flow.top import FlowRateTracker
from rocinante.flows import FlowRecord, FlowTuple, encode_batch, validate_batch

START_MS = 1_800_000_000_000


def make_flow(number: int, at_s: float, packets: int, size: int, *, v6: bool = False, name: str = "") -> FlowRecord:
    source = f"[2001:db8::{number}]:7" if v6 else f"192.0.2.{number % 250}:{number}"
    return FlowRecord(
        FlowTuple.from_text("tcp", source, "[::1]:80" if v6 else "198.51.100.1:80"),
        updated_ms=START_MS + int(at_s * 1000) if at_s >= 0 else 0,
        packets_original=packets,
        packets_reply=packets,
        bytes_original=size,
        backend_name=name,
    )


class RateTracker(FlowRateTracker):
    """A `FlowRateTracker` with test helpers that take flow records and times in seconds."""

    def receive(self, now_s: float, *flows: FlowRecord, origin: str = "dc1") -> None:
        for batch in encode_batch(flows):
            info = validate_batch(batch, records_max=65_536, bytes_max=1 << 23)
            self.add_batch(origin, batch, info, int(now_s * 1000))

    def get_rates(self, now_s: float, count: int = 10, *, by_packets: bool = False) -> list[tuple[int, float, float]]:
        """Returns (source port, packets per second, bytes per second) for the busiest flows."""
        top = self.get_top_flows(count, int(now_s * 1000), by_packets=by_packets)
        return [(rate.record.original.source_port, rate.packets_per_s, rate.bytes_per_s) for rate in top]


@pytest.mark.parametrize(("v6", "name"), [(False, ""), (True, ""), (False, "web"), (True, "web")])
def test_rate_uses_last_two_updates(v6: bool, name: str) -> None:
    tracker = RateTracker()
    tracker.receive(1, make_flow(1, 0, 10, 1000, v6=v6, name=name))
    assert tracker.get_rates(1) == [], "a single update yields no rate"
    tracker.receive(3, make_flow(1, 2, 15, 5000, v6=v6, name=name))
    ((_, packets_per_s, bytes_per_s),) = tracker.get_rates(3)
    assert (packets_per_s, bytes_per_s) == (5, 2000)
    assert tracker.get_total_rates(3000) == (5, 2000)
    tracker.receive(3.1, make_flow(1, 2.5, 15, 5100, v6=v6, name=name))
    ((_, packets_per_s, bytes_per_s),) = tracker.get_rates(3.2)
    assert (packets_per_s, bytes_per_s) == (0, 200)


def test_rate_falls_back_to_arrival_times() -> None:
    tracker = RateTracker()
    tracker.receive(1, make_flow(1, -1, 0, 0))
    tracker.receive(5, make_flow(1, -1, 2, 400))
    assert tracker.get_rates(5) == [(1, 1, 100)]


def test_rate_expires_without_updates() -> None:
    tracker = RateTracker()
    tracker.receive(0, make_flow(1, 0, 0, 0), make_flow(2, 0, 0, 0))
    tracker.receive(5, make_flow(1, 5, 5, 500), make_flow(2, 5, 5, 500))
    tracker.receive(5.5, make_flow(2, 5.5, 6, 600))
    assert [port for port, *_ in tracker.get_rates(8)] == [2, 1]
    assert [port for port, *_ in tracker.get_rates(9)] == [1], (
        "flow 2 was updated every 0.5 s, so its rate expires after 3 s"
    )
    assert tracker.get_rates(20) == [(1, 2, 100)]
    assert tracker.get_rates(21) == []
    assert tracker.get_total_rates(21_000) == (0, 0)


def test_flows_are_ranked_by_bytes_or_packets() -> None:
    tracker = RateTracker()
    for at_s, factor in ((0, 0), (1, 1)):
        tracker.receive(at_s, *(make_flow(n, at_s, factor * (10 - n), factor * n * 100) for n in range(1, 10)))
    assert [port for port, *_ in tracker.get_rates(1, 3)] == [9, 8, 7]
    assert [port for port, *_ in tracker.get_rates(1, 3, by_packets=True)] == [1, 2, 3]


def test_restarted_or_removed_flow_has_no_rate() -> None:
    tracker = RateTracker()
    tracker.receive(0, make_flow(1, 0, 100, 100), make_flow(2, 0, 0, 0), make_flow(3, 0, 0, 0))
    tracker.receive(1, make_flow(1, 1, 0, 10), make_flow(2, 1, 1, 1), make_flow(3, 1, 1, 2))
    assert [port for port, *_ in tracker.get_rates(1)] == [3, 2]
    tracker.remove_flows("dc1", [make_flow(2, 0, 0, 0).key, make_flow(9, 0, 0, 0).key])
    tracker.remove_flows("dc2", [make_flow(3, 0, 0, 0).key])
    assert [port for port, *_ in tracker.get_rates(1)] == [3]
    tracker.receive(2, make_flow(1, 2, 1, 110), make_flow(2, 2, 9, 999), make_flow(3, 2, 2, 4))
    assert [port for port, *_ in tracker.get_rates(2)] == [1, 3], "a removed flow that reappears starts without a rate"


def test_origins_are_tracked_separately() -> None:
    tracker = RateTracker()
    for at_s in (0, 1):
        tracker.receive(at_s, make_flow(1, at_s, at_s, at_s * 10), origin="dc1")
        tracker.receive(at_s, make_flow(1, at_s, at_s, at_s * 20), origin="dc2")
    assert [(rate.origin, rate.bytes_per_s) for rate in tracker.get_top_flows(9, 1000)] == [("dc2", 20), ("dc1", 10)]


def test_tracker_evicts_oldest_flows_at_capacity() -> None:
    tracker = RateTracker(flows_max=100)
    tracker.receive(0, *(make_flow(n, 0, 0, 0) for n in range(1, 81)))
    tracker.receive(1, *(make_flow(n, 1, 1, n) for n in range(41, 81)))
    tracker.receive(2, *(make_flow(n, 2, 0, 0) for n in range(81, 121)))
    assert (len(tracker), tracker.evicted) == (70, 50)
    assert [port for port, *_ in tracker.get_rates(2, 2)] == [80, 79]
    tracker.receive(3, *(make_flow(n, 3, 2, 2 * n) for n in range(41, 81)))
    assert tracker.get_rates(3, 1) == [(80, 1, 40)]
