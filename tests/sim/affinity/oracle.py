"""Decides whether a load balancer may give a client a backend. It never looks inside an affinity.

For each client, the oracle tracks the latest *decision* (claim, move or release) and its *holders*: the sites and load
balancers that must know it by now. A decision spreads along connections that work. A restart or a lost disk removes a
holder. A load balancer is *bound* if it holds the decision, or can ask a site that does.

A bound load balancer must return the decided backend. Any other may be out of date, which is the documented limit of an
outage. If it then decides by itself, the client is *disputed*: either backend may win, and once everything has been
connected for a while, the next result counts as the decision."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from rocinante.flows import times_ms
from tests.sim.affinity.fleet import Balancer, Fleet, client_flow
from tests.sim.affinity.site import ServingSite
from tests.sim.scheduler import EPOCH_NS, SimulationFailure

HOP_S: Final = 0.9
"""Time for a decision to cross one working connection."""
RECONNECT_S: Final = 4.0
"""Time from the end of an outage until a connection counts as working: connect timeouts plus the longest backoff."""
REPEATED_RELEASE_S: Final = 2.5
EXPIRY_MARGIN_S: Final = 0.6
Party = Balancer | ServingSite


class Holding(NamedTuple):
    since_s: float
    until_s: float
    """When the holder's copy expires."""


@dataclass
class ClientState:
    number: int
    backend: str | None = None
    """None if the client is new or released."""
    decided_s: float = -math.inf
    was_released: bool = False
    repeated_by: Balancer | None = None
    """The load balancer that released the flow before the repair of lost data was over, and must repeat that."""
    used_s: float = -math.inf
    disputed_s: float | None = None
    holders: dict[Party, Holding] = field(default_factory=dict)
    recorded_at: set[ServingSite] = field(default_factory=set)
    """The sites that have any record of the flow, and can therefore update it in a full table."""


