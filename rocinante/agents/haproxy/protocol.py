"""Encoding and decoding of HAProxy's peers protocol: frames, table definitions and entry updates. Performs no I/O.

A frame starts with `class | type`. Types from 128 up are followed by a body length and a body. Variable-length integers
use the encoding in `rocinante.stick_tables`.

A single read can contain thousands of updates, so `update_codec.py` decodes consecutive ones in one call."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from rocinante.agents.haproxy import constants, layout
from rocinante.agents.haproxy.entry_codec import EntryLayout, ServerNameDecoder, get_entry_layout
from rocinante.agents.haproxy.layout import CLASS_STICK_TABLE, U32_MAX
from rocinante.agents.haproxy.packed_entries import collect_entries
from rocinante.agents.haproxy.update_codec import decode_updates
from rocinante.stick_tables import KeyType, StickError, StickTable, read_table
from rocinante.stick_tables.constants import KEY_BYTES_MAX, NAME_BYTES_MAX
from rocinante.stick_tables.layout import SINGLE_BYTE_LIMIT
from rocinante.stick_tables.varints import read_varint, varint

CLASS_CONTROL: Final = 0
CLASS_ERROR: Final = 1
RESYNC_REQUEST: Final = b"\x00\x00"
"""Control frame that requests a full resync from the peer."""
RESYNC_FINISHED: Final = b"\x00\x01"
"""Control frame that ends a complete full resync."""
RESYNC_PARTIAL: Final = b"\x00\x02"
"""Control frame that ends the full resync of a HAProxy that does not have all entries itself."""
RESYNC_CONFIRM: Final = b"\x00\x03"
HEARTBEAT: Final = b"\x00\x04"
FIRST_TYPE_WITH_BODY: Final = 0x80
_HALF_ID_RANGE: Final = 0x8000_0000
_LENGTH_BYTES_MAX: Final = 4
"""Number of bytes that the length field of the largest frame occupies."""


class StickFrameType(IntEnum):
    """Types of the stick table messages in HAProxy's peers protocol."""

    UPDATE = layout.UPDATE
    INCREMENTAL_UPDATE = layout.INCREMENTAL_UPDATE
    """An update without an explicit ID. Its ID is that of the previous update plus one."""
    DEFINE = 0x82
    SWITCH = 0x83
    ACK = 0x84
    TIMED_UPDATE = layout.TIMED_UPDATE
    INCREMENTAL_TIMED_UPDATE = layout.INCREMENTAL_TIMED_UPDATE


class PeersProtocolError(ValueError):
    """Raised when received bytes violate the peers protocol."""


def locate_frame_body(data: bytes, offset: int) -> tuple[int, int] | None:
    """Returns the start and end offsets of the body of the frame at `offset`, or None if its length field is
    incomplete. Raises PeersProtocolError if the frame is too large."""
    offset += 2
    if offset >= len(data):
        return None
    length = data[offset]
    if length < SINGLE_BYTE_LIMIT:
        return offset + 1, offset + 1 + length
    length_field = data[offset : offset + _LENGTH_BYTES_MAX]
    if not any(byte < FIRST_TYPE_WITH_BODY for byte in length_field[1:]):
        if len(length_field) < _LENGTH_BYTES_MAX:
            return None
        raise PeersProtocolError(f"frame exceeds the limit of {constants.FRAME_BYTES_MAX} bytes")
    length, start = read_varint(data, offset)
    if length > constants.FRAME_BYTES_MAX:
        raise PeersProtocolError(f"frame of {length} bytes exceeds the limit of {constants.FRAME_BYTES_MAX} bytes")
    return start, start + length


def is_update_id_at_or_after(update_id: int, first_id: int) -> bool:
    """Returns whether `update_id` is equal to or later than `first_id`, allowing for wraparound."""
    return (update_id - first_id) & U32_MAX < _HALF_ID_RANGE


def encode_frame(frame_type: StickFrameType, body: bytes) -> bytes:
    return bytes((CLASS_STICK_TABLE, frame_type)) + varint(len(body)) + body


def encode_table_definition(table_id: int, definition: bytes) -> bytes:
    """Encodes a frame that announces a table. `definition` comes from `rocinante.stick_tables.table_bytes`."""
    return encode_frame(StickFrameType.DEFINE, varint(table_id) + definition)


