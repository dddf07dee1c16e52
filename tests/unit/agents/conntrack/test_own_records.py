"""Tests that a gateway recognizes its own records in the watch."""

from __future__ import annotations

from rocinante.agents.conntrack.flow import Flow


def value(updated_ms, content=b"a"):
    return (9000).to_bytes(8) + updated_ms.to_bytes(8) + content * 58


def test_gateway_recognizes_its_record_with_a_raised_timestamp():
    flow = Flow(b"key", value(100), 0)
    flow.stamp(100, 0)
    assert not flow.told_back(value(501, b"b")), "another gateway's record"
    assert flow.is_on_its_way
    assert flow.told_back(value(501))
    assert not flow.is_on_its_way
