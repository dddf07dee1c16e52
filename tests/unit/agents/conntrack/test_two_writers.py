"""Tests of two gateways that write the same flow, for example because the virtual address moved while one could not
reach the cluster. The flow must keep the information of both."""

from __future__ import annotations

import pytest

from rocinante.agents.conntrack.convert import is_behind, record_of, shifts_later
from rocinante.agents.conntrack.entry import NO_STATE, Entry
from rocinante.agents.conntrack.roles import Role
from rocinante.flows import TcpState, unpack_record
from rocinante.flows.extensions import Extra, extras_of, pack_extras, unpack_extras
from tests.support.conntrack_entries import NOW, entry
from tests.unit.agents.conntrack.fakes import Gateway, Kernel, taken_over

OPEN, STREAM = 0xA, 0xE
"""Conntrack status of a connection that has seen a reply, and of one that is also assured."""


def shifted(position: int = 100, by: int = 9) -> Entry:
    """Returns an entry with a sequence adjustment, as after a conntrack helper has lengthened the client's payload."""
    shift = b"".join(number.to_bytes(4) for number in (position, 0, by, 0, 0, 0))
    return entry(packets_original=3)._replace(extras=pack_extras({Extra.ADJUSTED: shift}))


def has_shift(value: bytes | None) -> bool:
    return value is not None and Extra.ADJUSTED in extras_of(value)


def test_what_others_wrote_during_an_outage_is_not_taken_for_its_own() -> None:
    first, second = Gateway(), Gateway()
    first.table.seen(entry(packets_original=1))
    first.written()
    first.table.now_ms += 9_000
    first.table.seen(entry(packets_original=1, mark=1))
    ((flows, _),) = first.table.take(10)
    first.table.give_back(flows)  # the cluster was unavailable
    second.table.now_ms += 5_000
    second.tells(first, entry(packets_original=7))
    (record,) = first.written()
    assert (record.mark, record.packets_original) == (1, 7)


def test_records_that_cross_on_their_way_are_written_again_with_the_higher_counters() -> None:
    first, second = Gateway(), Gateway()
    first.table.seen(entry(packets_original=2))
    ((_, batch),) = first.table.take(10)
    second.table.now_ms += 5
    second.tells(first, entry(packets_original=10))
    (flow,) = first.table.flows()
    first.table.installed(flow.key, first.others.get(flow.key) or b"", created=False)
    assert first.others.put("dc1", batch, NOW) == []
    (record,) = first.written()
    assert record.packets_original == 10


def test_a_shift_that_no_agent_saw_is_written_by_the_gateway_that_stands_by() -> None:
    """The gateway's agent was not running when a helper adjusted the sequence numbers."""
    first, second = Gateway(), Gateway()
    second.tells(first, entry())
    first.table.take_role(Role.STANDBY)
    first.table.found(shifted())
    (record,) = first.written()
    assert record.application_data
    first.table.found(shifted())
    assert not first.written(), "the adjustment must be written only once"


def test_an_own_entry_without_the_shift_that_the_cluster_knows_is_made_anew() -> None:
    first, second = Gateway(), Gateway()
    second.tells(first, shifted())
    first.table.watched_ms = NOW - 1
    first.table.found(entry(packets_original=3))
    assert taken_over(first, Kernel()) == [("set_liberal", 7), ("replace", 7)]


def test_a_shift_from_before_an_outage_reaches_the_gateway_that_has_the_connection_now() -> None:
    """The record with the adjustment must be written first, so that the later record keeps the adjustment."""
    first, second = Gateway(), Gateway()
    first.table.seen(shifted())  # the cluster is unavailable
    first.table.take_role(Role.STANDBY)
    second.table.seen(entry(packets_original=3))
    theirs = second.written()
    first.hears(*theirs)
    (flow,) = first.table.flows()
    first.table.installed(flow.key, first.others.get(flow.key) or b"", created=False)
    (record,) = first.written()
    assert record.updated_ms > theirs[0].updated_ms
    second.hears(record)
    assert taken_over(second, Kernel()) == [("set_liberal", 7), ("replace", 7)]


