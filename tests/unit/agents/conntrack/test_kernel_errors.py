"""Tests that each request rejected by a kernel without some feature produces a specific, actionable warning."""

from __future__ import annotations

import errno
import struct

import pytest

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.ctnetlink import Installer
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.netlink import ATTRIBUTE, padded
from rocinante.agents.conntrack.netlink_requests import (
    DELETE,
    DELETE_BY_ANSWER,
    FIND,
    LOOSEN,
    PROLONG,
    changing,
    creating,
)
from rocinante.agents.conntrack.sysctl import Troubles
from rocinante.flows.extensions import Extra, pack_extras
from tests.support.conntrack_entries import entry

TUPLE, ZONE, HELP, NAT_SRC = 1, 18, 5, 6


def attributes(message: bytes) -> set[int]:
    found, at = set(), netlink.HEADER_BYTES + 4
    while at < len(message):
        length, kind = ATTRIBUTE.unpack_from(message, at)
        found.add(kind & 0x3FFF)
        at += padded(length)
    return found


class Without:
    """A fake netlink socket that rejects all messages with one of the `missing` attributes. `accepted` holds the
    attribute types of all other messages."""

    def __init__(self, *missing: int, error: int = errno.EOPNOTSUPP) -> None:
        self.missing, self.error = set(missing), error
        self.taken: list[set[int]] = []
        self._answers: list[bytes] = []

    def __call__(self, groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> Without:
        return self

    def send(self, data: bytes, /) -> int:
        for header in netlink.split(data):
            given = attributes(header.message)
            if given & self.missing:
                refusal = struct.pack("=i", -self.error) + header.message[: netlink.HEADER_BYTES]
                self._answers.append(netlink.request(netlink.ERROR, 0, refusal))
            else:
                self.taken.append(given)
        return len(data)

    def recv(self, size: int, /) -> bytes:
        if not self._answers:
            raise BlockingIOError
        return self._answers.pop(0)

    def getsockname(self) -> tuple[int, int]:
        return 1, 0

    def fileno(self) -> int:
        return -1

    def close(self) -> None:
        pass


def said(given: Entry, kernel: Without) -> list[str]:
    lines: list[str] = []
    installer = Installer(kernel)
    installer.create([given])
    Troubles(lines.append).look(installer.failed, 0, 1_000.0)
    return lines


@pytest.mark.parametrize("zone", [0, 7])
def test_zone_0_is_not_named(zone: int) -> None:
    given = entry(zone=zone)
    orders = [creating(given, 0), changing(given, 0), DELETE(given, 0), DELETE_BY_ANSWER(given, 0)]
    orders += [FIND(given, 0), LOOSEN(given, 0), PROLONG(given, 0, 5)]
    assert [ZONE in attributes(order) for order in orders] == [bool(zone)] * len(orders)


def test_a_kernel_without_zones_takes_what_has_none() -> None:
    assert said(entry(), Without(ZONE)) == []
    (line,) = said(entry(zone=7), Without(ZONE))
    assert "the kernel has no conntrack zone support" in line


def test_a_kernel_that_cannot_translate() -> None:
    for zone in (0, 7):
        (line,) = said(entry(zone=zone), Without(NAT_SRC))
        assert "load the nf_nat module" in line


def test_a_kernel_without_the_helper_takes_the_connection() -> None:
    kernel = Without(HELP)
    assert said(entry()._replace(extras=pack_extras({Extra.HELPER: b"ftp"})), kernel) == []
    assert len(kernel.taken) == 1


def test_a_kernel_with_long_chains_in_its_hash_table_needs_more_buckets() -> None:
    (line,) = said(entry(), Without(TUPLE, error=errno.ENOSPC))
    assert "nf_conntrack_buckets" in line


def test_a_kernel_whose_rules_use_no_labels_has_changed_the_rest() -> None:
    """If no rule uses labels, the kernel also returns ENOSPC, but only after it has applied the rest of the update."""
    installer = Installer(Without(TUPLE, error=errno.ENOSPC))
    assert installer.change([entry()]) == {}
    assert not installer.failed
