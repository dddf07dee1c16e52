"""Tests for `RaftLog`: indexes, sizes, conflicts, compaction and validation of stored logs."""

from collections.abc import Sequence
from random import Random

import pytest

from rocinante.raft.log import ENTRY_OVERHEAD_BYTES, RaftLog
from rocinante.raft.types import EntryKind, FatalInconsistency, MembershipConfig, RaftEntry, SnapshotMeta

UNLIMITED = 1 << 40


def make_entries(terms: Sequence[int], first: int = 1) -> tuple[RaftEntry, ...]:
    return tuple(RaftEntry(index, term, EntryKind.NORMAL, b"x" * index) for index, term in enumerate(terms, first))


def make_log(terms: Sequence[int], *, first: int = 1, snapshot: tuple[int, int] = (0, 0), commit: int = 0) -> RaftLog:
    meta = SnapshotMeta(*snapshot, MembershipConfig(frozenset({1})))
    return RaftLog(meta, make_entries(terms, first), commit=commit, applied=meta.index)


def entry_terms(raft_log: RaftLog) -> list[int]:
    return [entry.term for entry in raft_log.slice(raft_log.first_index, raft_log.last_index, UNLIMITED)]


@pytest.mark.parametrize(
    ("index", "term", "expected"),
    [(12, 9, (12, 4)), (12, 3, (11, 3)), (12, 2, (10, 2)), (12, 1, (9, 0)), (10, 2, (10, 2)), (7, 9, (7, 0))],
)
def test_find_conflict_by_term_after_compaction(index: int, term: int, expected: tuple[int, int]) -> None:
    assert make_log([3, 4], first=11, snapshot=(10, 2)).find_conflict_by_term(index, term) == expected


def test_committed_entry_is_never_replaced() -> None:
    raft_log = make_log([1, 1, 1], commit=2)
    with pytest.raises(FatalInconsistency, match="conflicts with a committed one"):
        raft_log.append_from_leader(make_entries([2], 2))
    assert entry_terms(raft_log) == [1, 1, 1]


@pytest.mark.parametrize(("first", "terms"), [(4, [1]), (3, [1])], ids=["gap", "decreasing term"])
def test_discontinuous_append_is_fatal(first: int, terms: list[int]) -> None:
    with pytest.raises(FatalInconsistency, match="cannot follow"):
        make_log([1, 2]).append_from_leader(make_entries(terms, first))


def test_slice_respects_limit_but_is_never_empty() -> None:
    raft_log = make_log([1] * 6)
    overhead = ENTRY_OVERHEAD_BYTES
    for low in range(1, 7):
        for limit in range(0, 7 * overhead, 7):
            sliced = raft_log.slice(low, 6, limit)
            size = sum(len(entry.data) + overhead for entry in sliced)
            assert sliced
            assert size <= limit or len(sliced) == 1
            next_index = low + len(sliced)
            assert next_index == 7 or size + len(raft_log.entry(next_index).data) + overhead > limit
    assert raft_log.slice(4, 3, 100) == ()
    with pytest.raises(FatalInconsistency, match="slice"):
        raft_log.slice(5, 7, 100)


def test_compaction_preserves_tail_and_sizes() -> None:
    raft_log = make_log([1, 1, 2, 2, 3], commit=4)
    raft_log.take_committed(UNLIMITED, UNLIMITED)
    raft_log.applied_to(4)
    assert raft_log.compact(2, SnapshotMeta(4, 2))
    assert (raft_log.first_index, raft_log.last_index, raft_log.min_match_index, raft_log.snapshot.index) == (
        3,
        5,
        2,
        4,
    )
    assert [raft_log.term(index) for index in range(7)] == [0, 0, 1, 2, 2, 3, 0]
    assert raft_log.range_size(2, 5) == 3 + 4 + 5 + 3 * ENTRY_OVERHEAD_BYTES
    assert raft_log.uncommitted_bytes == 5 + ENTRY_OVERHEAD_BYTES
    with pytest.raises(IndexError):
        raft_log.entry(2)
    assert not raft_log.compact(1, SnapshotMeta(3, 2)), "an older snapshot must be ignored"
    with pytest.raises(ValueError, match="applied"):
        raft_log.compact(5, SnapshotMeta(5, 3))
    with pytest.raises(ValueError, match="expected index \\(5\\) <= snapshot index \\(4\\)"):
        raft_log.compact(5, SnapshotMeta(4, 2))
    with pytest.raises(FatalInconsistency, match="has term"):
        raft_log.compact(3, SnapshotMeta(4, 1))


