"""A model of one peer of HAProxy (`struct peer` in src/peers.c): its connection, its incoming messages, and the updates
sent to it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Final, Protocol

from rocinante.sticks import StickTable, read_table, read_varint, table_bytes, varint

from .messages import (
    ACK,
    CONFIRM,
    DEFINE,
    FINISHED,
    HEARTBEAT,
    PARTIAL,
    RESYNC,
    STICK,
    SWITCH,
    UPDATES,
    Malformed,
    Names,
    frame,
    next_frame,
    read_update,
    update,
)
from .table import HALF, U32, Entry, Table, is_ahead

if TYPE_CHECKING:
    from .peers import Peers

CONNECT: Final = 100
CONNECTED: Final = 110
SUCCESS: Final = 200
_OK: Final = b"200\n"
_defined = lru_cache(read_table)
"""Cached, because peers send the same table definitions repeatedly."""
RECONNECT_MS: Final = 5_000
"""Delay before HAProxy reconnects to a peer."""
HEARTBEAT_MS: Final = 3_000


class Wire(Protocol):
    """The sending side of a connection to a peer."""

    def send(self, data: bytes, /) -> None: ...

    def close(self) -> None: ...


@dataclass(slots=True, eq=False)
class Shared:
    """The replication state of one table for one peer (`struct shared_table`)."""

    table: Table
    number: int
    """The table's ID in messages to the peer."""
    remote_number: int = 0
    sent: StickTable | None = None
    """The peer's definition of the table."""
    last_got: int = 0
    last_acked: int = 0
    last_pushed: int = 0
    acknowledged: int = 0
    origin: int = 0
    """The update ID at which teaching started."""
    is_past_end: bool = False
    """Whether teaching has reached the highest update ID. Stage 2 continues from the lowest ID up to
    `teaching_origin`."""
    is_taught: bool = False


class Observer(Protocol):
    """Observes the updates that HAProxy exchanges with a peer, and the peer's acknowledgments."""

    def pushed(self, peer: Peer, shared: Shared, entry: Entry, number: int, /) -> None: ...

    def acknowledged(self, peer: Peer, shared: Shared, number: int, /) -> None: ...

    def told(self, peer: Peer, shared: Shared, key: bytes, /) -> None: ...


