"""Table-driven tests of the retry loop: given the result of each attempt, what does the caller get?"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

import pytest

from rocinante.client.bounds import CLIENT_BACKOFF_S, CLIENT_BACKOFF_S_MAX
from rocinante.client.endpoints import Router
from rocinante.client.retry import Attempts, Backoff, Caller, Deadline, Failed, Next, Try, check_timeout
from rocinante.client.session import Sessions
from rocinante.errors import (
    Closed,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    ResourceExhausted,
    RocinanteError,
    SessionExpired,
    Unauthenticated,
    Unavailable,
)

DOWN = Failed(Unavailable("connection refused"), Next.ELSEWHERE, node_down=True)
NO_LEADER = Failed(Unavailable("no leader"), Next.ELSEWHERE)
LOST = Failed(Unavailable("the connection was closed"), Next.ELSEWHERE, unknown=True, node_down=True)
LATE = Failed(OutcomeUnknown("timed out waiting for a response"), Next.ELSEWHERE, unknown=True, node_down=True)
BUSY = Failed(ResourceExhausted("the ingress buffer is full"), Next.LATER)
EXPIRED = Failed(SessionExpired("the session is not known"), Next.REOPEN)
WRONG = Failed(InvalidArgument("key", "is empty"), Next.STOP)
STRANGER = Failed(Unauthenticated("no access token"), Next.ELSEWHERE_OR_STOP, node_down=True)
DENIED = Failed(PermissionDenied("missing permission: write keys"), Next.STOP)
CLOSED = Failed(Unavailable("this client is closed"), Next.STOP)
GONE = Failed(NotFound("no such flow"), Next.STOP)


@dataclass
class World:
    """A fake transport that replays a script, repeating its last step indefinitely, and a fake clock that advances with
    each attempt."""

    script: list[Failed | str]
    clock_s: float = 0.0
    tries: list[Try] = field(default_factory=list)
    opened: int = 0

    def __post_init__(self) -> None:
        rng = random.Random(1)
        self.router = Router(["a:1", "b:1", "c:1"], discover=False, clock=self.now, rng=rng)
        self.caller = Caller(self.router, timeout_s=10, try_timeout_s=2, clock=self.now, rng=rng)
        self.caller._closed.wait = self._pause  # type: ignore[method-assign,assignment]
        self.sessions = Sessions(self._open)

    def now(self) -> float:
        return self.clock_s

    def _pause(self, seconds: float | None = None) -> bool:
        self.clock_s += seconds or 0
        return False

    def _open(self, _deadline: Deadline) -> int:
        self.opened += 1
        return self.opened

    def send(self, attempt: Try) -> str:
        self.tries.append(attempt)
        step = self.script[min(len(self.tries), len(self.script)) - 1]
        self.clock_s += attempt.timeout_s if step is LATE else 0.001
        if isinstance(step, Failed):
            raise step
        return step

    def run(self, kind: str) -> str:
        options: dict[str, Any] = {
            "write": {"sessions": self.sessions},
            "read": {},
            "change": {"is_idempotent": False},
            "single-node read": {"endpoint": "b:1", "is_once": True},
            "single-node action": {"endpoint": "b:1", "is_idempotent": False, "is_once": True},
            "each node once": {"is_once": True},
            "pinned node": {"endpoint": "b:1"},
        }[kind]
        return Attempts(self.caller, self.caller.deadline(), **options).run(self.send)


@pytest.mark.parametrize(
    ("kind", "script", "outcome", "tries"),
    [
        # a node is down or cannot serve the request: try another one
        ("write", ["ok"], "ok", 1),
        ("write", [DOWN, "ok"], "ok", 2),
        ("write", [NO_LEADER, NO_LEADER, NO_LEADER, "ok"], "ok", 4),
        ("read", [DOWN, LOST, LATE, "ok"], "ok", 4),
        # lost response: writes with a request ID and reads are retried, other changes are not
        ("write", [LOST, "ok"], "ok", 2),
        ("write", [LATE, LATE, "ok"], "ok", 3),
        ("change", [LOST], OutcomeUnknown, 1),
        ("change", [DOWN, NO_LEADER, "ok"], "ok", 3),
        # a final error is raised regardless of earlier attempts
        ("write", [WRONG], InvalidArgument, 1),
        ("write", [LOST, WRONG], InvalidArgument, 2),
        ("read", [DOWN, GONE], NotFound, 2),
        # a node that rejects the credentials is assumed to be misconfigured, unless all nodes do
        ("write", [STRANGER, "ok"], "ok", 2),
        ("write", [DOWN, STRANGER, "ok"], "ok", 3),
        ("read", [STRANGER], Unauthenticated, 3),
        ("single-node read", [STRANGER], Unauthenticated, 1),
        ("write", [LOST, STRANGER], OutcomeUnknown, 3),
        ("read", [LOST, STRANGER], Unauthenticated, 3),
        # the permission is missing or was revoked
        ("write", [DENIED], PermissionDenied, 1),
        ("write", [LOST, DENIED], OutcomeUnknown, 2),
        # closed by another thread
        ("write", [CLOSED], Unavailable, 1),
        ("write", [LOST, CLOSED], OutcomeUnknown, 2),
        ("read", [LOST, CLOSED], Unavailable, 2),
        # full buffer: back off, then retry
        ("write", [BUSY, BUSY, "ok"], "ok", 3),
        ("write", [BUSY], ResourceExhausted, None),
        # timeout: either definitely not applied, or the outcome is unknown
        ("write", [DOWN], Unavailable, None),
        ("write", [LOST, DOWN], OutcomeUnknown, None),
        ("write", [LATE], OutcomeUnknown, None),
        ("read", [LATE], Unavailable, None),
        # expired session: open a new one, unless an earlier attempt may have been applied
        ("write", [EXPIRED, "ok"], "ok", 2),
        ("write", [DOWN, EXPIRED, "ok"], "ok", 3),
        ("write", [LOST, EXPIRED], OutcomeUnknown, 2),
        ("write", [EXPIRED, LOST, EXPIRED], OutcomeUnknown, 3),
        # calls to one specific node: its failure is the result
        ("single-node read", [DOWN], Unavailable, 1),
        ("single-node read", [LATE], Unavailable, 1),
        ("single-node action", [LATE], OutcomeUnknown, 1),
        ("pinned node", [DOWN, NO_LEADER, LATE, "ok"], "ok", 4),
        ("pinned node", [DOWN], Unavailable, None),
        # one attempt per node, for callers that prefer to retry later
        ("each node once", [DOWN, NO_LEADER, "ok"], "ok", 3),
        ("each node once", [LATE], Unavailable, 3),
        ("each node once", [BUSY], ResourceExhausted, 1),
    ],
)
def test_outcomes(
    kind: str, script: list[Failed | str], outcome: str | type[RocinanteError], tries: int | None
) -> None:
    world = World(script)
    if isinstance(outcome, str):
        assert world.run(kind) == outcome
    else:
        with pytest.raises(RocinanteError) as raised:
            world.run(kind)
        assert type(raised.value) is outcome
    if tries is not None:
        assert len(world.tries) == tries
    else:
        assert 3 <= len(world.tries) < 60, "must neither stop early nor retry too fast"
        assert world.clock_s <= 10.1


def test_a_write_keeps_its_name_over_all_tries_and_gets_a_new_one_under_a_new_session() -> None:
    world = World([LOST, DOWN, BUSY, "ok"])
    world.run("write")
    assert {attempt.ref for attempt in world.tries} == {(1, 1, 1)}
    world = World([EXPIRED, "ok"])
    world.run("write")
    assert [attempt.ref for attempt in world.tries] == [(1, 1, 1), (2, 1, 1)]


def test_a_write_that_was_refused_for_want_of_room_is_another_one_the_next_time() -> None:
    """The cluster caches the rejection as the result of the first request ID."""
    world = World([BUSY, LOST, BUSY, "ok"])
    world.run("write")
    assert [attempt.ref for attempt in world.tries] == [(1, 1, 1), (1, 2, 2), (1, 2, 2), (1, 2, 2)]


def test_every_node_is_asked_before_the_first_pause() -> None:
    world = World([DOWN, DOWN, DOWN, "ok"])
    world.run("read")
    assert sorted(attempt.endpoint for attempt in world.tries[:3]) == ["a:1", "b:1", "c:1"]


def test_each_try_without_an_answer_waits_longer_and_all_stay_within_the_deadline() -> None:
    world = World([LATE])
    with pytest.raises(Unavailable, match=r"no node could serve the request within 10 s .*timed out waiting for a response"):
        world.run("read")
    assert [round(attempt.timeout_s) for attempt in world.tries[:2]] == [2, 4]
    assert sum(attempt.timeout_s for attempt in world.tries) <= 10


def test_a_closed_client_says_so() -> None:
    world = World(["ok"])
    del world.caller._closed.wait
    world.caller.close()
    with pytest.raises(Closed, match="closed"):
        world.run("read")


@pytest.mark.parametrize(("kind", "outcome"), [("write", OutcomeUnknown), ("read", Unavailable)])
def test_a_client_that_is_closed_during_a_try(kind: str, outcome: type[RocinanteError]) -> None:
    world = World([LOST])
    del world.caller._closed.wait
    send = world.send

    def closed_meanwhile(attempt: Try) -> str:
        world.caller.close()
        return send(attempt)

    world.send = closed_meanwhile  # type: ignore[method-assign]
    with pytest.raises(RocinanteError, match="closed") as raised:
        world.run(kind)
    assert type(raised.value) is outcome


def test_pauses_double_are_jittered_and_bounded() -> None:
    backoff = Backoff(random.Random(7))
    pauses = [backoff.pause_s() for _ in range(12)]
    assert CLIENT_BACKOFF_S / 2 <= pauses[0] <= CLIENT_BACKOFF_S
    assert max(pauses) <= CLIENT_BACKOFF_S_MAX
    assert min(pauses[-4:]) >= CLIENT_BACKOFF_S_MAX / 2
    assert len(set(pauses)) == len(pauses)


@pytest.mark.parametrize("timeout_s", [0, -1, float("nan"), float("inf"), 1e9])
def test_what_is_no_time_to_wait(timeout_s: float) -> None:
    with pytest.raises(InvalidArgument, match="timeout_s"):
        check_timeout(timeout_s)
