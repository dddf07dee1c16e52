"""Metrics of an inbound link: its state, counters, replication lag, and the clock skew of the source."""

from collections.abc import Callable, Collection
from typing import Final

from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.tables.datacenter_links import LinkImportState
from rocinante.tables.replication_history import ReplicaInfo

IDLE_LAG_THRESHOLD_S: Final = 1.5
"""Idle time after which a lack of messages counts as lag. A source normally sends a message every half second, and the
subscriber acknowledges it."""
LIVENESS_TIMEOUT_S: Final = 5.0
"""A link is no longer considered live after it has received no data for this long."""
SKEW_MS_MIN: Final = 250
"""Clock skew below this value plus the round-trip time may be measurement error, so timestamps are not corrected for
it."""
_WRITE_DETECTION_MS: Final = 500
"""Maximum time that a source takes to notice a pending write."""
_JITTER_MS: Final = 50


class InboundLinkMetrics:
    """The metrics of one inbound link. Written on the event loop and readable from any thread."""

    def __init__(self, on_state_change: Callable[[], None] = lambda: None, env: RuntimeEnv = SYSTEM_ENV) -> None:
        self._on_state_change = on_state_change
        self._monotonic = env.monotonic
        self.state = LinkState.STARTING
        self.state_since_s = self._monotonic()
        self.problem = ""
        self.out_of_capacity = False
        self.skipped_services: tuple[str, ...] | None = None
        """If the link is down only because it skips flows, the services that may lack sessions. None if unknown."""
        self.endpoint = self.version = self.prefix_mismatch = ""
        self.records = self.bytes = self.full_syncs = 0
        self.verifications = self.mismatches = 0
        self.diverged = False
        self.source_head = self.index = 0
        self.oldest_pending_ms = 0
        """Time of the oldest write that this cluster has not received, on the source's clock and as of its last
        message, or 0 if there is none."""
        self.source_ms = 0
        self.last_message_s = 0.0
        self.transit_ms = 0
        """Age of the last message on arrival, including the lag of a relaying hub."""
        self.complete_until_s = self.state_since_s
        """Time up to which the replica is complete. Later flows may have been skipped."""
        self.skew_ms = 0
        self.reverse_state = ""
        """State of the reverse link, over which the source replicates from this datacenter. Empty if that link is
        live."""
        self.remote_replica = ReplicaInfo()
        """Describes the source's replica of the local datacenter's flows."""
        self.partial_bytes: Callable[[], int] = lambda: 0
        """Callback that returns how many bytes of an incomplete message have been received."""
        self._partial_progress = (0, 0.0)

    @property
    def contact_s(self) -> float:
        """The time at which the source was last known to run. A hub goes on sending messages without it."""
        return self.last_message_s - self.transit_ms / 1000

    def lag_ms(self, now: float) -> int:
        """Returns the replication lag in milliseconds, which keeps growing while no messages arrive. Only valid after
        the first message."""
        idle_ms = int((now - self.last_message_s) * 1000)
        behind_ms = max(0, self.source_ms - self.oldest_pending_ms) if self.oldest_pending_ms else 0
        is_late = behind_ms or max(idle_ms, self.transit_ms) > IDLE_LAG_THRESHOLD_S * 1000
        return self.transit_ms + behind_ms + (idle_ms if is_late else 0)

    def check_liveness(self) -> None:
        """Marks a live link as down if it has stopped receiving data. The next message makes it live again. Must be
        called periodically."""
        now = self._monotonic()
        if (size := self.partial_bytes()) and size != self._partial_progress[0]:
            self._partial_progress = size, now
        if (
            self.state is LinkState.LIVE
            and now - max(self.last_message_s, self._partial_progress[1]) > LIVENESS_TIMEOUT_S
        ):
            self.set_state(LinkState.DOWN, f"no data received for {LIVENESS_TIMEOUT_S:g} s")

    def set_state(self, state: LinkState, problem: str = "", *, out_of_capacity: bool = False) -> None:
        old_state = self.state
        self.state = state
        self.problem = problem
        self.out_of_capacity = out_of_capacity
        self.skipped_services = None
        if state is not old_state:
            self.state_since_s = self._monotonic()
            self._on_state_change()


class ClockSkewEstimator:
    """Estimates the transit delay of one stream and the clock skew of its source, as NTP does. Neither estimate
    requires synchronized clocks."""

    def __init__(self, metrics: InboundLinkMetrics, skew_ms: int) -> None:
        self._metrics = metrics
        self._min_round_trip_ms: int | None = None
        self.skew_ms = metrics.skew_ms = skew_ms
        """The clock skew by which timestamps are corrected."""

    def observe(self, response: pb.PullResponse, monotonic_ms: int, cluster_ms: int) -> None:
        """Updates the delay and skew estimates from a response that has just arrived."""
        metrics = self._metrics
        if not response.echo_ms:
            metrics.transit_ms = 0
            return
        round_trip_ms = max(0, monotonic_ms - response.echo_ms)
        if self._min_round_trip_ms is None or round_trip_ms < self._min_round_trip_ms:
            self._min_round_trip_ms = round_trip_ms
        # Requests are small, so any delay beyond the minimum round-trip time is attributed to the response.
        metrics.transit_ms = round_trip_ms - self._min_round_trip_ms // 2 + response.relay_lag_ms
        if response.clock_ms and round_trip_ms <= 2 * self._min_round_trip_ms + _JITTER_MS:
            metrics.skew_ms = response.clock_ms + round_trip_ms // 2 - cluster_ms
            self.skew_ms = metrics.skew_ms if abs(metrics.skew_ms) > SKEW_MS_MIN + round_trip_ms else 0


def source_watermark_ms(response: pb.PullResponse) -> int:
    """Returns the time, on the source's clock, up to which all of its writes have been received.

    A later write may extend the lifetime of a flow, so the expiry clock of the replicated flows does not advance past
    this time."""
    return min(response.now_ms, response.since_ms - _WRITE_DETECTION_MS) if response.since_ms else response.now_ms


def stored_replica_age_ms(import_state: LinkImportState | None, now_ms: int) -> int:
    """Returns the age of the local replica for use before the leader has received a message, or 0 if there is no
    replica."""
    if not import_state or not import_state.local_ms:
        return 0
    # During a full sync, only the latest part is fresh. The rest is as old as the stored source time, which is not
    # updated until the sync ends.
    since_ms = (
        min(import_state.local_ms, import_state.source_ms - import_state.skew_ms)
        if import_state.link_position.is_syncing
        else import_state.local_ms
    )
    return max(0, now_ms - since_ms)


def describe_prefix_mismatch(
    local_prefixes: Collection[bytes], remote_prefixes: Collection[bytes], remote_name: str
) -> str:
    """Describes the replicated key prefixes that are configured in only one of the two datacenters. Returns "" if both
    have the same prefixes."""
    if not local_prefixes and not remote_prefixes:
        return ""
    sides = (
        ("here", set(local_prefixes) - set(remote_prefixes)),
        (f"in {remote_name}", set(remote_prefixes) - set(local_prefixes)),
    )
    clauses = [f"{_format_prefixes(prefixes)} only {location}" for location, prefixes in sides if prefixes]
    return f"links.keys lists {' and '.join(clauses)}: these keys are not replicated" if clauses else ""


def _format_prefixes(prefixes: Collection[bytes]) -> str:
    return ", ".join(repr(prefix.decode(errors="backslashreplace")) for prefix in sorted(prefixes)[:5])
