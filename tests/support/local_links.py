"""A fake link manager for `LocalNode`. Tests set its state and inspect the calls that it received."""

from concurrent.futures import Future

from rocinante.errors import NotFound, RocinanteError
from rocinante.server.interfaces import (
    KeyConflicts,
    LinkAction,
    LinkActionResult,
    LinkView,
    ReadPoint,
    RemoteLogPosition,
)


class LocalSubscriber:
    """A fake subscriber: a datacenter that replicates from the node."""

    def __init__(self) -> None:
        self.sent_index = self.applied_index = 0
        self.closed = self.is_ahead = False

    def report_replica_ahead(self) -> None:
        self.is_ahead = True

    def record_sent(self, index: int) -> None:
        self.sent_index = index

    def record_applied(self, index: int) -> None:
        self.applied_index = index

    def close(self) -> None:
        self.closed = True


class LocalLinks:
    def __init__(self) -> None:
        self.link_views: tuple[LinkView, ...] = ()
        self.key_conflicts = KeyConflicts((), 0)
        self.control_calls: list[tuple[str, LinkAction]] = []
        self.wait_calls: list[tuple[str, int]] = []
        self.control_results: list[LinkActionResult] = []
        """Results that `control` returns first, in order."""
        self.subscribers: dict[str, LocalSubscriber] = {}
        self.gate_error: RocinanteError | None = None
        self.error: RocinanteError | None = None
        """The error that `control` and `wait_remote_applied` raise, or `None` if they succeed."""

    def register_subscriber(self, datacenter: str, incarnation: int) -> LocalSubscriber:
        self.subscribers[datacenter] = LocalSubscriber()
        return self.subscribers[datacenter]

    def wait_for_relayed_position(
        self, hub: str, origin: str, point: RemoteLogPosition, *, timeout_s: float
    ) -> Future[RemoteLogPosition]:
        return _completed_future(point)

    def first_write_after_ms(self, index: int) -> int:
        return 0

    def link_statuses(self) -> tuple[LinkView, ...]:
        return self.link_views

    def check_caught_up(self) -> None:
        if self.gate_error is not None:
            raise self.gate_error

    def removed_link_statuses(self) -> tuple[LinkView, ...]:
        return ()

    def conflicts(self) -> KeyConflicts:
        return self.key_conflicts

    def control_link(self, datacenter: str, action: LinkAction) -> Future[LinkActionResult]:
        self._check_request(datacenter)
        self.control_calls.append((datacenter, action))
        if self.control_results:
            return _completed_future(self.control_results.pop(0))
        return _completed_future(
            LinkActionResult(len(self.control_calls), 3 if action in (LinkAction.TAKEOVER, LinkAction.FORGET) else 0)
        )

    def wait_remote_applied(self, datacenter: str, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        self._check_request(datacenter)
        self.wait_calls.append((datacenter, index))
        return _completed_future(ReadPoint(index + 1000, 0))

    def _check_request(self, datacenter: str) -> None:
        if datacenter not in {view.datacenter for view in self.link_views}:
            raise NotFound(f"datacenter: {datacenter!r} is not in the configuration")
        if self.error is not None:
            raise self.error


def _completed_future[T](result: T) -> Future[T]:
    future: Future[T] = Future()
    future.set_result(result)
    return future
