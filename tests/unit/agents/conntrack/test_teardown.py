"""Tests of the removal of a conntrack entry on one gateway: the record that it writes, and how the other gateways
react."""

from __future__ import annotations

import pytest

from rocinante.agents.conntrack.convert import record_of
from rocinante.agents.conntrack.entry import NO_STATE, Entry
from rocinante.agents.conntrack.local_flows import Table
from rocinante.agents.conntrack.roles import Role
from rocinante.agents.conntrack.scope import Scope
from rocinante.flows import FlowFlag, TcpState, unpack_record
from rocinante.flows.extensions import CUT_BY_KERNEL_MS, cut_ms_of, cut_off
from tests.support.conntrack_entries import NOW, entry
from tests.unit.agents.conntrack.fakes import Gateway

SOMEBODY = 4711
"""The netlink port ID of a process that deletes entries."""
ADDRESSES = ("source", "destination", "reply_source", "reply_destination")
UDP = entry(protocol=17, timeout_s=120, tcp_state=NO_STATE)


def two(connection: Entry) -> tuple[Gateway, Gateway]:
    """Returns an active gateway that forwards the connection, and a standby gateway that has received its record."""
    first, second = Gateway(), Gateway()
    second.table.take_role(Role.STANDBY)
    first.tells(second, connection)
    return first, second


@pytest.mark.parametrize("connection", [entry(), UDP], ids=["tcp", "udp"])
def test_a_program_that_deletes_an_entry_cuts_the_connection_off_on_all_gateways(connection: Entry) -> None:
    first, second = two(connection)
    key = second.installs()
    first.table.now_ms += 100
    first.table.gone(connection, SOMEBODY)
    (record,) = first.written()
    assert record.deadline_ms == NOW + 100 + CUT_BY_KERNEL_MS, "disconnected gateways must be able to learn of the cut later"
    assert record.tcp_state is TcpState.CLOSE or record.reply is None, "an older agent must not install the record"
    second.hears(record)
    assert not list(second.others.items())
    second.table.cut(key, second.others.get(key) or b"")
    assert [each[:4] for each in second.table.to_cut] == [connection[:4]]
    second.table.gone(connection, SOMEBODY)
    assert not second.written(), "the agent's own deletion must not be written"


def test_a_new_connection_with_the_addresses_of_one_that_was_cut_off_lives() -> None:
    first, second = two(entry())
    first.table.gone(entry(), SOMEBODY)
    (record,) = first.written()
    first.table.now_ms = second.table.now_ms = NOW + 2_000
    first.table.seen(entry())
    (again,) = first.written()
    assert again.tcp_state is TcpState.ESTABLISHED
    second.hears(record)
    second.table.take_role(Role.UNTOLD)
    second.table.seen(entry())
    key = record.original.key()
    second.table.cut(key, second.others.get(key) or b"")
    assert not second.table.to_cut, "the connection started after the cut, which this gateway received late"
    assert len(second.written()) == 1


@pytest.mark.parametrize("stands_by", [True, False])
def test_a_copy_of_a_record_whose_writer_did_not_know_of_the_cut_is_cut_off(stands_by: bool) -> None:
    """The gateway that made the cut could not reach the cluster, and the connection continued through the first
    gateway."""
    first, second = two(entry())
    first.table.now_ms = second.table.now_ms = NOW + 2_000
    first.tells(second, entry(mark=1))
    ((key, value),) = second.others.items()
    second.table.take_role(Role.STANDBY if stands_by else Role.UNTOLD)
    second.table.installed(key, value)
    second.table.cut(key, cut_off(key, value, NOW + 1_000, NOW + 2_100, CUT_BY_KERNEL_MS))
    assert len(second.table.to_cut) == 1
    assert not second.written(), "a write would revive the connection"


def test_an_agent_that_was_away_cuts_off_what_it_finds_and_not_what_began_later() -> None:
    first, second = two(entry())
    first.table.gone(entry(), SOMEBODY)
    second.hears(*first.written())
    for known_ms, deleted in ((NOW - 60_000, 1), (NOW + 1, 0)):
        returned = Gateway()
        returned.table = Table(Scope(), second.others)
        returned.table.now_ms = NOW + 5_000
        returned.table.whole_ms = known_ms
        returned.survey(entry())
        assert len(returned.table.to_cut) == deleted


