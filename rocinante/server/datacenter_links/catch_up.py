"""Tracks whether a datacenter that returns from an outage has caught up with the linked ones.

Until it has, `/readyz?links` fails, so that the site announces no routes, and the *gate* rejects the requests with
`await_links`, so that no affinity acts on a stale replica. These are the rules G1 to G3 of docs/internals/links.md."""

from collections.abc import Iterable, Sequence
from typing import Final

from rocinante.config import ClusterConfig
from rocinante.formats.datacenter_links import LinkState, LinkView

GATE_S_MAX: Final = 30.0
"""How long the gate stays closed once the cluster has a leader."""
_OUTAGE_ELECTION_TIMEOUTS: Final = 3
"""Number of election timeouts without a leader that count as an outage. An election with a split vote takes two."""
_OUTAGE_S_MIN: Final = 2.0
_CAUGHT_UP_LAG_MS: Final = 1000
_LOST_LINK_MS: Final = 10_000
"""A link that has been down for this long before a loss of quorum did not fail because of it."""


class CatchUpTracker:
    """Tracks the remote datacenters whose flows have been received since the local one started or regained its quorum.
    `update` must be called periodically. Reads no clock.

    The result applies to the whole datacenter: a node that restarts in a running cluster adopts the result of its
    peers. A dead source does not block readiness indefinitely. It is ignored while its link is paused, and once it has
    been down for `links.holdSeconds`, after which the expiry clock of its flows resumes."""

    def __init__(self) -> None:
        self.synced_datacenters: frozenset[str] = frozenset()
        """The datacenters that readiness no longer waits for."""
        self._synced_before_outage: frozenset[str] = frozenset()
        """Those that it waits for only while the gate is closed, because the outage was short."""
        self._lost_datacenters: frozenset[str] = frozenset()
        """Those without which this datacenter has been serving. A loss of quorum does not wait for them."""
        self._last_leader_s: float | None = None
        self._returned_s: float | None = None
        """When this node first had a leader after its start or the last outage."""

    def update(
        self,
        now_s: float,
        config: ClusterConfig,
        *,
        has_leader: bool,
        is_current: bool,
        views: Sequence[LinkView],
        peer_views: Iterable[LinkView],
    ) -> None:
        """Updates the set of synced datacenters. `is_current` means that this node has caught up with the leader.
        `peer_views` are the link statuses that connected peers have reported in the leader's term."""
        hold_s = config.links.hold_seconds
        if outage_s := self._get_outage_s(now_s, config):
            was_synced = self._synced_before_outage | self.synced_datacenters
            self._synced_before_outage = was_synced if outage_s <= hold_s else frozenset()
            self.synced_datacenters &= self._lost_datacenters
            self._returned_s = None
        if has_leader:
            self._last_leader_s = now_s
            self._returned_s = now_s if self._returned_s is None else self._returned_s
        if not is_current:
            return
        self.mark_synced(view.datacenter for view in views if _is_sync_settled(view, hold_s))
        if not outage_s and any(view.datacenter not in self.synced_datacenters for view in views):
            self.mark_synced(view.datacenter for view in peer_views if view.arrived)
        if self._has_timed_out(now_s):
            self.mark_synced(self._synced_before_outage)
        awaited = self.list_awaited(now_s, config)
        self._lost_datacenters = frozenset(
            view.datacenter for view in views if _is_lost(view) and view.datacenter not in awaited
        )

    def mark_synced(self, names: Iterable[str]) -> None:
        """Marks datacenters as synced, so that nothing waits for their flows."""
        self.synced_datacenters |= frozenset(names)

    def list_awaited(self, now_s: float, config: ClusterConfig) -> list[str]:
        """Returns the datacenters for which the gate is closed."""
        names = [remote.name for remote in config.datacenters if remote.name not in self._lost_datacenters]
        if self._get_outage_s(now_s, config):  # a process that was suspended gets requests before its next update
            return names
        return [] if self._has_timed_out(now_s) else [name for name in names if name not in self.synced_datacenters]

    def _get_outage_s(self, now_s: float, config: ClusterConfig) -> float:
        """Returns how long this node has been without a leader, or 0 if an election explains it."""
        leaderless_s = 0.0 if self._last_leader_s is None else now_s - self._last_leader_s
        election_s_max = max(_OUTAGE_S_MIN, _OUTAGE_ELECTION_TIMEOUTS * config.timers.election_ms / 1000)
        return leaderless_s if leaderless_s > election_s_max else 0.0

    def _has_timed_out(self, now_s: float) -> bool:
        return self._returned_s is not None and now_s - self._returned_s >= GATE_S_MAX


def _is_sync_settled(view: LinkView, hold_s: float) -> bool:
    """Returns whether readiness no longer needs to wait for the flows of a link."""
    return (
        view.state is LinkState.PAUSED
        or (view.state is LinkState.LIVE and view.lag_ms <= _CAUGHT_UP_LAG_MS)
        or (view.state is LinkState.DOWN and view.since_ms >= hold_s * 1000)
        or (view.state is LinkState.LIVE and view.via != view.datacenter and view.lag_ms >= hold_s * 1000)
    )


def _is_lost(view: LinkView) -> bool:
    """Returns whether a datacenter's flows have stopped arriving, directly or at the hub."""
    if view.state in (LinkState.LIVE, LinkState.SYNCING):
        return view.via != view.datacenter and view.lag_ms >= _LOST_LINK_MS
    return max(view.lag_ms, view.since_ms) >= _LOST_LINK_MS
