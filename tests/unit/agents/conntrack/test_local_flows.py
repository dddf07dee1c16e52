"""Tests of `LocalFlows`: which of the kernel's connections the agent writes to the cluster, and when."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given

from rocinante.agents.conntrack.convert import entry_of, is_carried, record_of
from rocinante.agents.conntrack.entry import NO_STATE, Entry
from rocinante.agents.conntrack.roles import Role
from rocinante.agents.conntrack.scope import Scope
from rocinante.flows import (
    FlowFilter,
    FlowFlag,
    FlowRecord,
    FlowTuple,
    TcpState,
    decode_batch,
    encode_batch,
    parse_address,
    unpack_record,
)
from rocinante.flows.extensions import Extra, pack_extras, unpack_extras
from tests.support.conntrack_entries import NOW, entries, entry
from tests.unit.agents.conntrack.fakes import Gateway


def test_a_connection_is_written_with_its_translation() -> None:
    gateway = Gateway()
    gateway.table.seen(entry(mark=7, zone=3, packets_original=4, bytes_original=500))
    (record,) = gateway.written()
    assert str(record.original) == "tcp 192.0.2.7:41000 > 203.0.113.9:443 zone 3"
    assert str(record.reply) == "tcp 203.0.113.9:443 > 198.51.100.1:41000 zone 3"
    assert record.flags == FlowFlag.SEEN_REPLY | FlowFlag.ASSURED | FlowFlag.NAT_SRC
    assert (record.mark, record.original.zone, record.tcp_state) == (7, 3, TcpState.ESTABLISHED)
    assert (record.packets_original, record.bytes_original) == (4, 500)
    assert record.deadline_ms - NOW == 300_000 + gateway.table.longer_ms


@given(entries())
def test_another_gateway_gets_the_same_entry(given: Entry) -> None:
    if not is_carried(given):
        return
    again = entry_of(*record_of(given, NOW, 0), NOW)
    assert again is not None
    ports = slice(2, 4) if given.protocol not in (1, 58) else slice(2, 3)
    assert (again[:2], again[4:6], again[ports]) == (given[:2], given[4:6], given[ports])
    assert (again.protocol, again.zone, again.mark, again.status) == (*given[8:10], given.mark, given.status & 6)
    assert given.protocol != 6 or again.tcp_state == given.tcp_state


def test_changes_are_merged_until_they_are_written() -> None:
    gateway = Gateway()
    for state in (1, 2, 3):
        gateway.table.seen(entry(tcp_state=state))
    assert [record.tcp_state for record in gateway.written()] == [TcpState.ESTABLISHED]
    gateway.table.seen(entry())
    assert not gateway.written(), "an unchanged flow must not be written"
    gateway.table.seen(entry(tcp_state=NO_STATE, mark=9))
    (record,) = gateway.written()
    assert (record.mark, record.tcp_state) == (9, TcpState.ESTABLISHED), "an event may omit the TCP state"


def test_a_flow_that_lives_on_without_events_does_not_end_in_the_cluster() -> None:
    gateway = Gateway()
    udp = entry(protocol=17, timeout_s=120, tcp_state=NO_STATE)
    gateway.table.seen(udp)
    deadline_ms = gateway.written()[0].deadline_ms
    for _ in range(30):
        gateway.table.now_ms += 10_000
        gateway.table.seen(udp)
        deadline_ms = max([deadline_ms, *(record.deadline_ms for record in gateway.written())])
        assert deadline_ms > gateway.table.now_ms + 50_000


def test_an_idle_flow_is_not_written_again() -> None:
    gateway = Gateway()
    gateway.table.seen(entry(timeout_s=300))
    gateway.written()
    for left_s in range(290, 0, -10):
        gateway.table.now_ms += 10_000
        gateway.table.seen(entry(timeout_s=left_s))
        assert not gateway.written()


def test_the_end_is_written_by_who_wrote_last() -> None:
    first, second = Gateway(), Gateway()
    first.table.seen(entry())
    (record,) = first.written()
    second.hears(record)
    key, value = record_of(entry(), NOW, 0)
    second.table.installed(key, value)
    second.table.gone(entry(timeout_s=0))
    assert not second.written(), "the entry expired on a gateway that saw no packets"
    first.table.now_ms += 5
    first.table.gone(entry(timeout_s=0))
    (end,) = first.written()
    assert end.deadline_ms == NOW + 5
    second.table.now_ms += 5
    second.hears(end)
    assert len(second.others) == 0


def test_what_ended_before_it_was_written_is_never_written() -> None:
    gateway = Gateway()
    gateway.table.seen(entry())
    gateway.table.gone(entry())
    assert not gateway.written()


def test_what_was_not_written_is_news_again() -> None:
    gateway = Gateway()
    gateway.table.seen(entry())
    ((flows, _),) = gateway.table.take(10)
    assert not gateway.written()
    gateway.table.give_back(flows)
    assert len(gateway.written()) == 1
    ((flows, _),) = [*gateway.table.take(10)] or [([], b"")]
    gateway.table.seen(entry(mark=1))
    ((flows, _),) = gateway.table.take(10)
    gateway.table.gone(entry(timeout_s=0))
    gateway.table.give_back(flows)
    assert gateway.written()[0].deadline_ms == NOW, "the cluster may have the flow, so its end must be written"


def test_a_cluster_without_room_gets_the_updates_of_what_it_has() -> None:
    gateway = Gateway()
    old, new = entry("192.0.2.1:1 > 203.0.113.9:443"), entry("192.0.2.2:1 > 203.0.113.9:443")
    gateway.table.seen(old)
    gateway.written()
    gateway.table.seen(new)
    gateway.table.seen(old._replace(tcp_state=4))

    def taken(*, full: bool) -> list[int]:
        return [flow.key[7] for flows, _ in gateway.table.take(10, full=full) for flow in flows]

    assert taken(full=True) == [1]
    assert taken(full=True) == []
    assert taken(full=False) == [2]


def test_a_cluster_without_room_gets_updates_although_it_was_slow_to_tell_of_the_flow() -> None:
    """The watch delivers the flow's first record only after a batch with its next record has been rejected."""
    gateway = Gateway()
    gateway.table.seen(entry())
    ((_, first),) = gateway.table.take(10)
    gateway.table.now_ms += 5
    gateway.table.seen(entry(mark=7))
    ((refused, _),) = gateway.table.take(10)
    gateway.table.give_back(refused)
    assert not list(gateway.table.take(10, full=True)), "the cluster may not have the flow"
    gateway.others.put("dc1", first, gateway.table.now_ms)
    ((_, update),) = gateway.table.take(10, full=True)
    assert [record.mark for record in decode_batch(update)] == [7]


