"""Tests of uncommitted flows from other gateways, and of the audit of local flows."""

from collections.abc import Sequence
from concurrent.futures import Future
from typing import cast

import pytest

from rocinante.agents.conntrack.consistency_check import FlowAuditor
from rocinante.agents.conntrack.constants import ENDED_FLOW_TIMEOUT_S
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.record_codec import encode_records, entry_to_record, get_batch_kind
from rocinante.client import FlowLookupResult
from rocinante.flows import BatchKind
from rocinante.flows.extensions import KERNEL_CUT_RETENTION_MS, build_cut_batch, mark_as_cut
from rocinante.pb.v1 import flow_pb2
from tests.support.conntrack_entries import NOW, entry
from tests.unit.agents.conntrack.fakes import FakeGateway, FakeKernel

COMMIT_DEADLINE_S = 6.0


class EagerGateway(FakeGateway):
    """A gateway that receives uncommitted flows from another gateway and installs them immediately."""

    def __init__(self, *existing: ConntrackEntry) -> None:
        super().__init__()
        self.kernel = FakeKernel(*existing)
        installer = cast(CtnetlinkClient, self.kernel)
        self.flow_installer = FlowInstaller(self.local_flows, installer, installer)
        self.changed: list[ConntrackEntry] = []
        self.kernel.__dict__["change"] = self._change

    def _change(self, entries: Sequence[ConntrackEntry]) -> dict[int, int]:
        self.changed += entries
        return {}

    def receive_uncommitted(self, batch: bytes) -> list[bytes]:
        keys = self.remote_flows.apply_uncommitted_batch(batch, self.local_flows.table.now_ms, COMMIT_DEADLINE_S)
        self.flow_installer.apply_remote_changes(keys, create=True)
        return keys


def remote_batch(source: ConntrackEntry) -> bytes:
    """Returns the batch that another gateway would write for a connection."""
    other = FakeGateway()
    other.local_flows.on_entry(source)
    [(_, batch)] = other.local_flows.queue.take_batches(1)
    return batch


def test_flow_installed_before_commit_is_not_reinstalled_on_commit() -> None:
    gateway, batch = EagerGateway(), remote_batch(entry())
    [key] = gateway.receive_uncommitted(batch)
    assert gateway.kernel.calls == [("create", 7)]
    assert (len(gateway.remote_flows), gateway.remote_flows.get_committed(key)) == (0, None), (
        "the flow is not committed yet"
    )
    gateway.flow_installer.apply_remote_changes(gateway.remote_flows.apply_batch("dc1", batch, NOW), create=True)
    assert (gateway.kernel.calls, gateway.changed) == ([("create", 7)], [])
    assert gateway.remote_flows.get_committed(key)
    assert gateway.remote_flows.take_timed_out_flows(COMMIT_DEADLINE_S) == []
    assert gateway.receive_uncommitted(batch) == [], "a duplicate batch must be ignored"


def test_entry_gets_short_timeout_if_its_record_never_commits() -> None:
    gateway = EagerGateway()
    [key] = gateway.receive_uncommitted(remote_batch(entry()))
    assert gateway.remote_flows.take_timed_out_flows(COMMIT_DEADLINE_S - 0.1) == []
    assert dict(gateway.remote_flows.items()).keys() == {key}, "a takeover would install the flow"
    gateway.flow_installer.end_uncommitted_flows(gateway.remote_flows.take_timed_out_flows(COMMIT_DEADLINE_S))
    assert [changed_entry.timeout_s for changed_entry in gateway.changed] == [ENDED_FLOW_TIMEOUT_S]
    assert (dict(gateway.remote_flows.items()), gateway.flush()) == ({}, [])


def test_forwarding_gateway_writes_flow_if_remote_write_never_commits() -> None:
    gateway = EagerGateway()
    gateway.receive_uncommitted(remote_batch(entry()))
    gateway.local_flows.on_entry(entry())
    assert gateway.flush() == [], "the original gateway is responsible for the write"
    gateway.flow_installer.end_uncommitted_flows(gateway.remote_flows.take_timed_out_flows(COMMIT_DEADLINE_S))
    assert gateway.changed == []
    assert len(gateway.flush()) == 1


