"""Simulated TCP connections. Data arrives in order after a delay, may be split into chunks, and is held back during a
partition."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from tests.sim.scheduler import World

from .processes import Place


class End(Protocol):
    """The receiver at one end of a simulated connection."""

    def received(self, data: bytes, /) -> None: ...

    def closed(self) -> None: ...


class Line:
    """A simulated TCP connection between two `hosts`. `delay_s` is the minimum one-way latency, and `address` belongs
    to the end that connected."""

    def __init__(self, world: World, places: tuple[Place, Place], delay_s: float, address: str) -> None:
        self.address = address
        self._world, self._places, self._delay_s = world, places, delay_s
        self.ends: list[End | None] = [None, None]
        self.is_cut = False
        self._held: list[tuple[int, bytes | None]] = []
        self._arrives = [0.0, 0.0]
        """Arrival time of the last chunk that was sent to each end."""

    def send(self, to: int, data: bytes | None) -> None:
        """Sends `data` to the end with index `to`. None signals that the other end has closed the connection."""
        if self.is_cut:
            self._held.append((to, data))
            return
        world = self._world
        arrives = max(self._arrives[to], world.now + self._delay_s * (1 + world.chance()))
        self._arrives[to] = arrives
        if data and len(data) > 1 and world.chance() < 0.02:
            half = world.random.randrange(1, len(data))
            self._arrive(to, data[:half], arrives)
            data = data[half:]
        self._arrive(to, data, arrives)

    def _arrive(self, to: int, data: bytes | None, arrives: float) -> None:
        self._world.at(arrives - self._world.now, self._places[to], "data", lambda: self._deliver(to, data))

    def _deliver(self, to: int, data: bytes | None) -> None:
        end = self.ends[to]
        if end is None:
            return
        if data is None:
            self.ends[to] = None
            end.closed()
        else:
            end.received(data)

    def leave(self, who: int) -> None:
        """Closes one end of the connection, either explicitly or because its process has exited."""
        if self.ends[who] is not None:
            self.ends[who] = None
            self.send(1 - who, None)

    def heal(self) -> None:
        self.is_cut = False
        held, self._held = self._held, []
        for to, data in held:
            self.send(to, data)


class Near:
    """HAProxy's end of a connection to an agent. Implements the model's `PeerConnection`."""

    def __init__(self, line: Line) -> None:
        self._line = line

    def send(self, data: bytes) -> None:
        self._line.send(1, data)

    def close(self) -> None:
        self._line.leave(0)


class Transport:
    """The agent's end of a connection. Implements the subset of `asyncio.Transport` that the agent uses."""

    def __init__(self, line: Line, protocol: asyncio.Protocol, loop: Any) -> None:
        self._line, self._protocol, self._loop = line, protocol, loop
        self._is_closing = self._is_paused = False
        self._waiting: list[bytes | None] = []

    # --- asyncio.Transport

    def get_extra_info(self, name: str, default: object = None) -> object:
        return (self._line.address, 1) if name == "peername" else default

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Does nothing, because writes are never buffered."""

    def write(self, data: bytes) -> None:
        if not self._is_closing:
            self._line.send(0, data)

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._line.leave(1)
            self._loop.call_soon(self._protocol.connection_lost, None)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        waiting, self._waiting = self._waiting, []
        for data in waiting:
            self._loop.call_soon(self._take, data)

    # --- ConnectionEndpoint

    def received(self, data: bytes) -> None:
        self._loop.run_now(self._take, data)

    def closed(self) -> None:
        self._loop.run_now(self._take, None)

    def _take(self, data: bytes | None) -> None:
        if self._is_closing:
            return
        if self._is_paused:
            self._waiting.append(data)
        elif data is None:
            self._is_closing = True
            self._protocol.connection_lost(None)
        else:
            self._protocol.data_received(data)


Accept = Callable[[Line], None]
