"""A model of one peer of HAProxy (`struct peer` in src/peers.c): its connection, its incoming messages, and the updates
sent to it."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Final, Protocol

from rocinante.stick_tables import StickTable, read_table, read_varint, table_bytes, varint

from .messages import (
    ACK,
    CLASS_STICKTABLE,
    DEFINE,
    HEARTBEAT,
    RESYNC_CONFIRM,
    RESYNC_FINISHED,
    RESYNC_PARTIAL,
    RESYNC_REQUEST,
    SWITCH,
    UPDATE_TYPES,
    DictionaryCache,
    MalformedMessage,
    encode_frame,
    encode_update,
    parse_frame,
    parse_update,
)
from .table import HALF_RANGE, U32_MASK, StickEntry, TableModel, is_ahead

if TYPE_CHECKING:
    from .peers import PeersSection

CONNECT: Final = 100
CONNECTED: Final = 110
SUCCESS: Final = 200
_SUCCESS_LINE: Final = b"200\n"
_parse_definition = lru_cache(read_table)
"""Cached, because peers send the same table definitions repeatedly."""
RECONNECT_MS: Final = 5_000
"""Delay before HAProxy reconnects to a peer."""
HEARTBEAT_MS: Final = 3_000


class PeerConnection(Protocol):
    """The sending side of a connection to a peer."""

    def send(self, data: bytes, /) -> None: ...

    def close(self) -> None: ...


@dataclass(slots=True, eq=False)
class SharedTable:
    """The replication state of one table for one peer (`struct shared_table`)."""

    table: TableModel
    local_id: int
    """The table's ID in messages to the peer."""
    remote_id: int = 0
    remote_definition: StickTable | None = None
    """The peer's definition of the table."""
    last_received: int = 0
    last_acked: int = 0
    last_pushed: int = 0
    acked_update: int = 0
    teaching_origin: int = 0
    """The update ID at which teaching started."""
    stage1_done: bool = False
    """Whether teaching has reached the highest update ID. Stage 2 continues from the lowest ID up to
    `teaching_origin`."""
    stage2_done: bool = False


class PeerObserver(Protocol):
    """Observes the updates that HAProxy exchanges with a peer, and the peer's acknowledgments."""

    def on_update_pushed(self, peer: Peer, shared: SharedTable, entry: StickEntry, update_id: int, /) -> None: ...

    def on_ack(self, peer: Peer, shared: SharedTable, update_id: int, /) -> None: ...

    def on_update_received(self, peer: Peer, shared: SharedTable, key: bytes, /) -> None: ...


