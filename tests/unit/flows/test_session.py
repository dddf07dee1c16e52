"""Tests the mapping of session keys to flows."""

from hashlib import sha256
from typing import Any

import pytest

from rocinante.flows import FlowError, FlowTuple, service_address, session_flow
from rocinante.flows.key import GROUP_ZONES
from rocinante.flows.session import label_flow, pack_session_id
from tests.support.tools import ROOT


def test_mapping_matches_the_manual() -> None:
    flow = session_flow("web", "ann")
    assert flow == "253 [ffc7:8513:7395:fd39:1e89:d808:c987:bc5a]:0 > [7765:6200::]:0 zone 64999"
    assert flow.source == b"\xff" + sha256(b"web\0ann").digest()[:15]
    assert pack_session_id("web", "ann") == flow.key()
    assert flow.source_host in (ROOT / "docs" / "internals" / "flow-format.md").read_text()
    assert session_flow("web", "é") == session_flow("web", b"\xc3\xa9")


def test_only_long_names_are_abbreviated() -> None:
    assert session_flow("a" * 16, "ann").destination == b"a" * 16
    for name in ("checkout-frontend", "checkout" + "-" * 55):
        flow = session_flow(name, "ann")
        label = "checkout~" + sha256(name.encode()).hexdigest()[:7]
        assert (label_flow(flow).destination, pack_session_id(name, "ann")) == (label, flow.key())
        assert service_address(name) == service_address(label) == flow.destination_host


def test_sessions_are_in_a_zone_that_gateways_hide() -> None:
    assert session_flow("web", "ann").zone in GROUP_ZONES


def test_only_sessions_are_labeled_as_sessions() -> None:
    flow = session_flow("web", "ann")
    assert label_flow(flow) == label_flow(flow.turned()) == ("session", "#c785137395fd", "web")
    for text in ("253 [2001:db8::1] > [ff02::1]", "253 255.0.0.1 > 119.101.98.0"):
        assert label_flow(FlowTuple.from_text(text)).protocol == "253"


@pytest.mark.parametrize(
    ("service", "key"),
    [
        ("", "a"),
        ("secret" * 11, "a"),
        ("web\n", "a"),
        ("web", ""),
        ("web", "secret" * 700),
        ("web", 7),
        ("a", "\ud800"),
    ],
    ids=range(7),
)
def test_invalid_input_is_rejected_without_being_quoted(service: str, key: Any) -> None:
    with pytest.raises(FlowError) as raised:
        session_flow(service, key)
    assert "secret" not in str(raised.value)
