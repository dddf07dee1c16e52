"""Drops the conntrack events that a later one replaces, without decoding them. Performs no I/O.

An event begins with the attributes that identify its entry, followed by the status, the timeout, the TCP state and the
mark. Other attributes, such as a sequence number adjustment, appear only when they change."""

import struct
from collections.abc import Iterable
from typing import Final

_ATTRIBUTES_OFFSET: Final = 20
_NESTED: Final = 0x8000
_STATUS_HEADER: Final = struct.pack("=HH", 8, 3)
_STATE_HEADERS: Final = struct.pack("=HHHH", 48, 4 | _NESTED, 44, 1 | _NESTED)
_STATE_OFFSET: Final = 16
"""Distance from the status to the TCP state."""
_PLAIN_BYTES: Final = (64, 72)
"""Size of the attributes from the status on if they end with the TCP state, or with the mark."""


def drop_obsolete_events(events: Iterable[bytes]) -> list[bytes]:
    """Replaces consecutive changes of an entry's TCP state with the last one, which takes the place of the first."""
    kept: list[bytes] = []
    replaceable: dict[bytes, int] = {}
    for event in events:
        # The search starts after both tuples, because an address can look like a header.
        tuple_bytes = event[_ATTRIBUTES_OFFSET] if len(event) > _ATTRIBUTES_OFFSET else 0
        offset = event.find(_STATUS_HEADER, _ATTRIBUTES_OFFSET + 2 * tuple_bytes)
        identity = event[_ATTRIBUTES_OFFSET:offset]
        if offset < 0:
            kept.append(event)
        elif len(event) - offset not in _PLAIN_BYTES or not event.startswith(_STATE_HEADERS, offset + _STATE_OFFSET):
            replaceable.pop(identity, None)
            kept.append(event)
        elif (index := replaceable.get(identity)) is None:
            replaceable[identity] = len(kept)
            kept.append(event)
        else:
            kept[index] = event
    return kept