def test_a_flush_where_other_gateways_have_the_traffic_says_nothing() -> None:
    first, second = two(entry())
    first.table.take_role(Role.STANDBY)
    first.table.gone(entry(), SOMEBODY)
    assert not first.written()
    assert len(first.others) == 1, "the flow must be installed when the traffic returns"
    first.table.seen(entry("192.0.2.9:1 > 203.0.113.9:443"))
    first.written()
    first.table.gone(entry("192.0.2.9:1 > 203.0.113.9:443"), SOMEBODY)
    assert len(first.written()) == 1, "this gateway has forwarded packets of this connection"
    first.hears(*second.written())


def test_events_from_before_a_pause_do_not_say_that_packets_come_here_now() -> None:
    """The traffic moved to another gateway while the agent was paused."""
    gateway = Gateway()
    gateway.table.take_role(Role.STANDBY)
    for state, timeout_s in ((1, 120), (2, 60), (3, 432_000)):
        gateway.table.seen_late(entry(tcp_state=state, timeout_s=timeout_s))
    assert [record.tcp_state for record in gateway.written()] == [TcpState.ESTABLISHED]
    gateway.table.gone(entry(), SOMEBODY)
    assert not gateway.written(), "a flush must cut nothing"


def test_events_from_before_the_traffic_left_do_not_say_that_packets_come_here_now() -> None:
    gateway = Gateway()
    gateway.table.seen(entry())
    gateway.table.take_role(Role.STANDBY, is_behind=True)
    gateway.table.seen(entry(mark=1))
    gateway.table.seen(entry("192.0.2.9:1 > 203.0.113.9:443"))
    gateway.table.caught_up()
    assert len(gateway.written()) == 2, "no other gateway has seen these packets"
    gateway.table.gone(entry(), SOMEBODY)
    gateway.table.gone(entry("192.0.2.9:1 > 203.0.113.9:443"), SOMEBODY)
    assert not gateway.written(), "a flush must cut nothing"


def test_a_stray_packet_does_not_make_a_connection_this_gateway_s_for_good() -> None:
    """A neighbor kept sending packets to the previous gateway for a moment."""
    gateway = Gateway()
    gateway.table.take_role(Role.STANDBY)
    gateway.table.seen(entry())
    gateway.written()
    for left_s in (290, 280):
        gateway.table.now_ms += 10_000
        gateway.survey(entry(timeout_s=left_s))
    gateway.table.gone(entry(), SOMEBODY)
    assert not gateway.written(), "the connection continues on another gateway"


def test_an_answered_datagram_outlives_a_flush_where_other_gateways_have_the_traffic() -> None:
    asked = UDP._replace(status=0x0A)
    first, _ = two(asked)
    first.table.take_role(Role.STANDBY)
    first.table.gone(asked, SOMEBODY)
    assert len(first.others) == 1, "the flow must be installed when the traffic returns"


def test_a_flush_that_no_event_told_ends_no_connection_when_the_traffic_comes() -> None:
    """The kernel sends no events for entries that are older than the agent."""
    gateway = Gateway()
    gateway.table.seen(entry())
    gateway.written()
    gateway.table.take_role(Role.STANDBY)
    gateway.table.take_role(Role.UNTOLD)
    assert gateway.survey() == 1
    assert not gateway.written()
    assert len(gateway.others) == 1, "the flow must remain available for installation"


def test_a_kernel_without_room_or_interface_ends_no_connection() -> None:
    """The kernel deletes the entry early and on its own, because its table is full or an interface was removed."""
    gateway = Gateway()
    gateway.table.seen(entry())
    gateway.written()
    gateway.table.gone(entry(timeout_s=200))
    assert not gateway.written()
    assert len(gateway.others) == 1


