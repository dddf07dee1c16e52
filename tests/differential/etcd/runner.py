"""Runs a scenario against both targets, step by step, and compares the results."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import grpc

from tests.differential.etcd.blocking_calls import BlockingCalls
from tests.differential.etcd.differences import KnownDifference, find_known_difference
from tests.differential.etcd.steps import (
    BlockingCall,
    Cancel,
    Progress,
    RawPost,
    ReadEvents,
    Scenario,
    Step,
    UnaryCall,
    Watch,
)
from tests.differential.etcd.target import Target
from tests.differential.etcd.watches import WatchStreams


class StepExecutor:
    """Executes the steps of one scenario against one target."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._watches = WatchStreams(target)
        self._blocking_calls = BlockingCalls(target)

    def execute(self, step: Step) -> Any:
        result = self._dispatch(step)
        return result, self._blocking_calls.collect_results()

    def _dispatch(self, step: Step) -> Any:
        match step:
            case UnaryCall(method, request, user, by_json):
                return self._target.execute_call(method, request, user, via_json=by_json)
            case RawPost(path, body):
                return self._target.post(path, body)
            case Watch(stream, create, user):
                return self._watches.create(stream, create, user)
            case Cancel(stream, watch_id):
                return self._watches.cancel(stream, watch_id)
            case Progress(stream):
                return self._watches.progress(stream)
            case ReadEvents():
                return self._watches.read()
            case BlockingCall(method, request):
                return self._blocking_calls.start_call(method, request)
        raise TypeError(step)

    def end(self) -> None:
        self._blocking_calls.end()
        self._watches.half_close()


@dataclass(frozen=True)
class Mismatch:
    """The first step whose results differ in a way that no known difference explains."""

    step: int
    ours: Any
    theirs: Any


class TargetPair:
    """A Rocinante target and an etcd target that run the same scenarios."""

    def __init__(self, ours: Target, theirs: Target, version: tuple[int, ...]) -> None:
        self._targets = (ours, theirs)
        self._version = version
        self._pool = ThreadPoolExecutor(2, thread_name_prefix="alike")
        self._had_users = False
        self.difference_counts: dict[str, int] = {}
        """The number of occurrences of each known difference, by name."""
        self._term = ours.term()
        self._run_on_both(lambda index: self._targets[index].create_users())

    def close(self) -> None:
        self._pool.shutdown()
        for target in self._targets:
            target.close()

    def _run_on_both(self, action: Any) -> Any:
        first = self._pool.submit(action, 0)
        return action(1), first.result()

    def clear(self) -> tuple[int, int]:
        """Removes the state of the previous scenario, and returns the revisions of both targets."""
        users, self._had_users = self._had_users, False
        theirs, ours = self._run_on_both(lambda index: self._targets[index].clear(users=users))
        return ours, theirs

    def run_scenario(self, scenario: Scenario, *, verbose: bool = False) -> Mismatch | None:
        """Runs a scenario and returns the first unexplained mismatch, if any. A scenario that fails while our leader
        changes is rerun, because such elections are caused by an overloaded host."""
        while True:
            try:
                mismatch = self._run_once(scenario, verbose=verbose)
            except grpc.RpcError:
                if not self._had_election():
                    raise
                continue
            if mismatch is None or not self._had_election():
                return mismatch

    def _had_election(self) -> bool:
        """Returns whether our Raft term has changed since the last call."""
        term, self._term = self._term, self._targets[0].term()
        return self._term != term

    def _run_once(self, scenario: Scenario, *, verbose: bool) -> Mismatch | None:
        revisions = self.clear()
        revision = revisions[0] if revisions[0] == revisions[1] else max(revisions) + 2
        self._had_users = any(isinstance(step, UnaryCall) and "auth/" in step.method for step in scenario)
        self._run_on_both(lambda index: self._targets[index].start_scenario(revision, revisions[index]))
        executors = [StepExecutor(target) for target in self._targets]
        try:
            return self._compare(scenario, executors, verbose=verbose)
        finally:
            self._run_on_both(lambda index: executors[index].end())

    def _compare(self, scenario: Scenario, executors: list[StepExecutor], *, verbose: bool) -> Mismatch | None:
        for number, step in enumerate(scenario):
            theirs, ours = self._run_on_both(lambda index, step=step: executors[index].execute(step))
            if verbose:
                print(f"{number:3} {step}\n    ours   {_format_result(ours)}\n    etcd   {_format_result(theirs)}")
            if ours == theirs:
                continue
            difference: KnownDifference | None = find_known_difference(self._version, step, ours, theirs)
            if difference is None:
                return Mismatch(number, ours, theirs)
            self.difference_counts[difference.name] = self.difference_counts.get(difference.name, 0) + 1
            if difference.diverges:
                return None
        return None


def _format_result(result: Any) -> str:
    own_result, unblocked = result
    return f"{own_result}" + (f", unblocked: {unblocked}" if unblocked else "")
