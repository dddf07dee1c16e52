"""Invariants of the load balancer simulation.

At all times, an agent sends only messages that HAProxy can parse (checked in `balancer.py`), and every update that it
acknowledges is in the cluster. When the system is quiescent, all load balancers and clusters have the same entries,
clients have kept their servers, and cleared entries have not come back."""

from dataclasses import dataclass
from math import inf
from typing import Final

from tests.sim.scheduler import Scheduler, SimulationFailure

from .balancer import SimulatedBalancer
from .clients import StickyClient, Workload
from .fake_cluster import FakeStickCluster
from .model.peer import Peer, PeerConnection, SharedTable
from .model.table import HALF_RANGE, U32_MASK, StickEntry, TableModel
from .params import APP_TABLE, MARKS_TABLE, SUM_TABLE, WEB_TABLE


def require(condition: object, message: str) -> None:
    if not condition:
        raise SimulationFailure(message)


RESPONSE_TIME_MAX_S: Final = 1.0
"""Maximum response time of a request (see `params.py`). On the response, HAProxy stores the server that it chose
earlier."""
RESYNC_CONFLICT_WINDOW_S: Final = 30.0
"""If two load balancers choose a server for the same client, the first choice may win for this long after one of them
was taught the tables or its agent lost its state file."""
RECONNECT_CONFLICT_WINDOW_S: Final = 2.0
"""Time for which HAProxy may keep using a server after its agent reconnects, although another load balancer replaced
that server during the outage."""


@dataclass(frozen=True, slots=True)
class _PushedUpdate:
    """An update of an entry that HAProxy has pushed to an agent."""

    key: bytes
    used_s: float
    server: object
    requests: int | None
    """The request count, if it is based on a value from the process before a reload. Otherwise None."""


