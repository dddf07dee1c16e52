"""Tests of reading and installing conntrack extensions (helpers, labels, sequence adjustments, timeout policies).
`test_kernel.py` runs them in a network namespace."""

from __future__ import annotations

import errno
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.agents.conntrack.convert import record_of
from rocinante.agents.conntrack.ctnetlink import Dump, Installer
from rocinante.agents.conntrack.entry import UNLIMITED, Entry, usual_at
from rocinante.agents.conntrack.flow import Flow
from rocinante.agents.conntrack.netlink_requests import creating
from rocinante.agents.conntrack.sysctl import shortcomings, usual_timeouts
from rocinante.agents.conntrack.timeout_refresh import Keeper
from rocinante.flows.extensions import Extra, pack_extras, unpack_extras
from tests.support.conntrack_entries import entry

UDP = {"protocol": 17, "tcp_state": 0xFF}


def table(usual_s: list[int] | None = None) -> list[Entry]:
    found: list[Entry] = []
    dump = Dump(usual_s=usual_s or UNLIMITED)
    dump.begin()
    while dump.running:
        dump.read(found.append)
    dump.close()
    return [each for each in found if each.source[:1] != b"\x7f"]


@pytest.fixture
def installer() -> Iterator[Installer]:
    """A ctnetlink client. It empties the conntrack table on teardown."""
    made = Installer(usual_s=usual_timeouts())
    yield made
    made.delete(table())
    made.close()


def test_what_the_kernel_knows_is_read_and_written(installer: Installer) -> None:
    subprocess.run(
        ["nft", "add table ip t; add chain ip t c; add rule ip t c ct label set 5"], check=True
    )  # the kernel has no labels unless a rule uses them
    facts: dict[int, bytes] = {
        Extra.ADJUSTED: b"".join(number.to_bytes(4) for number in (1, 2, 3, 4, 5, 0xFFFF_FFFE)),
        Extra.SYNPROXY: b"".join(number.to_bytes(4) for number in (7, 8, 9)),
        Extra.HELPER: b"ftp",
        Extra.LABELS: bytes(15) + b"\x20",
    }
    assert (
        installer.create([entry(), entry("192.0.2.8:1 > 203.0.113.9:21", mark=1)._replace(extras=pack_extras(facts))])
        == {}
    )
    plain, full = sorted(table(), key=lambda each: each.mark)
    assert plain.extras == b""
    assert unpack_extras(full.extras) == facts
    changed = facts | {Extra.ADJUSTED: bytes(23) + b"\1"}
    assert installer.change([full._replace(extras=pack_extras(changed))]) == {}
    assert changed in [unpack_extras(each.extras) for each in table()]


def test_a_connection_goes_on_without_a_helper_that_this_kernel_lacks(installer: Installer) -> None:
    helper = pack_extras({Extra.HELPER: b"unheard-of", Extra.ADJUSTED: bytes(23) + b"\1"})
    assert installer.create([entry("192.0.2.8:1 > 203.0.113.9:21"), entry()._replace(extras=helper)]) == {}
    assert sorted(len(unpack_extras(each.extras)) for each in table()) == [0, 1]
    assert not installer.failed


def test_what_a_helper_made_is_changed_but_not_ended(installer: Installer) -> None:
    """For an FTP data connection, the kernel rejects a status without the EXPECTED flag."""
    control, data = entry("192.0.2.8:1 > 203.0.113.9:21"), entry("192.0.2.8:2 > 203.0.113.9:20")
    installer.create([control])
    order = creating(data, 0)
    at = order.index(b"\x01\x80") - 2  # append the control connection's CTA_TUPLE_ORIG as CTA_TUPLE_MASTER
    first = creating(control, 0)
    master = first[at : at + int.from_bytes(first[at : at + 2], "little")]
    order += master[:2] + b"\x0e\x80" + master[4:]
    assert installer.send([len(order).to_bytes(4, "little") + order[4:]]) == {}
    ended, unknown = data._replace(mark=9, timeout_s=30), entry("192.0.2.8:3 > 203.0.113.9:20", timeout_s=30)
    assert installer.change([control._replace(mark=1), ended, unknown]) == {1: errno.EBUSY, 2: errno.ENOENT}
    assert not installer.failed
    assert sorted((each.mark, each.timeout_s > 250) for each in table()) == [(0, True), (1, True)]
    assert installer.change([control._replace(mark=2), data._replace(mark=9, timeout_s=200, tcp_state=4)]) == {}
    assert sorted((each.mark, each.timeout_s > 250, each.tcp_state) for each in table()) == [
        (2, True, 3),
        (9, False, 4),
    ]


def test_time_outs_of_a_policy_are_kept_for_entries_that_were_installed(installer: Installer) -> None:
    """`set_timeouts` simulates a packet, which resets the entry to the kernel's default timeout."""
    usual_s = usual_timeouts()
    own_s = usual_s[usual_at(17, 14)]
    policy = pack_extras({Extra.TIMEOUT: (900).to_bytes(4)})
    call = entry(**UDP, timeout_s=850)._replace(extras=policy)
    plain = entry("192.0.2.8:1 > 203.0.113.9:53", **UDP, timeout_s=850)
    installer.create([call, plain])

    def left() -> list[int]:
        return sorted(each.timeout_s for each in table())

    assert own_s - 5 < left()[0] <= own_s, "the timeout must not exceed the kernel's default"
    assert left()[1] > 840
    keeper = Keeper(installer, usual_s)
    keeper.go_on(1000.0)
    assert 840 < left()[1] <= 850
    installer.prolong([(call, own_s)])
    keeper.go_on(1000.0 + 20)
    assert left()[1] > 890, "the policy timeout must be restored"
    installer.prolong([(call, 500)])
    keeper.go_on(1020.0 + 400)
    assert left()[1] <= 500, "the timeout must not be refreshed without a packet"
    after = Keeper(installer, usual_s)
    installer.prolong([(call, 10)])
    after.know([Flow(*record_of(call, 1_700_000_000_000, 0), 0)], 1_700_000_000_000)
    after.go_on(2000.0)
    assert 900 - own_s < left()[1] <= 900 - own_s + 10, "a restarted agent must resume the refresh"


def test_a_longer_time_out_than_the_kernels_own_is_a_policys(installer: Installer) -> None:
    usual_s = usual_timeouts()
    assert usual_s[usual_at(6, 14)] > usual_s[usual_at(17, 14)] > usual_s[usual_at(17, 0)] > 0
    Installer.create(other := Installer(), [entry(**UDP, timeout_s=903)])
    other.close()
    (found,) = table(usual_s)
    assert unpack_extras(found.extras) == {Extra.TIMEOUT: (905).to_bytes(4)}


@pytest.mark.parametrize(
    ("events", "line"), [("0", "conntrack events are disabled,"), ("2", "older than this agent"), ("1", "")]
)
def test_what_is_said_of_events(events: str, line: str) -> None:
    setting = Path("/proc/sys/net/netfilter/nf_conntrack_events")
    before = setting.read_text()
    setting.write_text(events)
    try:
        said = [each for each in shortcomings() if "nf_conntrack_events" in each]
    finally:
        setting.write_text(before)
    assert len(said) == bool(line)
    assert line in "".join(said)