@pytest.mark.parametrize(
    ("by", "left_s", "kept", "cut"), [(SOMEBODY, 200, 0, True), (0, 200, 1, False), (0, 0, 0, False)]
)
def test_where_events_were_lost_the_others_say_why_entries_are_missing(
    by: int, left_s: int, kept: int, cut: bool
) -> None:
    gateway = Gateway()
    told, missed = (entry(f"192.0.2.{host}:1 > 203.0.113.9:443") for host in (1, 2))
    gateway.table.seen(told)
    gateway.table.seen(missed)
    gateway.written()
    gateway.table.begin_survey()
    gateway.table.gone(told._replace(timeout_s=left_s), by)
    gateway.table.end_survey()
    ended = [record for record in gateway.written() if record.original.source[-1] == 2]
    assert len(ended) == 1 - kept
    assert [bool(record.application_data) for record in ended] == [cut] * len(ended)


def test_what_a_gateway_that_stands_by_still_has_is_no_news_until_packets_come() -> None:
    gateway = Gateway()
    gateway.table.take_role(Role.STANDBY)
    for left_s in (300, 290, 280):
        gateway.survey(entry(timeout_s=left_s))
        gateway.table.now_ms += 10_000
        assert not gateway.written()
    gateway.table.found(entry(timeout_s=299))
    assert len(gateway.written()) == 1


def test_what_ended_while_no_agent_ran_is_ended_then() -> None:
    first, second = two(entry())
    (key,) = (key for key, _ in second.others.items())
    first.table.ended_meanwhile(key, second.others.get(key) or b"")
    (record,) = first.written()
    assert record.deadline_ms == NOW


def test_a_record_does_not_end_before_its_connection() -> None:
    """One packet arrives in the first half of the timeout, and none after that."""
    gateway = Gateway()
    gateway.table.seen(UDP)
    deadline_ms = gateway.written()[0].deadline_ms
    gateway.table.now_ms += 50_000
    for left_s in range(120, 0, -10):
        gateway.table.found(UDP._replace(timeout_s=left_s))
        deadline_ms = max([deadline_ms, *(record.deadline_ms for record in gateway.written())])
        gateway.table.now_ms += 10_000
        assert deadline_ms >= gateway.table.now_ms


def test_what_the_cluster_has_lost_is_written_again() -> None:
    """For example, the cluster was restored from a backup and sends a full sync."""
    gateway = Gateway()
    lost, kept = (entry(f"192.0.2.{host}:1 > 203.0.113.9:443") for host in (1, 2))
    gateway.table.seen(lost)
    gateway.written()
    gateway.table.seen(kept)
    records = gateway.written()
    gateway.table.now_ms += 5_000
    gateway.table.begin_telling()
    gateway.hears(*records)
    gateway.table.end_telling()
    assert [record.original.source[-1] for record in gateway.written()] == [1]


def test_an_older_record_of_its_own_is_not_taken_for_another_gateway_s() -> None:
    gateway = Gateway()
    gateway.table.seen(entry(mark=1))
    ((_, first),) = gateway.table.take(10)
    gateway.table.now_ms += 5
    gateway.table.seen(entry(mark=2))
    ((_, second),) = gateway.table.take(10)
    assert gateway.others.put("dc1", first, NOW) == []
    assert gateway.others.put("dc1", second, NOW) == []


@pytest.mark.parametrize("width", [4, 16])
def test_the_record_of_a_connection_that_was_cut_off(width: int) -> None:
    ends = {name: bytes([number] * width) for number, name in enumerate(ADDRESSES, 1)}
    key, value = record_of(entry(**ends), NOW, 0)
    made = cut_off(key, value, NOW + 1, NOW + 2, 1_000)
    record = unpack_record(key, made)
    assert (record.updated_ms, record.deadline_ms, cut_ms_of(made)) == (NOW + 2, NOW + 1_002, NOW + 1)
    assert record.tcp_state is TcpState.CLOSE
    assert record.flags & FlowFlag.ASSURED
    assert cut_ms_of(value) is None


