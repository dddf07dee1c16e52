"""Tests of `FlowInstaller`: takeovers with a full conntrack table, conflicting entries and outdated entries."""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Sequence
from typing import cast

import pytest

from rocinante.agents.conntrack import installer
from rocinante.agents.conntrack.convert import record_of
from rocinante.agents.conntrack.ctnetlink import Installer
from rocinante.agents.conntrack.entry import NO_STATE, Entry
from rocinante.agents.conntrack.installer import Installing
from rocinante.agents.conntrack.roles import Role
from rocinante.agents.conntrack.scope import Scope
from rocinante.flows import unpack_record
from tests.support.conntrack_entries import NOW, entry
from tests.unit.agents.conntrack.fakes import Gateway, Kernel, taken_over


class Full:
    """A fake `CtnetlinkClient` whose table accepts `capacity` more entries."""

    def __init__(self, room: int) -> None:
        self.room = room
        self.offered = 0
        self.failed: Counter[int] = Counter()

    def create(self, entries: Sequence[Entry]) -> dict[int, int]:
        refused = dict.fromkeys(range(self.room, len(entries)), errno.ENOMEM)
        self.room = max(self.room - len(entries), 0)
        self.offered += len(entries)
        self.failed[errno.ENOMEM] += len(refused)
        return refused

    def loosen(self, entries: Sequence[Entry]) -> None:
        assert not entries


def test_a_full_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installer, "INSTALL_BEFORE_EVENTS", 4)
    dead, heir, kernel = Gateway(), Gateway(), Full(room=6)
    for host in range(1, 21):
        dead.table.seen(entry(f"192.0.2.{host}:1 > 203.0.113.9:443"))
    heir.hears(*dead.written())
    work = Installing(heir.table, heir.others, Scope(), cast(Installer, kernel), cast(Installer, kernel))

    def take_over() -> None:
        work.begin()
        while work.under_way:
            work.go_on()

    take_over()
    assert (len(heir.table), kernel.offered, work.lacks) == (6, 12, True), "installation must stop after a fully rejected batch"
    kernel.room = 100
    take_over()
    assert (len(heir.table), work.lacks) == (20, False)


def two_that_were_active() -> tuple[Gateway, Gateway]:
    """Returns two gateways that have both been active. The first has a stale entry for a connection that continued on
    the second."""
    first, second = Gateway(), Gateway()
    first.tells(second, entry("192.0.2.1:1 > 203.0.113.9:443"))
    first.table.take_role(Role.STANDBY)
    second.tells(first, entry("192.0.2.2:2 > 203.0.113.9:443"))
    first.table.take_role(Role.UNTOLD)
    return first, second


def test_when_the_traffic_comes_back_old_entries_stay_and_their_windows_open() -> None:
    first, _ = two_that_were_active()
    assert taken_over(first, Kernel()) == [("set_liberal", 1), ("create", 2)]
    assert taken_over(first, Kernel()) == [], "a second takeover must change nothing"


def test_an_entry_in_the_way_is_replaced_only_if_it_is_old() -> None:
    """Another connection uses the same translated address and port."""
    there = entry("192.0.2.3:2 > 203.0.113.9:443")
    first, _ = two_that_were_active()
    assert taken_over(first, Kernel(there))[1:] == [("create", 2), ("replace", 2)]
    first, _ = two_that_were_active()
    first.table.seen(there)
    assert taken_over(first, Kernel(there)) == [("set_liberal", 1), ("set_liberal", 3), ("create", 2)]


def test_a_handshake_that_went_on_elsewhere_is_brought_up_to_date() -> None:
    """`LocalFlows` does not track handshakes."""
    first, _ = two_that_were_active()
    there = entry("192.0.2.2:2 > 203.0.113.9:443", tcp_state=1)
    assert taken_over(first, Kernel(there))[1:] == [("create", 2), ("change", 2)]


def test_a_handshake_from_before_the_traffic_came_goes_on_as_an_open_connection() -> None:
    """Another gateway may have forwarded the SYN-ACK without writing the flow."""
    gateway = Gateway()
    gateway.table.now_ms += 1
    gateway.table.seen(entry("192.0.2.1:1 > 203.0.113.9:443", tcp_state=1))
    gateway.written()
    gateway.table.take_role(Role.STANDBY)
    gateway.table.take_role(Role.TOLD)
    gateway.table.seen(entry("192.0.2.2:1 > 203.0.113.9:443", tcp_state=1))
    assert taken_over(gateway, Kernel()) == [("set_liberal", 1), ("set_liberal", 2), ("change", 1)]


def test_a_record_that_ends_before_the_entry_takes_nothing_of_its_time() -> None:
    """Packets arrived on this gateway while its agent was restarting, so the cluster's record is outdated."""
    gateway, udp = Gateway(), entry(protocol=17, tcp_state=NO_STATE)

    def hears(timeout_s: int) -> None:
        gateway.hears(unpack_record(*record_of(udp._replace(timeout_s=timeout_s), gateway.table.now_ms, 0)))

    hears(40)
    for stands_by, left_s in ((False, 110), (True, 100), (True, 90)):
        gateway.table.take_role(Role.STANDBY if stands_by else Role.UNTOLD)
        gateway.survey(udp._replace(timeout_s=left_s))
        gateway.table.now_ms += 10_000
    hears(30)
    gateway.table.take_role(Role.TOLD)
    assert taken_over(gateway, Kernel()) == []
    hears(200)
    assert taken_over(gateway, Kernel()) == [("change", 7)]


def test_an_entry_that_expires_during_the_take_over_is_installed_after_the_next_survey() -> None:
    class Expired(Kernel):
        def change(self, entries: Sequence[Entry]) -> dict[int, int]:
            return dict.fromkeys(range(len(entries)), errno.ENOENT)

    gateway, udp = Gateway(), entry(protocol=17, tcp_state=NO_STATE)
    gateway.table.found(udp._replace(timeout_s=5))
    gateway.hears(unpack_record(*record_of(udp, NOW + 1, 0)))
    kernel = cast(Installer, Expired())
    work = Installing(gateway.table, gateway.others, Scope(), kernel, kernel)
    work.begin()
    while work.is_busy:
        work.go_on()
    assert work.lacks
