"""Simulated TCP connections. Data arrives in order after a delay, may be split into chunks, and is held back during a
partition."""

import asyncio
from typing import Any, Protocol

from tests.sim.scheduler import Scheduler

from .processes import ProcessHost


class ConnectionEndpoint(Protocol):
    """The receiver at one end of a simulated connection."""

    def on_data(self, data: bytes, /) -> None: ...

    def on_close(self) -> None: ...


class SimulatedConnection:
    """A simulated TCP connection between two `hosts`. `delay_s` is the minimum one-way latency, and `address` belongs
    to the end that connected."""

    def __init__(
        self, scheduler: Scheduler, hosts: tuple[ProcessHost, ProcessHost], delay_s: float, address: str
    ) -> None:
        self.address = address
        self._scheduler, self._hosts, self._delay_s = scheduler, hosts, delay_s
        self.endpoints: list[ConnectionEndpoint | None] = [None, None]
        self.is_partitioned = False
        self._held: list[tuple[int, bytes | None]] = []
        self._last_arrival_s = [0.0, 0.0]
        """Arrival time of the last chunk that was sent to each end."""

    def send(self, to: int, data: bytes | None) -> None:
        """Sends `data` to the end with index `to`. None signals that the other end has closed the connection."""
        if self.is_partitioned:
            self._held.append((to, data))
            return
        scheduler = self._scheduler
        arrival_s = max(self._last_arrival_s[to], scheduler.now + self._delay_s * (1 + scheduler.random_float()))
        self._last_arrival_s[to] = arrival_s
        if data and len(data) > 1 and scheduler.random_float() < 0.02:
            split_at = scheduler.random.randrange(1, len(data))
            self._schedule_delivery(to, data[:split_at], arrival_s)
            data = data[split_at:]
        self._schedule_delivery(to, data, arrival_s)

    def _schedule_delivery(self, to: int, data: bytes | None, arrival_s: float) -> None:
        self._scheduler.schedule(
            arrival_s - self._scheduler.now, self._hosts[to], "data", lambda: self._deliver(to, data)
        )

    def _deliver(self, to: int, data: bytes | None) -> None:
        endpoint = self.endpoints[to]
        if endpoint is None:
            return
        if data is None:
            self.endpoints[to] = None
            endpoint.on_close()
        else:
            endpoint.on_data(data)

    def close_end(self, side: int) -> None:
        """Closes one end of the connection, either explicitly or because its process has exited."""
        if self.endpoints[side] is not None:
            self.endpoints[side] = None
            self.send(1 - side, None)

    def heal(self) -> None:
        self.is_partitioned = False
        held, self._held = self._held, []
        for to, data in held:
            self.send(to, data)


class OutgoingConnection:
    """HAProxy's end of a connection to an agent. Implements the model's `PeerConnection`."""

    def __init__(self, connection: SimulatedConnection) -> None:
        self._connection = connection

    def send(self, data: bytes) -> None:
        self._connection.send(1, data)

    def close(self) -> None:
        self._connection.close_end(0)


class FakeTransport:
    """The agent's end of a connection. Implements the subset of `asyncio.Transport` that the agent uses."""

    def __init__(self, connection: SimulatedConnection, protocol: asyncio.Protocol, loop: Any) -> None:
        self._connection, self._protocol, self._loop = connection, protocol, loop
        self._is_closing = self._is_paused = False
        self._buffered: list[bytes | None] = []

    # --- asyncio.Transport

    def get_extra_info(self, name: str, default: object = None) -> object:
        return (self._connection.address, 1) if name == "peername" else default

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Does nothing, because writes are never buffered."""

    def write(self, data: bytes) -> None:
        if not self._is_closing:
            self._connection.send(0, data)

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._connection.close_end(1)
            self._loop.call_soon(self._protocol.connection_lost, None)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        buffered, self._buffered = self._buffered, []
        for data in buffered:
            self._loop.call_soon(self._deliver, data)

    # --- ConnectionEndpoint

    def on_data(self, data: bytes) -> None:
        self._loop.run_now(self._deliver, data)

    def on_close(self) -> None:
        self._loop.run_now(self._deliver, None)

    def _deliver(self, data: bytes | None) -> None:
        if self._is_closing:
            return
        if self._is_paused:
            self._buffered.append(data)
        elif data is None:
            self._is_closing = True
            self._protocol.connection_lost(None)
        else:
            self._protocol.data_received(data)
