"""Tests that a gateway recognizes its own records in the watch."""

from __future__ import annotations

from rocinante.agents.conntrack.flow import LocalFlow


def make_value(updated_ms, content=b"a"):
    return (9000).to_bytes(8) + updated_ms.to_bytes(8) + content * 58


def test_write_is_confirmed_by_own_record_with_later_timestamp():
    flow = LocalFlow(b"key", make_value(100), 0)
    flow.prepare_write(100, 0)
    assert not flow.confirm_write(make_value(501, b"b")), "another gateway's record"
    assert flow.is_in_flight
    assert flow.confirm_write(make_value(501))
    assert not flow.is_in_flight
