"""Metrics of an inbound link: its state, counters, replication lag, and the clock skew of the source."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from rocinante.formats.links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.runtime_env import REAL, Surroundings
from rocinante.tables.link_history import Copy
from rocinante.tables.links import Imported

SILENT_S: Final = 1.5
"""Idle time after which a lack of messages counts as lag. A source normally sends a message every half second, and the
subscriber acknowledges it."""
LIVE_S: Final = 5.0
"""A link is no longer considered live after it has received no data for this long."""
SKEW_MS_MIN: Final = 250
"""Clock skew below this value plus the round-trip time may be measurement error, so timestamps are not corrected for
it."""
_SEEN_MS: Final = 500
"""Maximum time that a source takes to notice a pending write."""
_JITTER_MS: Final = 50


class PullFigures:
    """The metrics of one inbound link. Written on the event loop and readable from any thread."""

    def __init__(self, changed: Callable[[], None] = lambda: None, around: Surroundings = REAL) -> None:
        self._changed = changed
        self._monotonic = around.monotonic
        self.state = LinkState.STARTING
        self.since = self._monotonic()
        self.problem = ""
        self.endpoint = self.version = self.keys_apart = ""
        self.records = self.bytes = self.syncs = 0
        self.verifications = self.mismatches = 0
        self.diverged = False
        self.head = self.index = 0
        self.waits_since_ms = 0
        """Time of the oldest write that this cluster has not received, on the source's clock and as of its last
        message, or 0 if there is none."""
        self.source_ms = 0
        self.heard = 0.0
        self.transit_ms = 0
        """Age of the last message on arrival, including the lag of a relaying hub."""
        self.complete_s = self.since
        """Time up to which the replica is complete. Later flows may have been skipped."""
        self.skew_ms = 0
        self.reverse_state = ""
        """State of the reverse link, over which the source replicates from this datacenter. Empty if that link is
        live."""
        self.our_copy = Copy()
        """Describes the source's replica of the local datacenter's flows."""
        self.partial_bytes: Callable[[], int] = lambda: 0
        """Callback that returns how many bytes of an incomplete message have been received."""
        self._partial = (0, 0.0)

    def lag_ms(self, now: float) -> int:
        """Returns the replication lag in milliseconds, which keeps growing while no messages arrive. Only valid after
        the first message."""
        silent_ms = int((now - self.heard) * 1000)
        behind_ms = max(0, self.source_ms - self.waits_since_ms) if self.waits_since_ms else 0
        is_late = behind_ms or max(silent_ms, self.transit_ms) > SILENT_S * 1000
        return self.transit_ms + behind_ms + (silent_ms if is_late else 0)

    def look(self) -> None:
        """Marks a live link as down if it has stopped receiving data. The next message makes it live again. Must be
        called periodically."""
        now = self._monotonic()
        if (size := self.partial_bytes()) and size != self._partial[0]:
            self._partial = size, now
        if self.state is LinkState.LIVE and now - max(self.heard, self._partial[1]) > LIVE_S:
            self.be(LinkState.DOWN, f"no data received for {LIVE_S:g} s")

    def be(self, state: LinkState, problem: str = "") -> None:
        was, self.state, self.problem = self.state, state, problem
        if state is not was:
            self.since = self._monotonic()
            self._changed()


class RoundTrips:
    """Estimates the transit delay of one stream and the clock skew of its source, as NTP does. Neither estimate
    requires synchronized clocks."""

    def __init__(self, figures: PullFigures, skew_ms: int) -> None:
        self._figures = figures
        self._shortest_ms: int | None = None
        self.skew_ms = figures.skew_ms = skew_ms
        """The clock skew by which timestamps are corrected."""

    def add(self, response: pb.PullResponse, monotonic_ms: int, cluster_ms: int) -> None:
        """Updates the delay and skew estimates from a response that has just arrived."""
        figures = self._figures
        if not response.echo_ms:
            figures.transit_ms = 0
            return
        round_trip_ms = max(0, monotonic_ms - response.echo_ms)
        if self._shortest_ms is None or round_trip_ms < self._shortest_ms:
            self._shortest_ms = round_trip_ms
        # Requests are small, so any delay beyond the minimum round-trip time is attributed to the response.
        figures.transit_ms = round_trip_ms - self._shortest_ms // 2 + response.relay_lag_ms
        if response.clock_ms and round_trip_ms <= 2 * self._shortest_ms + _JITTER_MS:
            figures.skew_ms = response.clock_ms + round_trip_ms // 2 - cluster_ms
            self.skew_ms = figures.skew_ms if abs(figures.skew_ms) > SKEW_MS_MIN + round_trip_ms else 0


def as_of_ms(response: pb.PullResponse) -> int:
    """Returns the time, on the source's clock, up to which all of its writes have been received.

    A later write may extend the lifetime of a flow, so the expiry clock of the replicated flows does not advance past
    this time."""
    return min(response.now_ms, response.since_ms - _SEEN_MS) if response.since_ms else response.now_ms


def unheard_ms(imported: Imported | None, now_ms: int) -> int:
    """Returns the age of the local replica for use before the leader has received a message, or 0 if there is no
    replica."""
    if not imported or not imported.here_ms:
        return 0
    # During a full sync, only the latest part is fresh. The rest is as old as the stored source time, which is not
    # updated until the sync ends.
    since_ms = min(imported.here_ms, imported.source_ms - imported.skew_ms) if imported.place.part else imported.here_ms
    return max(0, now_ms - since_ms)


def apart(here: Collection[bytes], there: Collection[bytes], name: str) -> str:
    """Describes the replicated key prefixes that are configured in only one of the two datacenters. Returns "" if both
    have the same prefixes."""
    if not here and not there:
        return ""
    sides = (("here", set(here) - set(there)), (f"in {name}", set(there) - set(here)))
    said = [f"{_named(prefixes)} only {where}" for where, prefixes in sides if prefixes]
    return f"links.keys lists {' and '.join(said)}: these keys are not replicated" if said else ""


def _named(prefixes: Collection[bytes]) -> str:
    return ", ".join(repr(prefix.decode(errors="backslashreplace")) for prefix in sorted(prefixes)[:5])
