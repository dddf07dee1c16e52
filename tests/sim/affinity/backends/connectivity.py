"""Samples the state of the world, and derives what each host must know by now."""

import math
from collections import defaultdict
from typing import Final

from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.periods import Periods
from tests.sim.affinity.backends.world import World
from tests.sim.affinity.connectivity import HOP_S, LINK_WAIT_S, RECONNECT_S
from tests.sim.affinity.site import ServingSite

SAMPLE_INTERVAL_S: Final = 0.25
_SILENCE_S_MIN: Final = 2.0
"""The other observers must wait at least this long for a silent one."""
Source = ServingSite | tuple[ProxyHost, float]
"""A site, or a host since one start without saved state."""


class Connectivity:
    """Each site and host has a vector clock: for every source, the time up to which it must have that source's writes.
    The clocks advance only over connections that have had time to recover."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.faulty = {host: Periods() for host in world.hosts}
        """While an agent is not serving, is paused or is cut off from its site."""
        self.down = {site: Periods() for site in world.sites}
        """While a site has no leader, or may still wait for its link after an outage."""
        self.unlinked = Periods()
        self._partitioned = Periods()
        self._leaderless = {site: Periods() for site in world.sites}
        self._clocks: dict[Source, dict[Source, float]] = defaultdict(dict)

    def sample(self) -> None:
        world = self._world
        now_s = world.scheduler.now
        self.unlinked.record(len(world.sites) > 1 and not world.fleet.is_replicating(), now_s)
        self._partitioned.record(bool(world.fleet.wan.partitioned), now_s)
        for site in world.sites:
            self._leaderless[site].record(not site.is_serving, now_s)
            may_wait = self.unlinked.is_true and now_s - self._leaderless[site].end_s < LINK_WAIT_S + RECONNECT_S
            self.down[site].record(not site.is_serving or (self.down[site].is_true and may_wait), now_s)
        for host in world.hosts:
            self.faulty[host].record(
                host.paused or host.cut.is_true or host.is_stopping or not host.is_listening, now_s
            )
            if self.is_connected(host):
                self._exchange(get_source(host), host.site, now_s)
        if len(world.sites) > 1 and self.unlinked.end_s < now_s - HOP_S:
            self._exchange(world.sites[0], world.sites[1], now_s)

    def _exchange(self, one: Source, other: Source, now_s: float) -> None:
        for sender, receiver in ((one, other), (other, one)):
            clock = self._clocks[receiver]
            for source, known_s in (*self._clocks[sender].items(), (sender, now_s - HOP_S)):
                clock[source] = max(known_s, clock.get(source, known_s))

    def get_known_s(self, host: ProxyHost, source: Source) -> float:
        """Returns the time up to which a host must have the writes of a source."""
        if source == get_source(host):
            return self._world.scheduler.now
        return self._clocks[get_source(host)].get(source, -math.inf)

    def get_site_known_s(self, site: ServingSite, source: ServingSite) -> float:
        """Returns the time up to which a site must have the writes of another one."""
        return self._world.scheduler.now if site is source else self._clocks[site].get(source, -math.inf)

    def get_absent_since_s(self, host: ProxyHost, site: ServingSite) -> float:
        """Returns the time since which nothing that an agent reports can have been sent to a site, or infinity."""
        link = [] if host.site is site else [self._leaderless[host.site]]
        if link and self._world.fleet.wan.partitioned:  # reports can arrive before a sample shows the partition's end
            link.append(self._partitioned)
        return min(host.running.end_s, host.cut.since_s, *(periods.since_s for periods in link))

    def get_disconnected_s(self, host: ProxyHost) -> float:
        """Returns the last time at which a host could not use its site."""
        return max(self.faulty[host].end_s, self.down[host.site].end_s, host.running.since_s)

    def is_connected(self, host: ProxyHost) -> bool:
        return self.get_disconnected_s(host) < self._world.scheduler.now - RECONNECT_S

    def get_last_contact_s(self, host: ProxyHost) -> float:
        """Returns the last time at which a host's view of the cluster was certainly current."""
        return self.get_known_s(host, host.site)

    def may_seem_silent(self, observer: ProxyHost, host: ProxyHost, since_s: float) -> bool:
        """Returns whether a fault of an observer or of the link may have kept its vote from a host since a time. An
        outage of their common cluster is no excuse, because it silences all observers alike."""
        since_s -= RECONNECT_S
        faults = [self.faulty[observer], *([self.unlinked] if observer.site is not host.site else [])]
        return any(periods.find_start(since_s) <= self._world.scheduler.now - _SILENCE_S_MIN for periods in faults)

    @property
    def calm_since_s(self) -> float:
        """The time since which everything has been connected, or infinity."""
        return max(self.unlinked.end_s, *map(self.get_disconnected_s, self._world.hosts))

    @property
    def steady_since_s(self) -> float:
        """The last time at which any connection failed or recovered."""
        return max(periods.changed_s for periods in (self.unlinked, *self.faulty.values(), *self.down.values()))


def get_source(host: ProxyHost) -> Source:
    return host, host.memory_since_s
