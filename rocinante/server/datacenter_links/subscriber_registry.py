"""Tracks the datacenters that replicate from this node (subscribers) and their positions. Used on the event loop
unless noted otherwise."""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final

from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.datacenter_links.progress import IDLE_LAG_THRESHOLD_S, LIVENESS_TIMEOUT_S
from rocinante.tables.datacenter_links import LinkImportState

_SAMPLES_MAX: Final = 4096
"""Maximum number of samples of the last log index. At one sample per link status update, they cover about twenty
minutes."""
_RECONNECT_GRACE_S: Final = 1.0
"""Grace period in which a disconnected subscriber is expected to reconnect, as it does after a leader change or a
broken connection."""
DUPLICATE_AFTER_S: Final = 5.0
"""How long two incarnations of a datacenter must be active together before they count as two clusters. After a restore,
delayed messages of the old one overlap with the new one only briefly."""


class LogIndexTimeline:
    """Maps log indexes to approximate times, using one sample of the last log index per link status update."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=_SAMPLES_MAX)

    def record_sample(self, index: int, now_ms: int) -> None:
        if not self._samples or index > self._samples[-1][0]:
            self._samples.append((index, now_ms))

    def first_time_after(self, index: int) -> int:
        """Returns the time of the first sample that includes an entry after `index`, or 0 if there is none.
        Thread-safe."""
        samples = list(self._samples)
        position = bisect_right(samples, index, key=lambda sample: sample[0])
        return samples[position][1] if position < len(samples) else 0


class RemoteSubscriber:
    """A remote datacenter that replicates from this node. Implements
    `rocinante.server.interfaces.RemoteReplicaTracker`."""

    def __init__(
        self, registry: SubscriberRegistry, datacenter: str, incarnation: int, predecessor: RemoteSubscriber | None
    ) -> None:
        self._registry = registry
        self.datacenter = datacenter
        self.incarnation = incarnation
        """The incarnation of the subscriber's cluster, or 0 if it has none yet."""
        self.is_duplicate = False
        """Whether the subscriber has run alongside the cluster that this one replicates under the same name."""
        self._last_request_s = registry.monotonic()
        self._last_plausible_s = registry.monotonic()
        self.index: int = predecessor.index if predecessor else 0
        """The last log index that this subscriber or its predecessor has acknowledged."""
        self.last_ack_s: float = predecessor.last_ack_s if predecessor else registry.monotonic()
        """The time at which the subscriber acknowledged `index`."""
        self.is_live = False
        """Whether the subscriber has acknowledged an index on this connection and is receiving changes as they
        happen."""
        self.disconnected_at_s = registry.monotonic()
        self.is_ahead = False
        self._sent_index = 0

    def report_replica_ahead(self) -> None:
        self.is_ahead = True

    def record_sent(self, index: int) -> None:
        self._sent_index = index
        self.is_live = self.is_live and index > 0

    def record_applied(self, index: int) -> None:
        """Records that the subscriber has applied the log up to `index`. An index beyond the last one sent is ignored,
        because it refers to an earlier log or predates a full sync."""
        self._last_request_s = self._registry.monotonic()
        if 0 < index <= self._sent_index:
            self.index = index
            self.last_ack_s = self._last_request_s
            self.is_live = True

    def compare_incarnation(self, live_incarnation: int) -> None:
        """Updates `is_duplicate`. `live_incarnation` is that of the cluster from which the flows of the subscriber's
        datacenter are arriving now, or 0 if none are."""
        now = self._registry.monotonic()
        is_active = now - self._last_request_s <= IDLE_LAG_THRESHOLD_S
        if live_incarnation == self.incarnation:
            self.is_duplicate = False
        if not (is_active and self.incarnation) or live_incarnation in (0, self.incarnation):
            self._last_plausible_s = now
        elif now - self._last_plausible_s >= DUPLICATE_AFTER_S:
            self.is_duplicate = True

    def close(self) -> None:
        self._registry.remove(self)


