"""Runs a scenario against both targets, step by step, and compares the results."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import grpc

from tests.differential.etcd.blocking_calls import Queues
from tests.differential.etcd.differences import Difference, named
from tests.differential.etcd.steps import Ask, Cancel, Life, Post, Progress, Queue, Read, Step, Watch
from tests.differential.etcd.target import Place
from tests.differential.etcd.watches import Watches


class Player:
    """Executes the steps of one scenario against one target."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._watches = Watches(place)
        self._queues = Queues(place)

    def play(self, step: Step) -> Any:
        told = self._play(step)
        return told, self._queues.answers()

    def _play(self, step: Step) -> Any:
        match step:
            case Ask(method, request, user, by_json):
                return self._place.ask(method, request, user, by_json=by_json)
            case Post(path, body):
                return self._place.post(path, body)
            case Watch(stream, create, user):
                return self._watches.create(stream, create, user)
            case Cancel(stream, watch_id):
                return self._watches.cancel(stream, watch_id)
            case Progress(stream):
                return self._watches.progress(stream)
            case Read():
                return self._watches.read()
            case Queue(method, request):
                return self._queues.join(method, request)
        raise TypeError(step)

    def end(self) -> None:
        self._queues.end()
        self._watches.end()


@dataclass(frozen=True)
class Differs:
    """The first step whose results differ in a way that no known difference explains."""

    step: int
    ours: Any
    theirs: Any


class Pair:
    """A Rocinante target and an etcd target that run the same scenarios."""

    def __init__(self, ours: Place, theirs: Place, version: tuple[int, ...]) -> None:
        self._places = (ours, theirs)
        self._version = version
        self._pool = ThreadPoolExecutor(2, thread_name_prefix="alike")
        self._had_users = False
        self.seen: dict[str, int] = {}
        """The number of occurrences of each known difference, by name."""
        self._term = ours.term()
        self._both(lambda at: self._places[at].make_users())

    def close(self) -> None:
        self._pool.shutdown()
        for place in self._places:
            place.close()

    def _both(self, act: Any) -> Any:
        first = self._pool.submit(act, 0)
        return act(1), first.result()

    def clear(self) -> tuple[int, int]:
        """Removes the state of the previous scenario, and returns the revisions of both targets."""
        users, self._had_users = self._had_users, False
        theirs, ours = self._both(lambda at: self._places[at].clear(users=users))
        return ours, theirs

    def play(self, life: Life, *, verbose: bool = False) -> Differs | None:
        """Runs a scenario and returns the first unexplained mismatch, if any. A scenario that fails while our leader
        changes is rerun, because such elections are caused by an overloaded host."""
        while True:
            try:
                found = self._play(life, verbose=verbose)
            except grpc.RpcError:
                if not self._had_election():
                    raise
                continue
            if found is None or not self._had_election():
                return found

    def _had_election(self) -> bool:
        """Returns whether our Raft term has changed since the last call."""
        term, self._term = self._term, self._places[0].term()
        return self._term != term

    def _play(self, life: Life, *, verbose: bool) -> Differs | None:
        now = self.clear()
        revision = now[0] if now[0] == now[1] else max(now) + 2
        self._had_users = any(isinstance(step, Ask) and "auth/" in step.method for step in life)
        self._both(lambda at: self._places[at].begin(revision, now[at]))
        players = [Player(place) for place in self._places]
        try:
            return self._compare(life, players, verbose=verbose)
        finally:
            self._both(lambda at: players[at].end())

    def _compare(self, life: Life, players: list[Player], *, verbose: bool) -> Differs | None:
        for number, step in enumerate(life):
            theirs, ours = self._both(lambda at, step=step: players[at].play(step))
            if verbose:
                print(f"{number:3} {step}\n    ours   {_shown(ours)}\n    etcd   {_shown(theirs)}")
            if ours == theirs:
                continue
            difference: Difference | None = named(self._version, step, ours, theirs)
            if difference is None:
                return Differs(number, ours, theirs)
            self.seen[difference.name] = self.seen.get(difference.name, 0) + 1
            if difference.changes:
                return None
        return None


def _shown(told: Any) -> str:
    answer, waited = told
    return f"{answer}" + (f", unblocked: {waited}" if waited else "")
