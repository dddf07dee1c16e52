"""The steps of one move. Takes the time as an argument, and returns the records that its node must write.

**The stored state of a place changes only after its traffic has confirmed the change.** Until then the balancers follow
the move itself, which ends with its renewals (follower.py). A node that dies or is cut off thus undoes its move."""

import math
from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from rocinante.backends.evacuation.aftermath import Aftermath
from rocinante.backends.evacuation.findings import BASELINE_S, Leg, Verdict
from rocinante.backends.evacuation.fleet import Fleet
from rocinante.backends.evacuation.measurements import Measurements
from rocinante.backends.evacuation.messages import describe_damage, describe_failure, describe_success, join_names
from rocinante.backends.evacuation.records import LEASE_S, MoveRecord, RecordRole, encode_move_record
from rocinante.backends.evacuation.request_check import check_request
from rocinante.backends.evacuation.verdict import Assessment, Conclusion
from rocinante.backends.failover import ServiceFacts
from rocinante.backends.failover_members import describe_untested
from rocinante.flows import FlowRecord
from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, MoveRequest, TrafficMove

STEP_S: Final = 0.1
_RENEWAL_S: Final = 1.0
_BASELINE_WINDOWS: Final = 4
_PREPARATION_S: Final = 12.0
"""Time that the balancers get to share their flows, become ready, and see traffic."""
_DELIVERY_S: Final = 0.7
"""Time in which a gateway normally acts on a changed record."""
_UNDO_S: Final = 3.0
"""Time in which the traffic is normally back on its old path."""
_RECOVERY_S: Final = 45.0
"""Time that the traffic gets to resume after a failed move. TCP doubles its pauses, so a retransmission can follow the
end of an outage by as much as that has lasted: up to 20 s until the verdict, and 10 s in which keepalived gives a
director the addresses back."""
_STEP_BACK_S: Final = 15.0
"""Time that the connections get to resume before a return is tried again."""

type _Steps[T] = Generator[None, None, T]
"""Continues with each step."""


class _Result(NamedTuple):
    outcome: MoveOutcome
    message: str
    has_succeeded: bool = False
    has_interrupted: bool = False
    broken_connections: int = 0

    def complete(self, move: TrafficMove) -> TrafficMove:
        return replace(move, phase=MovePhase.FINISHED, **self._asdict())

    def add_line(self, line: str) -> _Result:
        return self._replace(message=f"{self.message}\n{line}")


def _report_unverified(cause: str, *, has_succeeded: bool) -> _Result:
    return _Result(MoveOutcome.NOT_VERIFIED, f"not verified: {cause}", has_succeeded)


