"""Scheduler state of the simulated processes, each of which has its own clock and can be paused or terminated."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol


class Restartable(Protocol):
    """An agent or a load balancer that the simulation can start and kill."""

    name: str

    def start(self) -> None: ...

    def kill(self) -> None: ...


@dataclass(slots=True, eq=False)
class ProcessHost:
    """The clock, pause state and generation of one process. Implements `ScheduledHost`."""

    name: str
    clock_rate: float = 1.0
    clock_offset: float = 0.0
    generation: int = 0
    paused: bool = False
    wall_offset_ns: int = 0
    deferred_events: list[tuple[str, Callable[[], object]]] = field(default_factory=list)

    def end(self) -> None:
        """Terminates the process and drops its pending events."""
        self.generation += 1
        self.paused = False
        self.deferred_events.clear()
