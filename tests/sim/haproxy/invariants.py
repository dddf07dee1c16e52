"""Invariants of the load balancer simulation.

At all times, an agent sends only messages that HAProxy can parse (checked in `balancer.py`), and every update that it
acknowledges is in the cluster. When the system is quiescent, all load balancers and clusters have the same entries,
clients have kept their servers, and cleared entries have not come back."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

from tests.sim.scheduler import SimulationFailure, World

from .balancer import Balancer
from .clients import Client, Service
from .fake_cluster import Site
from .model.peer import Peer, Shared, Wire
from .model.table import HALF, U32, Entry, Table
from .params import APP, MARKS, SUM, WEB


def must(holds: object, otherwise: str) -> None:
    if not holds:
        raise SimulationFailure(otherwise)


ANSWERED_S: Final = 1.0
"""Maximum response time of a request (see `params.py`). On the response, HAProxy stores the server that it chose
earlier."""
LATE_S: Final = 30.0
"""If two load balancers choose a server for the same client, the first choice may win for this long after one of them
was taught the tables or its agent lost its state file."""
RETURNED_S: Final = 2.0
"""Time for which HAProxy may keep using a server after its agent reconnects, although another load balancer replaced
that server during the outage."""


@dataclass(frozen=True, slots=True)
class _Use:
    """An update of an entry that HAProxy has pushed to an agent."""

    key: bytes
    used_s: float
    server: object
    requests: int | None
    """The request count, if it is based on a value from the process before a reload. Otherwise None."""


class Acknowledged:
    """A `PeerObserver` that checks that each entry that an agent acknowledges was written to a cluster after HAProxy
    used it.

    The exceptions are listed in `docs/haproxy.md` under "What does not survive". `QuiescentChecker` checks that HAProxy
    receives the cluster's entries."""

    def __init__(self, world: World, balancer: Balancer, site: Site) -> None:
        self._world, self._balancer, self._site = world, balancer, site
        self._pushed: dict[tuple[Peer, str], dict[int, _Use]] = {}
        """Peer and table name → update ID → the unacknowledged update."""
        self._served: dict[Peer, tuple[Wire | None, float]] = {}
        """Peer → its current connection and the time of the first update on it."""
        self._met: dict[Peer, float] = {}
        """Peer → time of its first update with an agent that had started without a state file."""
        self._taught: dict[Table, float] = {}
        """Table → time at which the process first received an entry from an agent, or last received one from the
        process before a reload. The latter counts only if the old process had entries from an agent."""
        self._heard: dict[tuple[Table, bytes], float] = {}
        """Time at which a process first received each entry after it was cleared."""
        self._handed_over: set[tuple[Table, bytes]] = set()
        """Entries that a process inherited in a reload and that no agent has updated since."""

    def told(self, peer: Peer, shared: Shared, key: bytes) -> None:
        self._note_wire(peer)
        table, now_s = shared.table, self._world.now
        self._handed_over.discard((table, key))
        if peer.is_local:
            self._handed_over.add((table, key))
            former = self._balancer.former
            if former is None or former.tables[table.definition.name] in self._taught:
                self._taught[table] = now_s
        else:
            self._taught.setdefault(table, now_s)
        if self._heard.get((table, key), -inf) <= self._site.cleared_s.get((table.definition.name, key), -inf):
            self._heard[table, key] = now_s

    def _note_wire(self, peer: Peer) -> None:
        if self._served.get(peer, (None, 0.0))[0] is not peer.wire:
            self._served[peer] = peer.wire, self._world.now
        agent = self._balancer.agents.get(peer.name)
        if agent is not None and self._met.get(peer, -inf) < agent.forgot_s:
            self._met[peer] = self._world.now

    def pushed(self, peer: Peer, shared: Shared, entry: Entry, number: int) -> None:
        if peer.is_local or not entry.values.get("server_key", "none is needed"):
            return  # the server is not set while the first request is in progress
        there = self._pushed.setdefault((peer, shared.table.definition.name), {})
        self._note_wire(peer)
        age_ms = shared.table.definition.expire_ms - (entry.ends_ms - shared.table.now_ms())
        used_s, requests = self._world.now - age_ms / 1_000, entry.values.get("http_req_cnt")
        if not isinstance(requests, int) or (shared.table, entry.key) not in self._handed_over:
            requests = None
        there.setdefault(number, _Use(entry.key, used_s, entry.values.get("server_key"), requests))

    def acknowledged(self, peer: Peer, shared: Shared, number: int) -> None:
        name = shared.table.definition.name
        there = self._pushed.get((peer, name), {})
        for each in [each for each in there if (number - each) & U32 < HALF]:
            use = there.pop(each)
            written_s = [site.written_s.get((name, use.key), -1.0) for site in (self._site, *self._site.others)]
            if name == SUM or max(written_s) >= use.used_s - 0.001:
                continue
            must(
                self._did_not_know(shared.table, use)
                or self._had_counted_further(name, use)
                or self._is_mistaken(peer, shared.table, use),
                f"update {each} of table {name} (key {'.'.join(map(str, use.key))}, used by {self._balancer.name} at {use.used_s:.4f}) was acknowledged but not written to the cluster",
            )

    def _did_not_know(self, table: Table, use: _Use) -> bool:
        """Returns whether HAProxy treated a known client as new, because it had just started or had not yet received a
        clear."""
        name = table.definition.name
        knows_s, cleared_s = self._taught.get(table, inf), self._site.cleared_s.get((name, use.key), -inf)
        if cleared_s >= knows_s:
            heard_s = self._heard.get((table, use.key), -inf)
            knows_s = heard_s if heard_s > cleared_s else inf
        return self._site.knows(name, use.key) and use.used_s <= knows_s + ANSWERED_S

    def _had_counted_further(self, name: str, use: _Use) -> bool:
        """Returns whether a reload has rolled back HAProxy's own request counter."""
        if use.requests is None:
            return False
        return int(self._site.value(name, use.key, "http_req_cnt", self._balancer.config.name)) > use.requests

    def _is_mistaken(self, peer: Peer, table: Table, use: _Use) -> bool:
        """Returns whether the agent could not determine which state HAProxy had at the time of the update."""
        name, (_, served_s) = table.definition.name, self._served[peer]
        if (name, use.key) in self._site.cleared_s and use.used_s < served_s + ANSWERED_S:
            return True  # HAProxy wrote the entry while no agent was running
        agent = self._balancer.agents[peer.name]
        process, told = (agent.place, agent.place.life, name), agent.site.clears_told
        if any(use.used_s <= told[*process, key][1] for key in (b"", use.key) if (*process, key) in told):
            return True  # the entry was cleared, but this agent did not know yet
        has_another = bool(use.server) and self._site.value(name, use.key, "server_key") not in (0, use.server)
        taught_s = max(self._met[peer], self._taught.get(table, -inf))
        return has_another and use.used_s < max(served_s + RETURNED_S, taught_s + LATE_S)