def test_the_record_of_a_connection_that_lives_is_written_again_when_somebody_deletes_it() -> None:
    first, second = two(entry())
    (key,) = (key for key, _ in second.others.items())
    first.table.now_ms += 5
    first.table.deleted([key])
    assert len(first.written()) == 1
    second.table.installed(key, second.others.get(key) or b"")
    second.table.deleted([key])
    assert not second.written(), "a standby gateway must not rewrite the record"


def test_a_connection_that_is_deleted_before_the_first_survey_is_cut_off() -> None:
    """The agent has just started and has not received the cluster's flows yet."""
    before, after = Gateway(), Gateway()
    before.table.seen(entry())
    records = before.written()
    after.table.gone(entry(), SOMEBODY)
    after.hears(*records)
    after.survey()
    (record,) = after.written()
    assert record.application_data
    assert not list(after.others.items())


def test_an_event_of_a_flow_that_a_survey_found_first_is_news() -> None:
    gateway = Gateway()
    gateway.table.take_role(Role.STANDBY)
    gateway.table.found(entry())
    assert not gateway.written()
    gateway.table.seen(entry())
    assert len(gateway.written()) == 1


def test_a_clock_that_was_wrong_at_the_start_changes_nothing() -> None:
    """The agent learns that the cluster time is an hour ahead of its own clock."""
    gateway = Gateway()
    gateway.table.take_role(Role.STANDBY)
    gateway.table.found(entry())
    gateway.table.now_ms += 3_600_000
    gateway.table.clock_moved(3_600_000)
    for _ in range(3):
        gateway.survey(entry())
    assert not gateway.written()


def test_an_end_is_one_also_for_a_host_whose_clock_is_behind() -> None:
    first, second = two(entry())
    assert len(second.others) == 1
    first.table.now_ms += 10_000
    first.table.gone(entry(timeout_s=0, tcp_state=7))
    second.table.now_ms -= 3_600_000
    second.hears(*first.written())
    assert not len(second.others)


def test_a_connection_that_nobody_has_written_is_written_by_the_gateway_that_takes_over() -> None:
    """Its record was deleted while no agent ran on this gateway, and no packet may have arrived since."""
    gateway = Gateway()
    gateway.table.take_role(Role.STANDBY)
    gateway.table.found(entry())
    assert not gateway.written()
    gateway.table.take_role(Role.TOLD)
    gateway.table.found(entry(timeout_s=30))
    assert len(gateway.written()) == 1


def test_an_entry_whose_connection_has_ended_elsewhere_is_written_only_if_packets_come() -> None:
    gateway = Gateway()
    gateway.table.take_role(Role.STANDBY)
    gateway.table.found(entry())
    (flow,) = gateway.table.flows()
    gateway.table.installed(flow.key, flow.value, created=False)  # with a short timeout
    gateway.table.take_role(Role.TOLD)
    gateway.table.found(entry(timeout_s=30))
    assert not gateway.written()
    gateway.table.found(entry())
    assert len(gateway.written()) == 1


def test_a_gateway_that_has_counted_less_writes_what_the_others_have_counted() -> None:
    """An event without TCP state or counters arrived before the remote flows did."""
    first, second = Gateway(), Gateway()
    first.table.seen(entry(packets_original=9, packets_reply=4))
    second.table.seen(entry(tcp_state=NO_STATE, packets_reply=5))
    second.hears(*first.written())
    (record,) = second.written()
    assert (record.tcp_state, record.packets_original, record.packets_reply) == (TcpState.ESTABLISHED, 9, 5)


def test_a_record_that_is_on_its_way_does_not_bring_back_what_was_cut_off() -> None:
    first, second = two(entry())
    key = second.installs()
    first.table.now_ms += 100
    first.table.seen(entry(mark=1))
    ((_, late),) = first.table.take(10)
    second.table.take_role(Role.UNTOLD)
    second.table.now_ms += 50
    second.table.gone(entry(), SOMEBODY)
    first.hears(*second.written())
    first.table.cut(key, first.others.get(key) or b"")
    first.others.put("dc1", late, first.table.now_ms)
    assert not list(first.others.items())
    (record,) = first.written()
    assert record.updated_ms > NOW + 100
    assert record.application_data, "the cut must be repeated for gateways that received the late record"
