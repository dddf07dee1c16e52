"""The steps of one move. Takes the time as an argument, and returns the records that its node must write.

**The stored state of a place changes only after its traffic has confirmed the change.** Until then the balancers follow
the move itself, which ends with its renewals (follower.py). A node that dies or is cut off thus undoes its move."""

import math
from collections.abc import Generator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from rocinante.backends.evacuation.fleet import Fleet
from rocinante.backends.evacuation.measurements import ROUNDS, Measurements, sum_place
from rocinante.backends.evacuation.messages import explain_obstacle, explain_remainder, join_names
from rocinante.backends.evacuation.records import LEASE_S, MoveRecord, RecordRole, encode_move_record
from rocinante.backends.evacuation.traffic import Obstacle
from rocinante.backends.failover import ServiceFacts
from rocinante.errors import FailedPrecondition, NotFound, Reason
from rocinante.flows import FlowRecord
from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, MoveRequest, TrafficMove

STEP_S: Final = 0.1
_RENEWAL_S: Final = 1.0
_PREPARATION_S: Final = 10.0
"""Time that the balancers get to share their flows, become ready, and see traffic."""
_MOVE_S: Final = 20.0
"""Time that the traffic gets to move while it keeps working. keepalived needs about 10 s for a director."""
_RETURN_S: Final = _MOVE_S + 5.0
"""A return without traffic is watched for `_MOVE_S`. A short pause at that moment gets this time to pass."""
_RECOVERY_S: Final = 30.0
"""Time that the traffic gets to resume after a failed move. If keepalived takes its 10 s to give a director the
addresses back, TCP's next retransmission comes about 26 s after the failure."""

type _Steps[T] = Generator[None, None, T]
"""Continues with each step."""


class _Result(NamedTuple):
    outcome: MoveOutcome
    message: str
    has_succeeded: bool = False
    has_interrupted: bool = False
    services: Sequence[str] = ()
    """Those whose traffic has confirmed or refuted the move."""

    def complete(self, move: TrafficMove) -> TrafficMove:
        fields = {name: getattr(self, name) for name in ("outcome", "message", "has_succeeded", "has_interrupted")}
        return replace(move, phase=MovePhase.FINISHED, **fields)


def _report_unverified(cause: str, *, has_succeeded: bool) -> _Result:
    return _Result(MoveOutcome.NOT_VERIFIED, f"not verified: {cause}", has_succeeded)