def encode_ack(table_id: int, update_id: int) -> bytes:
    """Encodes an acknowledgement frame. `table_id` is the ID that the sender of the update assigned to the table."""
    return encode_frame(StickFrameType.ACK, varint(table_id) + update_id.to_bytes(4))


def decode_ack(body: bytes) -> tuple[int, int]:
    """Decodes an acknowledgement into its table ID and update ID. Raises PeersProtocolError if it is truncated."""
    table_id, offset = read_varint(body, 0)
    if len(body) < offset + 4:
        raise PeersProtocolError("truncated acknowledgement")
    return table_id, int.from_bytes(body[offset : offset + 4])


@dataclass(slots=True, eq=False)
class AnnouncedTable:
    """A stick table as announced by HAProxy on one connection."""

    table_id: int
    table: StickTable
    layout: EntryLayout
    update_id: int = 0
    """ID of the last update received for this table."""
    first_update_id: int | None = None
    """ID of the first update received for this table on this connection."""
    definition_bytes: bytes = b""
    """Body of the definition frame, which HAProxy repeats whenever it switches tables."""


@dataclass(slots=True)
class PushedUpdates:
    """Consecutive updates that HAProxy pushed for one table, reduced to the latest state of each entry."""

    table: AnnouncedTable
    update_id: int = 0
    entries: Mapping[bytes, bytes] = field(default_factory=dict)
    ttls_ms: dict[bytes, int] = field(default_factory=dict)
    """Maps a key to its remaining TTL, for updates that include one."""


@dataclass(slots=True, frozen=True)
class TableAnnouncement:
    """Event for a new or changed table definition."""

    table: AnnouncedTable


@dataclass(slots=True, frozen=True)
class ControlFrame:
    """Event for a control frame, such as a resync request or a heartbeat."""

    frame: bytes


@dataclass(slots=True, frozen=True)
class UpdateAck:
    """Event for HAProxy's acknowledgement of an update."""

    table_id: int
    """ID that the agent assigned to the table."""
    update_id: int


PeerEvent = PushedUpdates | TableAnnouncement | ControlFrame | UpdateAck


