"""Table-driven tests of the retry loop: given the result of each attempt, what does the caller get?"""

import random
from dataclasses import dataclass, field
from typing import Any

import pytest

from rocinante.client.endpoints import EndpointSelector
from rocinante.client.retry import (
    AttemptFailed,
    AttemptParams,
    ClientCallContext,
    Deadline,
    RetryAction,
    RetryingCall,
    check_timeout,
)
from rocinante.client.session import SessionTracker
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

DOWN = AttemptFailed(Unavailable("connection refused"), RetryAction.TRY_OTHER_NODE, node_down=True)
NO_LEADER = AttemptFailed(Unavailable("no leader"), RetryAction.TRY_OTHER_NODE)
STARTING = AttemptFailed(Unavailable("the node is starting", reason="NOT_READY"), RetryAction.TRY_OTHER_NODE)
LOST = AttemptFailed(
    Unavailable("the connection was closed"), RetryAction.TRY_OTHER_NODE, outcome_unknown=True, node_down=True
)
TIMED_OUT = AttemptFailed(
    OutcomeUnknown("timed out waiting for a response"), RetryAction.TRY_OTHER_NODE, outcome_unknown=True, node_down=True
)
BUSY = AttemptFailed(ResourceExhausted("the ingress buffer is full"), RetryAction.BACK_OFF)
EXPIRED = AttemptFailed(SessionExpired("the session is not known"), RetryAction.REOPEN_SESSION)
INVALID = AttemptFailed(InvalidArgument("key", "is empty"), RetryAction.STOP)
UNAUTHENTICATED = AttemptFailed(Unauthenticated("no access token"), RetryAction.TRY_EACH_NODE_ONCE, node_down=True)
DENIED = AttemptFailed(PermissionDenied("missing permission: write keys"), RetryAction.STOP)
CLOSED = AttemptFailed(Unavailable("this client is closed"), RetryAction.STOP)
NOT_FOUND = AttemptFailed(NotFound("no such flow"), RetryAction.STOP)


@dataclass
class ScriptedTransport:
    """A fake transport that replays a script, repeating its last step indefinitely, and a fake clock that advances with
    each attempt."""

    script: list[AttemptFailed | str]
    latency_s: float = 0.001
    clock_s: float = 0.0
    attempts: list[AttemptParams] = field(default_factory=list)
    opened: int = 0

    def __post_init__(self) -> None:
        rng = random.Random(1)
        self.router = EndpointSelector(["a:1", "b:1", "c:1"], discover=False, clock=self.now, rng=rng)
        self.caller = ClientCallContext(self.router, timeout_s=10, try_timeout_s=2, clock=self.now, rng=rng)
        self.caller._closed.wait = self._pause  # type: ignore[method-assign,assignment]
        self.sessions = SessionTracker(self._open)

    def now(self) -> float:
        return self.clock_s

    def _pause(self, seconds: float | None = None) -> bool:
        self.clock_s += seconds or 0
        return False

    def _open(self, _deadline: Deadline) -> int:
        self.opened += 1
        return self.opened

    def send(self, attempt: AttemptParams) -> str:
        self.attempts.append(attempt)
        step = self.script[min(len(self.attempts), len(self.script)) - 1]
        if attempt.timeout_s < self.latency_s:
            step = TIMED_OUT
        self.clock_s += attempt.timeout_s if step is TIMED_OUT else self.latency_s
        if isinstance(step, AttemptFailed):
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
        return RetryingCall(self.caller, self.caller.deadline(), **options).run(self.send)


@pytest.mark.parametrize(
    ("kind", "script", "outcome", "attempt_count"),
    [
        # a node is down or cannot serve the request: try another one
        ("write", ["ok"], "ok", 1),
        ("write", [DOWN, "ok"], "ok", 2),
        ("write", [NO_LEADER, NO_LEADER, NO_LEADER, "ok"], "ok", 4),
        ("read", [DOWN, LOST, TIMED_OUT, "ok"], "ok", 4),
        # lost response: writes with a request ID and reads are retried, other changes are not
        ("write", [LOST, "ok"], "ok", 2),
        ("write", [TIMED_OUT, TIMED_OUT, "ok"], "ok", 3),
        ("change", [LOST], OutcomeUnknown, 1),
        ("change", [DOWN, NO_LEADER, "ok"], "ok", 3),
        # a final error is raised regardless of earlier attempts
        ("write", [INVALID], InvalidArgument, 1),
        ("write", [LOST, INVALID], InvalidArgument, 2),
        ("read", [DOWN, NOT_FOUND], NotFound, 2),
        # a node that rejects the credentials is assumed to be misconfigured, unless all nodes do
        ("write", [UNAUTHENTICATED, "ok"], "ok", 2),
        ("write", [DOWN, UNAUTHENTICATED, "ok"], "ok", 3),
        ("write", [NO_LEADER, NO_LEADER, UNAUTHENTICATED, "ok"], "ok", 4),
        ("read", [NO_LEADER, UNAUTHENTICATED], Unauthenticated, 6),
        ("read", [DOWN, STARTING, UNAUTHENTICATED], Unauthenticated, 3),
        ("read", [UNAUTHENTICATED], Unauthenticated, 3),
        ("single-node read", [UNAUTHENTICATED], Unauthenticated, 1),
        ("write", [LOST, UNAUTHENTICATED], OutcomeUnknown, 3),
        ("read", [LOST, UNAUTHENTICATED], Unauthenticated, 3),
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
        ("write", [TIMED_OUT], OutcomeUnknown, None),
        ("read", [TIMED_OUT], Unavailable, None),
        # expired session: open a new one, unless an earlier attempt may have been applied
        ("write", [EXPIRED, "ok"], "ok", 2),
        ("write", [DOWN, EXPIRED, "ok"], "ok", 3),
        ("write", [LOST, EXPIRED], OutcomeUnknown, 2),
        ("write", [EXPIRED, LOST, EXPIRED], OutcomeUnknown, 3),
        # calls to one specific node: its failure is the result
        ("single-node read", [DOWN], Unavailable, 1),
        ("single-node read", [TIMED_OUT], Unavailable, 1),
        ("single-node action", [TIMED_OUT], OutcomeUnknown, 1),
        ("pinned node", [DOWN, NO_LEADER, TIMED_OUT, "ok"], "ok", 4),
        ("pinned node", [DOWN], Unavailable, None),
        # one attempt per node, for callers that prefer to retry later
        ("each node once", [DOWN, NO_LEADER, "ok"], "ok", 3),
        ("each node once", [TIMED_OUT], Unavailable, 3),
        ("each node once", [BUSY], ResourceExhausted, 1),
    ],
)
def test_failure_sequence_gives_expected_outcome_and_attempt_count(
    kind: str, script: list[AttemptFailed | str], outcome: str | type[RocinanteError], attempt_count: int | None
) -> None:
    transport = ScriptedTransport(script)
    if isinstance(outcome, str):
        assert transport.run(kind) == outcome
    else:
        with pytest.raises(RocinanteError) as raised:
            transport.run(kind)
        assert type(raised.value) is outcome
    if attempt_count is not None:
        assert len(transport.attempts) == attempt_count
    else:
        assert 3 <= len(transport.attempts) < 60, "must neither stop early nor retry too fast"
        assert transport.clock_s <= 10.1