class MoveRun:
    """The constructor raises NotFound for an unknown place, and FailedPrecondition if the move cannot begin."""

    def __init__(self, request: MoveRequest, services: Sequence[ServiceFacts], now_s: float, now_ms: int) -> None:
        self._fleet = fleet = Fleet(services, request.move.place, now_ms)
        _check_request(request.move, fleet)
        self._request = request
        self.move = replace(request.move, place=fleet.place, started_ms=now_ms, updated_ms=now_ms)
        self._measured = Measurements(fleet)
        self._may_force = request.force and self.move.action is MoveAction.EVACUATE
        """Whether an evacuation that harms no traffic stands without a verification."""
        self._decided: dict[tuple[str, RecordRole], MoveRecord] = {}
        self._now_s = self._phase_s = self._round_s = now_s
        self._now_ms = now_ms
        self._written: tuple[object, float] = None, -math.inf
        self._steps = self._run()
        self.has_ended = False

    def step(self, services: Sequence[ServiceFacts], now_s: float, now_ms: int) -> list[FlowRecord]:
        """Call it every `STEP_S` until `has_ended`. Each result repeats the earlier ones, so a write may fail."""
        if now_s - self._now_s >= LEASE_S:  # the balancers may follow another move by now
            self.has_ended = True
            return []
        self._fleet = Fleet(services, self.move.place, now_ms)
        self._now_s, self._now_ms = now_s, now_ms
        if self._measured.collect(self._fleet, self.move):
            self._round_s = now_s
        next(self._steps, None)
        samplings = dict(self._measured.samplings)
        if self.has_ended or ((self.move, samplings) == self._written[0] and now_s - self._written[1] < _RENEWAL_S):
            return []
        self._written = (self.move, samplings), now_s
        move = replace(self.move, updated_ms=now_ms)
        progress = ((name, MoveRecord(RecordRole.PROGRESS, move, size)) for name, size in samplings.items())
        decided = ((name, record) for (name, _), record in self._decided.items())
        return [encode_move_record(name, record) for name, record in (*decided, *progress)]

    def _run(self) -> _Steps[None]:
        action, is_evacuated = self.move.action, self._fleet.evacuation is not None
        if is_evacuated == (action is not MoveAction.RETURN):
            if is_evacuated:  # the owner, the reason and the services may be new
                self._store_state(action)
            text = f"{self.move.place} is {'already' if is_evacuated else 'not'} evacuated"
            result = _Result(MoveOutcome.UNCHANGED, text, has_succeeded=True)
        elif action is MoveAction.RETURN:
            result = yield from self._return()
        else:
            result = yield from self._evacuate()
            if action is MoveAction.DRILL and result.has_succeeded:
                back = yield from self._move_back()
                outcome = MoveOutcome.MOVED if back.has_succeeded else back.outcome
                result = back._replace(outcome=outcome, message=f"{result.message}\n{back.message}")
        self.move = result.complete(self.move)
        self._phase_s = self._now_s
        while self._elapsed_s < LEASE_S and not self._fleet.has_result(self.move):
            yield
        self.has_ended = True

    def _evacuate(self) -> _Steps[_Result]:
        place, is_drill = self.move.place, self.move.action is MoveAction.DRILL
        if refusal := (yield from self._prepare()):
            return refusal
        if self._measured.list_moving():
            result = yield from self._withdraw()
        elif self._carries_nothing():
            result = _report_unverified(f"{place} carries no traffic", has_succeeded=not is_drill)
        else:
            result = _report_unverified(f"no connection through {place} is active", has_succeeded=self._may_force)
        if not result.has_succeeded:
            result = yield from self._undo(result, f"{place} is not evacuated")
        verification = MoveRecord(RecordRole.VERIFICATION, replace(result.complete(self.move), updated_ms=self._now_ms))
        self._decided |= {(name, verification.role): verification for name in result.services}
        if not result.has_succeeded:
            return result
        self._store_state(MoveAction.EVACUATE)
        if is_drill:
            return result
        state = self._fleet.describe_empty() if result.outcome is MoveOutcome.MOVED else f"{place} is evacuated"
        return (yield from self._confirm(result, state))

    def _return(self) -> _Steps[_Result]:
        if other := self._fleet.other_evacuation:
            self._store_state(MoveAction.RETURN)
            return _report_unverified(f"{other.place} is still evacuated", has_succeeded=True)
        return (yield from self._prepare()) or (yield from self._move_back())

    def _prepare(self) -> _Steps[_Result | None]:
        """Measures the baseline, and waits until the move is safe. Returns the refusal, if there is one."""
        measured, is_return = self._measured, self.move.action is MoveAction.RETURN
        self._begin(MovePhase.PREPARING, "measuring the traffic")
        while True:
            yield
            measured.baseline = measured.rounds
            is_over = self._elapsed_s >= _PREPARATION_S
            if len(measured.rounds) < ROUNDS - 1 and not is_over:
                continue
            problem = "" if self._request.force else self._fleet.explain_risk(self.move.action)
            if not problem and (not measured.rounds or self._now_s - self._round_s >= LEASE_S):
                problem = (
                    f"{join_names(measured.list_silent(self._fleet, self.move))} did not take part. Another move may "
                    "be running, or the agent is stopped or cut off"
                )
            if not problem and (is_over or is_return or measured.list_moving() or self._carries_nothing()):
                return None
            if is_over:
                return _Result(MoveOutcome.REFUSED, f"refused: {problem}")

    def _carries_nothing(self) -> bool:
        """Returns whether the clients are known to go elsewhere. Without any, the place may be the one to get them."""
        has_none = self._measured.had_clients and all(item.status.connections == 0 for item in self._fleet.inside)
        return sum_place(self._measured.baseline).is_quiet and (has_none or self._fleet.is_standby)

    def _withdraw(self) -> _Steps[_Result]:
        measured = self._measured
        self._begin(MovePhase.WITHDRAWING, f"moving the traffic away from {self.move.place}")
        moving, moved_s = measured.list_moving(), math.inf
        unverified = set(moving)
        while True:
            yield
            if failure := self._find_failure():
                return failure
            if not (rounds := measured.rounds):
                continue
            remainder, is_over = sum_place(rounds[-1:]), self._elapsed_s >= _MOVE_S
            moved_s = min(moved_s, self._elapsed_s) if remainder.is_quiet else math.inf
            if len(rounds) == ROUNDS and sum_place(rounds).is_quiet and not measured.find_failures(rounds):
                unverified -= {name for name, item in measured.compare(rounds).items() if item.is_conclusive}
                if not unverified:
                    return self._report_success(f"moved to {measured.name_carriers()} after {moved_s:.1f} s", moving)
            if is_over and sum_place(rounds).is_quiet:
                cause = f"the connections of {join_names(sorted(unverified or moving))} were too rarely active"
                return _report_unverified(cause, has_succeeded=self._may_force)
            if is_over and not remainder.is_quiet:
                cause = self._explain_remainder()
                if self._may_force:
                    return _report_unverified(cause, has_succeeded=True)
                return _Result(MoveOutcome.UNDONE, f"undone after {self._elapsed_s:.0f} s: {cause}", services=moving)

    def _explain_remainder(self) -> str:
        """A successor may have found its own fault by now, and have given the traffic back."""
        measured = self._measured
        return explain_remainder(
            measured.name_remaining(), sum_place(measured.rounds[-1:]), self._fleet.successor_fault
        )

    def _move_back(self) -> _Steps[_Result]:
        place = self.move.place
        self._measured.baseline, self._measured.is_returning = self._measured.rounds, True
        self._begin(MovePhase.RETURNING, f"moving the traffic back to {place}")
        while (result := self._find_failure() or self._find_completed_return()) is None:
            yield
        if not result.has_succeeded:
            return (yield from self._undo(result, f"{place} stays evacuated"))
        self._store_state(MoveAction.RETURN)
        return (yield from self._confirm(result, f"{place} is in service"))

    def _find_completed_return(self) -> _Result | None:
        """A place need not get traffic, so its return stands unless the traffic suffers."""
        measured, rounds = self._measured, self._measured.rounds
        if len(rounds) < ROUNDS or measured.find_failures(rounds) or measured.find_failures(rounds[-1:]):
            return None
        verified = [name for name, item in measured.compare(rounds).items() if item.is_conclusive]
        if verified and all(sum_place([item]).progress for item in rounds):
            return self._report_success(f"returned to {measured.name_carriers()}", verified)
        if self._elapsed_s >= _MOVE_S or not measured.list_moving():
            return _report_unverified(f"no traffic was seen at {self.move.place}", has_succeeded=True)
        return None

    def _find_failure(self) -> _Result | None:
        """A pause while the routes converge is no failure, unless it lasts for all rounds."""
        measured, undone = self._measured, f"undone after {self._elapsed_s:.0f} s"
        if self._now_s - self._round_s >= LEASE_S:
            silent = join_names(measured.list_silent(self._fleet, self.move))
            return _Result(MoveOutcome.UNDONE, f"{undone}: {silent} stopped reporting")
        if len(measured.rounds) < ROUNDS:
            return None
        *earlier, latest = (measured.find_failures([item]) for item in measured.rounds)
        failures = {name: item for name, item in latest.items() if all(name in others for others in earlier)}
        if self._elapsed_s >= (_RETURN_S if measured.is_returning else _MOVE_S):
            failures = measured.find_failures(measured.rounds) | latest
        # The pause between TCP's retransmissions soon exceeds one window, which would hide how far they get.
        recent = measured.find_failures(measured.rounds[1:])
        failures = {name: recent.get(name, item) for name, item in failures.items()}
        if not (obstacle := next((item.obstacle for item in failures.values()), None)):
            return None
        counts = f"{measured.format_counts(failures)} of {join_names(failures)} got a response"
        message = f"{undone}: {counts}. {explain_obstacle(obstacle, measured.name_carriers())}"
        if obstacle is Obstacle.NEW_CONNECTIONS and self.move.phase is MovePhase.WITHDRAWING:
            # If only one direction has moved, the first response of a new connection can arrive before its entry.
            is_half_moved = sum_place(measured.rounds[-1:]).active
            message = f"{undone}: {self._explain_remainder()}" if is_half_moved else message
        return _Result(MoveOutcome.UNDONE, message, has_interrupted=True, services=list(failures))

    def _report_success(self, beginning: str, verified: Sequence[str]) -> _Result:
        measured = self._measured
        comparisons = measured.compare(measured.rounds)
        message = f"{beginning}: {measured.format_counts({name: comparisons[name] for name in verified})} continue"
        if measured.has_new_connections(verified):
            message += ", and new ones work"
        if idle := comparisons.keys() - verified:
            message += f" (not verified without traffic: {join_names(sorted(idle))})"
        return _Result(MoveOutcome.MOVED, message, has_succeeded=True, services=verified)

    def _undo(self, result: _Result, state: str) -> _Steps[_Result]:
        """Traffic that ends by itself looks like a fault. It refutes the move only if it resumes on the old path."""
        self._begin(MovePhase.SETTLING, result.message)
        while result.has_interrupted:
            yield
            if (rounds := self._measured.rounds[-1:]) and not self._measured.find_failures(rounds):
                state += ", and the connections continue"
                break
            if self._elapsed_s >= _RECOVERY_S:
                state += (
                    ", but not all connections have resumed. If the clients have become idle by themselves, repeat the "
                    "command"
                )
                result = result._replace(services=())
                break
        return result._replace(message=f"{result.message}\n{state}")

    def _confirm(self, result: _Result, state: str) -> _Steps[_Result]:
        """Waits until the balancers have the stored state, which unlike the move outlasts a lost link."""
        self._begin(MovePhase.SETTLING, result.message)
        while missing := self._measured.list_unconfirmed(self._fleet, self.move):
            if self._elapsed_s >= LEASE_S:
                warning = f"{join_names(missing)} has not confirmed the change: check `rocinante failover status`"
                return _Result(MoveOutcome.NOT_VERIFIED, f"{result.message}\n{warning}")
            yield
        return result._replace(message=f"{result.message}\n{state}")

    def _begin(self, phase: MovePhase, message: str) -> None:
        self.move = replace(self.move, phase=phase, message=message)
        self._phase_s = self._round_s = self._now_s
        self._measured.rounds = ()

    @property
    def _elapsed_s(self) -> float:
        return self._now_s - self._phase_s

    def _store_state(self, action: MoveAction) -> None:
        move = replace(self.move, action=action, message=self._request.reason, updated_ms=self._now_ms)
        record = MoveRecord(RecordRole.STATE, move)
        self._decided |= {(name, record.role): record for name in self._measured.samplings}


