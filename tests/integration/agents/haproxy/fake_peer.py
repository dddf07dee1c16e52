"""A scriptable fake HAProxy peer that gives tests byte-level control of the peers protocol."""

from __future__ import annotations

import socket
from types import TracebackType
from typing import Final, Self

from rocinante.agents.haproxy.protocol import (
    CONFIRM,
    FINISHED,
    HEARTBEAT,
    RESYNC,
    Ack,
    Control,
    Event,
    Pushed,
    Receiver,
    Stick,
    define,
    frame,
)
from rocinante.sticks import TYPES, Column, KeyType, StickTable, table_bytes
from tests.integration.agents.haproxy.processes import ADDRESS, WAIT_S, Agent

COUNTERS: Final = StickTable("t", KeyType.INT, 4, 60_000, (Column(TYPES[2]),))
"""A table with integer keys and one counter per entry."""


class Dialler:
    """A fake HAProxy that connects to the agent and sends the handshake.

    `pid` is its process ID, `buffer_bytes` is the size of its socket receive buffer, and `agent_name` is the peer name
    by which it addresses the agent."""

    def __init__(
        self,
        port: int,
        name: str = "lb1",
        number: int = 1,
        version: str = "2.1",
        buffer_bytes: int = 0,
        called: str = "rocinante",
    ) -> None:
        self._connection = socket.socket()
        if buffer_bytes:
            self._connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
        self._connection.settimeout(WAIT_S)
        self._connection.connect((ADDRESS, port))
        self._receiver = Receiver()
        self._events: list[Event] = []
        self._was_asked = False
        self.send(f"HAProxyS {version}\n{called}\n{name} {number} 0\n".encode())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._connection.close()

    def send(self, data: bytes) -> None:
        self._connection.sendall(data)

    def welcomed(self) -> bool:
        """Reads the handshake response. Returns True if the agent accepted the peer, or False if it closed the
        connection."""
        try:
            return self._connection.recv(4) == b"200\n"
        except ConnectionResetError:
            return False

    def meet(self, entries: dict[int, int] | None = None, first: int = 1) -> None:
        """Completes the full resync that the agent requests from an unknown HAProxy, without sending any entries in it.

        A push makes the agent request the resync immediately. The agent discards that push unless it finds that the
        HAProxy is synchronized with the cluster's tables."""
        self.push(entries or {0: 0}, first)
        while not self._was_asked:
            data = self._connection.recv(65_536)
            assert data, "the agent closed the connection"
            self._events += self._receiver.feed(data)
            self._was_asked = Control(RESYNC) in self._events
        self._events.clear()
        self.send(FINISHED)
        assert self.next() == Control(CONFIRM)
        self._was_asked = False

    def push(self, entries: dict[int, int], first: int = 1, table: StickTable = COUNTERS) -> None:
        """Pushes `entries` (key to counter) as updates with consecutive IDs, starting at `first_id`."""
        made = define(7, table_bytes(table))
        for update, (key, counter) in enumerate(entries.items(), first):
            made += frame(Stick.UPDATE, update.to_bytes(4) + key.to_bytes(4) + bytes((counter,)))
        self.send(made)

    def next(self) -> Event | None:
        """Returns the next message, skipping heartbeats and resync requests, or None if the agent closed the
        connection."""
        while True:
            while self._events:
                event = self._events.pop(0)
                self._was_asked = self._was_asked or event == Control(RESYNC)
                if not isinstance(event, Control) or event.frame not in (HEARTBEAT, RESYNC):
                    return event
            try:
                data = self._connection.recv(65_536)
            except ConnectionResetError:
                return None
            if not data:
                return None
            self._events += self._receiver.feed(data)

    def acknowledged(self) -> int:
        """Waits for the next acknowledgement and returns its update ID."""
        while not isinstance(event := self.next(), Ack):
            assert event is not None
        assert event.table == 7
        return event.update

    def acknowledged_or_gone(self) -> int | None:
        """Returns the update ID of the next acknowledgement, or None if the agent closed the connection."""
        while (event := self.next()) is not None:
            if isinstance(event, Ack):
                return event.update
        return None

    def taught(self) -> dict[int, int]:
        """Waits for the next updates from the agent and returns them as a mapping from key to counter."""
        while not isinstance(event := self.next(), Pushed):
            assert event is not None
        return {int.from_bytes(key): data[0] for key, data in event.entries.items()}

    def asked(self) -> bool:
        """Returns whether the agent has requested a full resync."""
        return self.says_nothing() and self._was_asked

    def forget_question(self) -> None:
        """Resets `resync_requested` so that it detects the next request."""
        self._was_asked = False

    def says_nothing(self, for_s: float = 0.1) -> bool:
        self._connection.settimeout(for_s)
        try:
            return self.next() is None
        except TimeoutError:
            return True
        finally:
            self._connection.settimeout(WAIT_S)


def connected(agent: Agent, name: str = "lb1", number: int = 1, called: str = "rocinante") -> Dialler:
    """Connects a fake HAProxy and completes the initial resync if its name is new to the agent."""
    dialler = Dialler(agent.port, name, number, called=called)
    assert dialler.welcomed()
    if name not in agent.met:
        agent.met.add(name)
        dialler.meet()
    return dialler
