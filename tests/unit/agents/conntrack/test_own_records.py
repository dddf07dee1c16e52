"""Tests that a gateway recognizes its own records in the watch."""

from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.flows import FlowRecord, encode_batch


def make_value(updated_ms, content=b"a"):
    return (9000).to_bytes(8) + updated_ms.to_bytes(8) + content * 58


def test_write_is_confirmed_by_own_record_with_later_timestamp():
    flow = LocalFlow(b"key", make_value(100), 0)
    flow.prepare_write(100, 0)
    assert not flow.confirm_write(make_value(501, b"b")), "another gateway's record"
    assert flow.is_in_flight
    assert flow.confirm_write(make_value(501))
    assert not flow.is_in_flight


def test_other_datacenters_copy_of_an_own_record_does_not_change_the_local_datacenter() -> None:
    remote_flows = RemoteFlows()
    remote_flows.is_own_record = lambda _key, _value: True
    (batch,) = encode_batch([FlowRecord("tcp 192.0.2.1:1 > 192.0.2.2:2", updated_ms=5, deadline_ms=9)])
    for origin in ("dc1", "dc2"):
        remote_flows.apply_batch(origin, batch, 0)
    assert remote_flows.local_datacenter == "dc1"
