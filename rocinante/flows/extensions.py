"""Facts about a connection that a flow record has no field for. Gateways write them as the record's application data
(docs/internals/flow-format.md). PURE.

    "RFX1", then for each fact: u8 kind | u8 length | that many bytes

A reader skips unknown kinds, so a later version can add some. Application data without this beginning is another
program's, and holds no facts.

The record of a connection that was cut off has the fact `Extra.CUT_OFF` with the time of the cut. It stays for a while,
so that no gateway keeps such a connection or installs it again. A connection that began later is a new one, and its
gateway replaces the record. Agents that do not know the fact must not install the flow either. So for TCP the record
has the state CLOSE, and for other protocols it has no reply tuple.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final

from rocinante.flows.batch import variable_batch
from rocinante.flows.errors import FlowError
from rocinante.flows.record import HAS_REPLY, REPLY_V4, FlowRecord, TcpState
from rocinante.flows.value import STATE_OFFSET, WIDE, WIDE_BYTES, times_ms, unpack_tail, widened, with_tail

MAGIC: Final = b"RFX1"
_LENGTH_MAX: Final = 0xFF
Extras = Mapping[int, bytes]
"""Kind → fact. Kinds that this version does not know are included."""


class Extra(IntEnum):
    """The kinds of facts."""

    ADJUSTED = 1
    """How the kernel shifts TCP's sequence numbers, in each direction."""
    CUT_OFF = 2
    """An operator has cut the connection off, so no gateway installs it again. u64: when, by the cluster's time."""
    TIMEOUT = 3
    """u32 seconds: the connection's timeout by a policy, where that is longer than the kernel's own."""
    SYNPROXY = 4
    """The numbers with which SYNPROXY began the connection."""
    HELPER = 5
    """The name of the kernel's helper that reads the connection, such as "ftp"."""
    LABELS = 6
    """The 128 bits that the firewall's rules set (`ct label`)."""


def pack_extras(extras: Extras) -> bytes:
    """The application data with these facts; empty when there are none. Raises ValueError for one over 255 bytes."""
    if not extras:
        return b""
    parts = [MAGIC]
    for kind in sorted(extras):
        if len(extras[kind]) > _LENGTH_MAX:
            raise ValueError(f"a fact of {len(extras[kind])} bytes; at most {_LENGTH_MAX}")
        parts += (bytes((kind, len(extras[kind]))), extras[kind])
    return b"".join(parts)


def unpack_extras(data: bytes) -> dict[int, bytes]:
    """The facts in a record's application data. There are none if the data is another program's, or cut off."""
    if not data.startswith(MAGIC):
        return {}
    found: dict[int, bytes] = {}
    at = len(MAGIC)
    while at < len(data):
        end = at + 2 + data[at + 1] if at + 2 <= len(data) else len(data) + 1
        if end > len(data):
            return {}
        found[data[at]] = data[at + 2 : end]
        at = end
    return found


def extras_of(value: bytes) -> dict[int, bytes]:
    """The facts in a flow's value, of any layout."""
    if len(value) <= WIDE_BYTES:
        return {}
    try:
        return unpack_extras(unpack_tail(value)[1])
    except FlowError:
        return {}


CUT_BY_COMMAND_MS: Final = 24 * 3_600_000
"""How long the cluster keeps the record of a connection that a person cut off. A gateway that is away sees it when it
returns within this time."""
CUT_BY_KERNEL_MS: Final = 3_600_000
"""The same for entries that were deleted in a gateway's kernel. A flush there may delete the whole table, and the
records take room."""
_ENDED: Final = frozenset({int(TcpState.TIME_WAIT), int(TcpState.CLOSE)})
_TCP: Final = 6
_PROTOCOL_AT: Final = 3
_TIME: Final = struct.Struct(">Q")


def cut_off(key: bytes, value: bytes, cut_ms: int, updated_ms: int, kept_ms: int) -> bytes:
    """The record of a flow that was cut off at `cut_ms`. It is written at `updated_ms`, and stays for `kept_ms`."""
    _, _, mark, flags, state, _, *others = WIDE.unpack(widened(value))
    if key[_PROTOCOL_AT] == _TCP:
        state = int(TcpState.CLOSE)
    elif flags & HAS_REPLY:
        flags &= ~(HAS_REPLY | REPLY_V4)
        others[-4:] = b"", b"", 0, 0
    name, _ = unpack_tail(value)
    data = pack_extras({Extra.CUT_OFF: _TIME.pack(cut_ms)})
    wide = WIDE.pack(updated_ms + kept_ms, updated_ms, mark, flags, state, 0, *others)
    return with_tail(wide, name, data)


def cut_batch(flows: Iterable[tuple[bytes, bytes]], cut_ms: int) -> tuple[bytes, int]:
    """The batch with which a person cuts these flows off, given as (key, value), and the number of flows in it. Flows
    that have ended, or were cut off before, are left out."""
    pairs: list[tuple[bytes, bytes]] = []
    for key, value in flows:
        if value[STATE_OFFSET] in _ENDED or cut_ms_of(value) is not None:
            continue
        # so that it is newer, even if another datacenter's clock is ahead
        updated_ms = max(cut_ms, times_ms(value)[1] + 1)
        pairs.append((key, cut_off(key, value, cut_ms, updated_ms, CUT_BY_COMMAND_MS)))
    return variable_batch(pairs), len(pairs)


def is_cut_off(record: FlowRecord) -> bool:
    return Extra.CUT_OFF in unpack_extras(record.application_data)


def cut_ms_of(value: bytes) -> int | None:
    """The time at which the flow was cut off; None: it was not cut off."""
    if len(value) <= WIDE_BYTES or (said := extras_of(value).get(Extra.CUT_OFF)) is None or len(said) != _TIME.size:
        return None
    return int(_TIME.unpack(said)[0])