class PeersProtocolDecoder:
    """Decodes the byte stream of one peer connection into events. The connection is unusable after an error."""

    def __init__(self) -> None:
        self._partial_frame = b""
        self.tables: dict[int, AnnouncedTable] = {}
        """Maps HAProxy's table ID to the announced table."""
        self._rejected_tables: dict[int, str] = {}
        """Maps the ID of a rejected table to the reason: the definition is invalid, or there are too many tables."""
        self._current_table: AnnouncedTable | None = None
        self._ignored_table: AnnouncedTable | None = None
        """The latest table that exceeds a limit. Its updates are decoded and then dropped, because they define server
        names to which the updates of other tables refer."""
        self._name_decoder = ServerNameDecoder()
        self._unknown_types: set[tuple[int, int]] = set()
        """Unknown (class, type) pairs of frames that have already been logged."""
        self.warnings: list[str] = []
        """Warnings about skipped frames. The session logs them and clears the list."""

    def feed(self, data: bytes) -> Iterator[PeerEvent]:
        """Decodes received bytes and yields the complete events. Raises PeersProtocolError or StickError on invalid
        input."""
        if self._partial_frame:
            data = self._partial_frame + data
        offset, end = 0, len(data)
        while end - offset >= 2:
            frame_type = data[offset + 1]
            if frame_type < FIRST_TYPE_WITH_BODY:
                if data[offset] == CLASS_ERROR:
                    raise PeersProtocolError("HAProxy reported a protocol error")
                if data[offset] == CLASS_CONTROL:
                    yield ControlFrame(data[offset : offset + 2])
                else:
                    self._skip_frame(data[offset], frame_type)
                offset += 2
                continue
            if self._current_table is not None and data[offset] == CLASS_STICK_TABLE and frame_type in _UPDATE_TYPES:
                pushed = PushedUpdates(self._current_table)
                stop = self._decode_updates(data, offset, pushed)
                if pushed.entries and pushed.table is not self._ignored_table:
                    yield pushed
                if stop == offset:
                    locate_frame_body(data, offset)  # raises an error if the frame is too large rather than incomplete
                    break
                offset = stop
                continue
            body_span = locate_frame_body(data, offset)
            if body_span is None or body_span[1] > end:
                break
            event = self._decode_non_update_frame(data[offset], frame_type, data[body_span[0] : body_span[1]])
            if event is not None:
                yield event
            offset = body_span[1]
        self._partial_frame = data[offset:]

    def _decode_updates(self, data: bytes, offset: int, pushed: PushedUpdates) -> int:
        """Decodes consecutive update frames into `pushed` and returns the offset at which decoding stopped."""
        table = pushed.table
        try:
            updates = decode_updates(data, offset, table.layout.format, table.update_id, self._name_decoder)
        except ValueError as error:
            raise PeersProtocolError(f"table {table.table.name}: {error}") from None
        if table.first_update_id is None:
            table.first_update_id = updates.first_explicit_id
        pushed.update_id = table.update_id = updates.last_id
        pushed.entries = collect_entries(updates.keys, updates.data)
        pushed.ttls_ms = updates.ttls_ms
        return updates.stop

    def _decode_non_update_frame(self, cls: int, frame_type: int, body: bytes) -> PeerEvent | None:
        if cls != CLASS_STICK_TABLE:
            self._skip_frame(cls, frame_type)
        elif frame_type == StickFrameType.ACK:
            return UpdateAck(*decode_ack(body))
        elif frame_type == StickFrameType.DEFINE:
            return self._decode_definition(body)
        elif frame_type == StickFrameType.SWITCH:
            self._current_table = self.tables.get(read_varint(body, 0)[0])
        elif frame_type not in _UPDATE_TYPES:  # otherwise the update belongs to a rejected table
            self._skip_frame(cls, frame_type)
        return None

    def _decode_definition(self, body: bytes) -> TableAnnouncement | None:
        table_id, offset = read_varint(body, 0)
        self._current_table, previous = None, self.tables.get(table_id)
        if previous is not None and previous.definition_bytes == body:
            self._current_table = previous
            return None
        try:
            table, unknown_types = read_table(body, offset, key_bytes_max=_DECODED_KEY_BYTES_MAX)
        except StickError as error:
            length, start = read_varint(body, offset)
            name = body[start : start + min(length, NAME_BYTES_MAX)].decode(errors="replace")
            self._reject_table(table_id, f"{name!r}: {error}")
            return None
        if problem := self._find_exceeded_limit(table, is_new=previous is None):
            self._reject_table(table_id, f"{table.name}: {problem}")
            self._ignored_table = AnnouncedTable(table_id, table, EntryLayout(table), definition_bytes=body)
            self._current_table = self._ignored_table
            return None
        if previous is not None and previous.table == table:
            self._current_table, previous.definition_bytes = previous, body
            return None
        announced = AnnouncedTable(table_id, table, get_entry_layout(table), definition_bytes=body)
        self.tables[table_id] = self._current_table = announced
        if unknown_types:
            self._add_warning(
                f"ignoring unknown data types in table {table.name}: {', '.join(map(str, unknown_types))}"
            )
        return TableAnnouncement(announced)

    def _find_exceeded_limit(self, table: StickTable, *, is_new: bool) -> str:
        if table.key_bytes > KEY_BYTES_MAX:
            length_max = KEY_BYTES_MAX - (table.key_type is KeyType.STRING)  # HAProxy adds a byte to a string
            return f"its keys are too long: set `len {length_max}` or less"
        if is_new and len(self.tables) >= constants.ANNOUNCED_TABLES_MAX:
            return f"exceeds the limit of {constants.ANNOUNCED_TABLES_MAX} tables per connection"
        return ""

    def _reject_table(self, table_id: int, reason: str) -> None:
        if self._rejected_tables.get(table_id) != reason:
            self._rejected_tables[table_id] = reason
            self._add_warning(f"ignoring a table: {reason}")

    def _skip_frame(self, cls: int, frame_type: int) -> None:
        if (cls, frame_type) not in self._unknown_types:
            self._unknown_types.add((cls, frame_type))
            self._add_warning(f"skipping messages of unknown class/type {cls}/{frame_type}")

    def _add_warning(self, message: str) -> None:
        if len(self.warnings) < constants.ANNOUNCED_TABLES_MAX:
            self.warnings.append(message)


_DECODED_KEY_BYTES_MAX: Final = 0xFFFF
"""The longest key that `PackedBytes` can hold."""
_UPDATE_TYPES: Final = frozenset(
    (
        StickFrameType.UPDATE,
        StickFrameType.INCREMENTAL_UPDATE,
        StickFrameType.TIMED_UPDATE,
        StickFrameType.INCREMENTAL_TIMED_UPDATE,
    )
)