class SubscriberRegistry:
    """The subscribers that replicate from this node. `on_change` is called when one connects or disconnects."""

    def __init__(self, on_change: Callable[[], None] = lambda: None, env: RuntimeEnv = SYSTEM_ENV) -> None:
        self._on_change = on_change
        self.monotonic = env.monotonic
        self._connected: list[RemoteSubscriber] = []
        self._disconnected: dict[str, RemoteSubscriber] = {}
        """The last subscriber of each datacenter that no longer replicates from this node."""

    def add(self, datacenter: str, incarnation: int = 0) -> RemoteSubscriber:
        subscriber = RemoteSubscriber(self, datacenter, incarnation, self._disconnected.pop(datacenter, None))
        self._connected.append(subscriber)
        self._on_change()
        return subscriber

    def remove(self, subscriber: RemoteSubscriber) -> None:
        if subscriber in self._connected:
            self._connected.remove(subscriber)
            subscriber.disconnected_at_s = self.monotonic()
            if not subscriber.is_duplicate:
                self._disconnected[subscriber.datacenter] = subscriber
            self._on_change()

    @property
    def disconnected_datacenters(self) -> Iterable[str]:
        """The datacenters that no longer replicate from this node."""
        return tuple(self._disconnected)

    def forget_subscriber(self, datacenter: str) -> None:
        """Discards the record of a datacenter that now replicates from another node. This node's metrics for it are
        stale, and must not be reported if it later disconnects from that node."""
        self._disconnected.pop(datacenter, None)

    def detect_duplicates(
        self, get_views: Callable[[], Iterable[LinkView]], imports: Mapping[str, LinkImportState]
    ) -> None:
        """Finds subscribers that share their name with another running cluster, such as a clone from a backup. Must be
        called periodically, with the status and the state of the inbound links."""
        for subscriber in self._connected:
            name = subscriber.datacenter
            import_state = imports.get(name, LinkImportState())
            # A relayed position has the incarnation of the hub.
            incarnation = import_state.link_position.incarnation if import_state.source == name else 0
            if incarnation not in (0, subscriber.incarnation) and not _is_receiving(get_views(), name):
                incarnation = 0
            subscriber.compare_incarnation(incarnation)

    def add_outbound_status(
        self, view: LinkView, index_times: LogIndexTimeline, last_index: int, now_ms: int
    ) -> LinkView:
        """Returns `view` with the state and lag of the outbound link filled in. Returns it unchanged if its datacenter
        has not replicated from this node."""
        candidates = [candidate for candidate in self._connected if candidate.datacenter == view.datacenter]
        if any(candidate.is_duplicate for candidate in candidates):
            view = replace(view, duplicated=True)
        subscriber = next((candidate for candidate in reversed(candidates) if not candidate.is_duplicate), None)
        is_connected = subscriber is not None
        subscriber = subscriber or self._disconnected.get(view.datacenter)
        if subscriber is None:
            return view
        since_ms = index_times.first_time_after(subscriber.index) if subscriber.index else 0
        lag_ms = max(0, now_ms - since_ms) if since_ms else 0
        now = self.monotonic()
        idle_s = now - subscriber.last_ack_s
        if not (is_connected and subscriber.is_live) or idle_s > IDLE_LAG_THRESHOLD_S:
            lag_ms = max(lag_ms, int(idle_s * 1000))
        is_disconnected = not is_connected and now - subscriber.disconnected_at_s >= _RECONNECT_GRACE_S
        is_down = is_disconnected or (subscriber.is_live and idle_s > LIVENESS_TIMEOUT_S)
        return replace(
            view,
            out_state=LinkState.DOWN if is_down else LinkState.LIVE if subscriber.is_live else LinkState.SYNCING,
            out_ahead=subscriber.is_ahead and not is_disconnected,
            out_lag_ms=lag_ms,
            out_lag_records=max(0, last_index - subscriber.index) if subscriber.index else 0,
        )


def _is_receiving(views: Iterable[LinkView], datacenter: str) -> bool:
    return any(
        view.datacenter == datacenter and view.state is LinkState.LIVE and view.lag_ms <= IDLE_LAG_THRESHOLD_S * 1000
        for view in views
    )