@pytest.mark.parametrize(
    ("first", "terms", "snapshot", "commit", "pattern"),
    [
        (2, [1], (0, 0), 0, "entries are missing"),
        (1, [2, 1], (0, 0), 0, "follows"),
        (1, [0], (0, 0), 0, "follows"),
        (1, [1, 1, 1], (2, 2), 0, "the snapshot has term 2"),
        (4, [1], (3, 2), 0, "follows a snapshot"),
        (1, [1, 1], (0, 0), 3, "stored entries were lost"),
        (1, [], (0, 0), 1, "stored entries were lost"),
    ],
)
def test_inconsistent_stored_log_is_fatal(
    first: int, terms: list[int], snapshot: tuple[int, int], commit: int, pattern: str
) -> None:
    with pytest.raises(FatalInconsistency, match=pattern):
        make_log(terms, first=first, snapshot=snapshot, commit=commit)


def test_gap_in_stored_log_is_fatal() -> None:
    with pytest.raises(FatalInconsistency, match="follows entry 1"):
        RaftLog(SnapshotMeta(), (*make_entries([1]), *make_entries([1], 3)), commit=0, applied=0)


def test_stored_entries_may_precede_snapshot() -> None:
    raft_log = make_log([1, 1, 2, 2], first=5, snapshot=(7, 2))
    assert (raft_log.first_index, raft_log.min_match_index, raft_log.commit, raft_log.applied, raft_log.last_index) == (
        5,
        5,
        7,
        7,
        8,
    )
    assert not raft_log.matches(4, 0), "the term before the first entry is unknown"
    assert raft_log.matches(5, 1)
    raft_log = make_log([1, 1], first=3, snapshot=(9, 2))
    assert (raft_log.first_index, raft_log.last_index, raft_log.last_term) == (10, 9, 2), (
        "entries that end before the snapshot must be discarded"
    )


def test_restore_discards_log_and_pending_writes() -> None:
    raft_log = make_log([1])
    raft_log.append_from_leader(make_entries([1] * 9, 2))
    raft_log.take_pending_writes(1)
    raft_log.restore(SnapshotMeta(5, 3))
    assert (raft_log.first_index, raft_log.last_index, raft_log.last_term, raft_log.commit, raft_log.persisted) == (
        6,
        5,
        3,
        5,
        0,
    )
    raft_log.mark_persisted(1)
    assert (raft_log.persisted, raft_log.pending_snapshot) == (0, 5), "a write from before the restore must be ignored"
    assert raft_log.take_pending_writes(2) == (SnapshotMeta(5, 3), ())
    assert not raft_log.has_entries_to_apply
    raft_log.mark_persisted(2)
    assert (raft_log.persisted, raft_log.applied, raft_log.pending_snapshot) == (5, 5, 0)
    with pytest.raises(FatalInconsistency, match="not ahead of commit index"):
        raft_log.restore(SnapshotMeta(5, 3))


def test_newer_snapshot_stays_pending_when_older_one_is_persisted() -> None:
    raft_log = make_log([])
    raft_log.restore(SnapshotMeta(5, 1))
    raft_log.take_pending_writes(1)
    raft_log.restore(SnapshotMeta(8, 1))
    raft_log.take_pending_writes(2)
    raft_log.mark_persisted(1)
    assert (raft_log.pending_snapshot, raft_log.applied) == (8, 0)
    raft_log.mark_persisted(2)
    assert (raft_log.pending_snapshot, raft_log.applied, raft_log.persisted) == (0, 8, 8)


def test_random_operations_match_list_model() -> None:
    """Compares random appends, conflicts, commits, writes and compactions with a list-based model."""
    for seed in range(60):
        random = Random(seed)
        raft_log, model, number, term, dropped = make_log([]), list[RaftEntry](), 0, 1, 0
        for _ in range(120):
            operation = random.randrange(5)
            if operation == 0:
                raft_log.append(term, EntryKind.NORMAL, b"a" * random.randrange(9))
                model.append(raft_log.entry(raft_log.last_index))
            elif operation == 1 and raft_log.last_index > raft_log.commit:
                term += 1
                first = random.randint(raft_log.commit + 1, raft_log.last_index)
                new = make_entries([term] * random.randint(1, 3), first)
                raft_log.append_from_leader(new)
                model[first - 1 :] = list(new)
            elif operation == 2 and raft_log.last_index:
                raft_log.commit_to(random.randint(0, raft_log.last_index))
                raft_log.take_committed(random.choice((1, 50, UNLIMITED)), UNLIMITED)
                raft_log.applied_to(raft_log.applying)
            elif operation == 3:
                number += 1
                raft_log.take_pending_writes(number)
                raft_log.mark_persisted(random.randint(number - 1, number))
            elif operation == 4 and raft_log.applied > dropped:
                dropped = random.randint(dropped, raft_log.applied)
                raft_log.compact(dropped, SnapshotMeta(raft_log.applied, raft_log.term(raft_log.applied)))
            assert list(raft_log.slice(raft_log.first_index, raft_log.last_index, UNLIMITED)) == model[dropped:]
            assert raft_log.applied <= raft_log.applying <= min(raft_log.commit, raft_log.persisted)
            low = random.randint(dropped, len(model))
            expected = sum(len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in model[low:])
            assert raft_log.range_size(low, len(model)) == expected


