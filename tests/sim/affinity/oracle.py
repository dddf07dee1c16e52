"""Decides which backends a load balancer may give a client. It never looks inside an affinity.

For each client, the oracle tracks all decisions (`decisions.py`) and their *holders*: the sites and load balancers that
must know them by now. A decision spreads along connections that work. A restart or a lost disk removes a holder. A load
balancer *knows* a decision if it holds it, or can ask a site that does. The *permitted* backends are those of the
decisions that no known one overrides.

A client is *bound* at a load balancer that knows a permitted assignment. A new choice is then a violation, unless a
release or an expiry may have ended the flow. Only such a lookup *accepts any backend*, and the summary has their share.

Once everything has been connected for a while, the next result is the only permitted one."""

import math
from dataclasses import dataclass, field
from typing import Final

from tests.sim.affinity.connectivity import HOP_S, Connectivity
from tests.sim.affinity.decisions import CLOCK_ERROR_S, Decision, Holding, Party, select_permitted
from tests.sim.affinity.fleet import Balancer, Fleet, client_flow
from tests.sim.affinity.site import ServingSite, SiteRecord
from tests.sim.scheduler import SimulationFailure

AGREEMENT_S: Final = 3 * HOP_S
"""Time for a decision to reach the load balancers of another site."""
EXPIRY_MARGIN_S: Final = 0.6
BOUND_LOOKUPS: Final = "lookups: bound"
UNCHECKED_LOOKUPS: Final = "lookups: bound, any backend accepted"
AMBIGUOUS_LOOKUPS: Final = "lookups: bound, several backends permitted"


@dataclass
class ClientState:
    number: int
    backend: str | None = None
    """The latest result. None if the client is new or released."""
    decisions: list[Decision] = field(default_factory=list)
    retired: list[Decision] = field(default_factory=list)
    followed: Decision | None = None
    """The decision behind the latest result."""
    changed_s: float = -math.inf
    """The time of the latest decision or expiry."""
    used_s: dict[Balancer, float] = field(default_factory=dict)
    """The last lookup in each running process."""
    recorded_at: set[ServingSite] = field(default_factory=set)
    """The sites that have any record of the flow, and can therefore update it in a full table."""


