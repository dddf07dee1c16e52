"""Processes of a life: each has a clock, may stand still, and may end. Implements `world.Place`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol


class Machine(Protocol):
    """An agent or a load balancer, as operators start and kill it."""

    name: str

    def start(self) -> None: ...

    def kill(self) -> None: ...


@dataclass(slots=True, eq=False)
class Place:
    name: str
    rate: float = 1.0
    offset: float = 0.0
    life: int = 0
    paused: bool = False
    wall_ns: int = 0
    stash: list[tuple[str, Callable[[], object]]] = field(default_factory=list)

    def end(self) -> None:
        """Ends the process: its pending events do not happen."""
        self.life += 1
        self.paused = False
        self.stash.clear()