def test_a_cluster_without_room_gets_updates_also_after_it_has_told_all_flows_again() -> None:
    """So many batches have been rejected that the agent no longer recognizes the cluster's record as its own."""
    gateway = Gateway()
    gateway.table.seen(entry())
    ((_, first),) = gateway.table.take(10)
    gateway.others.put("dc1", first, gateway.table.now_ms)
    gateway.table.seen(entry(mark=7))
    for _ in range(6):
        gateway.table.now_ms += 2_000
        ((refused, _),) = gateway.table.take(10)
        gateway.table.give_back(refused)
    gateway.others.reset()
    gateway.table.begin_telling()
    gateway.others.put("dc1", first, gateway.table.now_ms)
    gateway.others.synced()
    gateway.table.end_telling()
    ((_, update),) = gateway.table.take(10, full=True)
    assert [record.mark for record in decode_batch(update)] == [7]


def test_a_survey_finds_what_no_event_told() -> None:
    gateway = Gateway()
    kept, lost, new = (entry(f"192.0.2.{host}:1 > 203.0.113.9:443") for host in (1, 2, 3))
    gateway.table.seen(kept)
    gateway.table.seen(lost)
    gateway.written()
    gateway.table.begin_survey()
    gateway.table.seen(kept)
    gateway.table.seen(new)
    gateway.table.end_survey()
    ended, begun = gateway.written()
    assert (ended.original.source[-1], ended.deadline_ms, begun.original.source[-1]) == (2, NOW, 3)
    assert (len(gateway.table), gateway.table.tally.missed) == (2, 1)


def test_an_agent_that_starts_again_does_not_write_what_the_cluster_has() -> None:
    before, after = Gateway(), Gateway()
    before.tells(after, entry())
    after.table.now_ms += 3_000
    after.table.seen(entry())
    assert not after.written()
    after.table.seen(entry(tcp_state=4))
    assert len(after.written()) == 1


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"source": "198.51.100.1"}, "the gateway originated the connection"),
        ({"reply_source": "198.51.100.1"}, "the gateway terminates the connection"),
        ({"destination": "224.0.0.18"}, "multicast is not forwarded"),
        ({"destination": "203.0.113.77"}, "excluded"),
    ],
)
def test_what_is_not_forwarded_is_left_out(changes: dict[str, str], why: str) -> None:
    scope = Scope(
        virtual=frozenset({parse_address("198.51.100.1", "")}), without=[FlowFilter.parse(address=["203.0.113.77"])]
    )
    scope.know(frozenset())
    gateway = Gateway(scope)
    gateway.table.seen(entry(**{name: parse_address(text, "") for name, text in changes.items()}))
    assert not gateway.written(), why
    gateway.table.seen(entry())
    assert len(gateway.written()) == 1