class MoveRun:
    """The constructor raises NotFound for an unknown place, and FailedPrecondition if the move cannot begin."""

    def __init__(self, request: MoveRequest, services: Sequence[ServiceFacts], now_s: float, now_ms: int) -> None:
        self._fleet = fleet = Fleet(services, request.move.place, now_ms)
        check_request(request.move, fleet)
        self._request = request
        self.move = replace(request.move, place=fleet.place, started_ms=now_ms, updated_ms=now_ms)
        self._measured = Measurements(fleet)
        self._held: dict[str, MovePhase] = {}
        """The services whose new connections wait at the target, with the phase that leads there."""
        self._decided: dict[tuple[str, RecordRole], MoveRecord] = {}
        self._untested: Sequence[str] = ()
        """The paths that had not passed their probes when the traffic began to move."""
        self._now_s = self._phase_s = now_s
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
        self._measured.collect(self._fleet, self.move, now_s)
        next(self._steps, None)
        progress = {
            name: MoveRecord(RecordRole.PROGRESS, self.move, service.sampling, self._held.get(name, ""))
            for name, service in self._measured.services.items()
        }
        if self.has_ended or (progress == self._written[0] and now_s - self._written[1] < _RENEWAL_S):
            return []
        self._written = progress, now_s
        move = replace(self.move, updated_ms=now_ms)
        return [
            *(encode_move_record(name, record) for (name, _), record in self._decided.items()),
            *(encode_move_record(name, record._replace(move=move)) for name, record in progress.items()),
        ]

    # --- the actions

    def _run(self) -> _Steps[None]:
        action = self.move.action
        if action is MoveAction.RETURN:
            result = yield from self._return()
        elif action is MoveAction.DRILL:
            result = yield from self._drill()
        else:
            result = yield from self._evacuate()
        if self._untested and result.outcome is MoveOutcome.NOT_VERIFIED:  # the traffic has not tested them either
            result = result.add_line(describe_untested([join_names(self._untested)]))
        self.move = result.complete(self.move)
        self._phase_s = self._now_s
        while self._elapsed_s < LEASE_S and not self._fleet.has_result(self.move):
            yield
        self.has_ended = True

    def _evacuate(self) -> _Steps[_Result]:
        place = self.move.place
        if self._fleet.evacuation:
            self._store_state(MoveAction.EVACUATE)  # the owner and the reason may be new
            return _Result(MoveOutcome.UNCHANGED, f"{place} is already evacuated", has_succeeded=True)
        result = yield from self._withdraw()
        if not result.has_succeeded:
            return result
        self._store_state(MoveAction.EVACUATE)
        state = self._fleet.describe_empty() if result.outcome is MoveOutcome.MOVED else f"{place} is evacuated"
        if absent := self._fleet.list_absent():  # the move was forced
            state = _describe_unconfirmed(absent)
        return (yield from self._confirm(result, state))

    def _drill(self) -> _Steps[_Result]:
        """A drill stores an evacuation only if its way back interrupts connections. It thus ends where it began even if
        its node dies."""
        there = yield from self._withdraw()
        if not there.has_succeeded:
            return there
        back = yield from self._move_back()
        outcome = MoveOutcome.MOVED if back.has_succeeded else back.outcome
        return back._replace(outcome=outcome, message=f"{there.message}\n{back.message}")

    def _return(self) -> _Steps[_Result]:
        fleet = self._fleet
        if not fleet.is_evacuated:
            return _Result(MoveOutcome.UNCHANGED, f"{self.move.place} is not evacuated", has_succeeded=True)
        if other := fleet.other_evacuation:
            self._store_state(MoveAction.RETURN)
            return _report_unverified(f"{other.place} is still evacuated", has_succeeded=True)
        if self._request.force:
            return (yield from self._force_return())
        return (yield from self._prepare()) or (yield from self._move_back())

    def _force_return(self) -> _Steps[_Result]:
        """Needs no other balancer, because it is the way out of a cut WAN."""
        self._store_state(MoveAction.RETURN)
        result = _report_unverified("the return was forced", has_succeeded=True)
        self._begin(MovePhase.SETTLING, result.message)
        while (missing := self._fleet.list_unreturned()) and self._elapsed_s < LEASE_S:
            yield
        return result.add_line(_describe_unconfirmed(missing) if missing else f"{self.move.place} is in service")

    # --- their legs

    def _prepare(self) -> _Steps[_Result | None]:
        """Measures the baseline, and waits until the move is safe. Returns the refusal, if there is one."""
        measured, is_return = self._measured, self.move.action is MoveAction.RETURN
        self._begin(MovePhase.PREPARING, "measuring the traffic")
        while True:
            yield from self._await_reports(_PREPARATION_S)
            is_over = self._elapsed_s >= _PREPARATION_S
            if measured.window_count < _BASELINE_WINDOWS and not is_over:
                continue
            is_futile = self.move.action is MoveAction.DRILL and self._fleet.are_others_evacuated
            problem = "" if self._request.force and not is_futile else self._fleet.explain_risk(self.move.action)
            if not problem and not any(measured.list_participants()):
                problem = "no gateway or director was reporting to this node when the move began"
            if not problem and (silent := measured.list_unreported(self._now_s - LEASE_S)):
                problem = (
                    f"{join_names(silent)} did not take part. Another move may be running, or the agent is stopped or "
                    "cut off"
                )
            if not problem and (is_over or is_return or self._assess_baseline().has_traffic or self._carries_nothing()):
                self._untested = self._fleet.list_untested_paths(self.move.action)
                return None
            if is_over:
                return _Result(MoveOutcome.REFUSED, f"refused: {problem}")

    def _carries_nothing(self) -> bool:
        """Returns whether the clients are known to go elsewhere. Without any, the place may be the one to get them."""
        participants = list(self._measured.list_participants())
        if any(item.is_inside and item.traffic_s > -math.inf for item in participants):
            return False
        has_clients = any(item.traffic_s > -math.inf for item in participants)
        has_none = has_clients and all(item.status.connections == 0 for item in self._fleet.inside)
        return has_none or self._fleet.is_standby

    @property
    def _may_force(self) -> bool:
        """Whether a withdrawal stands without a verification."""
        return self._request.force and self.move.action is not MoveAction.DRILL

    def _withdraw(self) -> _Steps[_Result]:
        place, is_drill = self.move.place, self.move.action is MoveAction.DRILL
        may_force = self._may_force
        state = f"{place} is not evacuated"
        if refusal := (yield from self._prepare()):
            return refusal
        baseline = self._assess_baseline()
        if not baseline.has_traffic and not baseline.offloaded and self._carries_nothing():
            result = _report_unverified(f"{place} carries no traffic", has_succeeded=not is_drill)
            return result.add_line(state) if is_drill else result
        if baseline.offloaded and not may_force:
            cause = describe_failure(baseline, Conclusion.OFFLOADED, "")
            return _report_unverified(cause, has_succeeded=False).add_line(state)
        if not baseline.has_traffic and not may_force:
            return _report_unverified(f"no connection through {place} is active", has_succeeded=False).add_line(state)
        forced = (Conclusion.SILENT, Conclusion.IDLE, Conclusion.OFFLOADED, Conclusion.REMAINING)
        result, assessment = yield from self._run_leg(MovePhase.WITHDRAWING, forced if may_force else ())
        return result if result.has_succeeded else (yield from self._undo(result, assessment, state))

    def _move_back(self) -> _Steps[_Result]:
        """A place need not get traffic, so its return stands unless the traffic suffers."""
        place, is_drill = self.move.place, self.move.action is MoveAction.DRILL
        accepted = Conclusion.SILENT, Conclusion.IDLE, Conclusion.OFFLOADED
        result, assessment = yield from self._run_leg(MovePhase.RETURNING, accepted)
        if is_drill and assessment.conclude() is Conclusion.STOPPED:
            # The clients may have paused by themselves, but hardly twice at just that moment.
            yield from self._step_back(assessment)
            result, assessment = yield from self._run_leg(MovePhase.RETURNING, accepted)
        has_harmed = assessment.conclude() in (Conclusion.BROKEN, Conclusion.STOPPED)
        if result.has_succeeded or (is_drill and not has_harmed):
            if not is_drill:
                self._store_state(MoveAction.RETURN)
            return (yield from self._confirm(result, f"{place} is in service"))
        if is_drill:
            self._store_state(MoveAction.EVACUATE, "the return of a drill has interrupted its connections")
        return (yield from self._undo(result, assessment, f"{place} stays evacuated"))

    def _step_back(self, failure: Assessment) -> _Steps[None]:
        """Withdraws the place again, until the connections have resumed and have given a new baseline."""
        self._begin(MovePhase.WITHDRAWING, "the connections have fallen silent: trying the return again")
        self._release(self._held)
        aftermath = Aftermath(self._measured, failure, self._now_s)
        while self._elapsed_s < _STEP_BACK_S and not aftermath.is_over:
            yield from self._await_reports()
        due_s = self._now_s + BASELINE_S
        while self._now_s < due_s:
            yield

    def _run_leg(self, phase: MovePhase, accepted: Sequence[Conclusion]) -> _Steps[tuple[_Result, Assessment]]:
        """Moves the traffic, and watches it. The leg succeeds if it is confirmed, or has an `accepted` conclusion."""
        measured, is_return = self._measured, phase is MovePhase.RETURNING
        yield from self._hold_new_connections(phase)
        self._begin(phase, f"moving the traffic {'back to' if is_return else 'away from'} {self.move.place}")
        leg = Leg(self._now_s, is_return)
        while True:
            yield from self._await_reports()
            assessment = Assessment(measured, leg)
            self._release(name for name, finding in assessment.findings.items() if finding.has_carried_on)
            if conclusion := assessment.conclude():
                result = self._judge(assessment, conclusion, is_accepted=conclusion in accepted)
                self._store_verifications(result, assessment)
                return result, assessment
            if silent := measured.list_unreported(self._now_s - LEASE_S):
                message = f"undone after {self._elapsed_s:.0f} s: {join_names(silent)} stopped reporting"
                return _Result(MoveOutcome.UNDONE, message), assessment

    def _judge(self, assessment: Assessment, conclusion: Conclusion, *, is_accepted: bool) -> _Result:
        if conclusion is Conclusion.CONFIRMED:
            if not assessment.leg.is_return and (absent := self._fleet.list_absent()):
                cause = f"{join_names(absent)} did not take part, and may still have traffic"
                return _report_unverified(cause, has_succeeded=self._may_force)
            return _Result(MoveOutcome.MOVED, describe_success(assessment), has_succeeded=True)
        cause = describe_failure(assessment, conclusion, self._fleet.successor_fault)
        if is_accepted or conclusion not in (Conclusion.BROKEN, Conclusion.REMAINING):
            return _report_unverified(cause, has_succeeded=is_accepted)
        message = f"undone after {self._elapsed_s:.0f} s: {cause}"
        return _Result(MoveOutcome.UNDONE, message, has_interrupted=conclusion is Conclusion.BROKEN)

    def _undo(self, result: _Result, assessment: Assessment, state: str) -> _Steps[_Result]:
        """Lets the balancers follow the stored state again, and counts what the move has cost."""
        self._begin(MovePhase.SETTLING, result.message)
        aftermath = Aftermath(self._measured, assessment, self._now_s)
        while self._elapsed_s < _UNDO_S:
            yield
        self._release(self._held)
        if result.outcome is MoveOutcome.UNDONE and not result.has_interrupted:  # the traffic has kept working
            return result.add_line(state)
        while self._elapsed_s < _RECOVERY_S and not aftermath.is_over:
            yield from self._await_reports(_RECOVERY_S)
        damages = aftermath.count_damage()
        broken = {
            name: damage.count_broken(is_fault=result.has_interrupted) * assessment.samplings[name]
            for name, damage in damages.items()
        }
        result = result.add_line(
            state + describe_damage(damages, has_counted_traffic_back=aftermath.has_counted_traffic_back)
        )
        self._store_verifications(result, assessment, broken)
        return result._replace(broken_connections=sum(broken.values()))

    def _confirm(self, result: _Result, state: str) -> _Steps[_Result]:
        """Waits until the balancers have the stored state, which unlike the move outlasts a lost link."""
        self._release(self._held)
        self._begin(MovePhase.SETTLING, result.message)
        while missing := self._measured.list_unconfirmed(self._fleet, self.move):
            if self._elapsed_s >= LEASE_S:
                return _Result(MoveOutcome.NOT_VERIFIED, result.message).add_line(_describe_unconfirmed(missing))
            yield
        return result.add_line(state)

    # --- new connections

    def _hold_new_connections(self, phase: MovePhase) -> _Steps[None]:
        """A connection that begins in another datacenter depends on the path between the two as much as those that
        move there, and would be lost if that is undone. The target therefore drops SYNs until that path has worked,
        which takes a moment if connections are active regularly. TCP repeats a SYN after a second."""
        if not self._fleet.is_whole_datacenter:
            return
        for name, finding in self._assess_baseline(is_return=phase is MovePhase.RETURNING).findings.items():
            if any(not connection.is_udp for connection in finding.regular):
                self._held[name] = phase
                self._measured.services[name].held_until_s = math.inf
        due_s = self._now_s + _DELIVERY_S
        while self._held and self._now_s < due_s:
            yield

    def _release(self, services: Iterable[str]) -> None:
        for name in self._held.keys() & set(services):
            del self._held[name]
            self._measured.services[name].held_until_s = self._now_s + _DELIVERY_S

    # --- the clock and the records

    def _begin(self, phase: MovePhase, message: str) -> None:
        self.move = replace(self.move, phase=phase, message=message)
        self._phase_s = self._now_s

    @property
    def _elapsed_s(self) -> float:
        return self._now_s - self._phase_s

    def _await_reports(self, phase_s_max: float = math.inf) -> _Steps[None]:
        """Waits for a new report from the slowest balancer, because an assessment visits every connection."""
        complete_s, due_s = self._measured.complete_s, self._now_s + _RENEWAL_S
        yield
        while self._measured.complete_s < complete_s + _RENEWAL_S / 2:
            if self._now_s >= due_s or self._elapsed_s >= phase_s_max:
                return
            yield

    def _assess_baseline(self, *, is_return: bool = False) -> Assessment:
        return Assessment(self._measured, Leg(self._measured.complete_s, is_return))

    def _store_state(self, action: MoveAction, reason: str = "") -> None:
        # The newest state applies, even if the previous one is from a datacenter whose clock is ahead.
        updated_ms = max(self._now_ms, self._fleet.state_updated_ms + 1)
        move = replace(self.move, action=action, message=reason or self._request.reason, updated_ms=updated_ms)
        record = MoveRecord(RecordRole.STATE, move)
        self._decided |= {(name, record.role): record for name in self._measured.services}

    def _store_verifications(
        self, result: _Result, assessment: Assessment, broken: Mapping[str, int] = frozendict()
    ) -> None:
        """Stores the result for each service whose connections have confirmed it, or have put it in doubt. A return
        shows nothing about the loss of the place, so it is stored only as a fault."""
        if result.has_interrupted:
            services = assessment.list_services(Verdict.BROKEN)
        elif assessment.leg.is_return:
            services = []
        elif result.outcome is MoveOutcome.MOVED:
            services = assessment.list_services(Verdict.CONFIRMED)
        else:  # only a verified move refutes an earlier fault
            doubted = assessment.list_services(Verdict.SILENT, Verdict.STOPPED)
            services = [name for name in doubted if name not in self._fleet.list_interrupted()]
        move = replace(result.complete(self.move), updated_ms=self._now_ms)
        move = replace(move, action=MoveAction.RETURN) if assessment.leg.is_return else move
        for name in services:
            is_verified = move.outcome is MoveOutcome.MOVED and self._measured.services[name].follows_connections
            own = replace(move, has_succeeded=is_verified, broken_connections=broken.get(name, 0))
            self._decided[name, RecordRole.VERIFICATION] = MoveRecord(RecordRole.VERIFICATION, own)


def _describe_unconfirmed(hosts: Iterable[str]) -> str:
    return f"{join_names(hosts)} has not confirmed the change: check `rocinante failover status`"