class ClientOracle:
    def __init__(self, fleet: Fleet, client_count: int, ttl_s: float) -> None:
        self._fleet = fleet
        self._scheduler = fleet.scheduler
        self._ttl_s = ttl_s
        self._parties: list[Party] = [*fleet.sites, *fleet.balancers]
        self.clients = [ClientState(number, holders=self._hold_everywhere()) for number in range(client_count)]
        self._keys = [client_flow(number).key() for number in range(client_count)]
        self._disconnected_s = dict.fromkeys(fleet.balancers, -math.inf)
        self._unlinked_s = -math.inf
        self._full_s = -math.inf
        self._crashed_s = -math.inf
        """The last times at which each fault was present."""
        self.is_full = False
        self._is_repairing = False

    def _hold_everywhere(self) -> dict[Party, Holding]:
        return dict.fromkeys(self._parties, Holding(-math.inf, math.inf))

    @property
    def calm_s(self) -> float:
        """The time for which all connections have been working. Negative while one is not."""
        reconnected_s = max(*self._disconnected_s.values(), self._full_s) + RECONNECT_S
        return self._scheduler.now - max(reconnected_s, self._unlinked_s)

    def _is_connected(self, balancer: Balancer) -> bool:
        return self._scheduler.now - self._disconnected_s[balancer] >= RECONNECT_S

    def _holds(self, client: ClientState, party: Party, for_s: float = 0.0) -> bool:
        holding = client.holders.get(party)
        return (
            holding is not None and holding.since_s + for_s <= self._scheduler.now < holding.until_s - EXPIRY_MARGIN_S
        )

    def _is_bound(self, client: ClientState, balancer: Balancer) -> bool:
        if client.repeated_by is not None:
            return False
        can_ask = self._is_connected(balancer) and self._holds(client, balancer.site, HOP_S)
        return client.disputed_s is None and (can_ask or self._holds(client, balancer))

    # --- the passage of time

    def observe(self) -> None:
        """Notes the current faults and spreads the decisions. Must be called before and after each change."""
        fleet = self._fleet
        now_s = self._scheduler.now
        for balancer in fleet.balancers:
            if balancer.network.is_cut or not balancer.site.is_serving:
                self._disconnected_s[balancer] = now_s
        if self.is_full:
            self._full_s = now_s
        if self.is_full or not fleet.is_replicating():
            self._unlinked_s = now_s
        if self._is_repairing and self.calm_s >= REPEATED_RELEASE_S:
            self._is_repairing = False
            for client in self.clients:
                client.repeated_by = None
        values = {site: site.get_flows(self._keys) for site in fleet.sites if site.is_serving}
        for client, key in zip(self.clients, self._keys, strict=True):
            deadlines_s = {
                site: times_ms(flows[key])[0] / 1000 - EPOCH_NS / 1e9 for site, flows in values.items() if key in flows
            }
            client.recorded_at = set(deadlines_s)
            if client.disputed_s is None:
                self._follow_lifetime(client, deadlines_s)
                self._spread(client)

    def _follow_lifetime(self, client: ClientState, deadlines_s: dict[ServingSite, float]) -> None:
        now_s = self._scheduler.now
        for site in self._fleet.sites:
            if client.backend is None or (holding := client.holders.get(site)) is None:
                continue
            until_s = deadlines_s.get(site, holding.until_s)
            client.holders[site] = Holding(holding.since_s, until_s)
            if until_s < now_s + EXPIRY_MARGIN_S:
                is_undisturbed = min(self.calm_s, now_s - self._crashed_s) > now_s - client.used_s
                if is_undisturbed and client.used_s + HOP_S < until_s < client.used_s + self._ttl_s - HOP_S:
                    if now_s < until_s:
                        continue  # the renewal can still arrive in time
                    raise SimulationFailure(f"[expired early] client{client.number} at {site.name}")
                self._dispute(client, "expired")

    def _spread(self, client: ClientState) -> None:
        now_s = self._scheduler.now

        def send(source: Party, target: Party) -> None:
            if self._holds(client, source, HOP_S):
                until_s = client.holders[source].until_s
                known = client.holders.setdefault(target, Holding(now_s, until_s))
                if isinstance(target, Balancer):
                    client.holders[target] = Holding(known.since_s, max(known.until_s, until_s))

        has_space = now_s - self._full_s >= RECONNECT_S
        for balancer in filter(self._is_connected, self._fleet.balancers):
            if has_space or client.backend is None or balancer.site in client.recorded_at:
                send(balancer, balancer.site)
            if balancer.affinity.is_mirroring or client.backend is None:
                send(balancer.site, balancer)
        if now_s - self._unlinked_s >= HOP_S:
            for source in self._fleet.sites:
                for target in self._fleet.sites:
                    send(source, target)

    # --- events

    def on_balancer_stopped(self, balancer: Balancer, *, is_graceful: bool) -> None:
        if not is_graceful:
            self._crashed_s = self._scheduler.now
        for client in self.clients:
            self._remove_holder(client, balancer)
            if client.repeated_by is balancer:
                self._dispute(client, "lost with its last holder")

    def on_data_lost(self, site: ServingSite, saved_s: float | None) -> None:
        """Handles the loss of a site's disk. It will return with the data of `saved_s`, or empty."""
        self._is_repairing = True
        for client in self.clients:
            if client.backend is not None:
                if site not in client.holders and saved_s is not None and client.was_released:
                    self._dispute(client, "released after the backup")  # an unconfirmed claim loses to the old record
                self._remove_holder(client, site)
            elif len(client.holders) < len(self._parties):
                self._dispute(client, "release lost before all had seen it")
            elif saved_s is not None and saved_s < client.holders[site].since_s:
                self._dispute(client, "released after the backup")

    def _remove_holder(self, client: ClientState, party: Party) -> None:
        if client.holders.pop(party, None) and not client.holders:
            self._dispute(client, "lost with its last holder")

    def on_lookup(self, client: ClientState, balancer: Balancer, backend: str, choice: str) -> None:
        """Checks the result of `get_or_assign`, for which `choose` would have returned `choice`."""
        self._scheduler.count("lookups")
        now_s = self._scheduler.now
        if client.disputed_s is not None:
            if min(self.calm_s, now_s - client.disputed_s) >= 3 * HOP_S:
                client.disputed_s = None
                self._decide(client, balancer, backend)
            elif backend == choice:
                client.disputed_s = now_s
        elif self._is_bound(client, balancer):
            self._scheduler.count(f"checked: {'with' if balancer.affinity.is_mirroring else 'without'} mirror")
            if backend != (client.backend or choice):
                raise SimulationFailure(
                    f"[{'changed' if client.backend else 'revived'}] {balancer.name} sent client{client.number} to "
                    f"{backend} instead of {client.backend or choice}"
                )
            if client.backend is None:
                self._decide(client, balancer, backend)
            self._use(client, balancer)
        elif backend == choice or client.backend is None:
            self._dispute(client, "assigned without the latest decision")

    def on_change(self, client: ClientState, balancer: Balancer, backend: str | None) -> None:
        """Records a move off a failed backend, or a release."""
        if not self._is_bound(client, balancer):
            self._dispute(client, "changed without the latest decision")
            return
        self._scheduler.count("moves" if backend else "releases")
        if backend is None:
            client.was_released = True
            client.repeated_by = balancer if self._is_repairing else None
        self._decide(client, balancer, backend)

    def _decide(self, client: ClientState, balancer: Balancer, backend: str | None) -> None:
        client.backend = backend
        client.decided_s = self._scheduler.now
        client.holders = {balancer: Holding(client.decided_s, 0.0 if backend else math.inf)}
        self._use(client, balancer)

    def _use(self, client: ClientState, balancer: Balancer) -> None:
        client.used_s = now_s = self._scheduler.now
        known = client.holders.get(balancer, Holding(now_s, now_s))
        client.holders[balancer] = Holding(known.since_s, max(known.until_s, now_s + self._ttl_s))

    def _dispute(self, client: ClientState, limit: str) -> None:
        if client.disputed_s is None:
            self._scheduler.count(f"limit: {limit}")
            self._scheduler.record_trace(f"client{client.number} is disputed: {limit}")
        client.disputed_s = self._scheduler.now
