"""Decides whether the balancers of a service could take over from each other. Performs no I/O.

**Unknown is never safe.** The routers' choices are not visible from here, so the loss of a place is safe only if:

- the state of every balancer and link of the service is known;
- the cluster has the connections or sessions of the lost balancers, and no successor leaves them out;
- no remaining balancer may get traffic that it could not serve, also because its settings differ;
- the network passes the successors' packets with the return addresses of the lost gateways, unchanged;
- no connection broke when the place was last moved;
- the *successors* have a usable backend, and reach those of the lost balancers. They are the ready balancers of the
  same datacenter, or else those of the others.

A path that the gateways' probes have not tested is no fault, and no reason for an alert: an older agent has no probes,
and a firewall may block them. The result names it, so that it does not read as one that works.

Each report is indexed once. The loss of a host then costs only as much as its own reports."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import chain, islice, tee
from typing import Final, NamedTuple

from rocinante.backends.evacuation.records import MoveRecord, RecordRole
from rocinante.backends.failover_members import Member, describe_untested, format_age
from rocinante.backends.votes import Vote
from rocinante.formats.backends import BackendStatus
from rocinante.formats.evacuation import MoveAction, MoveOutcome, TrafficMove
from rocinante.formats.failover import BalancerState, FailoverOutcome, FailoverScenario, ServiceFailover

_NAMES_MAX: Final = 5
_CAUSES_MAX: Final = 3
_OTHER_SETTINGS: Final = "has other addresses, another session key or another --group"
_DELAYS_FLOWS: Final = "delays its new connections: use `rocinante failover evacuate`, which shares them first"
_RANKS: Final = {outcome: rank for rank, outcome in enumerate(FailoverOutcome)}


class ServiceFacts(NamedTuple):
    name: str
    members: Sequence[Member]
    backends: Sequence[BackendStatus]
    link_problems: Mapping[str, str]
    """By the datacenter whose flows or reports may be missing."""
    has_links: bool
    reported_ms: int = 0
    """Every balancer that is not silent or stopped has reported since this time."""
    move_records: Sequence[MoveRecord] = ()
    now_ms: int = 0

    @property
    def verifications(self) -> dict[str, TrafficMove]:
        """By the place in lower case."""
        moves = (item.move for item in self.move_records if item.role is RecordRole.VERIFICATION)
        return {move.place.lower(): move for move in moves}


class _Loss(NamedTuple):
    place: str
    datacenter: str
    members: Sequence[Member]
    datacenters: frozenset[str] = frozenset()
    """Those that are lost with their backends."""


def assess_service(facts: ServiceFacts, without: Collection[str] = ()) -> ServiceFailover:
    """Returns the result of losing each host and each datacenter, or else of losing all those in `without` together.
    There is no scenario if the service has none of them."""
    members = sorted(facts.members, key=lambda item: (item.status.datacenter, len(item.status.host), item.status.host))
    facts = facts._replace(members=members)
    losses = _select_loss(facts, without) if without else _list_single_losses(facts)
    fleets: dict[frozenset[str], _Fleet] = {}
    scenarios = []
    for loss in losses:
        if loss.datacenters not in fleets:
            fleets[loss.datacenters] = _Fleet(facts, loss.datacenters, is_planned=bool(without))
        scenarios.append(fleets[loss.datacenters].assess(loss))
    return ServiceFailover(
        facts.name,
        find_worst(item.outcome for item in scenarios),
        tuple(member.status for member in members),
        tuple(scenarios),
        tuple(facts.link_problems.values()),
        tuple(move for _, move in sorted(facts.verifications.items())),
    )


def find_worst(outcomes: Iterable[FailoverOutcome]) -> FailoverOutcome:
    return max(outcomes, key=_RANKS.__getitem__, default=FailoverOutcome.SAFE)


def summarize(services: Sequence[ServiceFailover], without: Collection[str] = ()) -> str:
    """Returns the worst scenario in one line."""
    scenarios = [(service.name, item) for service in services for item in service.scenarios]
    outcome = find_worst(item.outcome for _, item in scenarios)
    if outcome is FailoverOutcome.SAFE:
        subject = ",".join(without) or "every balancer"
        untested = next((f"; {describe_untested(item.untested)}" for _, item in scenarios if item.untested), "")
        return f"{subject} can be taken over{untested}" if scenarios else "no balancer reports on a service"
    name, worst = next(pair for pair in scenarios if pair[1].outcome is outcome)
    if outcome is FailoverOutcome.UNKNOWN:  # the causes apply to every loss
        others = sum(service.outcome is not FailoverOutcome.SAFE for service in services) - 1
        return f"unknown for {name}{f' and {others} more' * (others > 0)}: {worst.result}"
    others = sum(item.outcome is not FailoverOutcome.SAFE for _, item in scenarios) - 1
    return f"{name} is {outcome} if {worst.place} fails: {worst.result}" + (f" (and {others} more)" if others else "")


def _list_single_losses(facts: ServiceFacts) -> Iterator[_Loss]:
    hosts: dict[tuple[str, str], list[Member]] = defaultdict(list)
    datacenters: dict[str, list[Member]] = defaultdict(list)
    for member in facts.members:
        hosts[member.status.host, member.status.datacenter].append(member)
        datacenters[member.status.datacenter].append(member)
    yield from (_Loss(host, datacenter, members) for (host, datacenter), members in hosts.items())
    if facts.has_links or len(datacenters) > 1:
        yield from (_Loss(name, name, members, frozenset({name})) for name, members in datacenters.items())


def _select_loss(facts: ServiceFacts, without: Collection[str]) -> Iterator[_Loss]:
    """A datacenter whose link is down may have balancers that have never been heard of."""
    names = {name.lower() for name in without}
    known = chain(facts.link_problems, (member.status.datacenter for member in facts.members))
    datacenters = frozenset(name for name in known if name.lower() in names)
    members = [
        item for item in facts.members if item.status.host.lower() in names or item.status.datacenter in datacenters
    ]
    if members or datacenters:
        yield _Loss(",".join(without), "", members, datacenters)


@dataclass(slots=True)
class _Site:
    """The balancers of one takeover group in one datacenter, with a known state."""

    ready: list[Member] = field(default_factory=list)
    degraded: list[Member] = field(default_factory=list)
    unavailable: list[Member] = field(default_factory=list)
    evacuated: list[Member] = field(default_factory=list)
    stranded: list[Member] = field(default_factory=list)
    """The ready ones without a usable backend."""
    failing: dict[str, list[Member]] = field(default_factory=lambda: defaultdict(list))
    """The ready ones that cannot use each backend."""
    filtering: list[Member] = field(default_factory=list)
    """The ready ones that do not install all connections of the others."""


@dataclass(slots=True)
class _Findings:
    faults: list[str] = field(default_factory=list)
    left_out: dict[str, int] = field(default_factory=dict)
    """The number of connections that would be lost even without a fault, by cause."""
    gaps: list[str] = field(default_factory=list)
    """Why no balancer is meant to take over."""
    untested: list[str] = field(default_factory=list)
    successors: dict[int, _Site] = field(default_factory=dict)


class _Fleet:
    """The balancers of a service, indexed for the losses that include the backends of `lost_datacenters`. If the loss
    `is_planned`, their connections continue until those backends are drained."""

    def __init__(self, facts: ServiceFacts, lost_datacenters: Set[str], *, is_planned: bool) -> None:
        self._is_planned = is_planned
        self._facts = facts
        self._verifications = facts.verifications
        self._lost_backends = {
            item.address: item
            for item in facts.backends
            if item.datacenters and set(item.datacenters) <= lost_datacenters
        }
        self._ending = set() if is_planned else self._lost_backends.keys()
        self._usable = {item.address for item in facts.backends if item.is_usable} - self._lost_backends.keys()
        self._unknown = [member for member in facts.members if not member.status.state.is_known]
        self._flows = Counter[str]()
        """The connections to each backend. Every gateway and director has them all."""
        self._groups: dict[tuple[object, ...], dict[str, _Site]] = defaultdict(lambda: defaultdict(_Site))
        self._sharing: dict[tuple[str, str, int], dict[tuple[object, ...], _Site]] = defaultdict(dict)
        """The takeover groups that get the same clients, by kind, datacenter and listen addresses."""
        self._listed = {name for item in facts.members if not item.follows_guests for name in _list_own_backends(item)}
        for member in facts.members:
            if member.status.state.is_known:
                site = self._groups[member.group][member.status.datacenter]
                self._sharing[member.status.kind, member.status.datacenter, member.listen_hosts][member.group] = site
                self._add(member, site)

    def _add(self, member: Member, site: _Site) -> None:
        state = member.status.state
        if state is BalancerState.EVACUATED:
            site.evacuated.append(member)
            return
        has_backend = False
        for address, entry in member.entries.items():
            self._flows[address] = max(self._flows[address], entry.flows)
            if entry.vote >= Vote.FAILING:
                site.failing[address] += [member] if state.is_ready else []
            elif address in self._usable and (member.has_failover or not entry.is_guest):
                has_backend = has_backend or not entry.is_draining
        if not state.is_ready:
            (site.degraded if state is BalancerState.DEGRADED else site.unavailable).append(member)
            return
        site.ready.append(member)
        site.filtering += [member] if member.left_out.uninstalled else []
        for address in () if member.follows_guests else self._listed.difference(self._list_servers(member)):
            site.failing[address].append(member)
        if member.status.datacenter in self._facts.link_problems:  # its backends look dead from here if the WAN is down
            return
        # With `failover`, a standby backend has no entry until it is used.
        if not (has_backend or (member.has_failover and self._usable - member.entries.keys())):
            site.stranded.append(member)

    def _list_servers(self, member: Member) -> Iterator[str]:
        """Yields the backends in a HAProxy's configuration. Its report also has other hosts' unusable ones."""
        for address, entry in member.entries.items():
            if not entry.is_guest or entry.stick_servers or (address in self._usable and entry.vote != Vote.ABSTAINING):
                yield address

    def assess(self, loss: _Loss) -> FailoverScenario:
        lost = set(loss.members)
        findings = _Findings()
        parts: dict[tuple[tuple[object, ...], str], list[Member]] = defaultdict(list)
        for member in loss.members:
            is_evacuated = member.status.state is BalancerState.EVACUATED
            # One that runs has the traffic if the others have failed, so it cannot be stopped without them.
            if self._is_planned and member.is_reporting if is_evacuated else member.status.state.is_known:
                parts[member.group, member.status.datacenter].append(member)
        for (group, datacenter), members in parts.items():
            self._examine(members, self._groups[group], datacenter, lost, findings)
        verification = self._verifications.get(loss.place.lower()) if parts else None
        if verification and verification.has_interrupted:
            findings.faults.append(self._describe_verification(verification))
        unknown = [*self._facts.link_problems.values(), *map(Member.describe_state, self._unknown[:_CAUSES_MAX])]
        if findings.faults or findings.left_out:
            outcome, causes = FailoverOutcome.UNSAFE, [*findings.faults, *findings.left_out, *unknown]
        elif unknown:
            outcome, causes = FailoverOutcome.UNKNOWN, unknown
        else:
            outcome, causes = FailoverOutcome.UNPROTECTED if findings.gaps else FailoverOutcome.SAFE, findings.gaps
        sites = findings.successors.values()
        names = tuple(item.status.host for item in _take((site.ready for site in sites), lost, _NAMES_MAX))
        lost_ready = sum(
            item.status.state.is_ready and id(self._groups[group][datacenter]) in findings.successors
            for (group, datacenter), members in parts.items()
            for item in members
        )
        counts = self._count(loss.members, outcome)
        if findings.left_out and not (findings.faults or findings.gaps or unknown) and (affected := counts[1]):
            ending = min(affected, sum(findings.left_out.values()))
            counts = affected - ending, ending, counts[2]
        result = "; ".join(list(dict.fromkeys(causes))[:_CAUSES_MAX]) or self._describe_success(
            loss.members, counts, verification
        )
        untested = tuple(dict.fromkeys(findings.untested))[:_CAUSES_MAX]
        if untested and outcome is FailoverOutcome.SAFE:
            result += f"; {describe_untested(untested)}"
        successors = sum(len(site.ready) for site in sites) - lost_ready
        return FailoverScenario(
            loss.place, loss.datacenter, bool(loss.datacenters), outcome, result, names, successors, *counts, untested
        )

    def _examine(
        self,
        members: Sequence[Member],
        sites: Mapping[str, _Site],
        datacenter: str,
        lost: Set[Member],
        found: _Findings,
    ) -> None:
        """Examines the lost `members` of one takeover group and datacenter."""
        ready = {name: site for name, site in sites.items() if _take([site.ready], lost, 1)}
        successors = [ready[datacenter]] if datacenter in ready else list(ready.values())
        found.successors |= {id(site): site for site in successors}
        faults = [f"{item} has not shared its {_name_users(item)}" for item in members if not item.is_replicated]
        if self._is_planned:
            faults += [f"{item} {_DELAYS_FLOWS}" for item in members if item.sync_delay_ms]
        faults += map(Member.describe_state, _take((site.degraded for site in sites.values()), lost))
        sharing = self._sharing[members[0].status.kind, datacenter, members[0].listen_hosts]
        strangers = (site.ready for group, site in sharing.items() if group != members[0].group)
        faults += [f"{item} gets the same clients, but {_OTHER_SETTINGS}" for item in _take(strangers, lost)]
        faults += [f"{item} has no usable backend" for item in _take((site.stranded for site in successors), lost)]
        for address in self._list_used_backends(members) if any(site.failing for site in successors) else ():
            failing = _take((site.failing.get(address, ()) for site in successors), lost, 1)
            faults += [self._describe_unusable(item, address) for item in failing]
        for member in members:
            # Two lazy iterators, because a proxy reads neither, and its service may have thousands of successors.
            remaining = tee(item for site in successors for item in site.ready if item not in lost)
            blocked = list(islice(member.list_path_faults(remaining[0]), 1))
            faults += blocked
            found.untested += () if blocked else islice(member.list_untested_paths(remaining[1]), _CAUSES_MAX)
        if not successors:
            faults += map(Member.describe_state, _take((site.unavailable for site in sites.values()), lost))
            evacuated = _take((site.evacuated for site in sites.values()), lost)
            found.gaps += [f"{item} is evacuated" for item in evacuated] or [self._explain_gap(members[0])]
        elif carriers := [item for item in members if item.status.connections != 0]:
            filtering = _take((site.filtering for site in successors), lost)
            parts = chain(*map(Member.list_unshared, carriers), *map(Member.list_uninstalled, filtering))
            found.left_out |= {cause: count for count, cause in parts}
        found.faults += faults

    def _list_used_backends(self, members: Iterable[Member]) -> Iterable[str]:
        """Returns the backends that work for these balancers, and that their users would still need. A datacenter
        that loses only its uplink keeps its backends, and the connections to them must continue."""
        return dict.fromkeys(
            address
            for member in members
            for address, entry in member.entries.items()
            if entry.vote < Vote.FAILING
            if (entry.flows if member.keeps_connections else not (entry.is_guest or address in self._ending))
        )

    def _describe_unusable(self, member: Member, address: str) -> str:
        is_missing = not member.follows_guests and address not in self._list_servers(member)
        return f"{member} cannot use the backend {address}" + ": add it to that HAProxy's configuration" * is_missing

    def _explain_gap(self, member: Member) -> str:
        kind = member.status.kind
        if any(group[0] == kind and group != member.group for group in self._groups):
            return f"every other {kind} {_OTHER_SETTINGS}"
        return f"no other {kind} has the service"

    def _count(self, members: Sequence[Member], outcome: FailoverOutcome) -> tuple[int | None, int | None, int | None]:
        """Returns how many connections or sessions are kept, lost, and lost with their backends."""
        if outcome is FailoverOutcome.UNKNOWN:
            return None, None, None
        if all(item.keeps_connections for item in members):
            carried = Counter[str]()
            for member in members:
                if member.status.connections != 0:
                    carried.update({address: entry.carried_flows for address, entry in member.entries.items()})
            # Two gateways carry a connection if each sees one direction.
            counts = [min(count, self._flows[name]) for name, count in carried.items() if name not in self._ending]
            affected = None if any(item.status.connections is None for item in members) else sum(counts)
            doomed: int | None = sum(self._flows[address] for address in self._lost_backends)
        else:
            doomed = _add_known(item.sessions for item in self._lost_backends.values())
            total = _add_known(item.status.sessions for item in members)
            ending = 0 if self._is_planned else doomed
            affected = None if total is None or ending is None else max(total - ending, 0)
        return (affected, 0, doomed) if outcome is FailoverOutcome.SAFE else (0, affected, doomed)

    def _describe_verification(self, move: TrafficMove) -> str:
        age = format_age(move, self._facts.now_ms)
        if move.has_succeeded:
            return f"verified {age}"
        cause = move.message.partition("\n")[0].partition(": ")[2].partition(". ")[0]
        if not move.has_interrupted:
            return f"{'moved' if move.outcome is MoveOutcome.MOVED else 'not verified'} {age} ({cause})"
        action = "return" if move.action is MoveAction.RETURN else "evacuation"
        cost = f", and has broken {move.broken_connections:,} connections" * bool(move.broken_connections)
        return (
            f"its {action} was undone {age}{cost} ({cause}): repair that, and run "
            f"`rocinante failover drill {move.place}`"
        )

    def _describe_success(
        self,
        members: Sequence[Member],
        counts: tuple[int | None, int | None, int | None],
        verification: TrafficMove | None,
    ) -> str:
        """Reports show only that connections are replicated. That they continue is known from a move."""
        kept, _, doomed = counts
        if all(item.keeps_connections for item in members):
            is_verified = verification is not None and verification.has_succeeded
            noun = "connection"
            verbs = ("continues", "continue") if is_verified else ("is replicated", "are replicated")
        else:
            noun, verbs = "session", ("keeps its backend", "keep their backends")
        if kept is None:
            text = f"its {noun}s {verbs[1]}"
        elif kept > 1:
            text = f"{'' if doomed and not self._is_planned else 'all '}{kept:,} {noun}s {verbs[1]}"
        else:
            text = f"1 {noun} {verbs[0]}" if kept else "new clients are served" if doomed else f"it has no {noun}s"
        if verification:
            text += f"; {self._describe_verification(verification)}"
        if delay_ms := max((item.sync_delay_ms for item in members), default=0):
            text += f"; it does not share those younger than {delay_ms / 1000:g} s"
        if doomed is None and not self._is_planned:
            return f"{text}; those of its own backends would end with them"
        if not doomed:
            return text
        number = f"{doomed:,} {noun}{'s' * (doomed > 1)}"
        return (
            f"{text}; its backends still have {number}"
            if self._is_planned
            else f"{text}; {number} would end with its backends"
        )


def _take(lists: Iterable[Iterable[Member]], lost: Set[Member], limit: int = _CAUSES_MAX) -> list[Member]:
    return list(islice((item for item in chain.from_iterable(lists) if item not in lost), limit))


def _list_own_backends(member: Member) -> Iterator[str]:
    return (address for address, entry in member.entries.items() if not entry.is_guest)


def _add_known(counts: Iterable[int | None]) -> int | None:
    numbers = list(counts)
    return None if None in numbers else sum(filter(None, numbers))


def _name_users(member: Member) -> str:
    return "connections" if member.keeps_connections else "sessions"
