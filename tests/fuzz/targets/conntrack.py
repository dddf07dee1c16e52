"""Fuzz targets for the conntrack agent: netlink messages to flow records, and records to netlink requests."""

from contextlib import suppress
from typing import Final

from rocinante.agents.conntrack import netlink, request_encoder
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import CT_NEW, NO_STATE, TCP, TIME_WAIT
from rocinante.agents.conntrack.message_decoder import ClosedEntries, EntryDecoder
from rocinante.agents.conntrack.record_codec import add_backend, entry_to_record, record_to_entry, strip_backend
from rocinante.flows import FlowError
from rocinante.flows.extensions import ExtensionKind, pack_extensions
from rocinante.flows.layout import FAMILY_OFFSET, FAMILY_V4, KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.flows.value import check_value
from tests.fuzz.targets import FuzzTarget
from tests.support.conntrack_entries import IPV6_ADDRESSES, NOW, entry

TIMEOUTS_S: Final = [600] * 512


def list_entries() -> list[ConntrackEntry]:
    extensions = {ExtensionKind.SEQ_ADJUST: bytes(range(24)), ExtensionKind.HELPER: b"ftp"}
    return [
        entry(),
        entry(tcp_state=TIME_WAIT, zone=3, **IPV6_ADDRESSES),
        entry(protocol=17, tcp_state=NO_STATE, status=0x3E, reply_source=bytes((10, 0, 0, 1))),
        entry(protocol=1, tcp_state=NO_STATE, icmp_type=8),
        entry(extras=pack_extensions(extensions | {ExtensionKind.LABELS: bytes(range(16))})),
    ]


def fuzz_messages(data: bytes) -> None:
    """Decodes the input as a dump, and as one event with a corrected length. Skipping may lose only closed entries."""
    decoder, everything, opened, closed = EntryDecoder(TIMEOUTS_S), [], [], ClosedEntries()
    with suppress(netlink.MalformedMessage):
        decoder.decode_dump(data, everything, lambda _: None)
    with suppress(netlink.MalformedMessage):
        decoder.decode_dump(data, opened, lambda _: None, True, closed)
    assert len(opened) + closed.total() == len(everything)
    assert all(item in opened for item in everything if item.tcp_state != TIME_WAIT and item.status < 0x4000)
    event = netlink.encode_request(CT_NEW, 0, data[netlink.HEADER_BYTES :])
    for decoded in decoder.decode_events([event, data, event]):
        if not isinstance(decoded, bytes):
            record_to_entry(*entry_to_record(decoded, NOW, 0), NOW)
    with suppress(netlink.MalformedMessage):
        decoder.decode_expectation_master(event)


def list_message_seeds() -> list[bytes]:
    messages = [request_encoder.encode_create(item, 0) for item in list_entries()]
    return [*messages, b"".join(messages[:3])]


def fuzz_record(data: bytes) -> None:
    """Any valid record gives well-formed requests that name its connection, and stays valid without its backend."""
    key_bytes = KEY_V4_BYTES if data[FAMILY_OFFSET:].startswith(bytes((FAMILY_V4,))) else KEY_V6_BYTES
    key, value = data[:key_bytes], data[key_bytes:]
    try:
        check_value(key, value)
    except FlowError:
        return
    check_value(key, strip_backend(value))
    if (decoded := record_to_entry(key, value, NOW)) is None:
        return
    check_value(key, add_backend(key, value))
    for encode in (request_encoder.encode_create, request_encoder.encode_update, request_encoder.encode_lookup):
        (message,) = netlink.split_messages(encode(decoded, 7))
        request = EntryDecoder().decode(message.data)
        assert (request[:2], request.protocol, request.zone) == (decoded[:2], decoded.protocol, decoded.zone)
        assert decoded.protocol != TCP or request[2:4] == decoded[2:4]


def list_record_seeds() -> list[bytes]:
    return [b"".join(entry_to_record(item, NOW, 0)) for item in list_entries()]


TARGETS: Final = [
    FuzzTarget("conntrack_messages", fuzz_messages, list_message_seeds, 1024, 300),
    FuzzTarget("conntrack_record", fuzz_record, list_record_seeds, 512, 300),
]
