"""Tests of endpoint parsing and of how the client selects a node for a request."""

import random

import pytest

from rocinante.client.endpoints import EndpointSelector, parse_endpoint, parse_endpoints
from rocinante.errors import InvalidArgument


class FakeClock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def make_selector(*seeds: str, discover: bool = True) -> tuple[EndpointSelector, FakeClock]:
    clock = FakeClock()
    return EndpointSelector(seeds, discover=discover, clock=clock, rng=random.Random(3)), clock


def test_selector_prefers_leader_until_it_fails() -> None:
    selector, _ = make_selector("a:1", "b:1", "c:1")
    selector.record_leader("b:1")
    assert [selector.pick_endpoint() for _ in range(5)] == ["b:1"] * 5
    selector.record_failure("b:1")
    assert selector.leader == ""
    assert {selector.pick_endpoint() for _ in range(50)} == {"a:1", "c:1"}


def test_selector_uses_failed_node_as_last_resort() -> None:
    selector, clock = make_selector("a:1", "b:1")
    selector.record_failure("a:1")
    assert {selector.pick_endpoint() for _ in range(20)} == {"b:1"}
    selector.record_failure("b:1")
    assert selector.pick_endpoint() in ("a:1", "b:1")
    assert selector.pick_endpoint({"a:1"}) == "b:1"
    assert selector.pick_endpoint({"a:1", "b:1"}) is None
    clock.now_s = 10
    assert {selector.pick_endpoint() for _ in range(50)} == {"a:1", "b:1"}
    selector.record_success("a:1")


def test_discovery_updates_members_and_keeps_seeds() -> None:
    selector, clock = make_selector("a:1")
    assert selector.claim_discovery()
    assert not selector.claim_discovery(), "only one caller runs discovery"
    selector.set_discovered_endpoints(["a:1", "b:1", "c:1"])
    assert selector.endpoints == ("a:1", "b:1", "c:1")
    selector.record_leader("c:1")
    selector.set_discovered_endpoints(["b:1"])
    assert (selector.endpoints, selector.leader) == (("a:1", "b:1"), "")
    clock.now_s = 31
    assert selector.claim_discovery()


def test_selector_uses_only_seeds_without_discovery() -> None:
    selector, _ = make_selector("proxy:1", discover=False)
    selector.record_leader("10.0.0.1:35001")
    assert (selector.leader, selector.endpoints, selector.claim_discovery()) == ("", ("proxy:1",), False)


@pytest.mark.parametrize("text", ["127.0.0.1:35001", "[::1]:1", "node1.example:65535", " a:1 "])
def test_parse_endpoint_accepts_valid_forms(text: str) -> None:
    assert parse_endpoint(text) == text.strip()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("127.0.0.1", "not HOST:PORT"),
        (":35001", "not HOST:PORT"),
        ("::1:35001", r"in brackets: \[::1\]"),
        ("http://127.0.0.1:8001", "not HOST:PORT"),
        ("a:0", "from 1 to 65535"),
        ("a:65536", "from 1 to 65535"),
        ("a:x", "from 1 to 65535"),
        ("", "no endpoint specified"),
        (",", "no endpoint specified"),
        (",".join(f"a:{port}" for port in range(1, 66)), "the maximum is 64"),
    ],
)
def test_parse_endpoints_rejects_invalid_input(text: str, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        parse_endpoints(text)


def test_parse_endpoints_splits_and_deduplicates() -> None:
    assert parse_endpoints("a:1, b:2,a:1") == ("a:1", "b:2")


def test_responding_node_is_preferred_to_failed_node_after_its_cooldown() -> None:
    now_s = 0.0
    selector = EndpointSelector(["a:1", "b:1"], discover=False, clock=lambda: now_s, rng=random.Random(1))
    selector.record_failure("a:1")
    selector.record_success("b:1")
    now_s = 60.0
    assert {selector.pick_endpoint() for _ in range(20)} == {"b:1"}
    assert selector.pick_endpoint({"b:1"}) == "a:1"
