"""A fake link manager for `LocalNode`. Tests set its state and inspect the calls that it received."""

from __future__ import annotations

from concurrent.futures import Future
from typing import TypeVar

from rocinante.errors import NotFound, RocinanteError
from rocinante.server.interfaces import KeyConflicts, LinkAction, LinkDone, LinkPoint, LinkView, ReadPoint

T = TypeVar("T")


class LocalReader:
    """A fake subscriber: a datacenter that replicates from the node."""

    def __init__(self) -> None:
        self.told_index = self.reached_index = 0
        self.closed = self.is_ahead = False

    def ahead(self) -> None:
        self.is_ahead = True

    def told(self, index: int) -> None:
        self.told_index = index

    def reached(self, index: int) -> None:
        self.reached_index = index

    def close(self) -> None:
        self.closed = True


class LocalLinks:
    def __init__(self) -> None:
        self.shown: tuple[LinkView, ...] = ()
        self.found = KeyConflicts((), 0)
        self.asked: list[tuple[str, LinkAction]] = []
        self.waited: list[tuple[str, int]] = []
        self.steps: list[LinkDone] = []
        """Results that `control` returns first, in order."""
        self.readers: dict[str, LocalReader] = {}
        self.refusal: RocinanteError | None = None
        """The error that `control` and `wait_reached` raise, or `None` if they succeed."""

    def reader(self, datacenter: str) -> LocalReader:
        self.readers[datacenter] = LocalReader()
        return self.readers[datacenter]

    def wait_handed_on(self, hub: str, origin: str, point: LinkPoint, *, timeout_s: float) -> Future[LinkPoint]:
        return _done(point)

    def written_since(self, index: int) -> int:
        return 0

    def views(self) -> tuple[LinkView, ...]:
        return self.shown

    def conflicts(self) -> KeyConflicts:
        return self.found

    def control(self, datacenter: str, action: LinkAction) -> Future[LinkDone]:
        self._check(datacenter)
        self.asked.append((datacenter, action))
        if self.steps:
            return _done(self.steps.pop(0))
        return _done(LinkDone(len(self.asked), 3 if action in (LinkAction.TAKEOVER, LinkAction.FORGET) else 0))

    def wait_reached(self, datacenter: str, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        self._check(datacenter)
        self.waited.append((datacenter, index))
        return _done(ReadPoint(index + 1000, 0))

    def _check(self, datacenter: str) -> None:
        if datacenter not in {view.datacenter for view in self.shown}:
            raise NotFound(f"datacenter: {datacenter!r} is not in the configuration")
        if self.refusal is not None:
            raise self.refusal


def _done(result: T) -> Future[T]:
    future: Future[T] = Future()
    future.set_result(result)
    return future
