"""Tests of per-backend and per-service load: exact counts for a small table, estimates for a large one, traffic rates
from counter deltas, and anomaly detection."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from rocinante.flows import Backend, FlowRecord, FlowTuple, TcpState
from rocinante.server.monitoring import top_talkers
from rocinante.server.monitoring.anomalies import Changes, Grown, Hour, growing
from rocinante.server.monitoring.health_checks import grown_concerns
from rocinante.server.monitoring.top_talkers import Tally, Traffic
from tests.integration.browser.demo_node import flood, make_flows
from tests.support.local_node import LocalNode


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def put(node: LocalNode, flows: list[FlowRecord]) -> None:
    from rocinante.flows import encode_batch
    from rocinante.state.command import Kind

    for batch in encode_batch(flows):
        node.propose(Kind.FLOW_PUT, b"\x03dc1" + batch).result(30)


def test_a_small_table_is_counted_exactly() -> None:
    flows = make_flows(500)
    with LocalNode() as node:
        put(node, flows)
        view = Traffic(node.state, node.now_ms, Clock()).view("backend")
    expected = Counter(
        flow.backend_name or f"{'.'.join(map(str, flow.backend.address))}:{flow.backend.port}"
        for flow in flows
        if flow.backend
    )
    assert view.is_exact
    assert {each.name: each.flows for each in view.carriers} == expected
    first = view.carriers[0]
    assert sum(first.states.values()) == first.flows
    assert first.share == first.flows / 500
    assert first.bytes_per_second is None


def test_traffic_is_what_the_counters_have_grown_by() -> None:
    flows = make_flows(100)
    clock = Clock()
    with LocalNode() as node:
        put(node, flows)
        found = Traffic(node.state, node.now_ms, clock)
        found.view("service")
        clock.now_s += 5
        one = replace(flows[3], bytes_reply=flows[3].bytes_reply + 5_000)
        new = FlowRecord(
            FlowTuple.from_text("tcp", "192.0.2.9:1", "198.51.100.77:443"),
            tcp_state=TcpState.ESTABLISHED,
            backend=Backend(b"\x0a\x09\x00\x63", 80),
            bytes_original=1_000,
        )
        put(node, [one, new])
        services, backends = found.view("service"), found.view("backend")
    assert services.bytes_per_second == 1_200
    assert {each.name: each.bytes_per_second for each in backends.carriers}["10.9.0.99:80"] == 200
    busy = [each for each in services.carriers if each.bytes_per_second]
    assert {client.address for each in busy for client in each.clients if client.bytes_per_second} >= {"192.0.2.9"}


def test_a_large_table_is_estimated_also_where_backends_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(top_talkers, "EXACT_FLOWS", 10_000)
    monkeypatch.setattr(top_talkers, "SAMPLE_FLOWS", 2_000)
    flows = [
        FlowRecord(
            FlowTuple.from_text("tcp", f"10.0.{number // 250}.{number % 250}:1000", "198.51.100.1:443"),
            backend=Backend(bytes((10, 9, 0, number % 4)), 80),
        )
        for number in range(20_000)
    ]
    with LocalNode() as node:
        put(node, flows)
        view = Traffic(node.state, node.now_ms, Clock()).view("backend")
    assert not view.is_exact
    assert view.flows == 20_000
    assert len(view.carriers) == 4
    assert all(4_000 < each.flows < 6_000 for each in view.carriers)


def test_the_busiest_backend_changes_only_when_another_clearly_leads() -> None:
    clock = Clock()

    class Counted(Tally):
        scale = 1.0

        def __init__(self) -> None:
            self.found = Counter(a=100, b=95)

        def tally(self, _most: int) -> Tally:
            return self

        def count(self, by: str) -> Counter[str]:
            return self.found if by == "backend" else Counter()

    counted = Counted()
    busiest = Changes(counted, clock)  # type: ignore[arg-type]
    assert busiest.look(195, lambda: "") == ("a", "a is now the busiest backend")
    clock.now_s += 30
    assert busiest.look(195, lambda: "") is None, "the check runs once per minute"
    clock.now_s += 31
    counted.found = Counter(a=100, b=105)
    assert busiest.look(205, lambda: "a") is None
    clock.now_s += 61
    counted.found = Counter(a=100, b=120)
    assert busiest.look(220, lambda: "a") == ("b", "b is now the busiest backend (previously a)")


class Watched:
    """Feeds per-minute backend flow counts into an hourly baseline and tracks the resulting surges."""

    def __init__(self, minutes: int, now: dict[str, int], **usual: int) -> None:
        self.hour, self.found = Hour(), list[Grown]()
        for minute in range(minutes):
            self.add({name: flows + minute % 3 for name, flows in usual.items()})
        self.add(now)

    def add(self, now: dict[str, int]) -> None:
        self.found = growing(self.hour.add(now), self.found)


def test_a_backend_with_ten_times_its_flows_is_found() -> None:
    watched = Watched(20, {"a": 5_000, "b": 27_600}, a=5_000, b=2_600)
    ((name, times, flows, _),) = watched.found
    assert (name, round(times), flows) == ("b", 11, 27_600)
    watched.add({"a": 5_000, "b": 18_000})
    assert [each.backend for each in watched.found] == ["b"], "a small decrease must not end the surge"
    watched.add({"a": 5_000, "b": 3_000})
    assert not watched.found


@pytest.mark.parametrize(
    ("minutes", "now", "usual", "why"),
    [
        (5, {"a": 50_000}, {"a": 2_000}, "no baseline exists yet"),
        (20, {"a": 900}, {"a": 10}, "too few flows to matter"),
        (20, {"a": 40_000, "b": 50_000}, {"a": 3_000, "b": 4_000}, "all backends have grown"),
        (20, {"a": 5_000, "new": 5_000}, {"a": 5_000}, "a new backend receives its share"),
    ],
)
def test_what_is_ordinary(minutes: int, now: dict[str, int], usual: dict[str, int], why: str) -> None:
    assert not Watched(minutes, now, **usual).found, why


def test_after_half_an_hour_the_new_number_is_the_ordinary_one() -> None:
    watched = Watched(60, {"a": 30_000}, a=2_000)
    minutes = 0
    while watched.found:
        watched.add({"a": 30_000})
        minutes += 1
    assert 25 <= minutes <= 35


def test_what_is_out_of_the_ordinary_and_who_makes_it() -> None:
    clock = Clock()
    with LocalNode() as node:
        put(node, make_flows(600))
        changes = Changes(Traffic(node.state, node.now_ms, clock), clock)

        def pass_minutes(number: int) -> None:
            for _ in range(number):
                changes.look(node.state.flows_count(), lambda: "")
                clock.now_s += 61

        pass_minutes(12)
        assert (changes.view.minutes, changes.view.changes, changes.grown) == (12, (), ())
        put(node, flood())
        pass_minutes(1)
        found = {(each.kind, each.name): each for each in changes.view.changes}
        backend = found["backend", "10.9.0.3:8443"]
        assert backend.flows > 10 * backend.usual > 0
        assert (len(backend.curve), backend.curve[-1]) == (13, backend.flows)
        assert {each.name for each in backend.makers} == {"192.0.2.66", "192.0.2.67", "192.0.2.68"}
        assert 0.95 < sum(each.share for each in backend.makers) <= 1
        assert 0.4 < backend.unanswered < 0.6
        assert found["client", "192.0.2.66"].usual == 0
        assert [each.name for each in found["client", "192.0.2.66"].makers] == ["10.9.0.3:8443"]
        assert not any(name.startswith("10.9.0.4") for _, name in found)
        (concern,) = grown_concerns(changes.grown)
        assert concern.text.startswith("10.9.0.3:8443 has ")
        assert concern.text.endswith("caused 100 % of the increase")