class AckChecker:
    """A `PeerObserver` that checks that each entry that an agent acknowledges was written to a cluster after HAProxy
    used it.

    The exceptions are listed in `docs/internals/agents.md` under "Limits of convergence". `QuiescentChecker` checks
    that HAProxy receives the cluster's entries."""

    def __init__(self, scheduler: Scheduler, balancer: SimulatedBalancer, site: FakeStickCluster) -> None:
        self._scheduler, self._balancer, self._site = scheduler, balancer, site
        self._unacked_updates: dict[tuple[Peer, str], dict[int, _PushedUpdate]] = {}
        """Peer and table name → update ID → the unacknowledged update."""
        self._connections: dict[Peer, tuple[PeerConnection | None, float]] = {}
        """Peer → its current connection and the time of the first update on it."""
        self._first_contact_s: dict[Peer, float] = {}
        """Peer → time of its first update with an agent that had started without a state file."""
        self._taught_s: dict[TableModel, float] = {}
        """Table → time at which the process first received an entry from an agent, or last received one from the
        process before a reload. The latter counts only if the old process had entries from an agent."""
        self._received_after_clear_s: dict[tuple[TableModel, bytes], float] = {}
        """Time at which a process first received each entry after it was cleared."""
        self._inherited_entries: set[tuple[TableModel, bytes]] = set()
        """Entries that a process inherited in a reload and that no agent has updated since."""

    def on_update_received(self, peer: Peer, shared: SharedTable, key: bytes) -> None:
        self._track_connection(peer)
        table, now_s = shared.table, self._scheduler.now
        self._inherited_entries.discard((table, key))
        if peer.is_local:
            self._inherited_entries.add((table, key))
            old_process = self._balancer.old_process
            if old_process is None or old_process.tables[table.definition.name] in self._taught_s:
                self._taught_s[table] = now_s
            elif table.definition.name == WEB_TABLE:
                self._balancer.restarted_counts.add(key)
        else:
            self._taught_s.setdefault(table, now_s)
        if self._received_after_clear_s.get((table, key), -inf) <= self._site.cleared_s.get(
            (table.definition.name, key), -inf
        ):
            self._received_after_clear_s[table, key] = now_s

    def _track_connection(self, peer: Peer) -> None:
        if self._connections.get(peer, (None, 0.0))[0] is not peer.connection:
            self._connections[peer] = peer.connection, self._scheduler.now
        agent = self._balancer.agents.get(peer.name)
        if agent is not None and self._first_contact_s.get(peer, -inf) < agent.state_lost_s:
            self._first_contact_s[peer] = self._scheduler.now

    def on_update_pushed(self, peer: Peer, shared: SharedTable, entry: StickEntry, update_id: int) -> None:
        if peer.is_local or not entry.values.get("server_key", "none is needed"):
            return  # the server is not set while the first request is in progress
        unacked = self._unacked_updates.setdefault((peer, shared.table.definition.name), {})
        self._track_connection(peer)
        age_ms = shared.table.definition.expire_ms - (entry.expires_ms - shared.table.now_ms())
        used_s, requests = self._scheduler.now - age_ms / 1_000, entry.values.get("http_req_cnt")
        if not isinstance(requests, int) or (shared.table, entry.key) not in self._inherited_entries:
            requests = None
        unacked.setdefault(update_id, _PushedUpdate(entry.key, used_s, entry.values.get("server_key"), requests))

    def on_ack(self, peer: Peer, shared: SharedTable, update_id: int) -> None:
        name = shared.table.definition.name
        unacked = self._unacked_updates.get((peer, name), {})
        for each in [each for each in unacked if (update_id - each) & U32_MASK < HALF_RANGE]:
            update = unacked.pop(each)
            written_s = [
                site.written_s.get((name, update.key), -1.0) for site in (self._site, *self._site.linked_sites)
            ]
            if name == SUM_TABLE or max(written_s) >= update.used_s - 0.001:
                continue
            require(
                self._was_out_of_sync(shared.table, update)
                or self._was_counter_rolled_back(name, update)
                or self._is_ambiguous(peer, shared.table, update),
                f"update {each} of table {name} (key {'.'.join(map(str, update.key))}, used by {self._balancer.name} "
                f"at {update.used_s:.4f}) was acknowledged but not written to the cluster",
            )

    def _was_out_of_sync(self, table: TableModel, update: _PushedUpdate) -> bool:
        """Returns whether HAProxy treated a known client as new, because it had just started or had not yet received a
        clear."""
        name = table.definition.name
        synced_s, cleared_s = self._taught_s.get(table, inf), self._site.cleared_s.get((name, update.key), -inf)
        if cleared_s >= synced_s:
            received_s = self._received_after_clear_s.get((table, update.key), -inf)
            synced_s = received_s if received_s > cleared_s else inf
        return self._site.has_key(name, update.key) and update.used_s <= synced_s + RESPONSE_TIME_MAX_S

    def _was_counter_rolled_back(self, name: str, update: _PushedUpdate) -> bool:
        """Returns whether a reload has rolled back HAProxy's own request counter."""
        if update.requests is None:
            return False
        return int(self._site.get_value(name, update.key, "http_req_cnt", self._balancer.config.name)) > update.requests

    def _is_ambiguous(self, peer: Peer, table: TableModel, update: _PushedUpdate) -> bool:
        """Returns whether the agent could not determine which state HAProxy had at the time of the update."""
        name, (_, connected_s) = table.definition.name, self._connections[peer]
        if (name, update.key) in self._site.cleared_s and update.used_s < connected_s + RESPONSE_TIME_MAX_S:
            return True  # HAProxy wrote the entry while no agent was running
        agent = self._balancer.agents[peer.name]
        process, delivered_clears = (agent.host, agent.host.generation, name), agent.site.delivered_clears
        if any(
            update.used_s <= delivered_clears[*process, key][1]
            for key in (b"", update.key)
            if (*process, key) in delivered_clears
        ):
            return True  # the entry was cleared, but this agent did not know yet
        has_other_server = bool(update.server) and (
            self._site.get_value(name, update.key, "server_key") not in (0, update.server)
            # Another load balancer has just chosen the same server, and the agent still had the previous one.
            or self._site.replaced_s.get((name, update.key), -inf) > update.used_s - RESPONSE_TIME_MAX_S
        )
        taught_s = max(self._first_contact_s[peer], self._taught_s.get(table, -inf))
        return has_other_server and update.used_s < max(
            connected_s + RECONNECT_CONFLICT_WINDOW_S, taught_s + RESYNC_CONFLICT_WINDOW_S
        )


