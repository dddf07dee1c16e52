"""Receives conntrack events in batches, and drops the obsolete ones without decoding them.

An event begins with the attributes that identify its entry, followed by the status, the timeout, the TCP state and the
mark. Other attributes, such as a sequence number adjustment, appear only when they change."""

from __future__ import annotations

import errno
import os
import struct
from typing import Final

_DATAGRAM_BYTES: Final = 4096
_ATTRIBUTES_OFFSET: Final = 20
_NESTED: Final = 0x8000
_STATUS_HEADER: Final = struct.pack("=HH", 8, 3)
_STATE_HEADERS: Final = struct.pack("=HHHH", 48, 4 | _NESTED, 44, 1 | _NESTED)
_STATE_OFFSET: Final = 16
"""Distance from the status to the TCP state."""
_PLAIN_BYTES: Final = (64, 72)
"""Size of the attributes from the status on if they end with the TCP state, or with the mark."""


def receive_datagrams(fd: int, limit: int, /) -> list[bytes]:
    datagrams = []
    for _ in range(limit):
        try:
            datagrams.append(os.read(fd, _DATAGRAM_BYTES))
        except BlockingIOError:
            break
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            datagrams.append(b"")
    return datagrams


def drop_obsolete_events(events: list[bytes], /) -> list[bytes]:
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