@pytest.mark.parametrize(("began_ms", "orders"), [(-10, ["set_liberal", "replace"]), (3, ["set_liberal"])])
def test_a_later_shift_is_right_although_its_record_is_older(began_ms: int, orders: list[str]) -> None:
    """This does not apply to the adjustment of an earlier connection with the same tuple."""
    first, second = Gateway(), Gateway()
    second.table.seen(shifted())
    first.table.now_ms += began_ms
    first.table.seen(entry())
    first.table.now_ms = NOW + 5
    first.table.seen(entry(mark=1))
    first.hears(*second.written())
    assert [order for order, _ in taken_over(first, Kernel())] == orders


@pytest.mark.parametrize("lasts_longer", [False, True])
@pytest.mark.parametrize("lost", [shifted(), entry(packets_original=18)])
def test_who_wrote_what_a_poorer_record_has_replaced_writes_it_again(lost: Entry, lasts_longer: bool) -> None:
    """The other gateway did not receive the record in time, and now carries the traffic."""
    first, second = Gateway(), Gateway()
    first.table.seen(lost)
    first.written()
    first.table.take_role(Role.STANDBY)
    second.table.now_ms += 4_000
    second.tells(first, entry(packets_original=2, timeout_s=300 if lasts_longer else 200))
    (flow,) = first.table.flows()
    value = first.others.get(flow.key) or b""
    first.table.now_ms += 4_000
    if lasts_longer:
        first.table.installed(flow.key, value, created=False)
    else:
        first.table.stays(flow, value)
    (record,) = first.written()
    assert (record.packets_original, bool(record.application_data)) == (lost.packets_original, bool(lost.extras))


@pytest.mark.parametrize("state", [TcpState.SYN_SENT, TcpState.ESTABLISHED])
def test_a_connection_gets_nothing_of_an_earlier_one_with_the_same_ports(state: int) -> None:
    first, second = Gateway(), Gateway()
    second.tells(first, shifted()._replace(tcp_state=TcpState.TIME_WAIT))
    first.table.now_ms += 5_000
    first.table.seen(entry(tcp_state=state))
    (record,) = first.written()
    assert (record.tcp_state, record.packets_original, record.application_data) == (state, 0, b"")


def test_a_connection_gets_nothing_of_an_earlier_one_whose_end_the_kernel_did_not_report() -> None:
    gateway = Gateway()
    gateway.table.found(shifted()._replace(tcp_state=TcpState.TIME_WAIT))
    gateway.written()
    gateway.table.seen(entry())
    (record,) = gateway.written()
    assert (record.tcp_state, record.packets_original, record.application_data) == (TcpState.ESTABLISHED, 0, b"")


def test_an_older_record_ends_no_datagrams_sooner() -> None:
    """The older record is from another datacenter and predates the first reply."""
    udp = entry(protocol=17, tcp_state=NO_STATE)
    key, old = record_of(udp._replace(status=OPEN, timeout_s=5), NOW, 0)
    _, new = record_of(udp._replace(status=STREAM, timeout_s=120), NOW, 0)
    assert is_behind(old, new)
    assert not is_behind(new, old)
    first, second = Gateway(), Gateway()
    second.table.seen(udp._replace(status=OPEN))
    first.hears(*second.written(), origin="dc2")
    first.table.now_ms += 10
    first.table.seen(udp)
    assert first.written()
    assert first.others.get(key) is None, "the gateway's own record is newer"


def test_a_record_that_says_less_than_the_entry_is_written_again() -> None:
    """A gateway that could not reach the cluster writes late, with a record from before the traffic moved away from
    it."""
    first, second = Gateway(), Gateway()
    second.table.now_ms -= 5
    second.table.seen(entry(tcp_state=2))
    first.table.seen(entry())
    first.written()
    first.hears(*second.written())
    (flow,) = first.table.flows()
    first.table.stays(flow, first.others.get(flow.key) or b"")
    (record,) = first.written()
    assert record.tcp_state == 3


def test_a_record_that_ends_too_early_is_written_again_once_packets_come() -> None:
    udp = entry(protocol=17, tcp_state=NO_STATE)
    first, second = Gateway(), Gateway()
    second.table.now_ms -= 5
    second.table.seen(udp._replace(timeout_s=10))
    first.table.seen(udp)
    first.written()
    first.hears(*second.written())
    (flow,) = first.table.flows()
    first.table.stays(flow, first.others.get(flow.key) or b"")
    assert not first.written()
    first.table.found(udp)
    assert len(first.written()) == 1


