"""A scriptable fake HAProxy peer that gives tests byte-level control of the peers protocol."""

import socket
from types import TracebackType
from typing import Final, Self

from rocinante.agents.haproxy.protocol import (
    HEARTBEAT,
    RESYNC_CONFIRM,
    RESYNC_FINISHED,
    RESYNC_REQUEST,
    ControlFrame,
    PeerEvent,
    PeersProtocolDecoder,
    PushedUpdates,
    StickFrameType,
    UpdateAck,
    encode_frame,
    encode_table_definition,
)
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, table_bytes
from tests.integration.agents.haproxy.processes import ADDRESS, WAIT_S, AgentRunner

COUNTERS: Final = StickTable("t", KeyType.INT, 4, 60_000, (Column(TYPES[2]),))
"""A table with integer keys and one counter per entry."""


class FakeHaproxy:
    """A fake HAProxy that connects to the agent and sends the handshake.

    `pid` is its process ID, `buffer_bytes` is the size of its socket receive buffer, and `agent_name` is the peer name
    by which it addresses the agent."""

    def __init__(
        self,
        port: int,
        name: str = "lb1",
        pid: int = 1,
        version: str = "2.1",
        buffer_bytes: int = 0,
        agent_name: str = "rocinante",
    ) -> None:
        self._connection = socket.socket()
        if buffer_bytes:
            self._connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
        self._connection.settimeout(WAIT_S)
        self._connection.connect((ADDRESS, port))
        self._decoder = PeersProtocolDecoder()
        self._events: list[PeerEvent] = []
        self._got_resync_request = False
        self.send(f"HAProxyS {version}\n{agent_name}\n{name} {pid} 0\n".encode())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._connection.close()

    def send(self, data: bytes) -> None:
        self._connection.sendall(data)

    def is_accepted(self) -> bool:
        """Reads the handshake response. Returns True if the agent accepted the peer, or False if it closed the
        connection."""
        try:
            return self._connection.recv(4) == b"200\n"
        except ConnectionResetError:
            return False

    def complete_resync(self, entries: dict[int, int] | None = None, first_id: int = 1) -> None:
        """Completes the full resync that the agent requests from an unknown HAProxy, without sending any entries in it.

        A push makes the agent request the resync immediately. The agent discards that push unless it finds that the
        HAProxy is synchronized with the cluster's tables."""
        self.push(entries or {0: 0}, first_id)
        while not self._got_resync_request:
            data = self._connection.recv(65_536)
            assert data, "the agent closed the connection"
            self._events += self._decoder.feed(data)
            self._got_resync_request = ControlFrame(RESYNC_REQUEST) in self._events
        self._events.clear()
        self.send(RESYNC_FINISHED)
        assert self.next_event() == ControlFrame(RESYNC_CONFIRM)
        self._got_resync_request = False

    def push(self, entries: dict[int, int], first_id: int = 1, table: StickTable = COUNTERS) -> None:
        """Pushes `entries` (key to counter) as updates with consecutive IDs, starting at `first_id`."""
        frames = encode_table_definition(7, table_bytes(table))
        for update_id, (key, counter) in enumerate(entries.items(), first_id):
            frames += encode_frame(StickFrameType.UPDATE, update_id.to_bytes(4) + key.to_bytes(4) + bytes((counter,)))
        self.send(frames)

    def next_event(self) -> PeerEvent | None:
        """Returns the next message, skipping heartbeats and resync requests, or None if the agent closed the
        connection."""
        while True:
            while self._events:
                event = self._events.pop(0)
                self._got_resync_request = self._got_resync_request or event == ControlFrame(RESYNC_REQUEST)
                if not isinstance(event, ControlFrame) or event.frame not in (HEARTBEAT, RESYNC_REQUEST):
                    return event
            try:
                data = self._connection.recv(65_536)
            except ConnectionResetError:
                return None
            if not data:
                return None
            self._events += self._decoder.feed(data)

    def read_ack(self) -> int:
        """Waits for the next acknowledgement and returns its update ID."""
        while not isinstance(event := self.next_event(), UpdateAck):
            assert event is not None
        assert event.table_id == 7
        return event.update_id

    def read_ack_or_eof(self) -> int | None:
        """Returns the update ID of the next acknowledgement, or None if the agent closed the connection."""
        while (event := self.next_event()) is not None:
            if isinstance(event, UpdateAck):
                return event.update_id
        return None

    def read_updates(self) -> dict[int, int]:
        """Waits for the next updates from the agent and returns them as a mapping from key to counter."""
        while not isinstance(event := self.next_event(), PushedUpdates):
            assert event is not None
        return {int.from_bytes(key): data[0] for key, data in event.entries.items()}

    def resync_requested(self) -> bool:
        """Returns whether the agent has requested a full resync."""
        return self.receives_nothing() and self._got_resync_request

    def reset_resync_request(self) -> None:
        """Resets `resync_requested` so that it detects the next request."""
        self._got_resync_request = False

    def receives_nothing(self, duration_s: float = 0.1) -> bool:
        self._connection.settimeout(duration_s)
        try:
            return self.next_event() is None
        except TimeoutError:
            return True
        finally:
            self._connection.settimeout(WAIT_S)


def connect_haproxy(agent: AgentRunner, name: str = "lb1", pid: int = 1, agent_name: str = "rocinante") -> FakeHaproxy:
    """Connects a fake HAProxy and completes the initial resync if its name is new to the agent."""
    haproxy = FakeHaproxy(agent.port, name, pid, agent_name=agent_name)
    assert haproxy.is_accepted()
    if name not in agent.resynced_names:
        agent.resynced_names.add(name)
        haproxy.complete_resync()
    return haproxy