def _check_request(move: TrafficMove, fleet: Fleet) -> None:
    if not fleet.services:
        raise NotFound(f"no gateway or director with services is in {move.place!r}: check `rocinante failover status`")
    for recent in fleet.list_moves():
        if recent.phase is not MovePhase.FINISHED:
            message = f"a move of {recent.place} is running ({recent.action}): wait until it has finished"
            raise FailedPrecondition(message, reason=Reason.MOVE_IN_PROGRESS)
    if (stored := fleet.evacuation) and move.owner and stored.owner != move.owner:
        holder = f"the owner {stored.owner}" if stored.owner else "no owner"
        raise FailedPrecondition(
            f"{stored.place} is evacuated with {holder}{stored.message and f' ({stored.message})'}, so {move.owner} "
            "may not change that: wait until it has returned, or override the state with a request that has no owner",
            reason=Reason.EVACUATION_HAS_OTHER_OWNER,
        )
    other = fleet.other_evacuation
    if move.action is MoveAction.DRILL and (evacuated := stored or other):
        raise FailedPrecondition(f"{evacuated.place} is evacuated: return it before a drill")
    if move.action is MoveAction.RETURN and other and not stored:
        raise FailedPrecondition(f"{move.place} is evacuated as {other.place}: return {other.place} instead")
