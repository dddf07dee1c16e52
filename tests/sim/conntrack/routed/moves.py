"""Runs evacuations, returns and drills as the nodes do, and checks them. The README states the invariants."""

from collections import defaultdict
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final

from rocinante.agents.balancer.serving import RouteMetric
from rocinante.backends.evacuation.records import LEASE_S, MoveRecord, RecordRole, decode_move_record, names_host
from rocinante.backends.evacuation.run import STEP_S, MoveRun
from rocinante.errors import FailedPrecondition, NotFound
from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, MoveRequest, TrafficMove
from tests.sim.conntrack.kernel.packet import TCP
from tests.sim.scheduler import SimulationFailure

from .runtime import set_move_polling
from .traffic import STEADY_S, Flow
from .verdicts import check_verdict

if TYPE_CHECKING:
    from .host import RoutedGateway
    from .network import Datacenter
    from .world import World

FOLLOW_S: Final = 4.0
"""Time in which a running agent follows a stored state, or the end of its lease."""
RETURN_S: Final = 90.0
"""Time after the recovery in which an operator, who repeats a command that fails, has returned a place."""
_WATCH_S: Final = 10.0
"""Time for which the result of a move is checked after it has finished."""
_PASSING_S: Final = 5.0
"""Time for which steady traffic cannot pass a gateway without showing in one of three rounds."""
_POLLING_S: Final = 0.5
_STEP_S: Final = 2 * STEP_S
"""The index of a `StatusCluster` changes no more often."""
_PROVISIONAL: Final = MovePhase.WITHDRAWING, MovePhase.RETURNING


@dataclass(eq=False)
class Move:
    """A request that a node has accepted."""

    run: MoveRun
    datacenter: Datacenter
    is_forced: bool
    outlasts_cluster: bool
    """Whether its node keeps running while its cluster is down, as after the loss of the majority."""
    started_at: float
    working: list[Flow]
    """The flows that it must not harm."""
    steady: list[Flow]
    """Those of them that are active all the time."""
    ended_at: float = inf
    legs_at: list[float] = field(default_factory=list)
    """The times at which it began to withdraw or return."""
    stored: set[bool] = field(default_factory=set)
    """The states that it has stored. True is an evacuation."""

    def __str__(self) -> str:
        return f"{self.result.id} ({self.result.action} {self.result.place}{' --force' * self.is_forced})"

    @property
    def result(self) -> TrafficMove:
        return self.run.move


@dataclass
class _Expectation:
    """Whether a gateway must be evacuated."""

    states: set[bool] = field(default_factory=lambda: {False})
    """The stored states that it may have received last."""
    stored: bool = False
    stored_at: float = 0.0
    """The state in its cluster, and the time since which it could receive that."""
    renewed_ms: int = 0
    leased_until: float = -inf
    """The last renewal that has reached it in time, and the time until which it may therefore follow that move."""


