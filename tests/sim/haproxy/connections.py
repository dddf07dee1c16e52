"""Connections: bytes arrive in order, late, in other pieces than they were sent, and not at all while a line is cut."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from tests.sim.scheduler import World

from .processes import Place


class End(Protocol):
    """The owner of one end of a connection."""

    def received(self, data: bytes, /) -> None: ...

    def closed(self) -> None: ...


class Line:
    """`places`: of its two ends; `delay_s`: one way, at least; `address`: of the end that has dialled."""

    def __init__(self, world: World, places: tuple[Place, Place], delay_s: float, address: str) -> None:
        self.address = address
        self._world, self._places, self._delay_s = world, places, delay_s
        self.ends: list[End | None] = [None, None]
        self.is_cut = False
        self._held: list[tuple[int, bytes | None]] = []
        self._arrives = [0.0, 0.0]
        """The time at which the last piece that was sent to each end arrives."""

    def send(self, to: int, data: bytes | None) -> None:
        """None: the other end has closed it."""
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
        """This end closes it, or its process has ended."""
        if self.ends[who] is not None:
            self.ends[who] = None
            self.send(1 - who, None)

    def heal(self) -> None:
        self.is_cut = False
        held, self._held = self._held, []
        for to, data in held:
            self.send(to, data)


class Near:
    """The end of the HAProxy that has dialled: a `Wire` of the model."""

    def __init__(self, line: Line) -> None:
        self._line = line

    def send(self, data: bytes) -> None:
        self._line.send(1, data)

    def close(self) -> None:
        self._line.leave(0)


class Transport:
    """The agent's end: the part of an asyncio transport that a `Session` uses."""

    def __init__(self, line: Line, protocol: asyncio.Protocol, loop: Any) -> None:
        self._line, self._protocol, self._loop = line, protocol, loop
        self._is_closing = self._is_paused = False
        self._waiting: list[bytes | None] = []

    # --- asyncio's

    def get_extra_info(self, name: str, default: object = None) -> object:
        return (self._line.address, 1) if name == "peername" else default

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """All that is written is on its way at once."""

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

    # --- the line's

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