@pytest.mark.parametrize(
    ("index", "size_bytes", "first"),
    [
        (5, UNLIMITED, 1),
        (5, 0, 6),
        (5, 5 + ENTRY_OVERHEAD_BYTES, 5),
        (5, 8 + 2 * ENTRY_OVERHEAD_BYTES, 5),
        (5, 9 + 2 * ENTRY_OVERHEAD_BYTES, 4),
        (3, 3 + ENTRY_OVERHEAD_BYTES, 3),
        (5, 15 + 5 * ENTRY_OVERHEAD_BYTES, 1),
    ],
)
def test_find_first_index_within_size_limit(index: int, size_bytes: int, first: int) -> None:
    """Entry n has n bytes of data."""
    raft_log = make_log([1, 1, 1, 2, 2], commit=5)
    assert raft_log.find_first_index_within(index, size_bytes) == first
    raft_log.applying = raft_log.applied = 5
    raft_log.compact(2, SnapshotMeta(2, 1, MembershipConfig(frozenset({1}))))
    assert raft_log.find_first_index_within(index, size_bytes) == max(first, 3)


@pytest.mark.parametrize(
    ("size_bytes", "last"),
    [
        (0, 3),
        (6 + 2 * ENTRY_OVERHEAD_BYTES, 3),
        (7 + 2 * ENTRY_OVERHEAD_BYTES, 4),
        (11 + 3 * ENTRY_OVERHEAD_BYTES, 4),
        (UNLIMITED, 5),
    ],
)
def test_find_last_index_within_size_limit(size_bytes: int, last: int) -> None:
    """Entry n has n bytes of data, and entries 3 to 5 remain after compaction. The range always has at least one
    entry."""
    raft_log = make_log([1, 1, 1, 2, 2], commit=5)
    raft_log.applying = raft_log.applied = 5
    raft_log.compact(2, SnapshotMeta(2, 1, MembershipConfig(frozenset({1}))))
    assert raft_log.find_last_index_within(size_bytes) == last


def test_evicted_data_is_reloaded_from_disk() -> None:
    written = (*make_entries([1, 1, 1, 2]), RaftEntry(5, 2, EntryKind.CONFIG, b"who"), *make_entries([2, 2, 3], 6))
    reads: list[tuple[int, int]] = []

    def read(first: int, last: int) -> Sequence[RaftEntry]:
        reads.append((first, last))
        return written[first - 1 : last]

    meta = SnapshotMeta(0, 0, MembershipConfig(frozenset({1})))
    raft_log = RaftLog(meta, written, commit=7, applied=0, read_entries=read)
    held_bytes = 8 + 7 + 2 * ENTRY_OVERHEAD_BYTES
    raft_log.evict_data(held_bytes)
    assert raft_log.entry(1).data, "unapplied entries must not be evicted"
    raft_log.applying = raft_log.applied = 7
    raft_log.evict_data(UNLIMITED)
    assert raft_log.entry(1).data
    raft_log.evict_data(held_bytes)
    assert [raft_log.entry(index).data for index in (1, 5, 6, 7)] == [b"", b"who", b"", b"x" * 7]
    assert raft_log.range_size(0, 8) == sum(len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in written)

    assert raft_log.slice(7, 8, UNLIMITED) == written[6:]
    assert not reads
    assert raft_log.slice(2, 8, UNLIMITED) == written[1:]
    assert raft_log.slice(3, 6, 2 * ENTRY_OVERHEAD_BYTES + 7) == written[2:4]
    assert reads == [(2, 6), (3, 4)]

    assert raft_log.find_last_index_within(held_bytes) == 8, "evicted data must not count toward memory usage"
    raft_log.compact(3, SnapshotMeta(7, 2, MembershipConfig(frozenset({1}))))
    assert raft_log.slice(4, 8, UNLIMITED) == written[3:]
    reloaded = RaftLog(meta, [entry.without_data() for entry in written], commit=7, applied=0, read_entries=read)
    assert reloaded.take_committed(UNLIMITED, UNLIMITED) == written[:7]
    with pytest.raises(FatalInconsistency, match="differ from the entries that were written"):
        RaftLog(
            meta, [entry.without_data() for entry in written], commit=7, applied=0, read_entries=lambda *_: written[1:2]
        ).slice(1, 1, 1)
