"""Checks that the cluster is reachable, and keeps an agent's clock at the cluster time.

A watch takes several seconds to fail after its node becomes unreachable, and a standby host writes too rarely to notice
an outage. The probe therefore looks up a nonexistent flow every second, which also yields the cluster time."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from rocinante.agents.backlog import WatchBacklog
from rocinante.agents.clock import HostClock
from rocinante.agents.constants import PROBE_INTERVAL_S, PROBE_TIMEOUT_S
from rocinante.client import FlowLookupResult
from rocinante.errors import OutcomeUnknown, RocinanteError, Unavailable
from rocinante.flows import FlowTuple

_PROBE_KEY: Final = FlowTuple.from_text("tcp", "0.0.0.0:0", "0.0.0.0:0").key()
"""Key of a flow that never exists, which the liveness probe looks up."""


class ClusterProbe:
    """Checks that the cluster is reachable by looking up a nonexistent flow every second.

    Each response also synchronizes `clock` with the cluster time. `look_up` is the method of a `FlowCluster`, and
    `now_s` is monotonic time."""

    def __init__(
        self, look_up: Callable[[Sequence[bytes]], Future[FlowLookupResult]], clock: HostClock, now_s: float
    ) -> None:
        self._look_up, self._clock = look_up, clock
        self._future: Future[FlowLookupResult] | None = None
        self._due_s = self._last_response_s = now_s
        self._sent_ms = 0
        """Estimated cluster time at which the last probe was sent."""
        self.has_responded = False
        """Whether the cluster has responded at least once. An error returned by a node counts as a response."""
        self.watch_backlog = WatchBacklog()
        """Gets the log index of each response. The caller adds the changes of its watch."""

    @property
    def is_in_flight(self) -> bool:
        """Whether a probe lookup is in flight."""
        return self._future is not None

    def poll(self, now_s: float) -> int:
        """Processes the probe response, if any, and sends the next probe when it is due. Returns the clock adjustment
        in milliseconds."""
        adjustment_ms = 0
        if self._future is not None and self._future.done():
            future, self._future = self._future, None
            if (error := future.exception()) is None:
                self._last_response_s = now_s
                self.watch_backlog.note_index(future.result().index, now_s)
                adjustment_ms = self._sync_clock(future.result().now_ms)
            self.has_responded = self.has_responded or not isinstance(error, Unavailable | OutcomeUnknown)
        if self._future is None and now_s >= self._due_s:
            self._due_s, self._sent_ms = now_s + PROBE_INTERVAL_S, self._clock.cluster_ms()
            with suppress(RocinanteError):  # the cluster is unreachable
                self._future = self._look_up([_PROBE_KEY])
        return adjustment_ms

    def _sync_clock(self, cluster_ms: int) -> int:
        """Sets the clock to the cluster time in a response, unless the current estimate is consistent with it. Returns
        the adjustment in milliseconds.

        A slow response must not set the clock back behind this agent's own records."""
        estimate_ms = self._clock.cluster_ms()
        if not self.has_responded or not self._sent_ms <= cluster_ms <= estimate_ms:
            self._clock.set_cluster_time(cluster_ms)
        return self._clock.cluster_ms() - estimate_ms

    def is_unresponsive(self, now_s: float) -> bool:
        """Returns whether the cluster has been unresponsive for so long that this host may be missing new flows."""
        return now_s - self._last_response_s > PROBE_TIMEOUT_S
