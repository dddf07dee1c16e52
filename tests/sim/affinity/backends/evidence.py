"""Decides from the history of the world whether a session may leave its backend."""

import math
from collections import defaultdict
from typing import Final

from tests.sim.affinity.backends.connectivity import Connectivity, get_source
from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.periods import Periods
from tests.sim.affinity.backends.plan import CHECK_INTERVAL_S, CHECK_TIMEOUT_S
from tests.sim.affinity.backends.servers import Condition, Server
from tests.sim.affinity.backends.world import World

SUBSTITUTE_AFTER_S: Final = 30.0
COMMON_FAILURE_HOLD_S: Final = 60.0
ROUND_S: Final = CHECK_INTERVAL_S + CHECK_TIMEOUT_S
"""The longest time until an agent's checks show a change."""
_MARGIN_S: Final = 1.0
_VOTE_WAIT_S: Final = 2.0 + CHECK_TIMEOUT_S
"""The time for which a silent observer is waited for."""
_VOTE_LIFETIME_S: Final = 30.0
_UNLISTED_S: Final = 6.0
"""The time for which an agent may still act on a deleted listing that has been written again."""


class Evidence:
    """`find_cause` names why a session may move. A cause that starts with "limit" is a documented exception."""

    def __init__(self, world: World, connectivity: Connectivity) -> None:
        self._world = world
        self._connectivity = connectivity
        self.common_failure = {host: Periods() for host in world.hosts}
        """While no backend of a host is up."""
        self.busy: dict[Server, Periods] = defaultdict(Periods)
        """While a server accepts connections, but fails its HTTP check."""
        self.unwell: dict[tuple[ProxyHost, Server], Periods] = defaultdict(Periods)
        """While a host's check of a server would fail."""
        self._conditions: dict[tuple[ProxyHost, Server], tuple[Condition, float]] = {}
        self._withdrawn: dict[tuple[ProxyHost, Server], Periods] = defaultdict(Periods)
        """While a host may have deleted a server's listing."""

    def sample(self) -> None:
        world = self._world
        now_s = world.scheduler.now
        for server in world.servers:
            self.busy[server].record(server.condition is Condition.UNHEALTHY, now_s)
        for host in world.hosts:
            host.update_listed()
            conditions = {server: world.get_condition(host, server) for server in world.servers}
            for server, condition in conditions.items():
                self.unwell[host, server].record(condition is not Condition.HEALTHY, now_s)
                if self._conditions.get((host, server), (None,))[0] is not condition:
                    self._conditions[host, server] = condition, now_s
            listed = [condition for server, condition in conditions.items() if host.listed[server].is_true]
            self.common_failure[host].record(bool(listed) and Condition.HEALTHY not in listed, now_s)
            for server in world.servers:
                self._withdrawn[host, server].record(self._is_withdrawn(host, server), now_s)

    def _is_withdrawn(self, host: ProxyHost, server: Server) -> bool:
        """A server that is missing from DNS, or drains after its removal, is given up once it has failed."""
        is_removed = host.removed[server].is_true
        if is_removed and not self._world.plan.drains_removed:
            return True
        if not (is_removed or host.missing[server].is_true):
            return False
        view_s = self._connectivity.get_last_contact_s(host)
        return self._withdrawn[host, server].is_true or bool(self._find_failure(host, server, view_s))

    def find_cause(self, host: ProxyHost, server: Server, asked_s: float) -> str:
        """Returns why a request that reached a host at `asked_s` may move a session off a server, or ""."""
        connectivity = self._connectivity
        if server.maybe_disabled.end_s >= min(asked_s, connectivity.get_known_s(host, server.operator_site)):
            return "disabled"
        return self.find_other_cause(host, server, asked_s)

    def find_other_cause(self, host: ProxyHost, server: Server, asked_s: float) -> str:
        """Like `find_cause`, but ignores the operator's state."""
        view_s = min(asked_s, self._connectivity.get_last_contact_s(host))
        return self._find_removal(host, server, view_s) or self._find_failure(host, server, view_s)

    def has_witness(self, server: Server) -> bool:
        """Returns whether any agent has seen a server fail so recently that its vote may still count."""
        since_s = self._world.scheduler.now - _VOTE_LIFETIME_S - _VOTE_WAIT_S
        return any(host.failing[server].end_s > since_s for host in self._world.hosts)

    def may_substitute(self, host: ProxyHost, server: Server, asked_s: float) -> bool:
        failed_s = host.failing[server].find_start(asked_s)
        is_lasting = self._world.scheduler.now - failed_s >= SUBSTITUTE_AFTER_S - _MARGIN_S
        return is_lasting and self._connectivity.get_last_contact_s(host) < asked_s - 2 * _MARGIN_S

    def _find_removal(self, host: ProxyHost, server: Server, view_s: float) -> str:
        since_s = view_s - _UNLISTED_S
        removers = [
            other
            for other in self._world.hosts
            if self._withdrawn[other, server].end_s > min(since_s, self._get_known_s(host, other))
        ]
        if not removers:
            return ""
        if not (listers := [other for other in self._list_listers(server, since_s) if other not in removers]):
            return "removed"
        if host not in listers and all(self._connectivity.may_seem_silent(other, host, since_s) for other in listers):
            return "limit: removed, and listed only by silent agents"
        return ""

    def _list_listers(self, server: Server, since_s: float) -> list[ProxyHost]:
        """Returns the hosts that have listed a server without interruption since a time."""
        return [host for host in self._world.hosts if host.listed[server].since_s < since_s]

    def _get_known_s(self, host: ProxyHost, other: ProxyHost) -> float:
        return self._connectivity.get_known_s(host, get_source(other))

    def _find_failure(self, host: ProxyHost, server: Server, view_s: float) -> str:
        world = self._world
        failed_s = {other: self._find_failure_start(other, host, server, view_s) for other in world.hosts}
        witnesses = [other for other in world.hosts if failed_s[other] < math.inf]
        if not witnesses or world.scheduler.now - min(failed_s.values()) < world.plan.move_after_s - _MARGIN_S:
            return ""
        if self._is_protected(host, server):
            return ""
        since_s = view_s - _VOTE_WAIT_S
        dissenters = [other for other in self._list_listers(server, since_s) if other not in witnesses]
        live = [other for other in dissenters if not self._connectivity.may_seem_silent(other, host, since_s)]
        # A host that does not list the server counts only if none that lists it responds.
        listing_witnesses = sum(other.listed[server].end_s >= since_s for other in witnesses)
        if not dissenters or listing_witnesses > len(dissenters):
            return "failed"
        if not live or listing_witnesses > len(live):
            return "limit: failed, decided without silent observers"
        return ""

    def _find_failure_start(self, observer: ProxyHost, host: ProxyHost, server: Server, view_s: float) -> float:
        """Returns the start of a failure that an observer saw, and whose end a host need not know of, or infinity."""
        if observer.running.end_s < view_s - _VOTE_LIFETIME_S - _VOTE_WAIT_S:
            return math.inf
        known_s = max(self._get_known_s(host, observer), view_s - _VOTE_LIFETIME_S - _VOTE_WAIT_S)
        return observer.failing[server].find_start(min(view_s, known_s) - _MARGIN_S)

    def _is_protected(self, host: ProxyHost, server: Server) -> bool:
        """Returns whether a server has failed its HTTP check for less than a minute, or since the start of a failure
        of all servers whose first recovery was less than a minute ago."""
        now_s = self._world.scheduler.now
        condition, since_s = self._conditions[host, server]
        if condition is not Condition.UNHEALTHY or not host.listed[server].is_true:
            return False
        hold_s = COMMON_FAILURE_HOLD_S - 2 * _MARGIN_S
        was_up = all(other.failing[server].find_start(since_s - ROUND_S) == math.inf for other in self._world.hosts)
        if was_up and self.unwell[host, server].since_s == since_s and now_s < since_s + hold_s:
            return True
        start_s = self.common_failure[host].find_start(since_s)
        if abs(start_s - since_s) > _MARGIN_S or self.unwell[host, server].since_s < since_s:
            return False
        if self._connectivity.faulty[host].end_s > start_s - ROUND_S and host.running.since_s > start_s - 2 * ROUND_S:
            return False  # the agent that saw the failures begin has been replaced
        others = [other for other in self._world.servers if host.listed[other].is_true]
        recovered_s = min(
            (
                end_s
                for other in others
                for begin_s, end_s in self.unwell[host, other].spans
                if end_s > start_s >= begin_s
            ),
            default=math.inf,
        )
        if recovered_s - start_s < 2 * ROUND_S or host.failing[server].since_s > start_s + 2 * ROUND_S:
            return False  # the agent may have missed it
        had_all_failed = all(
            self.unwell[host, other].find_start(recovered_s - _MARGIN_S) < recovered_s - 2 * ROUND_S for other in others
        )
        return recovered_s <= now_s < recovered_s + hold_s and had_all_failed