def test_a_record_has_the_time_out_of_the_policy_as_soon_as_a_packet_has_come() -> None:
    """The kernel initially gives its default timeout to an entry that was installed from another gateway."""
    policy = pack_extras({Extra.TIMEOUT: (600).to_bytes(4)})
    first, second = Gateway(), Gateway()
    first.table.seen(entry(protocol=17, tcp_state=NO_STATE, timeout_s=600)._replace(extras=policy))
    first_told = first.written()
    second.hears(*first_told)
    second.installs()
    second.table.seen(entry(protocol=17, tcp_state=NO_STATE, timeout_s=30, mark=1))
    (record,) = second.written()
    assert record.deadline_ms == NOW + 600_000 + second.table.longer_ms


def test_a_restarted_agent_writes_the_time_out_of_the_policy_with_its_first_survey() -> None:
    """A packet reset the entry to the kernel's default timeout while no agent was running."""
    policy = pack_extras({Extra.TIMEOUT: (600).to_bytes(4)})
    udp = entry(protocol=17, tcp_state=NO_STATE, timeout_s=30)
    first, again = Gateway(), Gateway()
    first.tells(again, udp._replace(status=OPEN, timeout_s=600, extras=policy))
    again.table.now_ms += 1_000
    again.table.found(udp)
    records = again.written()
    again.table.now_ms += 1_000
    again.table.found(udp._replace(mark=1))
    records += again.written()
    assert [(record.deadline_ms, record.mark) for record in records] == [
        (NOW + 600_000 + again.table.longer_ms, mark) for mark in (0, 1)
    ]
    assert all(Extra.TIMEOUT in unpack_extras(record.application_data) for record in records)


def test_the_later_shift_is_right() -> None:
    none, one, two = (record_of(each, NOW, 0)[1] for each in (entry(), shifted(), shifted(200, 18)))
    assert [shifts_later(*pair) for pair in ((one, none), (two, one), (one, two), (none, one), (one, one))] == [
        True, True, False, False, False,
    ]  # fmt: skip
    wrapped = record_of(shifted(0xFFFF_FFF0), NOW, 0)[1]
    assert shifts_later(one, wrapped), "sequence numbers wrap around"


@pytest.mark.parametrize(
    ("left_s", "lives_on"),
    [((300, 300, 300, 300), True), ((305, 295), False)],
    ids=["packets arrive", "no packets arrive"],
)
def test_a_connection_whose_record_was_deleted_lives_on_where_its_packets_come(
    left_s: tuple[int, ...], *, lives_on: bool
) -> None:
    """The flow belonged to another gateway until its record was deleted. Its entry slightly outlives the record that it
    was installed from."""
    first, second = Gateway(), Gateway()
    second.tells(first, entry())
    key = first.installs()
    first.others.drop("dc1", [key])
    first.table.deleted([key])
    ends, written = [], 0
    for each in left_s:
        first.table.now_ms += 10_000
        first.survey(entry(timeout_s=each))
        written += len(first.written())
        ends += first.table.orphans()
    assert (ends, written > 0) == ([] if lives_on else [key], lives_on)


def test_a_deletion_may_take_along_a_record_that_was_on_its_way() -> None:
    """The watch may deliver only the deletion, without the record that was written just before it."""
    first, second = Gateway(), Gateway()
    second.tells(first, entry())
    key = first.installs()
    flow = first.table.get(key)
    assert flow is not None
    first.table.news_again(flow)
    assert first.written()
    first.others.drop("dc1", [key])
    first.table.deleted([key])
    assert first.table.was_deleted(key), "the audit must not write the flow again"
    ends = []
    for _ in range(4):
        first.survey(entry())
        ends += first.table.orphans()
    assert ends == [key]


def test_a_record_of_another_gateway_that_ends_too_early_is_written_again() -> None:
    """Both gateways wrote concurrently, and the other gateway's record was applied last."""
    gateway, udp = Gateway(), entry(protocol=17, tcp_state=NO_STATE, timeout_s=120)
    gateway.table.seen(udp)
    gateway.written()
    gateway.hears(unpack_record(*record_of(udp._replace(timeout_s=5), NOW + 1, 0)))
    gateway.survey(udp._replace(timeout_s=119))
    assert [record.deadline_ms > NOW + 100_000 for record in gateway.written()] == [True]
