"""Tests of encoding and decoding netlink messages about conntrack entries and interface addresses (linux/if_addr.h),
and of detecting an incomplete table dump. Missing entries count as deleted only after a complete dump."""

from __future__ import annotations

import errno
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.agents.conntrack import addresses, netlink
from rocinante.agents.conntrack.ctnetlink import Dump
from rocinante.agents.conntrack.entry import NEW, Entry, Reader
from rocinante.agents.conntrack.netlink import MalformedMessage
from rocinante.agents.conntrack.netlink_requests import DELETE, FIND, LOOSEN, changing, creating
from rocinante.flows import parse_address
from tests.support.conntrack_entries import entries

CREATED = bytes.fromhex(
    "e80000000001000600000000b34e000002000000340001801400018008000100c633640708000200cb0071091c00028005000100060000000600"
    "0200a02800000600030001bb0000340002801400018008000100cb00710908000200c00002011c00028005000100060000000600020001bb0000"
    "06000300a028000008000c0003ddc406080003000000019e080007000000012c300004802c000180050001000300000005000200000000000500"
    "030000000000060004000a000000060005000a0000001c0018800800010000000000080002000000000008000300000000000800080000000007"
)
"""The kernel's event after `conntrack -I … -s 198.51.100.7 -d 203.0.113.9 --src-nat 192.0.2.1 -m 7`."""
DELETED = bytes.fromhex(
    "ac0000000201000000000000d05e9cd302000000340001801400018008000100c633640708000200cb0071091c00028005000100060000000600"
    "0200a02800000600030001bb0000340002801400018008000100cb00710908000200c00002011c00028005000100060000000600020001bb0000"
    "06000300a028000008000c0003ddc406080003000000039e080007000000012b100004800c00018005000100030000000800080000000008"
)


def address(text: str) -> bytes:
    return parse_address(text, "address")


def test_an_event_is_read() -> None:
    reader = Reader()
    (header,) = netlink.split(CREATED)
    assert (header.kind, header.port) == (NEW, 0x4EB3)
    entry = reader.read(header.message)
    assert entry == Entry(
        address("198.51.100.7"), address("203.0.113.9"), 41000, 443, address("203.0.113.9"), address("192.0.2.1"), 443,
        41000, 6, status=0x19E, timeout_s=300, mark=7, tcp_state=3,
    )  # fmt: skip
    assert reader.read(DELETED)._replace(status=entry.status, timeout_s=300, mark=7) == entry


def test_several_messages_come_in_one_datagram() -> None:
    kinds = [header.kind for header in netlink.split(CREATED + DELETED + CREATED)]
    assert kinds == [0x100, 0x102, 0x100]


@given(st.lists(entries(), min_size=1, max_size=8))
def test_what_is_written_is_read(some: list[Entry]) -> None:
    """A layout cached from one message must not be applied to a message with a different layout."""
    reader = Reader()
    for entry in some * 2:
        (header,) = netlink.split(creating(entry, 7))
        assert header.kind == NEW
        assert reader.read(header.message) == entry
        changed = reader.read(changing(entry, 7))
        assert changed[:4] == entry[:4]
        assert (changed.status, changed.timeout_s, changed.mark, changed.tcp_state) == entry[10:14]
        for order in (DELETE(entry, 7), FIND(entry, 0), *([LOOSEN(entry, 7)] if entry.protocol == 6 else [])):
            assert reader.read(order)[:4] == entry[:4]


@given(st.binary(max_size=200), st.integers(0, 60))
def test_anything_else_is_refused_or_says_nothing(noise: bytes, at: int) -> None:
    """Any input either decodes to an entry or raises `MalformedMessage`."""
    text = CREATED[: 20 + at] + noise
    text = struct.pack("=I", len(text)) + text[4:]
    try:
        for header in netlink.split(text):
            assert isinstance(Reader().read(header.message), Entry)
    except MalformedMessage:
        pass


@pytest.mark.parametrize("text", [CREATED[:15], CREATED[:-8], struct.pack("=I", 8) + CREATED[4:]])
def test_a_message_that_is_cut_off(text: bytes) -> None:
    with pytest.raises(MalformedMessage):
        list(netlink.split(text))