def test_only_records_of_gateways_are_installed() -> None:
    (batch,) = encode_batch([FlowRecord(entry_text("tcp"), deadline_ms=NOW + 9_000, backend="10.0.0.5:80")])
    gateway = Gateway()
    (key,) = gateway.others.put("dc1", batch, NOW)
    value = gateway.others.get(key)
    assert value is not None
    assert entry_of(key, value, NOW) is None


def entry_text(protocol: str) -> FlowTuple:
    return FlowTuple.from_text(protocol, "192.0.2.7:41000", "203.0.113.9:443")


def test_of_two_datacenters_the_newer_record_counts() -> None:
    gateway = Gateway()
    original = entry_text("tcp")
    for origin, updated_ms, mark in (("dc2", NOW, 2), ("dc1", NOW - 5, 1)):
        gateway.hears(FlowRecord(original, updated_ms=updated_ms, mark=mark, deadline_ms=NOW + 9_000), origin=origin)
    assert [value[19] for _, value in gateway.others.items()] == [2]
    gateway.others.drop("dc2", [original.key()])
    assert [value[19] for _, value in gateway.others.items()] == [1]


def test_while_the_table_comes_anew_the_old_one_counts() -> None:
    gateway = Gateway()
    gateway.hears(FlowRecord(entry_text("tcp"), updated_ms=NOW, deadline_ms=NOW + 9_000))
    gateway.others.reset()
    assert len(gateway.others) == 1
    gateway.hears(FlowRecord(entry_text("udp"), updated_ms=NOW, deadline_ms=NOW + 9_000))
    assert gateway.others.get(entry_text("udp").key()), "otherwise its entry would be treated as ended"
    gateway.others.synced()
    assert [key[3] for key, _ in gateway.others.items()] == [17]


@pytest.mark.parametrize(
    ("updated_ms", "is_told"), [(NOW - 9_000, False), (NOW - 1_000, True)], ids=["expired", "ended"]
)
def test_a_record_that_has_expired_is_no_end_of_a_connection_that_began_later(updated_ms: int, is_told: bool) -> None:
    (batch,) = encode_batch([FlowRecord(entry_text("udp"), updated_ms=updated_ms, deadline_ms=NOW - 1_000)])
    assert bool(Gateway().others.put("dc1", batch, NOW)) == is_told


def test_a_connection_that_began_while_the_agent_was_paused_is_written_though_the_traffic_has_moved() -> None:
    gateway = Gateway()
    gateway.table.take_role(Role.STANDBY)
    gateway.table.seen_late(entry(protocol=17, tcp_state=NO_STATE))
    assert len(gateway.written()) == 1


def test_a_survey_finds_what_a_kernel_has_done_to_a_connection_while_no_agent_ran() -> None:
    """Another gateway wrote the record after the previous local agent's last write, without the sequence adjustment."""
    gateway, shifted = (
        Gateway(),
        entry()._replace(extras=pack_extras({Extra.ADJUSTED: struct.pack(">6I", 1, 0, 9, 0, 0, 0)})),
    )
    key, value = record_of(entry(), NOW, 0)
    gateway.hears(unpack_record(key, value))
    gateway.table.watched_ms = NOW - 1
    gateway.survey(shifted)
    assert [Extra.ADJUSTED in unpack_extras(record.application_data) for record in gateway.written()] == [True]


def test_packets_that_come_again_prolong_a_record_of_another_gateway() -> None:
    """This gateway still had a stale entry when the traffic returned."""
    gateway, udp = Gateway(), entry(protocol=17, tcp_state=NO_STATE)
    key, value = record_of(udp._replace(timeout_s=10), NOW, 0)
    gateway.hears(unpack_record(key, value))
    for stands_by, timeout_s in ((True, 80), (False, 80)):
        gateway.table.take_role(Role.STANDBY if stands_by else Role.UNTOLD)
        gateway.survey(udp._replace(timeout_s=timeout_s))
    assert [record.deadline_ms > NOW + 80_000 for record in gateway.written()] == [True]
