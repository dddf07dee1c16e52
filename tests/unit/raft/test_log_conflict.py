"""Tests that a follower halts and keeps its log if the leader contradicts a committed entry."""

from random import Random

import pytest

from rocinante.raft.core import Raft
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import (
    EntryKind,
    HardState,
    MembershipConfig,
    Message,
    MessageType,
    RaftEntry,
    RaftRole,
    SnapshotMeta,
)

VOTERS = MembershipConfig(frozenset({1, 2, 3}))
TERM = 4


def make_entry(index: int, term: int) -> RaftEntry:
    return RaftEntry(index, term, EntryKind.NORMAL, b"")


def make_follower() -> Raft:
    """Returns a node with a snapshot up to entry 5 and committed entries up to 8; entry 9 is not committed."""
    entries = [make_entry(6, 2), make_entry(7, 2), make_entry(8, 3), make_entry(9, 3)]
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


def append_message(index: int, term: int, *terms: int) -> Message:
    entries = tuple(make_entry(entry_index, entry_term) for entry_index, entry_term in enumerate(terms, index + 1))
    return Message(MessageType.APPEND, 1, 2, TERM, index, term, entries)


def snapshot_message(index: int, term: int) -> Message:
    return Message(MessageType.SNAPSHOT, 1, 2, TERM, snapshot=SnapshotMeta(index, term, VOTERS))


@pytest.mark.parametrize(
    "message",
    [
        append_message(8, 4),
        append_message(7, 4),
        append_message(6, 2, 2, 4),
        append_message(2, 1, 4),
        append_message(3, 3),
        snapshot_message(7, 4),
    ],
)
def test_follower_halts_on_conflict_with_committed_entry(message: Message) -> None:
    node = make_follower()
    node.step(message)
    node.set_ready()
    node.step(Message(MessageType.VOTE, 1, 3, TERM + 1, 100, TERM, force=True))
    ready = node.ready()
    assert "does not have term" in node.log_conflict
    assert (node.role, node.log.last_index, node.log.commit) == (RaftRole.NOT_READY, 9, 8)
    assert (ready.messages, ready.messages_after_persist, ready.entries) == ([], [], ())


@pytest.mark.parametrize(
    "message",
    [
        append_message(8, 3, 4),
        append_message(9, 4),
        append_message(6, 2, 2, 3, 4),
        append_message(2, 1, 1, 2),
        snapshot_message(3, 1),
        snapshot_message(9, 4),
    ],
)
def test_follower_responds_to_consistent_leader(message: Message) -> None:
    node = make_follower()
    node.step(message)
    assert not node.log_conflict
    assert [response.type for response in node.ready().messages_after_persist] == [MessageType.APPEND_RESPONSE]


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
def test_follower_halts_if_leader_term_start_contradicts_committed_log(term: int, start: int, halts: bool) -> None:
    node = make_follower()
    node.check_leader_term_start(term, start)
    assert (bool(node.log_conflict), node.role is RaftRole.NOT_READY) == (halts, halts)
