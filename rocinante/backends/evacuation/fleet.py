"""The gateways and directors that take part in a move, as its node sees them at one moment."""

from collections.abc import Iterator, Sequence

from rocinante.backends.evacuation.records import MoveRecord, RecordRole, describe_progress, names_host
from rocinante.backends.failover import ServiceFacts
from rocinante.backends.failover_members import Member
from rocinante.backends.failover_status import check_failover
from rocinante.formats.evacuation import MoveAction, MovePhase, TrafficMove
from rocinante.formats.failover import BalancerState, FailoverOutcome, FailoverStatus


class Fleet:
    """`services` are all that have a gateway or director. Those with one in the place take part in the move."""

    def __init__(self, services: Sequence[ServiceFacts], place: str, now_ms: int) -> None:
        self._place = place
        self._now_ms = now_ms
        self._all = [
            facts._replace(members=[item for item in facts.members if item.keeps_connections]) for facts in services
        ]
        self.services = [
            facts for facts in self._all if any(map(self.contains, facts.members)) or self._find_state(facts)
        ]
        members = [(facts.name, item) for facts in self.services for item in facts.members]
        self.inside = [item for _, item in members if self.contains(item)]
        self.reporting = [(name, item) for name, item in members if item.is_reporting]

    def contains(self, member: Member) -> bool:
        return names_host(self._place, member.status.host, member.status.datacenter)

    @property
    def place(self) -> str:
        """The name as the balancers report it."""
        names = (name for item in self.inside for name in (item.status.host, item.status.datacenter))
        return next((name for name in names if name.lower() == self._place.lower()), self._place)

    @property
    def is_whole_datacenter(self) -> bool:
        """Whether the traffic can only move to other datacenters."""
        datacenters = {item.status.datacenter for item in self.inside}
        return all(self.contains(item) for _, item in self.reporting if item.status.datacenter in datacenters)

    @property
    def is_evacuated(self) -> bool:
        """A balancer also stays evacuated if its cluster has lost that state, as after a restore."""
        return self.evacuation is not None or bool(self.list_unreturned())

    def list_unreturned(self) -> list[str]:
        """Returns the balancers of the place that report an evacuation, although no other place covers them."""
        return [
            str(item)
            for item in self.inside
            if item.is_reporting and item.readiness.is_evacuated
            if all(move.place.lower() == self._place.lower() for move in item.evacuations)
        ]

    def list_absent(self) -> list[str]:
        """Returns the balancers of the place that cannot follow an evacuation, because their agent does not report."""
        return sorted({str(item) for item in self.inside if not (item.is_reporting or item.readiness.is_evacuated)})

    def list_interrupted(self) -> list[str]:
        """Returns the services whose connections the last judged move of the place has interrupted."""
        moves = ((facts.name, facts.verifications.get(self._place.lower())) for facts in self.services)
        return [name for name, move in moves if move and move.has_interrupted]

    @property
    def state_updated_ms(self) -> int:
        """The time of the newest stored state of the place, or 0."""
        states = (item for facts in self._all for item in facts.move_records if item.role is RecordRole.STATE)
        return max((item.move.updated_ms for item in states if item.name == self._place.lower()), default=0)

    @property
    def evacuation(self) -> TrafficMove | None:
        """The stored evacuation of the place itself."""
        return next((record.move for facts in self.services if (record := self._find_state(facts))), None)

    @property
    def other_evacuation(self) -> TrafficMove | None:
        """That of another place, if such evacuations cover all balancers of this one."""
        found = [
            next((move for move in item.evacuations if move.place.lower() != self._place.lower()), None)
            for item in self.inside
        ]
        return found[0] if found and all(found) else None

    def _find_state(self, facts: ServiceFacts) -> MoveRecord | None:
        records = (item for item in facts.move_records if item.is_evacuation)
        return next((item for item in records if item.move.place.lower() == self._place.lower()), None)

    def list_moves(self) -> Iterator[TrafficMove]:
        records = (record for facts in self.services for record in facts.move_records)
        return (describe_progress(item.move, self._now_ms) for item in records if item.is_progress)

    def has_result(self, move: TrafficMove) -> bool:
        return any(item.id == move.id and item.phase is MovePhase.FINISHED for item in self.list_moves())

    def list_following(self, move: TrafficMove) -> list[tuple[str, Member]]:
        current = move.id, move.phase
        return [pair for pair in self.reporting if (pair[1].readiness.move_id, pair[1].readiness.move_phase) == current]

    def describe_empty(self) -> str:
        if not self.inside:
            return f"{self.place} has no gateway or director"
        status = self.inside[0].status
        subject = f"{status.host} carries" if status.host == self.place else f"{self.place}'s {status.kind}s carry"
        return f"{subject} nothing, and can be stopped"

    def explain_risk(self, action: MoveAction) -> str:
        """Returns why the reports forbid the move, or "". An earlier failure does not: only a move refutes it."""
        if stale := [item for _, item in self.reporting if item.readiness.move_id and item.readiness.has_stale_probes]:
            return f"{stale[0]} has not finished testing its paths"
        if action is not MoveAction.RETURN:
            if not self.inside:  # they have been forgotten
                return self.describe_empty()
            status = self._check_loss()
            if status.outcome is not FailoverOutcome.SAFE:
                return status.summary
            return next(self._list_return_path_faults(), "") if action is MoveAction.DRILL else ""
        unready = (item for item in self.inside if not item.own_state[0].is_ready)
        delaying = (item for _, item in self.reporting if item.sync_delay_ms or not item.is_replicated)
        served = (
            facts for facts in self.services if any(map(self.contains, facts.members))
        )  # others have only a state
        problems = (
            *(f"{item} is {item.own_state[0]}: {item.own_state[1]}" for item in unready),
            *(f"{item} has not shared its connections" for item in delaying if item.status.state.is_ready),
            *(problem for facts in served for problem in facts.link_problems.values()),
            *self._list_return_path_faults(),
        )
        return next(iter(problems), "")

    def list_untested_paths(self, action: MoveAction) -> list[str]:
        """Returns the paths that a move needs, and that have not passed the gateways' probes."""
        paths: list[str] = []
        if action is not MoveAction.RETURN and self.inside:
            paths += (
                path for service in self._check_loss().services for item in service.scenarios for path in item.untested
            )
        if action is not MoveAction.EVACUATE:
            paths += (path for owner, inside in self._list_substitutes() for path in owner.list_untested_paths(inside))
        return paths

    def _check_loss(self) -> FailoverStatus:
        return check_failover([item._replace(move_records=()) for item in self._all], [self._place], self._now_ms)

    def _list_return_path_faults(self) -> Iterator[str]:
        """Yields why the gateways of the place could not continue the flows that begin while they are evacuated."""
        for owner, inside in self._list_substitutes():
            yield from owner.list_path_faults(inside)

    def _list_substitutes(self) -> Iterator[tuple[Member, list[Member]]]:
        """Yields each balancer that gets the new flows of a service during an evacuation, with the balancers of that
        service in the place. It is in the same datacenter, if that has another balancer."""
        datacenters = {item.status.datacenter for item in self.inside}
        for facts in self.services:
            outside = [item for item in facts.members if item.status.state.is_ready and not self.contains(item)]
            for owner in [item for item in outside if item.status.datacenter in datacenters] or outside:
                yield owner, list(filter(self.contains, facts.members))

    @property
    def are_others_evacuated(self) -> bool:
        """Whether all balancers outside the place are evacuated, so that none would attract its traffic."""
        others = [item for _, item in self.reporting if not self.contains(item)]
        return bool(others) and all(item.evacuations for item in others)

    @property
    def successor_fault(self) -> str:
        """Why a balancer outside the place may not attract its traffic, or ""."""
        if self.are_others_evacuated:
            return "all other balancers are evacuated"
        faults = BalancerState.DEGRADED, BalancerState.WITHDRAWN, BalancerState.FAILED
        others = (item for _, item in self.reporting if not self.contains(item))
        return next((item.describe_state() for item in others if item.status.state in faults), "")

    @property
    def is_standby(self) -> bool:
        """Whether no balancer of the place attracts traffic."""
        idle = (BalancerState.STANDBY, BalancerState.WITHDRAWN, BalancerState.FAILED, BalancerState.EVACUATED)
        return all(item.status.state in idle for item in self.inside)