class ClientOracle:
    def __init__(self, fleet: Fleet, client_count: int, ttl_s: float) -> None:
        self._fleet = fleet
        self._scheduler = fleet.scheduler
        self._ttl_s = ttl_s
        self.connectivity = Connectivity(fleet)
        self.clients = [ClientState(number) for number in range(client_count)]
        self._keys = [client_flow(number).key() for number in range(client_count)]
        self._owed_s = dict.fromkeys(range(client_count), -math.inf)
        """Client number → its last lookup, unless a crash may have lost the renewal."""

    # --- what a load balancer may return

    def _holds(self, decision: Decision, party: Party, for_s: float = 0.0) -> bool:
        holding = decision.holders.get(party)
        return (
            holding is not None and holding.since_s + for_s <= self._scheduler.now < holding.until_s - EXPIRY_MARGIN_S
        )

    def _knows(self, balancer: Balancer, decision: Decision) -> bool:
        can_ask = self.connectivity.is_connected(balancer) and self._holds(decision, balancer.site, HOP_S)
        return can_ask or self._holds(decision, balancer)

    def _may_know(self, balancer: Balancer, decision: Decision) -> bool:
        is_separated = self.connectivity.is_separated(decision.balancer, balancer, decision.decided_s)
        is_withheld = decision.is_queued and not decision.may_be_logged
        return decision.balancer is balancer or not (is_withheld or is_separated)

    def list_permitted(self, client: ClientState, balancer: Balancer) -> list[Decision]:
        visible = [decision for decision in client.decisions if self._may_know(balancer, decision)]
        known = [decision for decision in visible if self._knows(balancer, decision)]
        return select_permitted(visible, known)

    def _is_agreed(self, client: ClientState) -> bool:
        return min(self.connectivity.calm_s, self._scheduler.now - client.changed_s) >= AGREEMENT_S

    def _is_in_use(self, client: ClientState, balancer: Balancer) -> bool:
        """Returns whether a load balancer keeps a flow although its record expires, or has had it written back."""
        users = self._fleet.balancers if self._is_agreed(client) else [balancer]
        used_s = max(client.used_s.get(user, -math.inf) for user in users)
        return self._scheduler.now < used_s + self._ttl_s - HOP_S

    def _check_new_choice(self, client: ClientState, balancer: Balancer, permitted: list[Decision]) -> bool:
        """Counts a lookup by its kind, and returns whether it may choose a new backend."""
        count = self._scheduler.count
        assignments = [decision for decision in permitted if decision.backend]
        is_in_use = self._is_in_use(client, balancer)
        if not any(is_in_use or self._knows(balancer, decision) for decision in assignments):
            is_live = any(not decision.has_expired for decision in assignments)
            count("lookups: assignment out of reach" if is_live else "lookups: new, released or expired")
            return True
        count(BOUND_LOOKUPS)
        count(f"{BOUND_LOOKUPS}, {'with' if balancer.affinity.is_mirroring else 'without'} mirror")
        may_have_expired = not is_in_use and any(decision.has_expired for decision in assignments)
        may_have_ended = may_have_expired or len(assignments) < len(permitted)
        count(UNCHECKED_LOOKUPS, may_have_ended)
        count(AMBIGUOUS_LOOKUPS, len(assignments) > 1 and not may_have_ended)
        return may_have_ended

    # --- the passage of time

    def observe(self) -> None:
        """Notes the current faults and spreads the decisions. Must be called before and after each change."""
        self.connectivity.observe()
        for client in self.clients:
            self._observe_client(client)

    def _observe_client(self, client: ClientState) -> None:
        sites = list(filter(self.connectivity.is_in_service, self._fleet.sites))
        records = {site: site.find_record(self._keys[client.number]) for site in sites}
        client.recorded_at = {site for site in sites if records[site]}
        for site, record in records.items():
            self._observe_record(client, site, record)
        for decision in client.decisions:
            if self.connectivity.may_write(decision.balancer):
                decision.is_queued = False
            elif decision.is_queued:
                decision.yields_to = self._list_protected(client, decision)
            self._spread(client, decision)

    def _observe_record(self, client: ClientState, site: ServingSite, record: SiteRecord | None) -> None:
        now_s = self._scheduler.now
        assignments = [decision for decision in client.decisions if decision.backend]
        stored = _match_record(assignments, record)
        for decision in assignments:
            holding = decision.holders.get(site)
            if decision is stored:
                decision.is_stored_unlinked |= not (decision.is_confirmed or self.connectivity.is_linked)
                decision.is_confirmed = True
                decision.stored_s.setdefault(site, now_s)
                holding = holding or Holding(now_s, now_s)
            else:
                decision.stored_s.pop(site, None)
            if holding is None:
                continue
            has_lapsed = decision is not stored and holding.until_s <= now_s  # during a call that blocked for long
            until_s = record.deadline_s if record and not has_lapsed else holding.until_s
            decision.holders[site] = Holding(holding.since_s, until_s)
            if until_s < now_s + EXPIRY_MARGIN_S and not self._awaits_renewal(client, site, until_s):
                del decision.holders[site]
                if not decision.has_expired:
                    self._note_limit(client, decision, "expired")
                    client.changed_s = now_s
                decision.has_expired = True

    def _awaits_renewal(self, client: ClientState, site: ServingSite, until_s: float) -> bool:
        """Returns whether a record that is about to expire must be renewed. Fails if it is too late for that."""
        now_s = self._scheduler.now
        used_s = self._owed_s[client.number]
        is_undisturbed = self.connectivity.calm_s > now_s - used_s
        is_owed = is_undisturbed and used_s + HOP_S < until_s < used_s + self._ttl_s - HOP_S
        if is_owed and now_s >= until_s:
            raise SimulationFailure(f"[expired early] client{client.number} at {site.name}")
        return is_owed

    def _list_protected(self, client: ClientState, guess: Decision) -> list[Decision]:
        """Returns the assignments that a guess did not know of, and that its site will have when it arrives."""
        now_s = self._scheduler.now
        if guess.backend is None and now_s - guess.decided_s < HOP_S:
            return []  # a timely release ends the flow, whatever its backend
        site = guess.balancer.site
        sources = self._fleet.sites if self.connectivity.will_catch_up(site) else [site]
        known = (guess, *guess.find_replaced(includes_revived=True))
        return [
            decision
            for decision in client.decisions
            if not any(other.backend == decision.backend or other.may_outrank(decision) for other in known)
            and any(
                decision.stored_s.get(source, math.inf) <= now_s - (0 if source is site else AGREEMENT_S)
                for source in sources
            )
        ]

    def _spread(self, client: ClientState, decision: Decision) -> None:
        now_s = self._scheduler.now
        connectivity = self.connectivity

        def send(source: Party, target: Party) -> None:
            if self._holds(decision, source, HOP_S):
                until_s = decision.holders[source].until_s
                known = decision.holders.setdefault(target, Holding(now_s, until_s))
                if isinstance(target, Balancer):
                    decision.holders[target] = Holding(known.since_s, max(known.until_s, until_s))

        for balancer in filter(connectivity.is_connected, self._fleet.balancers):
            if connectivity.has_space or decision.backend is None or balancer.site in client.recorded_at:
                send(balancer, balancer.site)
            if balancer.affinity.is_mirroring or decision.backend is None:
                send(balancer.site, balancer)
        if connectivity.is_linked:
            for source in self._fleet.sites:
                for target in self._fleet.sites:
                    send(source, target)

    # --- faults

    def on_balancer_stopped(self, balancer: Balancer, *, is_graceful: bool) -> None:
        # After a loss of quorum, the remaining node may have the write in its log.
        is_site_down = balancer.site.node_count == 1 and not balancer.site.is_serving
        loses_queue = balancer.state_store is None and (balancer.network.is_cut or is_site_down)
        for client in self.clients:
            client.used_s.pop(balancer, None)
            if loses_queue:
                client.decisions = [
                    each for each in client.decisions if not (each.is_queued and each.balancer is balancer)
                ]
            if not is_graceful:
                self._owed_s[client.number] = -math.inf
            for decision in client.decisions:
                if balancer.state_store is None:
                    self._remove_holder(client, decision, balancer)
                elif decision.backend and (holding := decision.holders.get(balancer)):
                    # The saved state has no lookups, so only the first lifetime is certain.
                    until_s = min(holding.until_s, decision.decided_s + self._ttl_s - HOP_S)
                    decision.holders[balancer] = Holding(holding.since_s, until_s)

    def on_data_lost(self, site: ServingSite, saved_s: float | None) -> None:
        """Handles the loss of a site's disk. It will return with the data of `saved_s`, or empty."""
        party_count = len(self._fleet.sites) + len(self._fleet.balancers)
        for client in self.clients:
            if saved_s is not None:
                client.decisions[:0] = [decision for decision in client.retired if decision.retired_s > saved_s]
                client.retired = [decision for decision in client.retired if decision.retired_s <= saved_s]
            for decision in client.decisions:
                decision.stored_s.pop(site, None)
                if decision.balancer.site is site:
                    decision.yields_to = []
                if decision.backend is not None:
                    self._remove_holder(client, decision, site)
                elif len(decision.holders) < party_count:
                    self._undo_release(client, decision, "release lost before all had seen it")
                elif saved_s is not None and saved_s < decision.holders[site].since_s:
                    self._undo_release(client, decision, "released after the backup")

    def _remove_holder(self, client: ClientState, decision: Decision, party: Party) -> None:
        if decision.holders.pop(party, None) and not decision.holders:
            self._note_limit(client, decision, "lost with its last holder")

    def _undo_release(self, client: ClientState, release: Decision, limit: str) -> None:
        release.is_undone = True
        _forget_released(release)
        self._note_limit(client, release, limit)

    def _note_limit(self, client: ClientState, decision: Decision, limit: str) -> None:
        self._scheduler.count(f"limit: {limit}")
        self._scheduler.record_trace(f"client{client.number}: {decision}: {limit}")

    # --- calls

    def on_lookup(self, client: ClientState, balancer: Balancer, backend: str, choice: str, called_s: float) -> None:
        """Checks the result of `get_or_assign`, for which `choose` would have returned `choice`."""
        self._scheduler.count("lookups")
        self._observe_call(client, called_s)
        permitted = self.list_permitted(client, balancer)
        may_choose = self._check_new_choice(client, balancer, permitted)
        is_agreed = self._is_agreed(client)
        if backend == choice and may_choose:
            releases = [
                decision
                for decision in client.decisions
                if decision.backend is None and (balancer in decision.holders or balancer.site in decision.holders)
            ]
            decision = self._decide(client, Decision(backend, balancer, called_s, releases))
        else:
            decision = self._follow(client, balancer, backend, permitted)
        if is_agreed:
            self._retire_others(client, decision)
        if self.list_permitted(client, balancer) == [decision]:
            self._owed_s[client.number] = called_s

    def on_move(self, client: ClientState, balancer: Balancer, backend: str, choice: str, called_s: float) -> None:
        """Checks the result of `reassign` for the backend that the load balancer has just returned."""
        self._scheduler.count("moves")
        self._observe_call(client, called_s)
        assert client.followed is not None
        if backend == choice:
            self._decide(client, Decision(backend, balancer, called_s, [client.followed]))
        else:
            others = [decision for decision in self.list_permitted(client, balancer) if decision is not client.followed]
            self._follow(client, balancer, backend, others)

    def on_release(self, client: ClientState, balancer: Balancer, called_s: float) -> None:
        """Records the release of the backend that the load balancer has just returned."""
        self._scheduler.count("releases")
        self._owed_s[client.number] = -math.inf
        self._observe_call(client, called_s)
        assert client.followed is not None
        is_timely = client.followed.is_confirmed and self.connectivity.is_connected(balancer)
        release = self._decide(client, Decision(None, balancer, called_s, [client.followed]))
        release.is_confirmed_at_once = is_timely
        client.used_s.clear()

    def _observe_call(self, client: ClientState, called_s: float) -> None:
        if self._scheduler.now > called_s:
            self.connectivity.observe()
        self._observe_client(client)

    def _decide(self, client: ClientState, decision: Decision) -> Decision:
        decision.is_queued = True
        decision.may_be_logged = self.connectivity.reaches_leader_without_quorum(decision.balancer, decision.decided_s)
        client.decisions.append(decision)
        client.changed_s = self._scheduler.now
        self._use(client, decision.balancer, decision, decision.decided_s)
        self._observe_client(client)
        decision.is_confirmed_at_once = decision.is_confirmed
        return decision

    def _follow(self, client: ClientState, balancer: Balancer, backend: str, permitted: list[Decision]) -> Decision:
        for decision in permitted:
            if decision.backend == backend:
                self._use(client, balancer, decision, self._scheduler.now)
                return decision
        raise SimulationFailure(
            f"[{'changed' if any(decision.backend for decision in permitted) else 'revived'}] {balancer.name} sent "
            f"client{client.number} to {backend}; permitted: {', '.join(map(str, permitted))}"
        )

    def _use(self, client: ClientState, balancer: Balancer, decision: Decision, used_s: float) -> None:
        client.backend = decision.backend
        client.followed = decision
        client.used_s[balancer] = used_s
        if not decision.is_confirmed:
            decision.guessed_until_s = self._scheduler.now
        known = decision.holders.get(balancer, Holding(self._scheduler.now, used_s))
        until_s = used_s + self._ttl_s if decision.backend else math.inf
        decision.holders[balancer] = Holding(known.since_s, max(known.until_s, until_s))

    def _retire_others(self, client: ClientState, winner: Decision) -> None:
        others = [decision for decision in client.decisions if decision is not winner]
        for decision in others:
            decision.retired_s = self._scheduler.now
            if decision.backend:
                decision.holders.clear()
        client.retired += others
        client.decisions = [winner]
        winner.replaces += others
        winner.has_expired = False


def _forget_released(release: Decision) -> None:
    """Accepts that nobody remembers the assignments that a release has ended, so an even older one can return."""
    for decision in release.find_replaced(includes_revived=True):
        if decision.backend:
            decision.holders.clear()


def _match_record(assignments: list[Decision], record: SiteRecord | None) -> Decision | None:
    """Returns the assignment that a record stores. Its timestamp tells two sessions with one backend apart."""
    if record is None:
        return None
    matches = [decision for decision in assignments if decision.backend == record.backend]
    earlier = [decision for decision in matches if decision.decided_s <= record.updated_s + CLOCK_ERROR_S]
    return earlier[-1] if earlier else next(iter(matches), None)
