"""Decodes ctnetlink messages into conntrack entries: responses, batches of events, and the datagrams of a dump.
Performs no I/O. Compiled with Cython.

One walk over a message's attributes notes where each field is. An entry is built only if the caller needs it, so an
event that a later one replaces and a closed entry of a dump cost only that walk."""

from array import array
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from rocinante.agents.conntrack import layout
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry
from rocinante.agents.conntrack.entry_extensions import complete_entry, pack_kernel_extensions
from rocinante.agents.conntrack.netlink import MalformedMessage, NetlinkMessage, split_messages

ClosedEntries = Counter[tuple[bytes, bytes, bytes, bytes]]
"""The number of skipped entries by their reply source, reply destination, reply source port and status."""

_TYPES: Final = 32
"""The attribute types that the decoder knows are lower."""
_SUBTREE: Final = 0x80
_ADDRESS_SIZE: Final = 0xFE
_ANY_SIZE: Final = 0xFF


def _describe_tuple(first: int) -> Mapping[int, Any]:
    source, destination = (first + layout.SOURCE, _ADDRESS_SIZE), (first + layout.DESTINATION, _ADDRESS_SIZE)
    source_port, icmp_type = (first + layout.SOURCE_PORT, 2), (first + layout.ICMP_TYPE, 1)
    return {
        layout.CTA_TUPLE_IP: {
            layout.CTA_IP_V4_SRC: source,
            layout.CTA_IP_V4_SRC + 1: destination,
            layout.CTA_IP_V6_SRC: source,
            layout.CTA_IP_V6_SRC + 1: destination,
        },
        layout.CTA_TUPLE_PROTO: {
            layout.CTA_PROTO_NUM: (first + layout.PROTOCOL, 1),
            layout.CTA_PROTO_SRC_PORT: source_port,
            layout.CTA_PROTO_DST_PORT: (first + layout.DESTINATION_PORT, 2),
            layout.CTA_PROTO_ICMP_ID: source_port,
            layout.CTA_PROTO_ICMP_ID + 1: icmp_type,
            layout.CTA_PROTO_ICMPV6_ID: source_port,
            layout.CTA_PROTO_ICMPV6_ID + 1: icmp_type,
        },
        layout.CTA_TUPLE_ZONE: (layout.DIRECTIONAL_ZONE, 2),
    }


def _describe_numbers(first: int, count: int, size: int) -> Mapping[int, Any]:
    return {1 + index: (first + index, size) for index in range(count)}


def _flatten(tree: Mapping[int, Any], table: bytearray) -> int:
    """Appends a row with two bytes per attribute type to `table`: the field and its size, or `_SUBTREE` and the number
    of another row. Returns the number of this row."""
    row = len(table) // (2 * _TYPES)
    table += bytes(2 * _TYPES)
    for kind, item in tree.items():
        cell = 2 * (row * _TYPES + kind)
        table[cell : cell + 2] = bytes(item if isinstance(item, tuple) else (_SUBTREE, _flatten(item, table)))
    return row


def _build_table() -> bytes:
    """An expectation begins with the tuple of its master connection, so the same table serves for that."""
    table = bytearray()
    tree = {
        layout.CTA_TUPLE_ORIG: _describe_tuple(0),
        layout.CTA_TUPLE_REPLY: _describe_tuple(layout.REPLY),
        layout.CTA_ZONE: (layout.ZONE, 2),
        layout.CTA_STATUS: (layout.STATUS, 4),
        layout.CTA_TIMEOUT: (layout.TIMEOUT, 4),
        layout.CTA_MARK: (layout.MARK, 4),
        layout.CTA_PROTOINFO: {layout.CTA_PROTOINFO_TCP: {layout.CTA_PROTOINFO_TCP_STATE: (layout.STATE, 1)}},
        layout.CTA_COUNTERS_ORIG: _describe_numbers(layout.COUNTERS, 2, 8),
        layout.CTA_COUNTERS_REPLY: _describe_numbers(layout.COUNTERS + 2, 2, 8),
        layout.CTA_SEQ_ADJ_ORIG: _describe_numbers(layout.SEQ_ADJ, 3, 4),
        layout.CTA_SEQ_ADJ_REPLY: _describe_numbers(layout.SEQ_ADJ + 3, 3, 4),
        layout.CTA_SYNPROXY: _describe_numbers(layout.SYNPROXY, 3, 4),
        layout.CTA_HELP: {layout.CTA_HELP_NAME: (layout.HELPER, _ANY_SIZE)},
        layout.CTA_LABELS: (layout.LABELS, 16),
    }
    _flatten(tree, table)
    _flatten({layout.CTA_TUPLE_ORIG: _describe_tuple(0)}, table)
    return bytes(table)


