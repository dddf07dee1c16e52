"""Decodes the datagrams of a table dump, and can skip the entries of closed connections. Performs no I/O.

On a busy gateway, nearly all entries are in TIME_WAIT. Once one of them has been decoded, a regular expression skips
the others that have its layout."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.entry import (
    CT_NEW,
    TIME_WAIT,
    UNKNOWN_TIMEOUTS,
    ConntrackEntry,
    EntryDecoder,
    locate_fields,
)

ClosedEntries = Counter[tuple[bytes, bytes, bytes, bytes]]
"""The number of skipped entries by their reply source, reply destination, reply source port and status."""
_COUNTED_FIELDS: Final = ("reply_source", "reply_destination", "reply_source_port", "status")
_HEADER_KEY_BYTES: Final = 8
"""Size of a message's length, type and flags."""
_STATE_HEADERS_BYTES: Final = 3 * netlink.ATTRIBUTE.size


class _ClosedLayout(NamedTuple):
    state_offset: int
    run: re.Pattern[bytes]
    """Matches any number of consecutive messages."""
    fields: re.Pattern[bytes]
    """Matches one message, with a group for each of `_COUNTED_FIELDS`."""


class DumpDecoder:
    def __init__(self, default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS) -> None:
        self._decode = EntryDecoder(default_timeouts_s).decode
        self._headers: dict[bytes, tuple[int, _ClosedLayout | None]] = {}
        """The length that each known header states, and the layout of the closed entries with that header."""
        self._examined: set[bytes] = set()

    def decode(
        self,
        datagram: bytes,
        on_message: Callable[[netlink.NetlinkMessage], None],
        *,
        skips_closed: bool = False,
        closed: ClosedEntries | None = None,
    ) -> Iterator[ConntrackEntry]:
        """Yields the entries in a datagram, and counts the skipped ones in `closed`. `on_message` gets the messages
        that are no entries, or that report an interruption. Raises `MalformedMessage`."""
        offset, end = 0, len(datagram)
        skipped: list[tuple[bytes, bytes, bytes, bytes]] = []
        while offset < end:
            header = datagram[offset : offset + _HEADER_KEY_BYTES]
            length, layout = self._headers.get(header, (end + 1, None))
            if length > end - offset:
                message = next(netlink.split_messages(datagram[offset:]))
                if message.kind == CT_NEW:
                    yield self._decode(message.data)
                if message.kind != CT_NEW or message.flags & netlink.DUMP_INTERRUPTED or len(message.data) % 4:
                    on_message(message)
                else:
                    self._headers[header] = len(message.data), None
                offset += netlink.align_length(len(message.data))
                continue
            if (
                skips_closed
                and layout is not None
                and datagram[offset + layout.state_offset] == TIME_WAIT
                and (run := layout.run.match(datagram, offset))
            ):
                if closed is not None:
                    skipped += layout.fields.findall(datagram, offset, run.end())
                offset = run.end()
                continue
            entry = self._decode(data := datagram[offset : offset + length])
            if entry.tcp_state == TIME_WAIT and header not in self._examined:
                self._examined.add(header)
                self._headers[header] = length, _derive_closed_layout(data)
            offset += length
            yield entry
        if closed is not None:
            closed.update(skipped)


def _derive_closed_layout(message: bytes) -> _ClosedLayout | None:
    """Returns the patterns for the messages that have this header, address family and TCP state."""
    fields = locate_fields(message)
    if not fields.keys() >= set(_COUNTED_FIELDS):
        return None
    state = fields["tcp_state"]
    literals = (
        range(_HEADER_KEY_BYTES),
        range(netlink.HEADER_BYTES, netlink.HEADER_BYTES + 1),
        range(state.start - _STATE_HEADERS_BYTES, state.stop),
    )
    parts = {span: re.escape(message[span.start : span.stop]) for span in literals}
    groups = {fields[name]: b"(.{%d})" % len(fields[name]) for name in _COUNTED_FIELDS}
    return _ClosedLayout(
        state.start,
        re.compile(b"(?s)(?:%b)++" % _join_patterns(parts, len(message))),
        re.compile(b"(?s)" + _join_patterns(groups, len(message))),
    )


def _join_patterns(patterns: dict[range, bytes], length: int) -> bytes:
    """Returns a pattern of this length that accepts any bytes between the given ones."""
    result, offset = b"", 0
    for span in sorted(patterns, key=lambda item: item.start):
        result += b".{%d}" % (span.start - offset) + patterns[span]
        offset = span.stop
    return result + b".{%d}" % (length - offset)
