"""Tests of per-backend and per-service load: exact counts for a small table, estimates for a large one, traffic rates
from counter deltas, and anomaly detection."""

from collections import Counter
from dataclasses import replace

import pytest

from rocinante.flows import Backend, FlowRecord, FlowTuple, TcpState
from rocinante.server.monitoring import top_talkers
from rocinante.server.monitoring.anomalies import AnomalyDetector, BackendSurge, HourlyBaseline, find_surges
from rocinante.server.monitoring.health_checks import check_backend_surges
from rocinante.server.monitoring.top_talkers import SampledFlowCounter, TrafficSampler
from tests.integration.browser.demo_node import make_flood, make_flows
from tests.support.local_node import LocalNode


class FakeClock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def put_flows(node: LocalNode, flows: list[FlowRecord]) -> None:
    from rocinante.flows import encode_batch
    from rocinante.state.command import CommandKind

    for batch in encode_batch(flows):
        node.propose(CommandKind.FLOW_PUT, b"\x03dc1" + batch).result(30)


def test_small_table_is_counted_exactly() -> None:
    flows = make_flows(500)
    with LocalNode() as node:
        put_flows(node, flows)
        view = TrafficSampler(node.state, node.now_ms, FakeClock()).get_top_talkers("backend")
    expected = Counter(
        flow.backend_name or f"{'.'.join(map(str, flow.backend.address))}:{flow.backend.port}"
        for flow in flows
        if flow.backend
    )
    assert view.is_exact
    assert {item.name: item.flows for item in view.carriers} == expected
    first = view.carriers[0]
    assert sum(first.states.values()) == first.flows
    assert first.share == first.flows / 500
    assert first.bytes_per_second is None


def test_traffic_rate_derives_from_counter_deltas() -> None:
    flows = make_flows(100)
    clock = FakeClock()
    with LocalNode() as node:
        put_flows(node, flows)
        sampler = TrafficSampler(node.state, node.now_ms, clock)
        sampler.get_top_talkers("service")
        clock.now_s += 5
        updated = replace(flows[3], bytes_reply=flows[3].bytes_reply + 5_000)
        new = FlowRecord(
            FlowTuple.from_text("tcp", "192.0.2.9:1", "198.51.100.77:443"),
            tcp_state=TcpState.ESTABLISHED,
            backend=Backend(b"\x0a\x09\x00\x63", 80),
            bytes_original=1_000,
        )
        put_flows(node, [updated, new])
        services, backends = sampler.get_top_talkers("service"), sampler.get_top_talkers("backend")
    assert services.bytes_per_second == 1_200
    assert {item.name: item.bytes_per_second for item in backends.carriers}["10.9.0.99:80"] == 200
    busy = [item for item in services.carriers if item.bytes_per_second]
    assert {client.address for item in busy for client in item.clients if client.bytes_per_second} >= {"192.0.2.9"}


def test_large_table_estimate_handles_round_robin_backends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(top_talkers, "EXACT_FLOWS_MAX", 10_000)
    monkeypatch.setattr(top_talkers, "SAMPLE_FLOWS", 2_000)
    flows = [
        FlowRecord(
            FlowTuple.from_text("tcp", f"10.0.{number // 250}.{number % 250}:1000", "198.51.100.1:443"),
            backend=Backend(bytes((10, 9, 0, number % 4)), 80),
        )
        for number in range(20_000)
    ]
    with LocalNode() as node:
        put_flows(node, flows)
        view = TrafficSampler(node.state, node.now_ms, FakeClock()).get_top_talkers("backend")
    assert not view.is_exact
    assert view.flows == 20_000
    assert len(view.carriers) == 4
    assert all(4_000 < item.flows < 6_000 for item in view.carriers)