_TABLE: Final = _build_table()
_EXPECTATION_ROW: Final = len(_TABLE) // (2 * _TYPES) - 4
"""The last tree has four rows."""
_new_tuple: Final = tuple.__new__


def _load_host16(data: bytes, start: int) -> int:
    return data[start + layout.LOW_BYTE] | data[start + 1 - layout.LOW_BYTE] << 8


def _load_length(data: bytes, start: int) -> int:
    """Returns the length of the message at `start`, or 0 if it does not fit into the datagram."""
    if len(data) - start < layout.HEADER_BYTES:
        return 0
    length = _load_host16(data, start + layout.LOW_HALF)
    high = _load_host16(data, start + 2 - layout.LOW_HALF)
    return length if high == 0 and layout.HEADER_BYTES <= length <= len(data) - start else 0


class EntryDecoder:
    """Not thread-safe. `default_timeouts_s` holds the kernel's timeout settings (entry.py). A longer timeout must come
    from a timeout policy, and is stored in the entry's `extras`."""

    def __init__(self, default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS) -> None:
        self._default_timeouts_s = default_timeouts_s
        self._data = b""
        self._starts = memoryview(array("q", bytes(8 * layout.FIELD_COUNT)))
        """The offset of each field's value in `_data`, or 0 if the current message lacks it."""
        self._sizes = memoryview(array("q", bytes(8 * layout.FIELD_COUNT)))

    def decode(self, message: bytes) -> ConntrackEntry:
        """Decodes a CT_NEW or CT_DELETE message, including its header. Raises `MalformedMessage`."""
        self._locate(message, 0, len(message), 0)
        return self._build_entry()

    def decode_expectation_master(self, message: bytes) -> ConntrackEntry:
        """Returns the original tuple of the connection whose helper caused an EXPECTATION_NEW message. Raises
        `MalformedMessage`."""
        self._locate(message, 0, len(message), _EXPECTATION_ROW)
        return self._build_entry()

    def decode_events(self, datagrams: list[bytes]) -> list[ConntrackEntry | bytes]:
        """Returns the entry of each CT_NEW event, and any other datagram as it is, including a malformed one.

        Of an entry's consecutive changes, only the last remains, in the place of the first. An event that omits the TCP
        state replaces none, and one with an extension is not replaced, because those appear only when they change."""
        events: list[Any] = []
        updates = []
        replaceable: dict[bytes, int] = {}
        for datagram in datagrams:
            kind = self._locate_event(datagram)
            identity = datagram[layout.ATTRIBUTES_OFFSET : self._starts[layout.STATUS]] if kind else b""
            is_replaceable = kind == layout.CT_NEW and len(identity) > 0 and self._is_complete_change()
            index = replaceable.get(identity) if is_replaceable else None
            if index is not None:
                events[index] = datagram
                continue
            if is_replaceable:
                replaceable[identity] = len(events)
            else:
                replaceable.pop(identity, None)
            if kind == layout.CT_NEW:
                updates.append(len(events))
            events.append(datagram)
        for index in updates:
            events[index] = self.decode(events[index])
        return events

    def decode_dump(
        self,
        datagram: bytes,
        entries: list[ConntrackEntry],
        on_message: Callable[[NetlinkMessage], None],
        skips_closed: bool = False,
        closed: ClosedEntries | None = None,
    ) -> int:
        """Appends the entries in a datagram to `entries`. With `skips_closed`, it only counts those in TIME_WAIT, in
        `closed` and in its result. `on_message` gets the messages that are no entries, or that report an interruption.
        Raises `MalformedMessage`."""
        skipped = 0
        start = 0
        while start < len(datagram):
            length = _load_length(datagram, start)
            is_entry = length > 0 and _load_host16(datagram, start + layout.TYPE_OFFSET) == layout.CT_NEW
            if not is_entry or _load_host16(datagram, start + layout.FLAGS_OFFSET) & layout.DUMP_INTERRUPTED:
                message = next(split_messages(datagram[start:]))
                length = len(message.data)
                on_message(message)
            if is_entry:
                self._locate(datagram, start, start + length, 0)
                if skips_closed and self._load(layout.STATE) == layout.TIME_WAIT:
                    skipped += 1
                    if closed is not None:
                        closed[self._describe_closed()] += 1
                else:
                    entries.append(self._build_entry())
            start += length + 3 & ~3
        return skipped

    def _locate_event(self, datagram: bytes) -> int:
        """Locates the fields of an event about an entry, and returns its type. Returns 0 for any other datagram."""
        if len(datagram) == 0 or _load_length(datagram, 0) != len(datagram):
            return 0
        kind = _load_host16(datagram, layout.TYPE_OFFSET)
        if kind not in (layout.CT_NEW, layout.CT_DELETE):
            return 0
        try:
            self._locate(datagram, 0, len(datagram), 0)
        except MalformedMessage:
            return 0
        return kind

    def _locate(self, data: bytes, start: int, end: int, row: int) -> None:
        self._data = data
        for field in range(layout.FIELD_COUNT):
            self._starts[field] = 0
        self._walk(data, start + layout.ATTRIBUTES_OFFSET, end, row)

    def _walk(self, data: bytes, start: int, end: int, row: int) -> None:
        """Notes the attributes that the table has, unless their size is wrong. If one repeats, the last counts."""
        while start < end:
            if end - start < layout.ATTRIBUTE_HEADER_BYTES:
                raise MalformedMessage(f"{end - start} trailing bytes after the last netlink attribute")
            length = _load_host16(data, start)
            if not layout.ATTRIBUTE_HEADER_BYTES <= length <= end - start:
                raise MalformedMessage(f"invalid netlink attribute length {length} with {end - start} bytes remaining")
            kind = _load_host16(data, start + 2) & layout.TYPE_MASK
            cell = 2 * (row * _TYPES + (kind if kind < _TYPES else 0))
            field = _TABLE[cell]
            expected = _TABLE[cell + 1]
            size = length - layout.ATTRIBUTE_HEADER_BYTES
            if field == _SUBTREE:
                self._walk(data, start + layout.ATTRIBUTE_HEADER_BYTES, start + length, expected)
            elif size in (4, 16) if expected == _ADDRESS_SIZE else expected in (size, _ANY_SIZE):
                self._starts[field] = start + layout.ATTRIBUTE_HEADER_BYTES
                self._sizes[field] = size
            start += length + 3 & ~3

    def _load(self, field: int) -> int:
        """Returns the value of a numeric field, or 0."""
        start = self._starts[field]
        number = 0
        for index in range(self._sizes[field] if start else 0):
            byte = self._data[start + index]
            number = number << 8 | byte
        return number

    def _slice(self, field: int) -> bytes:
        start = self._starts[field]
        return self._data[start : start + self._sizes[field]] if start else b""

    def _is_complete_change(self) -> bool:
        has_state = self._starts[layout.STATE] != 0 or self._load(layout.PROTOCOL) != layout.TCP
        return has_state and not self._has_extensions()

    def _has_extensions(self) -> bool:
        """An entry that was created from user space has extensions that are all zero."""
        for field in range(layout.EXTENSIONS, layout.FIELD_COUNT):
            start = self._starts[field]
            for index in range(self._sizes[field] if start else 0):
                if self._data[start + index] != 0:
                    return True
        return False

    def _describe_closed(self) -> tuple[bytes, bytes, bytes, bytes]:
        return (
            self._slice(layout.REPLY + layout.SOURCE),
            self._slice(layout.REPLY + layout.DESTINATION),
            self._slice(layout.REPLY + layout.SOURCE_PORT),
            self._slice(layout.STATUS),
        )

    def _build_entry(self) -> ConntrackEntry:
        protocol = self._load(layout.PROTOCOL)
        status = self._load(layout.STATUS)
        timeout_s = self._load(layout.TIMEOUT)
        fields = (
            self._slice(layout.SOURCE),
            self._slice(layout.DESTINATION),
            self._load(layout.SOURCE_PORT),
            self._load(layout.DESTINATION_PORT),
            self._slice(layout.REPLY + layout.SOURCE),
            self._slice(layout.REPLY + layout.DESTINATION),
            self._load(layout.REPLY + layout.SOURCE_PORT),
            self._load(layout.REPLY + layout.DESTINATION_PORT),
            protocol,
            self._load(layout.ZONE),
            status,
            timeout_s,
            self._load(layout.MARK),
            self._load(layout.STATE) if self._starts[layout.STATE] else layout.NO_STATE,
            self._load(layout.COUNTERS),
            self._load(layout.COUNTERS + 1),
            self._load(layout.COUNTERS + 2),
            self._load(layout.COUNTERS + 3),
            self._load(layout.ICMP_TYPE),
            self._load(layout.DIRECTIONAL_ZONE),
            self._pack_extensions() if self._has_extensions() else b"",
            self._starts[layout.COUNTERS] != 0,
        )
        entry = _new_tuple(ConntrackEntry, fields)  # several times faster than the constructor
        default_s = self._default_timeouts_s[protocol | (status & layout.ASSURED) << 6]  # `default_timeout_index`
        if timeout_s > default_s or status & layout.OFFLOAD:
            return complete_entry(entry, self._default_timeouts_s)
        return entry

    def _pack_extensions(self) -> bytes:
        numbers = [self._load(field) for field in range(layout.SEQ_ADJ, layout.HELPER)]
        return pack_kernel_extensions(numbers, self._slice(layout.HELPER), self._slice(layout.LABELS))
