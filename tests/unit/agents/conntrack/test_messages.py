"""Tests of encoding and decoding netlink messages about conntrack entries and interface addresses (linux/if_addr.h),
and of detecting an incomplete table dump. Missing entries count as deleted only after a complete dump."""

import errno
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.agents.conntrack import addresses, netlink
from rocinante.agents.conntrack.ctnetlink import ConntrackTableDumper
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import CT_NEW
from rocinante.agents.conntrack.message_decoder import EntryDecoder
from rocinante.agents.conntrack.netlink import MalformedMessage
from rocinante.agents.conntrack.request_encoder import (
    encode_create,
    encode_delete,
    encode_lookup,
    encode_set_liberal,
    encode_update,
)
from rocinante.flows import parse_address
from tests.support.conntrack_entries import entries

pytestmark = pytest.mark.kernel

NEW_EVENT = bytes.fromhex(
    "e80000000001000600000000b34e000002000000340001801400018008000100c633640708000200cb0071091c00028005000100060000000600"
    "0200a02800000600030001bb0000340002801400018008000100cb00710908000200c00002011c00028005000100060000000600020001bb0000"
    "06000300a028000008000c0003ddc406080003000000019e080007000000012c300004802c000180050001000300000005000200000000000500"
    "030000000000060004000a000000060005000a0000001c0018800800010000000000080002000000000008000300000000000800080000000007"
)
"""The kernel's event after `conntrack -I … -s 198.51.100.7 -d 203.0.113.9 --src-nat 192.0.2.1 -m 7`."""
DESTROY_EVENT = bytes.fromhex(
    "ac0000000201000000000000d05e9cd302000000340001801400018008000100c633640708000200cb0071091c00028005000100060000000600"
    "0200a02800000600030001bb0000340002801400018008000100cb00710908000200c00002011c00028005000100060000000600020001bb0000"
    "06000300a028000008000c0003ddc406080003000000039e080007000000012b100004800c00018005000100030000000800080000000008"
)


def address(text: str) -> bytes:
    return parse_address(text, "address")


def test_event_is_decoded() -> None:
    decoder = EntryDecoder()
    (header,) = netlink.split_messages(NEW_EVENT)
    assert (header.kind, header.port) == (CT_NEW, 0x4EB3)
    entry = decoder.decode(header.data)
    assert entry == ConntrackEntry(
        address("198.51.100.7"), address("203.0.113.9"), 41000, 443, address("203.0.113.9"), address("192.0.2.1"), 443,
        41000, 6, status=0x19E, timeout_s=300, mark=7, tcp_state=3,
    )  # fmt: skip
    assert decoder.decode(DESTROY_EVENT)._replace(status=entry.status, timeout_s=300, mark=7) == entry


def test_datagram_splits_into_several_messages() -> None:
    kinds = [header.kind for header in netlink.split_messages(NEW_EVENT + DESTROY_EVENT + NEW_EVENT)]
    assert kinds == [0x100, 0x102, 0x100]


@given(st.lists(entries(), min_size=1, max_size=8))
def test_encoded_requests_round_trip(samples: list[ConntrackEntry]) -> None:
    """A field of one message must not appear in the next."""
    decoder = EntryDecoder()
    for entry in samples * 2:
        (header,) = netlink.split_messages(encode_create(entry, 7))
        assert header.kind == CT_NEW
        assert decoder.decode(header.data) == entry
        changed = decoder.decode(encode_update(entry, 7))
        assert changed[:4] == entry[:4]
        assert (changed.status, changed.timeout_s, changed.mark, changed.tcp_state) == entry[10:14]
        for request in (
            encode_delete(entry),
            encode_lookup(entry, 0),
            *([encode_set_liberal(entry)] if entry.protocol == 6 else []),
        ):
            assert decoder.decode(request)[:4] == entry[:4]


@given(st.binary(max_size=200), st.integers(0, 60))
def test_arbitrary_bytes_decode_or_raise_malformed(noise: bytes, offset: int) -> None:
    """Any input either decodes to an entry or raises `MalformedMessage`."""
    data = NEW_EVENT[: 20 + offset] + noise
    data = struct.pack("=I", len(data)) + data[4:]
    try:
        for header in netlink.split_messages(data):
            assert isinstance(EntryDecoder().decode(header.data), ConntrackEntry)
    except MalformedMessage:
        pass


