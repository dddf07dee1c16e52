"""Tests of request IDs: sequence numbers, and the ack that lets the cluster discard cached results."""

import threading
import time

import pytest

from rocinante.client.retry import Deadline
from rocinante.client.session import SessionTracker
from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.limits import SESSION_WINDOW_MAX


class FakeSessionOpener:
    def __init__(self) -> None:
        self.opened = 0

    def __call__(self, _deadline: Deadline) -> int:
        self.opened += 1
        return self.opened * 16


def deadline_in(seconds: float = 5.0) -> Deadline:
    return Deadline(seconds, time.monotonic)


def test_ack_is_lowest_in_flight_sequence_number() -> None:
    sessions = SessionTracker(FakeSessionOpener())
    first, second, third = (sessions.begin_write(deadline_in()) for _ in range(3))
    assert [ticket.ref() for ticket in (first, second, third)] == [(16, 1, 1), (16, 2, 1), (16, 3, 1)]
    sessions.end(second)
    assert third.ref().ack == 1, "the first write is still in flight"
    sessions.end(first)
    assert third.ref().ack == 3
    sessions.end(third)
    assert sessions.begin_write(deadline_in()).ref() == (16, 4, 4)


def test_request_metadata_matches_protocol() -> None:
    ref = SessionTracker(FakeSessionOpener()).begin_write(deadline_in()).ref()
    assert ref.metadata() == (
        ("rocinante-session", "0000000000000010"),
        ("rocinante-seq", "1"),
        ("rocinante-ack", "1"),
    )


def test_expired_session_is_replaced_once() -> None:
    opener = FakeSessionOpener()
    sessions = SessionTracker(opener)
    old = [sessions.begin_write(deadline_in()) for _ in range(3)]
    for ticket in old:
        sessions.mark_expired(ticket)
        assert sessions.begin_write(deadline_in()).ref().session == 32
    assert opener.opened == 2


def test_concurrent_first_writes_open_one_session() -> None:
    opener = FakeSessionOpener()
    sessions = SessionTracker(opener)
    refs = []
    workers = [
        threading.Thread(target=lambda: refs.append(sessions.begin_write(deadline_in()).ref())) for _ in range(16)
    ]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert opener.opened == 1
    assert sorted(ref.seq for ref in refs) == list(range(1, 17))


def test_failed_session_open_is_retried() -> None:
    results = iter([Unavailable("no leader"), 7])

    def open_session(_deadline: Deadline) -> int:
        result = next(results)
        if isinstance(result, Unavailable):
            raise result
        return result

    sessions = SessionTracker(open_session)
    with pytest.raises(Unavailable):
        sessions.begin_write(deadline_in())
    assert sessions.begin_write(deadline_in()).ref().session == 7


def test_in_flight_writes_are_limited_to_window() -> None:
    sessions = SessionTracker(FakeSessionOpener())
    tickets = [sessions.begin_write(deadline_in()) for _ in range(SESSION_WINDOW_MAX)]
    with pytest.raises(ResourceExhausted, match="writes in flight"):
        sessions.begin_write(deadline_in(0.01))
    done = threading.Event()
    worker = threading.Thread(target=lambda: (sessions.begin_write(deadline_in()), done.set()))
    worker.start()
    sessions.end(tickets[5])
    assert not done.is_set(), "the window starts at the oldest write"
    sessions.end(tickets[0])
    worker.join(30)
    assert done.is_set()


def test_abandoned_write_is_fenced_once_older_writes_finish() -> None:
    """Only then does the ack of every later write make the cluster reject the abandoned one."""
    sessions = SessionTracker(lambda _deadline: 7)
    older, abandoned = sessions.begin_write(deadline_in()), sessions.begin_write(deadline_in())
    sessions.end(abandoned)
    assert not sessions.is_superseded(abandoned)
    later = sessions.begin_write(deadline_in())
    assert later.ref().ack <= abandoned.seq
    sessions.end(older)
    assert sessions.is_superseded(abandoned)
    assert later.ref().ack > abandoned.seq
    sessions.mark_expired(later)
    assert sessions.is_superseded(later), "writes of an expired session are never sent"