class Peer:
    def __init__(self, section: Peers, name: str, *, is_local: bool) -> None:
        self.section, self.name, self.is_local = section, name, is_local
        self.shared = [Shared(table, number) for number, table in enumerate(section.tables, 1)]
        self.wire: Wire | None = None
        self.status = 0
        self.redials_ms = 0
        self.beats_ms = 0
        self.heard_ms = 0
        self.has_spoken = self.has_to_beat = False
        self.is_teacher = False
        """Whether HAProxy has chosen this peer to learn from."""
        self.was_asked = False
        """Whether the resync from this peer has been requested."""
        self.is_behind = False
        """Whether this peer ended its resync as partial, because it was not up to date itself."""
        self.is_pupil = self.was_finished = self.has_taught = False
        self._confirms = 0
        self._input = b""
        self._names = Names()
        self._remote: Shared | None = None
        """The table to which the peer's updates apply."""
        self._current: Shared | None = None
        """The table to which updates sent to the peer apply."""
        self.observer: Observer | None = None

    # --- connection

    @property
    def is_connected(self) -> bool:
        return self.wire is not None and self.status == SUCCESS

    def dial(self, redials_ms: int) -> None:
        self.status, self.redials_ms, self.has_spoken = CONNECT, redials_ms, False
        self.heard_ms = self.section.surroundings.now_ms()
        self.wire = self.section.surroundings.dial(self)

    def opened(self, hello: bytes) -> None:
        """Sends the hello message after the peer has accepted the connection."""
        assert self.wire is not None
        self.status = CONNECTED
        self.wire.send(hello)

    def accept(self, wire: Wire) -> None:
        """Accepts the connection of an old process that is about to teach this one."""
        self.wire, self.status, self.heard_ms = wire, SUCCESS, self.section.surroundings.now_ms()
        wire.send(_OK)
        self._begin()
        if self.section.is_waiting_for_old and not self.section.is_assigned:
            self.section.assign(self)
            self.was_asked = True
        self.section.wake()

    def _begin(self) -> None:
        now_ms = self.section.surroundings.now_ms()
        self.beats_ms = now_ms + HEARTBEAT_MS
        for each in self.shared:
            each.last_got = each.last_acked = 0
            if (each.table.local_update - each.acknowledged) & U32 >= HALF:
                each.acknowledged = (each.table.local_update + HALF) & U32
            each.origin = each.last_pushed = each.acknowledged
            each.is_past_end = each.is_taught = False
            if is_ahead(each.last_pushed, each.table.commit_update):
                each.table.commit_update = each.last_pushed
        self._confirms = 0
        self.is_pupil = self.was_finished = self.is_teacher = self.was_asked = self.is_behind = False

    def end(self) -> None:
        """Closes the connection to the peer, if there is one."""
        if self.wire is not None:
            wire = self.wire
            self.closed()
            wire.close()

    def closed(self) -> None:
        """Resets the session state after the connection has closed."""
        self.wire, self._input, self._names = None, b"", Names()
        self._remote = self._current = None
        if self.is_teacher:
            self.section.is_assigned = False
            self.section.postpone()
        self.is_pupil = self.was_finished = self.is_teacher = self.was_asked = self.is_behind = False
        self.section.wake()

    # --- messages from the peer

    def received(self, data: bytes) -> None:
        """Processes data from the peer. Raises `MalformedMessage` where HAProxy would close the connection."""
        self._input += data
        self.heard_ms = self.section.surroundings.now_ms()
        if self.status != SUCCESS:
            if b"\n" not in self._input:
                return
            line, _, self._input = self._input.partition(b"\n")
            self.status = int(line)
            if self.status != SUCCESS:
                self.end()
                return
            self._begin()
            if self.is_local:
                self.is_pupil = True
            elif self.section.is_waiting_for_peers and not self.section.is_assigned:
                self.section.assign(self)
            self.section.wake()
        while self.wire is not None and (found := next_frame(self._input)) is not None:
            kind, sort, body, stop = found
            self._input = self._input[stop:]
            self.has_spoken = True
            self._take(kind, sort, body)
        self.work()

    def _take(self, kind: int, sort: int, body: bytes) -> None:
        if kind == 0:
            self._control(bytes((kind, sort)))
        elif kind == 1:
            raise Malformed("the peer reported a protocol error")
        elif kind == STICK:
            if sort == DEFINE:
                self._define(body)
            elif sort == SWITCH:
                number, _ = read_varint(body, 0)
                self._remote = next((each for each in self.shared if each.remote_number == number), None)
            elif sort in UPDATES and self._remote is not None:
                self._learn(self._remote, sort, body)
            elif sort == ACK:
                self._acknowledged(body)

    def _control(self, said: bytes) -> None:
        if said == RESYNC:
            for each in self.shared:
                if not self.section.version.numbers_lesson:
                    each.origin = each.last_pushed = each.acknowledged
                each.is_past_end = each.is_taught = False
            self.is_pupil, self.was_finished = True, False
        elif said in (FINISHED, PARTIAL):
            if self.is_teacher:
                self.is_teacher = self.was_asked = False
                self.is_behind = said == PARTIAL
                self.section.learned(whole=said == FINISHED)
            self._confirms += 1
        elif said == CONFIRM:
            if self.section.is_stopping:
                self.has_taught = True
                self.end()
                return
            for each in self.shared:
                if not self.section.version.numbers_lesson:
                    each.acknowledged = each.last_pushed = each.origin
                each.is_past_end = each.is_taught = False
            self.is_pupil = self.was_finished = False

    def _define(self, body: bytes) -> None:
        number, at = read_varint(body, 0)
        sent, _ = _defined(body, at)
        for each in self.shared:
            if each.remote_number == number:
                each.remote_number = 0
        found = next((each for each in self.shared if each.table.definition.name == sent.name), None)
        own = found.table.definition if found is not None else None
        self._remote = None
        if found is not None and own is not None and own[1:3] == sent[1:3]:
            self._remote, found.sent, found.remote_number = found, sent, number

    def _learn(self, shared: Shared, sort: int, body: bytes) -> None:
        table, version = shared.table, self.section.version
        assert shared.sent is not None
        now_ms = self.section.surroundings.now_ms()
        read = read_update(table.definition, shared.sent, sort, body, self._names, now_ms)
        number = read.number if read.number is not None else (shared.last_got + 1) & U32
        if version.acks_lesson or not self.was_asked:
            is_swapped = version.swaps_numbers and read.number is None
            shared.last_got = int.from_bytes(number.to_bytes(4), "little") if is_swapped else number
        if (entry := table.get(read.key)) is None:
            return
        for name, value in read.values.items():
            if name in entry.values and name != "conn_cur":
                entry.values[name] = value
        expire_ms = table.definition.expire_ms
        left_ms = expire_ms if read.left_ms is None else read.left_ms
        table.taught(entry, min(left_ms, expire_ms) if version.marks_seen else left_ms)
        if self.observer is not None:
            self.observer.told(self, shared, read.key)

    def _acknowledged(self, body: bytes) -> None:
        if self.is_pupil:
            return
        number, at = read_varint(body, 0)
        last = int.from_bytes(body[at : at + 4])
        for each in self.shared:
            if each.number == number:
                each.acknowledged = last
                if self.observer is not None:
                    self.observer.acknowledged(self, each, last)

    # --- messages to the peer

    def work(self) -> None:
        """Sends pending control messages, acknowledgments, updates and resync data (`peer_send_msgs`)."""
        if self.wire is None or not self.is_connected:
            return
        made: list[bytes] = []
        if self.has_to_beat:
            self.has_to_beat = False
            made.append(HEARTBEAT)
        if self.is_teacher and not self.was_asked:
            self.was_asked = True
            made.append(RESYNC)
        for each in self._in_turn():
            if each.last_got != each.last_acked:
                made.append(frame(ACK, varint(each.remote_number) + each.last_got.to_bytes(4)))
                each.last_acked = each.last_got
            if not self.is_pupil:
                if not self.is_teacher and each.last_pushed != each.table.local_update:
                    made += self._tell(each, self._next_pushed, timed=False)
            elif self.section.version.numbers_lesson:
                made += self._tell_all(each)
            elif not self.was_finished:
                if not each.is_past_end:
                    made += self._tell(each, self._next_of_all, timed=True)
                if not each.is_taught:
                    made += self._tell(each, self._next_of_rest, timed=True)
        if self.is_pupil and not self.was_finished:
            made.append(FINISHED if self.section.is_up_to_date else PARTIAL)
            self.was_finished = True
        made += [CONFIRM] * self._confirms
        self._confirms = 0
        if made:
            self.wire.send(b"".join(made))

    def _in_turn(self) -> list[Shared]:
        """Returns the tables in round-robin order, starting after the last one sent. The list is in reverse order of
        declaration."""
        order = self.shared[::-1]
        at = order.index(self._current) + 1 if self._current is not None else 1
        return order[at:] + order[:at]

    def _tell(self, shared: Shared, lookup: Callable[[Shared], Entry | None], *, timed: bool) -> list[bytes]:
        made: list[bytes] = []
        if shared is not self._current:
            self._current = shared
            made.append(frame(DEFINE, varint(shared.number) + table_bytes(shared.table.definition)))
        is_first = True
        while (entry := lookup(shared)) is not None:
            assert entry.number is not None
            number, last = entry.number, shared.last_pushed
            numbered = is_first or not last or number - last != 1
            made.append(update(shared.table, entry, number, self._names, numbered=numbered, timed=timed))
            entry.seen, shared.last_pushed, is_first = True, number, False
            if not timed:
                if is_ahead(number, shared.table.commit_update):
                    shared.table.commit_update = number
                if self.observer is not None:
                    self.observer.pushed(self, shared, entry, number)
        return made

    def _tell_all(self, shared: Shared) -> list[bytes]:
        """Returns the messages that teach a table in versions that number the entries of a resync from 0."""
        if shared.is_taught or not shared.table.entries:
            return []
        shared.is_taught, self._current = True, shared
        made = [frame(DEFINE, varint(shared.number) + table_bytes(shared.table.definition))]
        for number, entry in enumerate(shared.table.entries.values()):
            made.append(update(shared.table, entry, number, self._names, numbered=not number, timed=True))
        return made

    @staticmethod
    def _next_pushed(shared: Shared) -> Entry | None:
        """Returns the next locally changed entry that has not been pushed, or None
        (`peer_teach_process_stksess_lookup`)."""
        table, last = shared.table, shared.last_pushed
        entry = table.first_from(last + 1)
        if entry is None:
            entry = table.first()
            if entry is None or entry.number == last:
                table.commit_update = shared.last_pushed = table.local_update
                return None
        assert entry.number is not None
        if (entry.number - last) & U32 > (table.local_update - last) & U32:
            table.commit_update = shared.last_pushed = table.local_update
            return None
        return entry

    @staticmethod
    def _next_of_all(shared: Shared) -> Entry | None:
        entry = shared.table.first_from(shared.last_pushed + 1)
        if entry is None:
            shared.is_past_end = True
            if (first := shared.table.first()) is not None:
                assert first.number is not None
                shared.last_pushed = (first.number - 1) & U32
        return entry

    @staticmethod
    def _next_of_rest(shared: Shared) -> Entry | None:
        entry = shared.table.first_from(shared.last_pushed + 1)
        if entry is None or (entry.number or 0) > shared.origin:
            shared.is_taught = True
            return None
        return entry
