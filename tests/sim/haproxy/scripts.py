"""Scripts that act as the only peer of a real or simulated HAProxy, and record its messages and table entries."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from rocinante.sticks import TYPES, Column, KeyType, StickTable, read_table, read_varint, table_bytes, varint

from .model.messages import (
    ACK,
    CONFIRM,
    DEFINE,
    FINISHED,
    HEARTBEAT,
    NEXT_TIMED_UPDATE,
    NEXT_UPDATE,
    PARTIAL,
    RESYNC,
    TIMED_UPDATE,
    UPDATE,
    UPDATES,
    Names,
    frame,
    next_frame,
    read_update,
)

SERVERS: Final = ("s1", "s2", "s3")
COUNTS: Final = StickTable("counts", KeyType.IPV4, 4, 60_000, (Column(TYPES[1]), Column(TYPES[2])))
"""A table that stores `gpt0` and `gpc0`."""
APP: Final = StickTable("app", KeyType.IPV4, 4, 60_000, (Column(TYPES[0]), Column(TYPES[19])))
"""The table of `stick on src`."""
TABLES: Final = (APP, COUNTS)
_SAID: Final = {
    RESYNC: "resync request",
    FINISHED: "resync finished",
    PARTIAL: "resync partial",
    CONFIRM: "resync confirm",
}


class Subject(Protocol):
    """A real or simulated HAProxy whose only peer is named `script`."""

    def start(self) -> None:
        """Starts HAProxy and accepts its peer connection."""

    def reload(self) -> None:
        """Reloads HAProxy and accepts the peer connection of the new process."""

    def leave(self) -> None:
        """Closes the peer connection."""

    def return_(self) -> None:
        """Accepts HAProxy's next peer connection."""

    def say(self, data: bytes) -> None: ...

    def heard(self) -> bytes:
        """Waits until HAProxy stops sending, and returns the bytes received since the last call."""

    def set(self, key: str, **values: int) -> None:
        """Sets values of an entry in `COUNTS`."""

    def clear(self, key: str) -> None: ...

    def request(self, client: str) -> str:
        """Sends one request from `client` and returns the name of the server that handled it."""

    def shown(self, table: StickTable) -> dict[str, dict[str, int | str]]: ...

    def wait(self, seconds: float) -> None: ...


class Script:
    """A scripted peer of HAProxy that records a transcript."""

    def __init__(self, subject: Subject) -> None:
        self.subject = subject
        self.lines: list[str] = []
        self._tables: dict[int, StickTable] = {}
        self._current: StickTable | None = None
        self._names = Names()
        self._number = 0
        """ID of the last update received."""

    def new_connection(self) -> None:
        self._names, self._tables, self._current = Names(), {}, None

    def hear(self) -> None:
        """Reads HAProxy's new messages and adds them to the transcript."""
        data = self.subject.heard()
        while (found := next_frame(data)) is not None:
            kind, sort, body, stop = found
            said, data = data[:stop], data[stop:]
            if said == HEARTBEAT:
                continue
            line = _SAID.get(said) or self._shown(kind, sort, body)
            self.lines.append(line)
        assert not data, data

    def _shown(self, kind: int, sort: int, body: bytes) -> str:
        if sort == DEFINE:
            number, at = read_varint(body, 0)
            self._current = self._tables[number] = read_table(body, at)[0]
            return f"table {number}: {self._current.name}, {body[at:].hex()}"
        if sort == ACK:
            number, at = read_varint(body, 0)
            return f"ack {int.from_bytes(body[at:])} of table {number}"
        if sort in UPDATES:
            assert self._current is not None
            read = read_update(self._current, self._current, sort, body, self._names, 0)
            values = " ".join(f"{name}={value}" for name, value in read.values.items())
            self._number = self._number + 1 if read.number is None else read.number
            # Round, because a few milliseconds elapse on a real host.
            left = "" if read.left_ms is None else f", {round(read.left_ms / 5_000) * 5} s left"
            return f"update {self._number}: {self._current.key_text(read.key)} {values}{left}"
        return f"{kind}/{sort} {body.hex()}"

    def define(self, table: StickTable, number: int) -> None:
        self.subject.say(frame(DEFINE, varint(number) + table_bytes(table)))

    def teach(
        self, table: StickTable, entries: Mapping[str, bytes], first: int = 1, left_ms: int | None = None
    ) -> None:
        """Sends `entries` (key → encoded data) as updates. Only the first has an update ID; the others are
        incremental."""
        made = b""
        for number, (key, data) in enumerate(entries.items(), first):
            timed = b"" if left_ms is None else left_ms.to_bytes(4)
            if number == first:
                kind, body = TIMED_UPDATE if timed else UPDATE, number.to_bytes(4)
            else:
                kind, body = NEXT_TIMED_UPDATE if timed else NEXT_UPDATE, b""
            made += frame(kind, body + timed + table.key(key) + data)
        self.subject.say(made)
        self.subject.wait(0.01)

    def request(self, client: str) -> None:
        """Sends one request and records only its last update. The number of updates, and thus their IDs, depends on
        timing, because HAProxy may push one before the server has responded."""
        self.lines.append(self.subject.request(client))
        lines, self.lines = self.lines, []
        self.hear()
        updates = [line for line in self.lines if line.startswith("update")]
        self.lines = lines + [line for line in self.lines if line not in updates]
        self.lines += [line.partition(": ")[2] for line in updates[-1:]]

    def show(self, table: StickTable) -> None:
        """Adds the entries of `table` to the transcript."""
        for key, values in sorted(self.subject.shown(table).items()):
            self.lines.append(f"has {key} {' '.join(f'{name}={value}' for name, value in values.items())}")

    def acknowledge(self, table: int, number: int) -> None:
        self.subject.say(frame(ACK, varint(table) + number.to_bytes(4)))