class QuiescentChecker:
    """Checks the invariants that must hold when the system is quiescent."""

    def __init__(self, sites: list[FakeStickCluster], balancers: list[SimulatedBalancer], workload: Workload) -> None:
        self.sites, self.balancers, self.workload = sites, balancers, workload

    def check(self) -> None:
        for client in self.workload.clients:
            if self.workload.may_have_expired(client):
                client.sticky_server = ""
            else:
                self._check_converged(client, APP_TABLE, "server_key")
            self._check_converged(client, MARKS_TABLE, "gpt0")
            self._check_stickiness(client)
            self._check_ban(client)
        if self.workload.params.sums:
            self._check_sums()

    def _check_converged(self, client: StickyClient, name: str, column: str) -> None:
        values = {
            balancer.name: self._get_haproxy_value(balancer, name, client.key, column) for balancer in self.balancers
        }
        for site in self.sites:
            values[f"cluster {site.name}"] = site.get_value(name, client.key, column)
        require(
            len(set(values.values())) == 1,
            f"{column} of {client} differs between load balancers and clusters: {values}",
        )

    @staticmethod
    def _get_haproxy_value(balancer: SimulatedBalancer, name: str, key: bytes, column: str) -> int | str:
        process = balancer.process
        assert process is not None
        entry = process.show_table(name).get(key)
        value = entry.values[column] if entry is not None else 0
        assert isinstance(value, int | str)
        return value or 0

    def _check_stickiness(self, client: StickyClient) -> None:
        server = self.sites[0].get_value(APP_TABLE, client.key, "server_key")
        if client.is_cleared:
            require(not server, f"the entry of {client} was cleared but came back with server {server}")
        elif client.sticky_server:
            require(
                server == client.sticky_server,
                f"{client} moved from healthy server {client.sticky_server} to {server or 'none'}",
            )
        client.sticky_server, client.is_cleared, client.is_suspended = str(server or ""), False, False

    def _check_ban(self, client: StickyClient) -> None:
        is_banned = bool(self.sites[0].get_value(MARKS_TABLE, client.key, "gpt0"))
        if client.is_banned and not client.bans:
            if client.is_unbanned:
                require(not is_banned, f"{client} is banned although the ban was lifted")
            else:
                require(is_banned, f"the ban of {client} was lost")
        client.is_banned, client.bans, client.is_unbanned = is_banned, 0, False

    def _check_sums(self) -> None:
        """Checks the sums against the counts in the cluster rather than in HAProxy, because a reload may lose the last
        requests that the old process counted."""
        for client in self.workload.clients:
            counts = {
                each.name: int(self.sites[0].get_value(WEB_TABLE, client.key, "http_req_cnt", each.config.name))
                for each in self.balancers
            }
            for balancer in self.balancers:
                if client.key in balancer.restarted_counts:
                    balancer.restarted_counts.remove(client.key)
                    client.request_counts.pop(balancer.name, None)
            for name, count in counts.items():
                previous = client.request_counts.get(name, 0)
                require(
                    count >= previous, f"the request count of {client} on {name} decreased from {previous} to {count}"
                )
            client.request_counts, total = counts, sum(counts.values())
            for balancer in self.balancers:
                actual_sum = self._get_haproxy_value(balancer, SUM_TABLE, client.key, "http_req_cnt")
                require(
                    actual_sum == total,
                    f"the request sum of {client} on {balancer.name} is {actual_sum}, "
                    f"but the individual counts are {counts}",
                )
