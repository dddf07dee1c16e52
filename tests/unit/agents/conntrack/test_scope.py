"""Tests of `ReplicationScope`, which excludes connections that no other gateway could continue, and of static address
detection, the cluster probe and incomplete events."""

from __future__ import annotations

from concurrent.futures import Future
from typing import cast

import pytest

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.audit import Pulse
from rocinante.agents.conntrack.bounds import PULSE_S, SILENT_S
from rocinante.agents.conntrack.ctnetlink import Installer
from rocinante.agents.conntrack.entry import NO_STATE, Entry
from rocinante.agents.conntrack.installer import Installing
from rocinante.agents.conntrack.scope import Moving, Scope
from rocinante.client import FlowsFound
from rocinante.errors import Unavailable
from rocinante.flows import parse_address
from rocinante.pb.v1 import flow_pb2
from tests.support.conntrack_entries import entry
from tests.unit.agents.conntrack.fakes import Gateway, Kernel

OWN, OTHERS, VIRTUAL, PEER = (parse_address(f"198.51.100.{each}", "") for each in (11, 12, 1, 99))


def scope(*, staying: bool = True) -> Scope:
    """Returns the scope of a standby gateway that has an address of its own."""
    made = Scope(frozenset({VIRTUAL}))
    made.know(frozenset({OWN}), frozenset({OWN}) if staying else frozenset())
    return made


USERS = entry()
CALLS = {
    "outgoing": USERS._replace(source=OWN),
    "incoming": USERS._replace(destination=OWN, reply_source=OWN),
    "container": USERS._replace(reply_destination=OWN),
}


@pytest.mark.parametrize(("call", "is_installed"), [*((each, False) for each in CALLS.values()), (USERS, True)])
def test_a_gateway_installs_no_record_of_a_connection_of_its_own(call: Entry, is_installed: bool) -> None:
    """Another gateway forwards the connection and has written it."""
    first, second, kernel = Gateway(), Gateway(scope()), Kernel()
    first.tells(second, call)
    work = Installing(second.table, second.others, scope(), cast(Installer, kernel), cast(Installer, kernel))
    work.begin()
    while work.is_busy:
        work.go_on()
    assert [verb for verb, _ in kernel.told] == ["create"] * is_installed


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_an_entry_that_takes_the_place_of_a_connection_of_this_host_is_not_made(call: Entry) -> None:
    """Both connections use the same translated port."""
    first, second, kernel = Gateway(), Gateway(scope()), Kernel(call)
    first.tells(second, USERS)
    work = Installing(second.table, second.others, scope(), cast(Installer, kernel), cast(Installer, kernel))
    work.begin()
    while work.is_busy:
        work.go_on()
    assert [verb for verb, _ in kernel.told] == ["create"]


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_gateway_that_deletes_its_own_connection_cuts_off_nobody_elses(call: Entry) -> None:
    first, second = Gateway(), Gateway(scope())
    first.tells(second, call)
    second.table.gone(call, by=77)
    second.survey()
    assert not second.written()


def test_the_records_end_of_connections_whose_address_turns_out_to_stay() -> None:
    here = scope(staying=False)
    gateway = Gateway(here)
    gateway.table.seen(CALLS["container"])
    gateway.table.seen(entry("192.0.2.9:1 > 203.0.113.9:443"))
    assert len(gateway.written()) == 2
    here.know(frozenset({OWN}), frozenset({OWN}))
    gateway.table.leave_out()
    (end,) = gateway.written()
    assert (end.deadline_ms, len(gateway.table)) == (gateway.table.now_ms, 1)


class Addresses:
    """A fake `AddressMonitor`. `ages` maps each address to the seconds since it was added."""

    went: frozenset[bytes] = frozenset()

    def __init__(self, ages: dict[bytes, float]) -> None:
        self.ages, self.here = ages, frozenset(ages)

    def fileno(self) -> int:
        return -1

    def read(self) -> None:
        self.here = frozenset(self.ages)

    def had_for_s(self, addresses: frozenset[bytes]) -> float:
        return min(self.ages[each] for each in addresses & self.here)

    def close(self) -> None: ...


@pytest.mark.parametrize(
    ("ages", "at_start", "stays"),
    [
        ({OWN: 0.5}, True, True),
        ({OWN: 0.5}, False, False),
        ({OWN: 60.0}, False, True),
        ({OWN: 60.0, VIRTUAL: 5.0}, True, True),
        ({OWN: 60.5, VIRTUAL: 60.0}, True, False),
        ({OWN: 5.0, VIRTUAL: 60.0}, False, False),
    ],
)
def test_an_address_stays_if_it_does_not_come_with_the_virtual_one(
    ages: dict[bytes, float], at_start: bool, stays: bool
) -> None:
    here = Scope(frozenset({VIRTUAL}))
    moving = Moving(here, Addresses(ages))
    moving.look(1_000.0)
    assert moving.find_staying(1_000.0, at_start=at_start) == stays
    assert here.staying == frozenset({OWN} if stays else ())


def test_an_address_that_leaves_a_moment_after_the_virtual_one_does_not_stay() -> None:
    """The operator has configured only one of two addresses that move together."""
    here, ages = Scope(frozenset({VIRTUAL})), {OWN: 60.0, VIRTUAL: 60.0}
    moving = Moving(here, Addresses(ages))
    moving.look(1_000.0)
    del ages[VIRTUAL]
    moving.look(1_010.0)
    assert not moving.find_staying(1_010.1)
    assert moving.find_staying(1_030.0)


def test_a_gateway_hears_that_the_cluster_does_not_answer() -> None:
    answers: list[Future[FlowsFound]] = []

    def look_up(_keys: object) -> Future[FlowsFound]:
        answers.append(Future())
        return answers[-1]

    pulse = Pulse(look_up, HostClock(), 0.0)
    pulse.go_on(PULSE_S)
    answers[0].set_result(FlowsFound(flow_pb2.PackedFlows(), 0, 0, 0))
    pulse.go_on(2 * PULSE_S)
    assert not pulse.is_silent(2 * PULSE_S + SILENT_S)
    answers[1].set_exception(Unavailable("away"))
    pulse.go_on(3 * PULSE_S)
    assert pulse.is_silent(2 * PULSE_S + SILENT_S + 0.1)


@pytest.mark.parametrize("usual_s", [0xFFFF_FFFF, 432_000])
def test_a_mark_that_comes_while_data_waits_for_its_acknowledgement_takes_no_time(usual_s: int) -> None:
    gateway = Gateway()
    gateway.table._usual_s = [usual_s] * 512
    gateway.table.seen(entry(timeout_s=432_000))
    (before,) = gateway.written()
    gateway.table.now_ms += 1_000
    gateway.table.seen(entry(timeout_s=300, mark=7, tcp_state=NO_STATE))
    (marked,) = gateway.written()
    assert (marked.mark, marked.deadline_ms >= before.deadline_ms) == (7, True)


def test_an_open_connection_whose_last_event_says_neither_time_nor_state_lives_on_elsewhere() -> None:
    """On Linux 5.10, an event without timeout and state means that the kernel removed the entry early."""
    gateway = Gateway()
    gateway.table.seen(entry())
    gateway.written()
    gateway.table.gone(entry(timeout_s=0, tcp_state=NO_STATE))
    assert not gateway.written()
