"""Decides what a gateway's replication is ready for. Performs no I/O.

keepalived's `/ready` and `/replicated`, the agent's health, the takeover facts in its reports, and the permission to
reset a client without an entry all come from `ReplicationFacts`. A problem is its text, and None means no problem."""

from typing import Final, NamedTuple

from rocinante.agents.backlog import OVERLOADED
from rocinante.agents.conntrack.constants import BATCH_RECORDS_MAX, PAUSE_THRESHOLD_S
from rocinante.agents.conntrack.flood import FLOODED
from rocinante.agents.constants import BACKLOG_S_MAX

_RAISE_MAX: Final = "raise net.netfilter.nf_conntrack_max"
_TABLE_FULL: Final = "the conntrack table is full"
_INSTALLING: Final = "flows from other gateways are still being installed"


class ReplicationFacts(NamedTuple):
    is_active: bool
    installs_flows: bool
    cluster_problem: str | None
    is_cluster_unavailable: bool
    is_write_blocked: bool
    is_in_sync: bool
    """Whether it has received all flows of the cluster, with no gap since the last outage."""
    has_scanned: bool
    """Nothing is written or installed before the first scan."""
    was_active_at_start: bool
    is_taking_over: bool
    is_installing: bool
    is_flooded: bool
    missing_count: int
    """The flows of other gateways that a full table has rejected."""
    uninstalled_count: int
    free_entries: float
    waiting_count: int
    """The flows whose latest state the cluster has not acknowledged."""
    event_backlog_s: float
    watch_backlog_s: float
    loop_age_s: float
    """The time since the replication loop last ran."""

    def find_readiness_problem(self) -> str | None:
        """Returns why this gateway should not carry the traffic. An active one is ready during an outage of the
        cluster, because no other gateway has its connections then."""
        if self.missing_count and not self.is_cluster_unavailable:
            return f"{_TABLE_FULL}, so {self.missing_count:,} flows from other gateways are not installed: {_RAISE_MAX}"
        if self.is_active:
            return None
        return self._sync_problem or (_INSTALLING if self.is_installing else self._capacity_problem)

    def find_takeover_problem(self) -> str | None:
        """Returns why this gateway might not continue the others' connections now."""
        if self._is_behind or self.loop_age_s > BACKLOG_S_MAX:  # it then also handles the cluster's responses late
            return OVERLOADED
        return self._completeness_problem or self._capacity_problem

    def find_health_problem(self) -> str | None:
        is_full = self.free_entries <= 0 or self.missing_count
        problem = self.find_readiness_problem() or (f"{_TABLE_FULL}: {_RAISE_MAX}" if is_full else self._sync_problem)
        return problem or (OVERLOADED if self._is_behind else FLOODED if self.is_flooded else None)

    @property
    def has_all_flows(self) -> bool:
        """Whether the kernel has every flow of the cluster, and this gateway receives the new ones."""
        return self.installs_flows and self.loop_age_s <= PAUSE_THRESHOLD_S and self._completeness_problem is None

    @property
    def is_replicated(self) -> bool:
        """Whether the cluster has this gateway's connections, apart from the batch that is being written."""
        if (self.was_active_at_start and not self.has_scanned) or self.event_backlog_s > BACKLOG_S_MAX:
            return False
        return self.waiting_count <= (0 if self.is_write_blocked or self._sync_problem else BATCH_RECORDS_MAX)

    @property
    def _is_behind(self) -> bool:
        return max(self.event_backlog_s, self.watch_backlog_s) > BACKLOG_S_MAX

    @property
    def _sync_problem(self) -> str | None:
        unscanned = None if self.has_scanned else "the first scan of the conntrack table has not finished"
        return self.cluster_problem or unscanned

    @property
    def _completeness_problem(self) -> str | None:
        if self._sync_problem or self.missing_count:
            return self._sync_problem or f"{_TABLE_FULL}: {_RAISE_MAX}"
        return _INSTALLING if self.is_taking_over or not self.is_in_sync else None

    @property
    def _capacity_problem(self) -> str | None:
        """Prevents a failback to a full table."""
        has_room = self.free_entries >= max(self.uninstalled_count, 1)
        return None if has_room else f"the conntrack table has too few free entries for a takeover: {_RAISE_MAX}"
