"""Flow record extensions: connection attributes for which a record has no field. Performs no I/O.

Gateways store extensions in the record's application data (docs/internals/flow-format.md):

    "RFX1", then for each extension: u8 kind | u8 length | data

Readers skip unknown kinds, so later versions can add new ones. Application data without this prefix belongs to another
application and has no extensions.

The record of a connection that was cut has the `ExtensionKind.CUT` extension, with the time of the cut. The record is
retained for a while so that no gateway keeps or reinstalls the connection. A connection that starts later is a new one,
and its gateway replaces the record. Agents that do not know this extension must not install the flow either, so a TCP
record gets the state CLOSE, and a record of any other protocol loses its reply tuple."""

import struct
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final

from rocinante.flows.batch import build_variable_length_batch
from rocinante.flows.errors import FlowError
from rocinante.flows.layout import (
    BACKEND_V4,
    HAS_BACKEND,
    HAS_REPLY,
    PROTOCOL_OFFSET,
    REPLY_V4,
    STATE_OFFSET,
    WIDE_BYTES,
    WIDE_LAYOUT,
)
from rocinante.flows.record import CLOSED_STATES, FlowFlag, FlowRecord, TcpState
from rocinante.flows.session import is_status_key
from rocinante.flows.value import append_variable_fields, times_ms, unpack_variable_fields, widen_value

MAGIC: Final = b"RFX1"
_LENGTH_MAX: Final = 0xFF
Extensions = Mapping[int, bytes]
"""Maps extension kind to extension data, including kinds that this version does not know."""


class ExtensionKind(IntEnum):
    """The type tag of a flow record extension."""

    SEQ_ADJUST = 1
    """The kernel's TCP sequence number adjustment for each direction."""
    CUT = 2
    """An operator cut the connection, so no gateway may reinstall it. The data is the cluster time of the cut (u64)."""
    TIMEOUT = 3
    """The connection's timeout in seconds (u32), if a timeout policy makes it longer than the kernel's default."""
    SYNPROXY = 4
    """The SYNPROXY state from the connection's handshake."""
    HELPER = 5
    """The name of the conntrack helper that inspects the connection, such as "ftp"."""
    LABELS = 6
    """The 128 bits of conntrack labels set by firewall rules (`ct label`)."""
    # 7 is retired.


def pack_extensions(extensions: Extensions) -> bytes:
    """Encodes extensions as application data, which is empty if there are none. Raises ValueError if one exceeds 255
    bytes."""
    if not extensions:
        return b""
    parts = [MAGIC]
    for kind in sorted(extensions):
        if len(extensions[kind]) > _LENGTH_MAX:
            raise ValueError(f"flow extension has {len(extensions[kind])} bytes; the maximum is {_LENGTH_MAX}")
        parts += (bytes((kind, len(extensions[kind]))), extensions[kind])
    return b"".join(parts)


def unpack_extensions(data: bytes) -> dict[int, bytes]:
    """Decodes the extensions in a record's application data. Returns an empty dict if the data is truncated or belongs
    to another application."""
    if not data.startswith(MAGIC):
        return {}
    extensions: dict[int, bytes] = {}
    offset = len(MAGIC)
    while offset < len(data):
        end = offset + 2 + data[offset + 1] if offset + 2 <= len(data) else len(data) + 1
        if end > len(data):
            return {}
        extensions[data[offset]] = data[offset + 2 : end]
        offset = end
    return extensions


def read_extensions(value: bytes) -> dict[int, bytes]:
    """Returns the extensions in a packed flow value of any layout."""
    if len(value) <= WIDE_BYTES:
        return {}
    try:
        return unpack_extensions(unpack_variable_fields(value)[1])
    except FlowError:
        return {}


OPERATOR_CUT_RETENTION_MS: Final = 24 * 3_600_000
"""How long the cluster retains the record of a connection that an operator cut. An offline gateway learns of the cut if
it reconnects within this time."""
KERNEL_CUT_RETENTION_MS: Final = 3_600_000
"""How long the cluster retains the record of a connection that was deleted from a gateway's kernel. This is shorter
than for an operator's cut, because a flush may delete the entire conntrack table and the records use capacity."""
_TCP: Final = 6
_TIMESTAMP: Final = struct.Struct(">Q")


def mark_as_cut(key: bytes, value: bytes, cut_ms: int, updated_ms: int, retention_ms: int) -> bytes:
    """Returns a flow's value flagged as forcibly closed (`flow cut`) at `cut_ms`, with update time `updated_ms` and a
    deadline `retention_ms` after that."""
    _, _, mark, flags, state, _, *other_fields = WIDE_LAYOUT.unpack(widen_value(value))
    if flags & HAS_REPLY and flags & FlowFlag.NAT_DST:  # a gateway's record names a backend only while it is open
        flags &= ~(HAS_BACKEND | BACKEND_V4)
        other_fields[-6:-4] = b"", 0
    if key[PROTOCOL_OFFSET] == _TCP:
        state = int(TcpState.CLOSE)
    elif flags & HAS_REPLY:
        flags &= ~(HAS_REPLY | REPLY_V4)
        other_fields[-4:] = b"", b"", 0, 0
    name, _ = unpack_variable_fields(value)
    data = pack_extensions({ExtensionKind.CUT: _TIMESTAMP.pack(cut_ms)})
    wide = WIDE_LAYOUT.pack(updated_ms + retention_ms, updated_ms, mark, flags, state, 0, *other_fields)
    return append_variable_fields(wide, name, data)


def build_cut_batch(flows: Iterable[tuple[bytes, bytes]], cut_ms: int) -> tuple[bytes, int]:
    """Builds the batch that flags these (key, value) flows as forcibly closed by an operator (`flow cut`), and returns
    it with its record count. Skips flows that are closed or already flagged, and status records, whose content the flag
    would overwrite."""
    pairs: list[tuple[bytes, bytes]] = []
    for key, value in flows:
        if value[STATE_OFFSET] in CLOSED_STATES or read_cut_time_ms(value) is not None or is_status_key(key):
            continue
        # The new record must be newer than the stored one, even if another datacenter's clock is ahead.
        updated_ms = max(cut_ms, times_ms(value)[1] + 1)
        pairs.append((key, mark_as_cut(key, value, cut_ms, updated_ms, OPERATOR_CUT_RETENTION_MS)))
    return build_variable_length_batch(pairs), len(pairs)


def is_cut(record: FlowRecord) -> bool:
    """Returns whether an operator has forcibly closed a flow (`flow cut`)."""
    return ExtensionKind.CUT in unpack_extensions(record.application_data)


def read_cut_time_ms(value: bytes) -> int | None:
    """Returns the time at which an operator forcibly closed a flow (`flow cut`), or None if that has not happened."""
    if len(value) <= WIDE_BYTES:
        return None
    data = read_extensions(value).get(ExtensionKind.CUT, b"")
    return int(_TIMESTAMP.unpack(data)[0]) if len(data) == _TIMESTAMP.size else None