class Rules:
    """Checks the invariants that must hold when the system is quiescent."""

    def __init__(self, sites: list[Site], balancers: list[Balancer], service: Service) -> None:
        self.sites, self.balancers, self.service = sites, balancers, service

    def check(self) -> None:
        for client in self.service.clients:
            if self.service.is_late(client):
                client.home = ""
            else:
                self._all_have_the_same(client, APP, "server_key")
            self._all_have_the_same(client, MARKS, "gpt0")
            self._stays(client)
            self._is_let_in(client)
        if self.service.plan.sums:
            self._sums()

    def _all_have_the_same(self, client: Client, name: str, column: str) -> None:
        found = {balancer.name: self._value(balancer, name, client.key, column) for balancer in self.balancers}
        for site in self.sites:
            found[f"cluster {site.name}"] = site.value(name, client.key, column)
        must(len(set(found.values())) == 1, f"{column} of {client} differs between load balancers and clusters: {found}")

    @staticmethod
    def _value(balancer: Balancer, name: str, key: bytes, column: str) -> int | str:
        process = balancer.process
        assert process is not None
        entry = process.shown(name).get(key)
        value = entry.values[column] if entry is not None else 0
        assert isinstance(value, int | str)
        return value or 0

    def _stays(self, client: Client) -> None:
        server = self.sites[0].value(APP, client.key, "server_key")
        if client.is_cleared:
            must(not server, f"the entry of {client} was cleared but came back with server {server}")
        elif client.home:
            must(server == client.home, f"{client} moved from healthy server {client.home} to {server or 'none'}")
        client.home, client.is_cleared, client.stays_away = str(server or ""), False, False

    def _is_let_in(self, client: Client) -> None:
        is_banned = bool(self.sites[0].value(MARKS, client.key, "gpt0"))
        if client.is_banned and not client.bans:
            if client.is_let_in:
                must(not is_banned, f"{client} is banned although the ban was lifted")
            else:
                must(is_banned, f"the ban of {client} was lost")
        client.is_banned, client.bans, client.is_let_in = is_banned, 0, False

    def _sums(self) -> None:
        """Checks the sums against the counts in the cluster rather than in HAProxy, because a reload may lose the last
        requests that the old process counted."""
        for client in self.service.clients:
            own = {
                each.name: int(self.sites[0].value(WEB, client.key, "http_req_cnt", each.config.name))
                for each in self.balancers
            }
            for name, count in own.items():
                before = client.counted.get(name, 0)
                must(count >= before, f"the request count of {client} on {name} decreased from {before} to {count}")
            client.counted, total = own, sum(own.values())
            for balancer in self.balancers:
                found = self._value(balancer, SUM, client.key, "http_req_cnt")
                must(found == total, f"the request sum of {client} on {balancer.name} is {found}, but the individual counts are {own}")