def test_busiest_backend_changes_only_with_clear_lead() -> None:
    clock = FakeClock()

    class FakeFlowCounter(SampledFlowCounter):
        scale = 1.0

        def __init__(self) -> None:
            self.counts = Counter(a=100, b=95)

        def count_flows(self, _limit: int) -> SampledFlowCounter:
            return self

        def count(self, by: str) -> Counter[str]:
            return self.counts if by == "backend" else Counter()

    counter = FakeFlowCounter()
    detector = AnomalyDetector(counter, clock)  # type: ignore[arg-type]
    assert detector.check_if_due(195, lambda: "") == ("a", "a is now the busiest backend")
    clock.now_s += 30
    assert detector.check_if_due(195, lambda: "") is None, "the check runs once per minute"
    clock.now_s += 31
    counter.counts = Counter(a=100, b=105)
    assert detector.check_if_due(205, lambda: "a") is None
    clock.now_s += 61
    counter.counts = Counter(a=100, b=120)
    assert detector.check_if_due(220, lambda: "a") == ("b", "b is now the busiest backend (previously a)")


class SurgeTracker:
    """Feeds per-minute backend flow counts into an hourly baseline and tracks the resulting surges."""

    def __init__(self, minutes: int, current_counts: dict[str, int], **usual_counts: int) -> None:
        self.baseline, self.surges = HourlyBaseline(), list[BackendSurge]()
        for minute in range(minutes):
            self.add({name: flows + minute % 3 for name, flows in usual_counts.items()})
        self.add(current_counts)

    def add(self, current_counts: dict[str, int]) -> None:
        self.surges = find_surges(self.baseline.add(current_counts), self.surges)


def test_tenfold_backend_growth_is_detected() -> None:
    tracker = SurgeTracker(20, {"a": 5_000, "b": 27_600}, a=5_000, b=2_600)
    ((name, times, flows, _),) = tracker.surges
    assert (name, round(times), flows) == ("b", 11, 27_600)
    tracker.add({"a": 5_000, "b": 18_000})
    assert [item.backend for item in tracker.surges] == ["b"], "a small decrease must not end the surge"
    tracker.add({"a": 5_000, "b": 3_000})
    assert not tracker.surges


@pytest.mark.parametrize(
    ("minutes", "now", "usual", "reason"),
    [
        (5, {"a": 50_000}, {"a": 2_000}, "no baseline exists yet"),
        (20, {"a": 900}, {"a": 10}, "too few flows to matter"),
        (20, {"a": 40_000, "b": 50_000}, {"a": 3_000, "b": 4_000}, "all backends have grown"),
        (20, {"a": 5_000, "new": 5_000}, {"a": 5_000}, "a new backend receives its share"),
    ],
)
def test_normal_load_change_is_no_surge(minutes: int, now: dict[str, int], usual: dict[str, int], reason: str) -> None:
    assert not SurgeTracker(minutes, now, **usual).surges, reason


def test_surge_becomes_baseline_after_half_hour() -> None:
    tracker = SurgeTracker(60, {"a": 30_000}, a=2_000)
    minutes = 0
    while tracker.surges:
        tracker.add({"a": 30_000})
        minutes += 1
    assert 25 <= minutes <= 35


def test_anomalies_identify_backend_and_contributors() -> None:
    clock = FakeClock()
    with LocalNode() as node:
        put_flows(node, make_flows(600))
        detector = AnomalyDetector(TrafficSampler(node.state, node.now_ms, clock), clock)

        def advance_minutes(number: int) -> None:
            for _ in range(number):
                detector.check_if_due(node.state.count_flow_records(), lambda: "")
                clock.now_s += 61

        advance_minutes(12)
        assert (detector.view.minutes, detector.view.changes, detector.surges) == (12, (), ())
        put_flows(node, make_flood())
        advance_minutes(1)
        anomalies = {(item.kind, item.name): item for item in detector.view.changes}
        backend = anomalies["backend", "10.9.0.3:8443"]
        assert backend.flows > 10 * backend.usual > 0
        assert (len(backend.curve), backend.curve[-1]) == (13, backend.flows)
        assert {item.name for item in backend.makers} == {"192.0.2.66", "192.0.2.67", "192.0.2.68"}
        assert 0.95 < sum(item.share for item in backend.makers) <= 1
        assert 0.4 < backend.unanswered < 0.6
        assert anomalies["client", "192.0.2.66"].usual == 0
        assert [item.name for item in anomalies["client", "192.0.2.66"].makers] == ["10.9.0.3:8443"]
        assert not any(name.startswith("10.9.0.4") for _, name in anomalies)
        (alert,) = check_backend_surges(detector.surges)
        assert alert.text.startswith("10.9.0.3:8443 has ")
        assert alert.text.endswith("caused 100 % of the increase")
