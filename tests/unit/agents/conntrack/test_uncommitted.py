"""Tests of uncommitted flows from other gateways, and of the audit of local flows."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from typing import cast

import pytest

from rocinante.agents.conntrack.audit import Audit
from rocinante.agents.conntrack.bounds import LAST_S
from rocinante.agents.conntrack.convert import batch_of, kind_of, record_of
from rocinante.agents.conntrack.ctnetlink import Installer
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.installer import Installing
from rocinante.agents.conntrack.scope import Scope
from rocinante.client import FlowsFound
from rocinante.flows import BatchKind
from rocinante.flows.extensions import CUT_BY_KERNEL_MS, cut_batch, cut_off
from rocinante.pb.v1 import flow_pb2
from tests.support.conntrack_entries import NOW, entry
from tests.unit.agents.conntrack.fakes import Gateway, Kernel

UNTIL_S = 6.0


class Hearing(Gateway):
    """A gateway that receives uncommitted flows from another gateway and installs them immediately."""

    def __init__(self, *there: Entry) -> None:
        super().__init__()
        self.kernel = Kernel(*there)
        installer = cast(Installer, self.kernel)
        self.work = Installing(self.table, self.others, Scope(), installer, installer)
        self.changed: list[Entry] = []
        self.kernel.__dict__["change"] = self._change

    def _change(self, entries: Sequence[Entry]) -> dict[int, int]:
        self.changed += entries
        return {}

    def hears_early(self, batch: bytes) -> list[bytes]:
        keys = self.others.put_early(batch, self.table.now_ms, UNTIL_S)
        self.work.follow(keys, create=True)
        return keys


def written(given: Entry) -> bytes:
    """Returns the batch that another gateway would write for a connection."""
    other = Gateway()
    other.table.seen(given)
    [(_, batch)] = other.table.take(1)
    return batch


def test_a_flow_is_installed_early_and_its_commit_changes_nothing() -> None:
    gateway, batch = Hearing(), written(entry())
    [key] = gateway.hears_early(batch)
    assert gateway.kernel.told == [("create", 7)]
    assert (len(gateway.others), gateway.others.committed(key)) == (0, None), "the flow is not committed yet"
    gateway.work.follow(gateway.others.put("dc1", batch, NOW), create=True)
    assert (gateway.kernel.told, gateway.changed) == ([("create", 7)], [])
    assert gateway.others.committed(key)
    assert gateway.others.take_lost(UNTIL_S) == []
    assert gateway.hears_early(batch) == [], "a duplicate batch must be ignored"


def test_the_entry_of_a_flow_whose_write_has_failed_ends_soon() -> None:
    gateway = Hearing()
    [key] = gateway.hears_early(written(entry()))
    assert gateway.others.take_lost(UNTIL_S - 0.1) == []
    assert dict(gateway.others.items()).keys() == {key}, "a takeover would install the flow"
    gateway.work.end_lost(gateway.others.take_lost(UNTIL_S))
    assert [each.timeout_s for each in gateway.changed] == [LAST_S]
    assert (dict(gateway.others.items()), gateway.written()) == ({}, [])


def test_a_flow_whose_write_has_failed_is_written_by_the_gateway_that_its_packets_pass() -> None:
    gateway = Hearing()
    gateway.hears_early(written(entry()))
    gateway.table.seen(entry())
    assert gateway.written() == [], "the original gateway is responsible for the write"
    gateway.work.end_lost(gateway.others.take_lost(UNTIL_S))
    assert gateway.changed == []
    assert len(gateway.written()) == 1


def test_a_held_packet_waits_for_the_commit() -> None:
    gateway, batch = Hearing(), written(entry())
    gateway.hears_early(batch)
    key = gateway.table.held(entry())
    assert key is not None
    gateway.others.put("dc1", batch, NOW)
    assert gateway.table.is_safe(key)


def test_a_committed_record_counts_more_than_an_early_one() -> None:
    """Another gateway has also written the connection, or the connection has been cut."""
    gateway = Hearing()
    [key] = gateway.hears_early(written(entry(mark=2)))
    gateway.others.put("dc1", written(entry(mark=1)), NOW)
    (record,) = [value for _, value in gateway.others.items()]
    assert gateway.others.get(key) == gateway.others.committed(key) == record
    batch, _ = cut_batch([(key, record)], NOW + 1)
    gateway.work.follow(gateway.others.put("dc1", batch, NOW), create=True)
    assert gateway.hears_early(written(entry())) == []
    assert gateway.table.get(key) is None


def test_early_records_do_not_touch_what_this_kernel_has_or_had() -> None:
    gateway = Hearing()
    gateway.table.seen(entry())
    gateway.written()
    assert gateway.hears_early(written(entry(mark=5))) == []
    gateway.table.gone(entry(timeout_s=0))
    assert gateway.hears_early(written(entry())) == []
    assert len(gateway.written()) == 1, "the end of the flow must be written"


def test_an_entry_in_the_way_of_an_early_record_stays() -> None:
    """The entry may belong to a newer connection that `LocalFlows` does not know yet."""
    gateway, batch = Hearing(entry("192.0.2.3:2 > 203.0.113.9:443")), written(entry())
    gateway.hears_early(batch)
    assert gateway.kernel.told == [("create", 7)]
    gateway.work.follow(gateway.others.put("dc1", batch, NOW), create=True)
    assert gateway.kernel.told == [("create", 7), ("create", 7), ("replace", 7)]


@pytest.mark.parametrize(("began_ms", "is_written"), [(NOW, False), (NOW + 2_000, True)], ids=["same connection", "earlier connection"])
def test_a_connection_that_was_cut_off_a_moment_ago_is_not_written_again(began_ms: int, is_written: bool) -> None:
    """The watch has not delivered the cut yet."""
    gateway = Gateway()
    key, value = record_of(entry(), NOW, 0)
    cut = cut_off(key, value, NOW + 1_000, NOW + 1_000, CUT_BY_KERNEL_MS)
    assert kind_of(key, cut) is BatchKind.VARIABLE
    gateway.table.now_ms = began_ms
    gateway.table.seen(entry())
    gateway.written()
    gateway.table.now_ms = NOW + 10_000

    def look_up(_keys: Sequence[bytes]) -> Future[FlowsFound]:
        answer: Future[FlowsFound] = Future()
        packed = flow_pb2.PackedFlows(found=b"\1", origins=["dc1"], variable=batch_of(BatchKind.VARIABLE, [(key, cut)]))
        answer.set_result(FlowsFound(packed, 1, 0, NOW))
        return answer

    audit = Audit(gateway.table)
    audit.begin(look_up)
    audit.end()
    assert bool(gateway.written()) == is_written