class Moves:
    def __init__(self, world: World) -> None:
        self._world = world
        self._scheduler = world.scheduler
        self._moves: list[Move] = []
        self._states: dict[str, MoveRecord] = {}
        """The last one that any node has stored for each place."""
        self._expected: dict[RoutedGateway, _Expectation] = defaultdict(_Expectation)

    @property
    def is_running(self) -> bool:
        return any(move.ended_at == inf for move in self._moves)

    def list_evacuated(self) -> list[str]:
        return sorted(place for place, record in self._states.items() if record.is_evacuation)

    def begin(
        self,
        datacenter: Datacenter,
        action: MoveAction,
        place: str,
        *,
        force: bool = False,
        outlasts_cluster: bool = False,
    ) -> Move | None:
        """Returns None if the request fails."""
        cluster, now = datacenter.status, self._scheduler.now
        if not cluster.up:
            return None
        request = MoveRequest(TrafficMove(f"move{len(self._moves) + 1}", action, place), force=force)
        try:
            run = MoveRun(request, cluster.read_facts(), now, cluster.now_ms())
        except (FailedPrecondition, NotFound) as error:
            self._scheduler.count("moves rejected")
            self._scheduler.record_trace(f"{datacenter} rejects {action} {place}: {error.message}")
            return None
        working = self._world.failover.list_working()
        steady = [flow for flow in working if flow.interval_s == STEADY_S]
        move = Move(run, datacenter, force, outlasts_cluster, now, working, steady)
        self._moves.append(move)
        self._scheduler.record_trace(f"{datacenter} begins {move}")
        set_move_polling(min(_POLLING_S, self._world.plan.polling_s))
        self._step(move)
        return move

    def complete(self, datacenter: Datacenter, action: MoveAction, place: str, *, force: bool = False) -> Move | None:
        move = self.begin(datacenter, action, place, force=force)
        while move and move.ended_at == inf:
            self._world.run_for(1.0)
        return move

    def _step(self, move: Move) -> None:
        cluster, now, before = move.datacenter.status, self._scheduler.now, move.result
        if not (cluster.up or (move.outlasts_cluster and self._world.has_power(move.datacenter))):
            self._end(move, "moves that died", "its node has died")
            return
        records = move.run.step(cluster.read_facts(), now, cluster.now_ms())
        if move.result.phase is not before.phase:
            self._scheduler.record_trace(f"{move} is {move.result.phase}: {move.result.message!r}")
            move.legs_at += [now] * (move.result.phase in _PROVISIONAL)
            if before.phase is MovePhase.WITHDRAWING and move.result.message.startswith("moved"):
                self._check_quiet(move)
        if records and cluster.up:
            cluster.put_records(records)
            for record in (decode_move_record(item.application_data) for item in records):
                if record and record.role is RecordRole.STATE:
                    self._note_state(move, record)
        if move.run.has_ended:
            self._end(move, f"{move.result.action}: {move.result.outcome}", move.result.outcome)
        else:
            self._scheduler.schedule(_STEP_S, None, "move", lambda: self._step(move))

    def _end(self, move: Move, label: str, text: str) -> None:
        move.ended_at = self._scheduler.now
        self._scheduler.count(label)
        self._scheduler.count("moves that interrupted the traffic", move.result.has_interrupted)
        self._scheduler.record_trace(f"{move} has ended: {text}")
        self._check_result(move)
        if not self.is_running:
            set_move_polling(self._world.plan.polling_s)

    def _list_hosts(self, place: str) -> list[RoutedGateway]:
        return [item for item in self._world.gateways if names_host(place, item.name, item.datacenter.name)]

    # --- the results

    def _note_state(self, move: Move, record: MoveRecord) -> None:
        was_evacuated = record.name in self.list_evacuated()
        move.stored.add(record.is_evacuation)
        self._states[record.name] = record
        evacuated = {gateway for place in self.list_evacuated() for gateway in self._list_hosts(place)}
        if record.is_evacuation and not (move.is_forced or was_evacuated) and evacuated >= set(self._world.gateways):
            raise SimulationFailure(f"evacuation: {move} leaves no gateway in service")

    def _check_quiet(self, move: Move) -> None:
        now = self._scheduler.now
        for gateway in self._list_hosts(move.result.place):
            if gateway.kernel.busy_since <= now - _PASSING_S and gateway.kernel.packet_at >= now - 1.0:
                raise SimulationFailure(f"evacuation: {move} is verified, but the packets still pass {gateway}")

    def _check_result(self, move: Move) -> None:
        world, result = self._world, move.result
        has_failed = result.outcome in (MoveOutcome.UNDONE, MoveOutcome.REFUSED)
        if move.stored and (result.has_succeeded if result.action is MoveAction.DRILL else has_failed):
            raise SimulationFailure(f"evacuation: {move} is {result.outcome}, but has changed the stored state")
        others = (item for item in self._moves if item is not move and item.ended_at > move.started_at - LEASE_S)
        if world.changed_at > move.started_at or any(item.result.outcome is not MoveOutcome.REFUSED for item in others):
            return
        check_verdict(world, move)
        flows = [flow for flow in move.working if not (flow.is_closed_by_client or world.invariants.is_cut(flow))]
        if has_failed:
            self._scheduler.count("failed moves checked")
            for flow in flows:
                if flow.protocol == TCP and not flow.is_open and flow.rejected_at == inf:
                    raise SimulationFailure(f"evacuation: {move} is {result.outcome}, but has ended {flow}")
        elif result.outcome is MoveOutcome.MOVED and result.action is MoveAction.EVACUATE:
            self._scheduler.count("evacuations checked")
            if move.is_forced or world.has_filter:  # only a flow's own packets can then show that it is harmed
                flows = [flow for flow in flows if flow in move.steady and flow.protocol == TCP]
            flows = [flow for flow in flows if flow.protocol == TCP or flow.answered_at > move.started_at]
            if problem := world.failover.find_harm(self._list_hosts(result.place), flows):
                raise SimulationFailure(f"evacuation: {move} has moved, but without those hosts {problem}")

    # --- the states of the gateways

    def note_states(self) -> None:
        """Call it before and after a change of the faults."""
        now = self._scheduler.now
        for gateway in self._world.gateways if self._moves else ():
            expected, cluster, agent = self._expected[gateway], gateway.datacenter.status, gateway.agent
            records = [item for item in cluster.list_move_records() if gateway in self._list_hosts(item.move.place)]
            stored = any(item.is_evacuation for item in records)
            if stored != expected.stored or not (agent.is_running and gateway.reaches_cluster):
                expected.stored, expected.stored_at = stored, now
            if agent.exists and gateway.reaches_cluster:
                expected.states = {stored} if expected.stored_at <= now - FOLLOW_S else {stored, *expected.states}
                for move in (item.move for item in records if item.is_progress and item.move.phase in _PROVISIONAL):
                    if expected.renewed_ms < move.updated_ms >= cluster.now_ms() - 1000 * (LEASE_S + 2):
                        expected.renewed_ms, expected.leased_until = move.updated_ms, now + LEASE_S + FOLLOW_S
            if now <= expected.leased_until and not agent.is_running:  # its routes stay as they are
                expected.leased_until = inf
            elif expected.leased_until == inf and agent.is_running:
                expected.leased_until = now + LEASE_S + FOLLOW_S

    def check_periodically(self) -> None:
        now = self._scheduler.now
        self.note_states()
        for move in self._moves:
            if now - _WATCH_S <= move.ended_at <= now:
                self._check_result(move)
        for gateway in self._world.gateways:
            expected = self._expected[gateway]
            if now <= expected.leased_until:
                continue
            self._scheduler.count("evacuated gateways checked", expected.states == {True})
            if expected.states == {True} and any(metric < RouteMetric.LAST_RESORT for _, metric in gateway.routes):
                raise SimulationFailure(f"evacuation: {gateway} is evacuated, but announces {sorted(gateway.routes)}")
            if expected.states == {False} and gateway.agent.is_running and gateway.agent.is_evacuated:
                raise SimulationFailure(f"evacuation: {gateway} is still evacuated, without a move or a stored state")

    def return_all(self) -> None:
        """Call it after the recovery. Each command goes to the next datacenter."""
        world = self._world
        while self.is_running:
            world.run_for(1.0)
        for place in self.list_evacuated():
            deadline, move = self._scheduler.now + RETURN_S, None
            while place in self.list_evacuated():
                if self._scheduler.now > deadline:
                    raise SimulationFailure(f"evacuation: {place} cannot be returned: {move and move.result.message}")
                world.failover.forget_retired()
                world.run_for(2.0)
                move = self.complete(self._scheduler.random.choice(world.datacenters), MoveAction.RETURN, place)
        world.run_for(FOLLOW_S + 2.0)
        for gateway in world.gateways:
            if gateway.agent.is_evacuated:
                raise SimulationFailure(f"evacuation: all places have returned, but {gateway} is still evacuated")
