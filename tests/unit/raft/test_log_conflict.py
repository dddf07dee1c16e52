"""Tests that a follower halts and keeps its log if the leader contradicts a committed entry."""

from __future__ import annotations

from random import Random

import pytest

from rocinante.raft.core import Raft
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import Config, Entry, EntryKind, HardState, Message, MessageType, Role, SnapshotMeta

VOTERS = Config(frozenset({1, 2, 3}))
TERM = 4


def entry(index: int, term: int) -> Entry:
    return Entry(index, term, EntryKind.NORMAL, b"")


def follower() -> Raft:
    """Returns a node with a snapshot up to entry 5 and committed entries up to 8; entry 9 is not committed."""
    entries = [entry(6, 2), entry(7, 2), entry(8, 3), entry(9, 3)]
    hard_state, snapshot = HardState(3, 0, 8), SnapshotMeta(5, 2, VOTERS)
    return Raft(
        1,
        RaftOptions(),
        applied=5,
        random=Random(1),
        ready=True,
        hard_state=hard_state,
        snapshot=snapshot,
        entries=entries,
    )


def append(index: int, term: int, *terms: int) -> Message:
    entries = tuple(entry(at, each) for at, each in enumerate(terms, index + 1))
    return Message(MessageType.APPEND, 1, 2, TERM, index, term, entries)


def snapshot(index: int, term: int) -> Message:
    return Message(MessageType.SNAPSHOT, 1, 2, TERM, snapshot=SnapshotMeta(index, term, VOTERS))


@pytest.mark.parametrize(
    "message", [append(8, 4), append(7, 4), append(6, 2, 2, 4), append(2, 1, 4), append(3, 3), snapshot(7, 4)]
)
def test_follower_halts_on_conflict_with_committed_entry(message: Message) -> None:
    node = follower()
    node.step(message)
    node.set_ready()
    node.step(Message(MessageType.VOTE, 1, 3, TERM + 1, 100, TERM, force=True))
    ready = node.ready()
    assert "does not have term" in node.conflict
    assert (node.role, node.log.last_index, node.log.commit) == (Role.NOT_READY, 9, 8)
    assert (ready.messages, ready.messages_after_persist, ready.entries) == ([], [], ())


@pytest.mark.parametrize(
    "message",
    [append(8, 3, 4), append(9, 4), append(6, 2, 2, 3, 4), append(2, 1, 1, 2), snapshot(3, 1), snapshot(9, 4)],
)
def test_follower_responds_to_consistent_leader(message: Message) -> None:
    node = follower()
    node.step(message)
    assert not node.conflict
    assert [each.type for each in node.ready().messages_after_persist] == [MessageType.APPEND_RESPONSE]


@pytest.mark.parametrize(
    ("term", "start", "halts"),
    [
        (4, 9, False),
        (4, 500, False),
        (3, 8, False),
        (2, 7, False),  # a deposed leader need not have the entries that were committed after its term
        (4, 0, False),  # not a leader
        (4, 8, True),
        (4, 3, True),
        (3, 7, True),  # a second leader of term 3
        (3, 9, True),
    ],
)
def test_term_start_is_checked_against_committed_log(term: int, start: int, halts: bool) -> None:
    node = follower()
    node.check_leader(term, start)
    assert (bool(node.conflict), node.role is Role.NOT_READY) == (halts, halts)