def test_retry_keeps_request_id_unless_session_expired() -> None:
    transport = ScriptedTransport([LOST, DOWN, BUSY, "ok"])
    transport.run("write")
    assert {attempt.ref for attempt in transport.attempts} == {(1, 1, 1)}
    transport = ScriptedTransport([EXPIRED, "ok"])
    transport.run("write")
    assert [attempt.ref for attempt in transport.attempts] == [(1, 1, 1), (2, 1, 1)]


def test_write_rejected_as_busy_gets_new_id() -> None:
    """The cluster caches the rejection as the result of the first request ID."""
    transport = ScriptedTransport([BUSY, LOST, BUSY, "ok"])
    transport.run("write")
    assert [attempt.ref for attempt in transport.attempts] == [(1, 1, 1), (1, 2, 2), (1, 2, 2), (1, 2, 2)]


def test_all_nodes_are_tried_before_backoff() -> None:
    transport = ScriptedTransport([DOWN, DOWN, DOWN, "ok"])
    transport.run("read")
    assert sorted(attempt.endpoint for attempt in transport.attempts[:3]) == ["a:1", "b:1", "c:1"]


def test_attempt_timeouts_grow_within_deadline() -> None:
    transport = ScriptedTransport([TIMED_OUT])
    with pytest.raises(
        Unavailable, match=r"no node could serve the request within 10 s .*timed out waiting for a response"
    ):
        transport.run("read")
    assert [round(attempt.timeout_s) for attempt in transport.attempts[:2]] == [2, 4]
    assert sum(attempt.timeout_s for attempt in transport.attempts) <= 10


@pytest.mark.parametrize("kind", ["write", "read", "pinned node"])
def test_rejection_is_reported_wherever_the_last_backoff_ends(kind: str) -> None:
    for timeout_ms in range(200, 3000, 7):
        transport = ScriptedTransport([NO_LEADER], latency_s=0.02)
        transport.caller.timeout_s = timeout_ms / 1000
        with pytest.raises(Unavailable) as raised:
            transport.run(kind)
        assert "timed out" not in str(raised.value), timeout_ms


@pytest.mark.parametrize(("kind", "outcome"), [("write", OutcomeUnknown), ("read", Unavailable)])
def test_attempt_cut_short_by_deadline_does_not_hide_the_cause(kind: str, outcome: type[RocinanteError]) -> None:
    transport = ScriptedTransport([NO_LEADER], latency_s=0.4)
    transport.caller.timeout_s = 1.5
    with pytest.raises(outcome) as raised:
        transport.run(kind)
    node = transport.attempts[-1].endpoint
    assert f"{node}: timed out waiting for a response" in str(raised.value)
    assert f"before that, {node}: no leader" in str(raised.value)


def test_closed_client_raises_closed() -> None:
    transport = ScriptedTransport(["ok"])
    del transport.caller._closed.wait
    transport.caller.close()
    with pytest.raises(Closed, match="closed"):
        transport.run("read")


@pytest.mark.parametrize(("kind", "outcome"), [("write", OutcomeUnknown), ("read", Unavailable)])
def test_client_close_fails_in_flight_read_and_leaves_write_outcome_unknown(
    kind: str, outcome: type[RocinanteError]
) -> None:
    transport = ScriptedTransport([LOST])
    del transport.caller._closed.wait
    send = transport.send

    def close_then_send(attempt: AttemptParams) -> str:
        transport.caller.close()
        return send(attempt)

    transport.send = close_then_send  # type: ignore[method-assign]
    with pytest.raises(RocinanteError, match="closed") as raised:
        transport.run(kind)
    assert type(raised.value) is outcome


@pytest.mark.parametrize("timeout_s", [0, -1, float("nan"), float("inf"), 1e9])
def test_check_timeout_rejects_invalid_values(timeout_s: float) -> None:
    with pytest.raises(InvalidArgument, match="timeout_s"):
        check_timeout(timeout_s)