def learns(script: Script) -> None:
    """HAProxy requests a resync at startup and completes it before it pushes any update."""
    script.subject.set("192.0.2.9", gpc0=9)
    script.hear()
    script.define(COUNTS, 5)
    script.teach(COUNTS, {"192.0.2.1": b"\x01\x02", "192.0.2.2": b"\x00\x07"}, left_ms=30_000)
    script.subject.say(FINISHED)
    script.hear()
    script.show(COUNTS)
    script.subject.set("192.0.2.1", gpc0=3)
    script.hear()


def is_late(script: Script) -> None:
    """HAProxy starts to push updates after an empty, partial resync."""
    script.subject.set("192.0.2.9", gpc0=9)
    script.subject.say(PARTIAL)
    script.hear()


def pushes(script: Script) -> None:
    script.subject.say(FINISHED)
    script.hear()
    for number in (1, 2, 3):
        script.subject.set(f"192.0.2.{number}", gpc0=number)
    script.hear()
    script.acknowledge(2, 2)
    script.subject.set("192.0.2.1", gpc0=11)
    script.hear()
    script.subject.set("192.0.2.1", gpc0=12)
    script.hear()


def pushes_again(script: Script) -> None:
    """HAProxy pushes unacknowledged updates again after it reconnects."""
    pushes(script)
    script.subject.leave()
    script.subject.set("192.0.2.4", gpc0=4)
    script.subject.return_()
    script.new_connection()
    script.hear()


def is_asked(script: Script) -> None:
    """On a resync request, HAProxy teaches both its own entries and those that it learned."""
    script.define(COUNTS, 1)
    script.teach(COUNTS, {"192.0.2.1": b"\x00\x01", "192.0.2.2": b"\x00\x02"}, left_ms=40_000)
    script.subject.say(FINISHED)
    script.hear()
    script.subject.set("192.0.2.3", gpc0=3)
    script.hear()
    script.subject.say(RESYNC)
    script.hear()
    script.acknowledge(2, 1)
    script.subject.set("192.0.2.2", gpc0=22)
    script.hear()
    script.subject.say(CONFIRM)
    script.hear()
    script.subject.set("192.0.2.1", gpc0=11)
    script.hear()


def is_taught_later(script: Script) -> None:
    """The same entry is updated both by HAProxy and by its peer."""
    script.subject.say(FINISHED)
    script.hear()
    script.subject.set("192.0.2.1", gpc0=1)
    script.hear()
    script.define(COUNTS, 1)
    for number in (7, 8):
        script.teach(COUNTS, {"192.0.2.1": bytes((0, number)), "192.0.2.2": b"\x00\x02"}, first=number)
        script.hear()
    script.show(COUNTS)
    script.subject.set("192.0.2.2", gpc0=5)
    script.subject.set("192.0.2.1", gpc0=5)
    script.hear()


def sticks(script: Script) -> None:
    """A server name is sent in full once, and then by dictionary ID. An empty name means that there is no server."""
    script.subject.say(FINISHED)
    script.hear()
    for client in ("127.0.0.1", "127.0.0.1", "127.0.0.2"):
        script.request(client)
    script.define(APP, 3)
    script.teach(APP, {"127.0.0.1": b"\x02\x04\x01\x02s2", "127.0.0.2": b"\x00\x02\x02\x00"}, left_ms=50_000)
    script.hear()
    script.request("127.0.0.1")
    script.show(APP)


def forgets(script: Script) -> None:
    """HAProxy removes an entry that it learned with 1 ms left to live, and an entry that is cleared locally."""
    script.subject.say(FINISHED)
    script.hear()
    script.subject.set("192.0.2.1", gpc0=1)
    script.subject.set("192.0.2.2", gpc0=2)
    script.hear()
    script.define(COUNTS, 1)
    script.teach(COUNTS, {"192.0.2.1": b"\x00\x00"}, left_ms=1)
    script.subject.clear("192.0.2.2")
    script.hear()
    script.show(COUNTS)
    script.subject.set("192.0.2.1", gpc0=1)
    script.hear()
    script.subject.set("192.0.2.2", gpc0=3)
    script.hear()


def is_reloaded(script: Script) -> None:
    """After a reload, the new process learns from the old one, and neither requests a resync from remote peers nor
    pushes to them."""
    script.subject.say(FINISHED)
    script.hear()
    script.subject.set("192.0.2.1", gpc0=1)
    script.subject.set("192.0.2.2", gpc0=2)
    script.hear()
    script.subject.reload()
    script.new_connection()
    script.hear()
    script.show(COUNTS)
    script.subject.set("192.0.2.1", gpc0=3)
    script.hear()
    script.subject.say(RESYNC)
    script.hear()


def is_alone(script: Script) -> None:
    """Without a peer to learn from, HAProxy abandons the resync after 5 s and never requests it again."""
    script.subject.leave()
    script.subject.wait(12)
    script.subject.set("192.0.2.1", gpc0=1)
    script.subject.return_()
    script.new_connection()
    script.hear()


QUICK: Final[tuple[Callable[[Script], None], ...]] = (
    learns,
    is_late,
    pushes,
    is_asked,
    is_taught_later,
    sticks,
    forgets,
    is_reloaded,
)
SLOW: Final[tuple[Callable[[Script], None], ...]] = (pushes_again, is_alone)
"""Scripts that wait for HAProxy's own timeouts."""


def told(subject: Subject, steps: Callable[[Script], None]) -> list[str]:
    """Runs a script and returns the transcript of HAProxy's messages and table entries."""
    script = Script(subject)
    subject.start()
    script.hear()
    steps(script)
    return script.lines