def test_held_packet_waits_for_commit() -> None:
    gateway, batch = EagerGateway(), remote_batch(entry())
    gateway.receive_uncommitted(batch)
    key = gateway.local_flows.on_queued_packet(entry())
    assert key is not None
    gateway.remote_flows.apply_batch("dc1", batch, NOW)
    assert gateway.local_flows.queue.is_committed(key)


def test_committed_record_overrides_uncommitted_record() -> None:
    """Another gateway has also written the connection, or the connection has been cut."""
    gateway = EagerGateway()
    [key] = gateway.receive_uncommitted(remote_batch(entry(mark=2)))
    gateway.remote_flows.apply_batch("dc1", remote_batch(entry(mark=1)), NOW)
    (record,) = [value for _, value in gateway.remote_flows.items()]
    assert gateway.remote_flows.get(key) == gateway.remote_flows.get_committed(key) == record
    batch, _ = build_cut_batch([(key, record)], NOW + 1)
    gateway.flow_installer.apply_remote_changes(gateway.remote_flows.apply_batch("dc1", batch, NOW), create=True)
    assert gateway.receive_uncommitted(remote_batch(entry())) == []
    assert gateway.local_flows.get(key) is None


def test_uncommitted_records_never_affect_local_flows() -> None:
    gateway = EagerGateway()
    gateway.local_flows.on_entry(entry())
    gateway.flush()
    assert gateway.receive_uncommitted(remote_batch(entry(mark=5))) == []
    gateway.local_flows.on_destroy(entry(timeout_s=0))
    assert gateway.receive_uncommitted(remote_batch(entry())) == []
    assert len(gateway.flush()) == 1, "the end of the flow must be written"


def test_uncommitted_record_never_replaces_conflicting_entry() -> None:
    """The entry may belong to a newer connection that `LocalFlows` does not know yet."""
    gateway, batch = EagerGateway(entry("192.0.2.3:2 > 203.0.113.9:443")), remote_batch(entry())
    gateway.receive_uncommitted(batch)
    assert gateway.kernel.calls == [("create", 7)]
    gateway.flow_installer.apply_remote_changes(gateway.remote_flows.apply_batch("dc1", batch, NOW), create=True)
    assert gateway.kernel.calls == [("create", 7), ("create", 7), ("replace", 7)]


@pytest.mark.parametrize(
    ("started_ms", "is_written"), [(NOW, False), (NOW + 2_000, True)], ids=["same connection", "earlier connection"]
)
def test_consistency_check_does_not_revive_recently_deleted_flow(started_ms: int, is_written: bool) -> None:
    """The watch has not delivered the cut yet."""
    gateway = FakeGateway()
    key, value = entry_to_record(entry(), NOW, 0)
    cut = mark_as_cut(key, value, NOW + 1_000, NOW + 1_000, KERNEL_CUT_RETENTION_MS)
    assert get_batch_kind(key, cut) is BatchKind.VARIABLE
    gateway.local_flows.table.now_ms = started_ms
    gateway.local_flows.on_entry(entry())
    gateway.flush()
    gateway.scan(entry())
    gateway.local_flows.table.now_ms = NOW + 10_000

    def look_up(_keys: Sequence[bytes]) -> Future[FlowLookupResult]:
        future: Future[FlowLookupResult] = Future()
        packed = flow_pb2.PackedFlows(
            found=b"\1", origins=["dc1"], variable=encode_records(BatchKind.VARIABLE, [(key, cut)])
        )
        future.set_result(FlowLookupResult(packed, 1, 0, NOW))
        return future

    audit = FlowAuditor(gateway.local_flows)
    audit.start(look_up)
    audit.finish_audit()
    assert bool(gateway.flush()) == is_written