class Peer:
    def __init__(self, section: PeersSection, name: str, *, is_local: bool) -> None:
        self.section, self.name, self.is_local = section, name, is_local
        self.shared = [SharedTable(table, table_id) for table_id, table in enumerate(section.tables, 1)]
        self.connection: PeerConnection | None = None
        self.status = 0
        self.reconnect_at_ms = 0
        self.heartbeat_at_ms = 0
        self.last_received_ms = 0
        self.is_alive = self.heartbeat_due = False
        self.learn_assigned = False
        """Whether HAProxy has chosen this peer to learn from."""
        self.resync_requested = False
        """Whether the resync from this peer has been requested."""
        self.not_up_to_date = False
        """Whether this peer ended its resync as partial, because it was not up to date itself."""
        self.teach_in_progress = self.teach_finished = self.teach_complete = False
        self._pending_confirms = 0
        self._input = b""
        self._dictionary = DictionaryCache()
        self._remote_table: SharedTable | None = None
        """The table to which the peer's updates apply."""
        self._last_local_table: SharedTable | None = None
        """The table to which updates sent to the peer apply."""
        self.observer: PeerObserver | None = None

    # --- connection

    @property
    def is_connected(self) -> bool:
        return self.connection is not None and self.status == SUCCESS

    def connect(self, reconnect_at_ms: int) -> None:
        self.status, self.reconnect_at_ms, self.is_alive = CONNECT, reconnect_at_ms, False
        self.last_received_ms = self.section.env.now_ms()
        self.connection = self.section.env.connect(self)

    def on_connected(self, hello: bytes) -> None:
        """Sends the hello message after the peer has accepted the connection."""
        assert self.connection is not None
        self.status = CONNECTED
        self.connection.send(hello)

    def accept(self, connection: PeerConnection) -> None:
        """Accepts the connection of an old process that is about to teach this one."""
        self.connection, self.status, self.last_received_ms = connection, SUCCESS, self.section.env.now_ms()
        connection.send(_SUCCESS_LINE)
        self._init_session()
        if self.section.needs_local_resync and not self.section.resync_assigned:
            self.section.assign_resync(self)
            self.resync_requested = True
        self.section.wake()

    def _init_session(self) -> None:
        now_ms = self.section.env.now_ms()
        self.heartbeat_at_ms = now_ms + HEARTBEAT_MS
        for each in self.shared:
            each.last_received = each.last_acked = 0
            if (each.table.local_update - each.acked_update) & U32_MASK >= HALF_RANGE:
                each.acked_update = (each.table.local_update + HALF_RANGE) & U32_MASK
            each.teaching_origin = each.last_pushed = each.acked_update
            each.stage1_done = each.stage2_done = False
            if is_ahead(each.last_pushed, each.table.commit_update):
                each.table.commit_update = each.last_pushed
        self._pending_confirms = 0
        self.teach_in_progress = self.teach_finished = self.learn_assigned = self.resync_requested = (
            self.not_up_to_date
        ) = False

    def end(self) -> None:
        """Closes the connection to the peer, if there is one."""
        if self.connection is not None:
            connection = self.connection
            self.on_close()
            connection.close()

    def on_close(self) -> None:
        """Resets the session state after the connection has closed."""
        self.connection, self._input, self._dictionary = None, b"", DictionaryCache()
        self._remote_table = self._last_local_table = None
        if self.learn_assigned:
            self.section.resync_assigned = False
            self.section.restart_resync_timeout()
        self.teach_in_progress = self.teach_finished = self.learn_assigned = self.resync_requested = (
            self.not_up_to_date
        ) = False
        self.section.wake()

    # --- messages from the peer

    def on_data(self, data: bytes) -> None:
        """Processes data from the peer. Raises `MalformedMessage` where HAProxy would close the connection."""
        self._input += data
        self.last_received_ms = self.section.env.now_ms()
        if self.status != SUCCESS:
            if b"\n" not in self._input:
                return
            line, _, self._input = self._input.partition(b"\n")
            self.status = int(line)
            if self.status != SUCCESS:
                self.end()
                return
            self._init_session()
            if self.is_local:
                self.teach_in_progress = True
            elif self.section.needs_remote_resync and not self.section.resync_assigned:
                self.section.assign_resync(self)
            self.section.wake()
        while self.connection is not None and (match := parse_frame(self._input)) is not None:
            message_class, message_type, body, frame_end = match
            self._input = self._input[frame_end:]
            self.is_alive = True
            self._handle_message(message_class, message_type, body)
        self.send_messages()

    def _handle_message(self, message_class: int, message_type: int, body: bytes) -> None:
        if message_class == 0:
            self._handle_control(bytes((message_class, message_type)))
        elif message_class == 1:
            raise MalformedMessage("the peer reported a protocol error")
        elif message_class == CLASS_STICKTABLE:
            if message_type == DEFINE:
                self._handle_definition(body)
            elif message_type == SWITCH:
                table_id, _ = read_varint(body, 0)
                self._remote_table = next((each for each in self.shared if each.remote_id == table_id), None)
            elif message_type in UPDATE_TYPES and self._remote_table is not None:
                self._handle_update(self._remote_table, message_type, body)
            elif message_type == ACK:
                self._handle_ack(body)

    def _handle_control(self, message: bytes) -> None:
        if message == RESYNC_REQUEST:
            for each in self.shared:
                if not self.section.version.renumbers_resync:
                    each.teaching_origin = each.last_pushed = each.acked_update
                each.stage1_done = each.stage2_done = False
            self.teach_in_progress, self.teach_finished = True, False
        elif message in (RESYNC_FINISHED, RESYNC_PARTIAL):
            if self.learn_assigned:
                self.learn_assigned = self.resync_requested = False
                self.not_up_to_date = message == RESYNC_PARTIAL
                self.section.finish_resync(complete=message == RESYNC_FINISHED)
            self._pending_confirms += 1
        elif message == RESYNC_CONFIRM:
            if self.section.is_stopping:
                self.teach_complete = True
                self.end()
                return
            for each in self.shared:
                if not self.section.version.renumbers_resync:
                    each.acked_update = each.last_pushed = each.teaching_origin
                each.stage1_done = each.stage2_done = False
            self.teach_in_progress = self.teach_finished = False

    def _handle_definition(self, body: bytes) -> None:
        table_id, offset = read_varint(body, 0)
        remote_definition, _ = _parse_definition(body, offset)
        for each in self.shared:
            if each.remote_id == table_id:
                each.remote_id = 0
        match = next((each for each in self.shared if each.table.definition.name == remote_definition.name), None)
        local_definition = match.table.definition if match is not None else None
        self._remote_table = None
        if match is not None and local_definition is not None and local_definition[1:3] == remote_definition[1:3]:
            self._remote_table, match.remote_definition, match.remote_id = match, remote_definition, table_id

    def _handle_update(self, shared: SharedTable, message_type: int, body: bytes) -> None:
        table, version = shared.table, self.section.version
        assert shared.remote_definition is not None
        now_ms = self.section.env.now_ms()
        parsed = parse_update(table.definition, shared.remote_definition, message_type, body, self._dictionary, now_ms)
        update_id = parsed.update_id if parsed.update_id is not None else (shared.last_received + 1) & U32_MASK
        if version.acks_while_learning or not self.resync_requested:
            is_swapped = version.swaps_update_ids and parsed.update_id is None
            shared.last_received = int.from_bytes(update_id.to_bytes(4), "little") if is_swapped else update_id
        if (entry := table.get_or_create(parsed.key)) is None:
            return
        for name, value in parsed.values.items():
            if name in entry.values and name != "conn_cur":
                entry.values[name] = value
        expire_ms = table.definition.expire_ms
        ttl_ms = expire_ms if parsed.left_ms is None else parsed.left_ms
        table.touch_remote(entry, min(ttl_ms, expire_ms) if version.has_seen_flag else ttl_ms)
        if self.observer is not None:
            self.observer.on_update_received(self, shared, parsed.key)

    def _handle_ack(self, body: bytes) -> None:
        if self.teach_in_progress:
            return
        table_id, offset = read_varint(body, 0)
        last_id = int.from_bytes(body[offset : offset + 4])
        for each in self.shared:
            if each.local_id == table_id:
                each.acked_update = last_id
                if self.observer is not None:
                    self.observer.on_ack(self, each, last_id)

    # --- messages to the peer

    def send_messages(self) -> None:
        """Sends pending control messages, acknowledgments, updates and resync data (`peer_send_msgs`)."""
        if self.connection is None or not self.is_connected:
            return
        messages: list[bytes] = []
        if self.heartbeat_due:
            self.heartbeat_due = False
            messages.append(HEARTBEAT)
        if self.learn_assigned and not self.resync_requested:
            self.resync_requested = True
            messages.append(RESYNC_REQUEST)
        for each in self._get_table_order():
            if each.last_received != each.last_acked:
                messages.append(encode_frame(ACK, varint(each.remote_id) + each.last_received.to_bytes(4)))
                each.last_acked = each.last_received
            if not self.teach_in_progress:
                if not self.learn_assigned and each.last_pushed != each.table.local_update:
                    messages += self._encode_updates(each, self._lookup_local_update, timed=False)
            elif self.section.version.renumbers_resync:
                messages += self._encode_full_resync(each)
            elif not self.teach_finished:
                if not each.stage1_done:
                    messages += self._encode_updates(each, self._lookup_stage1, timed=True)
                if not each.stage2_done:
                    messages += self._encode_updates(each, self._lookup_stage2, timed=True)
        if self.teach_in_progress and not self.teach_finished:
            messages.append(RESYNC_FINISHED if self.section.is_up_to_date else RESYNC_PARTIAL)
            self.teach_finished = True
        messages += [RESYNC_CONFIRM] * self._pending_confirms
        self._pending_confirms = 0
        if messages:
            self.connection.send(b"".join(messages))

    def _get_table_order(self) -> list[SharedTable]:
        """Returns the tables in round-robin order, starting after the last one sent. The list is in reverse order of
        declaration."""
        order = self.shared[::-1]
        start = order.index(self._last_local_table) + 1 if self._last_local_table is not None else 1
        return order[start:] + order[:start]

    def _encode_updates(
        self, shared: SharedTable, lookup: Callable[[SharedTable], StickEntry | None], *, timed: bool
    ) -> list[bytes]:
        messages: list[bytes] = []
        if shared is not self._last_local_table:
            self._last_local_table = shared
            messages.append(encode_frame(DEFINE, varint(shared.local_id) + table_bytes(shared.table.definition)))
        is_first = True
        while (entry := lookup(shared)) is not None:
            assert entry.update_id is not None
            update_id, last_id = entry.update_id, shared.last_pushed
            with_id = is_first or not last_id or update_id - last_id != 1
            messages.append(
                encode_update(shared.table, entry, update_id, self._dictionary, with_id=with_id, timed=timed)
            )
            entry.seen, shared.last_pushed, is_first = True, update_id, False
            if not timed:
                if is_ahead(update_id, shared.table.commit_update):
                    shared.table.commit_update = update_id
                if self.observer is not None:
                    self.observer.on_update_pushed(self, shared, entry, update_id)
        return messages

    def _encode_full_resync(self, shared: SharedTable) -> list[bytes]:
        """Returns the messages that teach a table in versions that number the entries of a resync from 0."""
        if shared.stage2_done or not shared.table.entries:
            return []
        shared.stage2_done, self._last_local_table = True, shared
        messages = [encode_frame(DEFINE, varint(shared.local_id) + table_bytes(shared.table.definition))]
        for update_id, entry in enumerate(shared.table.entries.values()):
            messages.append(
                encode_update(shared.table, entry, update_id, self._dictionary, with_id=not update_id, timed=True)
            )
        return messages

    @staticmethod
    def _lookup_local_update(shared: SharedTable) -> StickEntry | None:
        """Returns the next locally changed entry that has not been pushed, or None
        (`peer_teach_process_stksess_lookup`)."""
        table, last_id = shared.table, shared.last_pushed
        entry = table.find_update_from(last_id + 1)
        if entry is None:
            entry = table.get_first_update()
            if entry is None or entry.update_id == last_id:
                table.commit_update = shared.last_pushed = table.local_update
                return None
        assert entry.update_id is not None
        if (entry.update_id - last_id) & U32_MASK > (table.local_update - last_id) & U32_MASK:
            table.commit_update = shared.last_pushed = table.local_update
            return None
        return entry

    @staticmethod
    def _lookup_stage1(shared: SharedTable) -> StickEntry | None:
        entry = shared.table.find_update_from(shared.last_pushed + 1)
        if entry is None:
            shared.stage1_done = True
            if (first := shared.table.get_first_update()) is not None:
                assert first.update_id is not None
                shared.last_pushed = (first.update_id - 1) & U32_MASK
        return entry

    @staticmethod
    def _lookup_stage2(shared: SharedTable) -> StickEntry | None:
        entry = shared.table.find_update_from(shared.last_pushed + 1)
        if entry is None or (entry.update_id or 0) > shared.teaching_origin:
            shared.stage2_done = True
            return None
        return entry
