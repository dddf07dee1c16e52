"""Measures one incoming link: its state, its counters, the age of its copy, and the skew of the source's clock."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from rocinante.formats.links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.runtime_env import REAL, Surroundings
from rocinante.tables.link_history import Copy
from rocinante.tables.links import Imported

SILENT_S: Final = 1.5
"""A source sends a message every half second, and its reader confirms it. Silence counts as lag after this time."""
LIVE_S: Final = 5.0
"""A link on which no byte has arrived for this long no longer counts as live."""
SKEW_MS_MIN: Final = 250
"""A skew below this plus the round trip may be an error of measurement, and does not affect timestamps."""
_SEEN_MS: Final = 500
"""The longest time after which a source notices a waiting write."""
_JITTER_MS: Final = 50


class PullFigures:
    """The metrics of one link. The event loop writes them, any thread reads them."""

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
        """The time of the oldest write that this cluster lacks, by the source's clock, as of its last message; 0:
        none."""
        self.source_ms = 0
        self.heard = 0.0
        self.transit_ms = 0
        """How old the last message was when it arrived, including the lag of a hub."""
        self.complete_s = self.since
        """The time up to which the copy has all flows, although later ones were skipped."""
        self.skew_ms = 0
        self.reverse_state = ""
        """The state of the source's link from this datacenter, unless that is live."""
        self.our_copy = Copy()
        """The source's copy of this datacenter's own flows."""
        self.partial_bytes: Callable[[], int] = lambda: 0
        """Returns the received bytes of a message that is still incomplete."""
        self._partial = (0, 0.0)

    def lag_ms(self, now: float) -> int:
        """Returns the age of this cluster's copy since the first message. It grows while no messages arrive."""
        silent_ms = int((now - self.heard) * 1000)
        behind_ms = max(0, self.source_ms - self.waits_since_ms) if self.waits_since_ms else 0
        is_late = behind_ms or max(silent_ms, self.transit_ms) > SILENT_S * 1000
        return self.transit_ms + behind_ms + (silent_ms if is_late else 0)

    def look(self) -> None:
        """Called regularly: a live link that falls silent is down until its next message."""
        now = self._monotonic()
        if (size := self.partial_bytes()) and size != self._partial[0]:
            self._partial = size, now
        if self.state is LinkState.LIVE and now - max(self.heard, self._partial[1]) > LIVE_S:
            self.be(LinkState.DOWN, f"it has been silent for {LIVE_S:g} s")

    def be(self, state: LinkState, problem: str = "") -> None:
        was, self.state, self.problem = self.state, state, problem
        if state is not was:
            self.since = self._monotonic()
            self._changed()


class RoundTrips:
    """Measures the delay of one stream and the skew of the source's clock, as NTP does. Neither needs equal clocks."""

    def __init__(self, figures: PullFigures, skew_ms: int) -> None:
        self._figures = figures
        self._shortest_ms: int | None = None
        self.skew_ms = figures.skew_ms = skew_ms
        """The skew by which timestamps are corrected."""

    def add(self, response: pb.PullResponse, monotonic_ms: int, cluster_ms: int) -> None:
        """Takes a message at its arrival."""
        figures = self._figures
        if not response.echo_ms:
            figures.transit_ms = 0
            return
        round_trip_ms = max(0, monotonic_ms - response.echo_ms)
        if self._shortest_ms is None or round_trip_ms < self._shortest_ms:
            self._shortest_ms = round_trip_ms
        # Requests are small, so all delay beyond the shortest round trip is that of the response.
        figures.transit_ms = round_trip_ms - self._shortest_ms // 2 + response.relay_lag_ms
        if response.clock_ms and round_trip_ms <= 2 * self._shortest_ms + _JITTER_MS:
            figures.skew_ms = response.clock_ms + round_trip_ms // 2 - cluster_ms
            self.skew_ms = figures.skew_ms if abs(figures.skew_ms) > SKEW_MS_MIN + round_trip_ms else 0


def as_of_ms(response: pb.PullResponse) -> int:
    """Returns the source's time up to which its writes have arrived. A later write may extend a flow's life, so the
    clock of the flows stops at this time."""
    return min(response.now_ms, response.since_ms - _SEEN_MS) if response.since_ms else response.now_ms


def unheard_ms(imported: Imported | None, now_ms: int) -> int:
    """Returns the age of this cluster's copy before the leader has received a message; 0: there is no copy."""
    if not imported or not imported.here_ms:
        return 0
    # During the transfer of a table only its last part is new. The rest is as old as the source's time, which is not
    # updated.
    since_ms = min(imported.here_ms, imported.source_ms - imported.skew_ms) if imported.place.part else imported.here_ms
    return max(0, now_ms - since_ms)


def apart(here: Collection[bytes], there: Collection[bytes], name: str) -> str:
    """Returns a text with the prefixes that only one of the two datacenters has."""
    if not here and not there:
        return ""
    sides = (("here", set(here) - set(there)), (f"in {name}", set(there) - set(here)))
    said = [f"{_named(prefixes)} only {where}" for where, prefixes in sides if prefixes]
    return f"links.keys names {' and '.join(said)}: such keys are not exchanged" if said else ""


def _named(prefixes: Collection[bytes]) -> str:
    return ", ".join(repr(prefix.decode(errors="backslashreplace")) for prefix in sorted(prefixes)[:5])
