"""Tracks which connections of a fleet must work by now, and which writes a site must not accept yet."""

import math
from typing import Final

from tests.sim.affinity.fleet import Balancer, Fleet
from tests.sim.affinity.site import ServingSite

HOP_S: Final = 0.9
"""Time for a decision to cross one working connection."""
RECONNECT_S: Final = 4.0
"""Time from the end of an outage until a connection counts as working: connect timeouts plus the longest backoff."""
LINK_WAIT_S: Final = 30.0
"""The documented time for which a site that returns waits for its links."""
_LINK_WAIT_MARGIN_S: Final = 3.0


class Connectivity:
    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._scheduler = fleet.scheduler
        self.is_full = False
        self._disconnected_s = dict.fromkeys(fleet.balancers, -math.inf)
        self._unlinked_s = -math.inf
        self._full_s = -math.inf
        self._minority_leader_s = dict.fromkeys(fleet.sites, -math.inf)
        self._minority_import_s = dict.fromkeys(fleet.sites, -math.inf)
        self._down_s = dict.fromkeys(fleet.sites, -math.inf)
        """The last times at which each fault was present."""
        self._must_wait: set[ServingSite] = set()
        """The sites that are down, or that must still wait for their links."""
        self._may_wait: set[ServingSite] = set()
        self._isolated_since_s: dict[Balancer, float] = {}
        self._down_since_s: dict[ServingSite, float] = {}
        self._partitioned_since_s = math.inf
        self._was_wan_partitioned = False

    def observe(self) -> None:
        fleet = self._fleet
        now_s = self._scheduler.now
        is_replicating = fleet.is_replicating()
        self._down_since_s = {site: self._down_since_s.get(site, now_s) for site in fleet.sites if not site.is_serving}
        for site in fleet.sites:
            if not site.is_serving:
                if site.has_leader:
                    self._minority_leader_s[site] = now_s
                    if not fleet.wan.partitioned:
                        self._minority_import_s[site] = now_s
                self._down_s[site] = now_s
                self._must_wait.add(site)
                self._may_wait.add(site)
            elif site in self._may_wait:
                waited_s = now_s - self._down_s[site]
                if site.has_caught_up(self._down_s[site]) or waited_s > LINK_WAIT_S - _LINK_WAIT_MARGIN_S:
                    self._must_wait.discard(site)
                if site not in self._must_wait and (is_replicating or waited_s > LINK_WAIT_S + _LINK_WAIT_MARGIN_S):
                    self._may_wait.discard(site)
        for balancer in fleet.balancers:
            if balancer.network.is_cut or not balancer.site.is_reachable or balancer.site in self._may_wait:
                self._disconnected_s[balancer] = now_s
            if balancer.network.is_cut or not balancer.site.is_serving:
                self._isolated_since_s.setdefault(balancer, now_s)
                if not balancer.network.is_cut and balancer.site.node_count > 1:
                    # The remaining node streams what the site had committed while the load balancer was cut off.
                    self._isolated_since_s[balancer] = self._down_since_s[balancer.site]
            else:
                self._isolated_since_s.pop(balancer, None)
        if self._was_wan_partitioned and not fleet.wan.partitioned:
            # TCP now delivers what a node sent during the partition, even if its process has died since.
            self._partitioned_since_s = min(self._down_since_s.values(), default=math.inf)
        self._was_wan_partitioned = bool(fleet.wan.partitioned)
        is_partitioned = fleet.wan.partitioned or not all(site.is_serving for site in fleet.sites)
        self._partitioned_since_s = min(self._partitioned_since_s, now_s) if is_partitioned else math.inf
        if self.is_full:
            self._full_s = now_s
        if self.is_full or not is_replicating:
            self._unlinked_s = now_s

    @property
    def calm_s(self) -> float:
        """The time for which all connections have been working. Negative while one is not."""
        reconnected_s = max(*self._disconnected_s.values(), self._full_s) + RECONNECT_S
        return self._scheduler.now - max(reconnected_s, self._unlinked_s)

    @property
    def is_linked(self) -> bool:
        return self._scheduler.now - self._unlinked_s >= HOP_S

    @property
    def has_space(self) -> bool:
        return self._scheduler.now - self._full_s >= RECONNECT_S

    def is_connected(self, balancer: Balancer) -> bool:
        return self._scheduler.now - self._disconnected_s[balancer] >= RECONNECT_S

    def is_in_service(self, site: ServingSite) -> bool:
        return site not in self._must_wait

    def is_separated(self, source: Balancer, target: Balancer, since_s: float) -> bool:
        """Returns whether nothing that `source` has written since a time can have reached `target`."""
        is_partitioned = source.site is not target.site and self._partitioned_since_s <= since_s
        # A leader imports until it notices the loss of its quorum, and the site can commit that when it returns.
        may_be_imported = self._minority_import_s[target.site] >= since_s
        return (is_partitioned and not may_be_imported) or self._isolated_since_s.get(target, math.inf) <= since_s

    def may_write(self, balancer: Balancer) -> bool:
        return not balancer.network.is_cut and self.is_in_service(balancer.site)

    def reaches_leader_without_quorum(self, balancer: Balancer, called_s: float) -> bool:
        """Returns whether a call may have reached a leader that had yet to notice the loss of its quorum."""
        return not balancer.network.is_cut and self._minority_leader_s[balancer.site] >= called_s

    def will_catch_up(self, site: ServingSite) -> bool:
        """Returns whether a site will import the other sites' flows before it accepts its next write."""
        has_time = self._scheduler.now - self._down_s[site] < LINK_WAIT_S - 2 * _LINK_WAIT_MARGIN_S
        return site in self._must_wait and has_time and self.has_space