@pytest.mark.parametrize("data", [NEW_EVENT[:15], NEW_EVENT[:-8], struct.pack("=I", 8) + NEW_EVENT[4:]])
def test_truncated_message_is_rejected(data: bytes) -> None:
    with pytest.raises(MalformedMessage):
        list(netlink.split_messages(data))


def test_error_message_identifies_request_sequence() -> None:
    request = netlink.encode_request(CT_NEW, 0, b"", sequence=0x1234)
    error_message = struct.pack("=IHHIIi", 36, netlink.ERROR, 0, 0, 0, -17) + request
    ack = struct.pack("=IHHIIi", 36, netlink.ERROR, 0, 0, 0, 0) + request
    assert list(netlink.iter_errors(error_message + ack)) == [(17, 0x1234)]
    with pytest.raises(MalformedMessage):
        netlink.parse_error(error_message[:24])


def done_message(code: int = 0, kind: int = netlink.DONE) -> bytes:
    return struct.pack("=IHHIIi", 20, kind, 0, 0, 0, code)


class FakeSocket:
    """A fake netlink socket that returns or raises `responses` in order."""

    def __init__(self, *responses: bytes | OSError) -> None:
        self._responses = list(responses)

    def __call__(self, groups: int = 0, *, bpf_filter: bytes = b"", buffer_bytes: int = 0) -> FakeSocket:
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
        if not self._responses:
            raise BlockingIOError
        if isinstance(response := self._responses.pop(0), OSError):
            raise response
        return response


@pytest.mark.parametrize(
    ("responses", "is_complete"),
    [
        ([NEW_EVENT, NEW_EVENT, done_message()], True),
        ([NEW_EVENT, done_message(-errno.ENOMEM)], False),
        ([done_message(-errno.EBUSY, netlink.ERROR)], False),
        ([NEW_EVENT, OSError(errno.ENOBUFS, "no buffer space")], False),
        ([NEW_EVENT, NEW_EVENT[:-8], done_message()], False),
    ],
    ids=["complete", "aborted", "rejected", "overflow", "truncated"],
)
def test_dump_reports_whether_complete(responses: list[bytes | OSError], is_complete: bool) -> None:
    dump, received = ConntrackTableDumper(FakeSocket(*responses)), list[ConntrackEntry]()
    dump.start()
    while dump.running:
        received += dump.read()
    assert dump.is_complete is is_complete
    assert len(received) == sum(response == NEW_EVENT for response in responses)


LOCAL, PEER, BROADCAST = (parse_address(text, "") for text in ("192.0.2.1", "192.0.2.2", "192.0.2.255"))


def address_message(**attributes: bytes) -> bytes:
    """Builds an RTM_NEWADDR message with the given IFA_* attributes."""
    kinds = {"address": 1, "local": 2, "broadcast": 4, "cacheinfo": 6}
    parts = [
        (4 + len(value)).to_bytes(2, "little") + bytes((kinds[name], 0)) + value for name, value in attributes.items()
    ]
    return bytes(24) + b"".join(parts)


@pytest.mark.parametrize(
    ("attributes", "expected"),
    [
        ({"address": LOCAL, "local": LOCAL, "broadcast": BROADCAST}, [LOCAL, BROADCAST]),
        ({"address": PEER, "local": LOCAL}, [LOCAL]),
        ({"address": parse_address("2001:db8::1", "")}, [parse_address("2001:db8::1", "")]),
    ],
    ids=["broadcast network", "point-to-point link", "IPv6"],
)
def test_peer_address_is_not_parsed_as_local(attributes: dict[str, bytes], expected: list[bytes]) -> None:
    times = b"".join(number.to_bytes(4, "little") for number in (0, 0, 12_345, 0))
    assert addresses._parse_addresses(address_message(**attributes, cacheinfo=times)) == (expected, 123.45)


def test_address_timestamp_wraps_after_497_days() -> None:
    """Without unwrapping, an address that was added a minute ago would appear to be 497 days old."""
    day_s, wrap_s = 86_400.0, 2**32 / 100
    reported_s = 500 * day_s - 60 - wrap_s
    assert addresses._unwrap_timestamp_s(reported_s, 500 * day_s) == pytest.approx(500 * day_s - 60)
    assert addresses._unwrap_timestamp_s(100.0, 160.0) == pytest.approx(100.0)
    assert addresses._unwrap_timestamp_s(100.5, 100.0) == pytest.approx(100.5), (
        "a small offset between the two clocks must be tolerated"
    )