def test_errors_name_the_request() -> None:
    request = netlink.request(NEW, 0, b"", sequence=0x1234)
    refusal = struct.pack("=IHHIIi", 36, netlink.ERROR, 0, 0, 0, -17) + request
    done = struct.pack("=IHHIIi", 36, netlink.ERROR, 0, 0, 0, 0) + request
    assert list(netlink.errors_of(refusal + done)) == [(17, 0x1234)]
    with pytest.raises(MalformedMessage):
        netlink.error_of(refusal[:24])


def done(code: int = 0, kind: int = netlink.DONE) -> bytes:
    return struct.pack("=IHHIIi", 20, kind, 0, 0, 0, code)


class Kernel:
    """A fake netlink socket that returns or raises `responses` in order."""

    def __init__(self, *answers: bytes | OSError) -> None:
        self._answers = list(answers)

    def __call__(self, groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> Kernel:
        return self

    def fileno(self) -> int:
        return -1

    def getsockname(self) -> tuple[int, int]:
        return 1, 0

    def close(self) -> None:
        pass

    def send(self, data: bytes, /) -> int:
        return len(data)

    def recv(self, size: int, /) -> bytes:
        if not self._answers:
            raise BlockingIOError
        if isinstance(answer := self._answers.pop(0), OSError):
            raise answer
        return answer


@pytest.mark.parametrize(
    ("answers", "whole"),
    [
        ([CREATED, CREATED, done()], True),
        ([CREATED, done(-errno.ENOMEM)], False),
        ([done(-errno.EBUSY, netlink.ERROR)], False),
        ([CREATED, OSError(errno.ENOBUFS, "no buffer space")], False),
        ([CREATED, CREATED[:-8], done()], False),
    ],
    ids=["complete", "aborted", "rejected", "overflow", "truncated"],
)
def test_a_dump_says_whether_it_was_whole(answers: list[bytes | OSError], whole: bool) -> None:
    dump, seen = Dump(Kernel(*answers)), list[Entry]()
    dump.begin()
    while dump.running:
        dump.read(seen.append)
    assert dump.whole is whole
    assert len(seen) == sum(answer == CREATED for answer in answers)


HERE, THERE, EVERYBODY = (parse_address(each, "") for each in ("192.0.2.1", "192.0.2.2", "192.0.2.255"))


def message(**attributes: bytes) -> bytes:
    """Builds an RTM_NEWADDR message with the given IFA_* attributes."""
    kinds = {"address": 1, "local": 2, "broadcast": 4, "cacheinfo": 6}
    parts = [
        (4 + len(value)).to_bytes(2, "little") + bytes((kinds[name], 0)) + value for name, value in attributes.items()
    ]
    return bytes(24) + b"".join(parts)


@pytest.mark.parametrize(
    ("attributes", "own"),
    [
        ({"address": HERE, "local": HERE, "broadcast": EVERYBODY}, [HERE, EVERYBODY]),
        ({"address": THERE, "local": HERE}, [HERE]),
        ({"address": parse_address("2001:db8::1", "")}, [parse_address("2001:db8::1", "")]),
    ],
    ids=["broadcast network", "point-to-point link", "IPv6"],
)
def test_the_other_end_of_a_link_is_no_own_address(attributes: dict[str, bytes], own: list[bytes]) -> None:
    times = b"".join(number.to_bytes(4, "little") for number in (0, 0, 12_345, 0))
    assert addresses._own_addresses(message(**attributes, cacheinfo=times)) == (own, 123.45)


def test_the_kernel_counts_from_0_again_after_497_days() -> None:
    """Without unwrapping, an address that was added a minute ago would appear to be 497 days old."""
    day_s, again_s = 86_400.0, 2**32 / 100
    said_s = 500 * day_s - 60 - again_s
    assert addresses._last_time_s(said_s, 500 * day_s) == pytest.approx(500 * day_s - 60)
    assert addresses._last_time_s(100.0, 160.0) == pytest.approx(100.0)
    assert addresses._last_time_s(100.5, 100.0) == pytest.approx(100.5), "a small offset between the two clocks must be tolerated"
