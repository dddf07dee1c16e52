"""The in-memory Raft log: all entries since the last compaction, with the commit, persisted and applied indexes.

Invariants:
- Entries are contiguous and their terms never decrease. An attempt to replace an entry at or below `commit` raises
  `FatalInconsistency` (paper, figure 3: Log Matching, Leader Completeness).
- `applied <= applying <= min(commit, persisted)` and `commit <= last_index`. Entries are applied only after they are on
  the local disk.
- Every lookup by index is O(1) or O(log n), and entries are passed by reference.
- The data of applied entries may be evicted from memory (`evict_data`). A slice that includes such entries reloads them
  from disk through the `read_entries` callback.

Entry sizes are stored as cumulative sums. The size of a range therefore takes one subtraction, and the end of a slice
takes one binary search.

Writes are asynchronous: `take_pending_writes(number)` returns the entries to write, and `mark_persisted(number)`
acknowledges them. A truncation also clips the in-flight writes. The acknowledgment of an old write thus never marks a
newer entry at the same index as persisted, even if both have the same term (the ABA problem of asynchronous
storage)."""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Final

from .types import EntryKind, FatalInconsistency, LostEntries, RaftEntry, SnapshotMeta

ENTRY_OVERHEAD_BYTES: Final = 24
"""The per-entry overhead in bytes that counts toward every size limit: index, term, kind and wire framing."""

EntryReader = Callable[[int, int], Sequence[RaftEntry]]
"""A callback that reads the entries in an inclusive index range from the local disk."""

_CONFIG: Final = EntryKind.CONFIG
_get_term = attrgetter("term")


def _entry_size_with_overhead(entry: RaftEntry) -> int:
    return len(entry.data) + entry.evicted_bytes + ENTRY_OVERHEAD_BYTES


def fail_evicted_entry_read(first: int, last: int) -> Sequence[RaftEntry]:
    raise FatalInconsistency(
        f"cannot reload entries {first} to {last}: their data was evicted from memory and no disk reader is configured"
    )


class _InflightWrite:
    """A disk write in progress. It covers the entries up to `last_index`, and a snapshot if `snapshot_index` is not
    0."""

    __slots__ = ("last_index", "number", "snapshot_index")

    def __init__(self, number: int, last_index: int, snapshot_index: int) -> None:
        self.number = number
        self.last_index = last_index
        self.snapshot_index = snapshot_index


class RaftLog:
    """The Raft log of one node. Tracks which entries are persisted, committed and applied."""

    __slots__ = (
        "_applying_batches",
        "_compacted_bytes",
        "_cumulative_sizes",
        "_entries",
        "_evicted_index",
        "_inflight_writes",
        "_offset",
        "_offset_term",
        "_read_entries",
        "_submitted_index",
        "_unsubmitted_snapshot",
        "applied",
        "applying",
        "applying_bytes",
        "commit",
        "config_indexes",
        "last_index",
        "last_term",
        "min_match_index",
        "pending_snapshot",
        "persisted",
        "snapshot",
    )

    def __init__(
        self,
        snapshot: SnapshotMeta,
        entries: Sequence[RaftEntry],
        *,
        commit: int,
        applied: int,
        read_entries: EntryReader = fail_evicted_entry_read,
    ) -> None:
        """Builds the log from a stored snapshot and stored entries, which may start before the snapshot.

        Raises `FatalInconsistency` if they are inconsistent."""
        if entries and entries[-1].index < snapshot.index:
            entries = ()  # the snapshot covers all of them
        _validate_stored_entries(snapshot, entries)
        self.snapshot = snapshot
        self._offset = entries[0].index - 1 if entries else snapshot.index
        self._offset_term = snapshot.term if self._offset == snapshot.index else 0
        # If the entries start before the snapshot, the term that precedes the first entry is unknown, so no append can
        # match at that index.
        self.min_match_index = self._offset if self._offset in (snapshot.index, 0) else self._offset + 1
        self._entries: list[RaftEntry] = list(entries)
        self._compacted_bytes = 0
        self._cumulative_sizes: list[int] = list(accumulate(map(_entry_size_with_overhead, entries)))
        self._read_entries = read_entries
        self._evicted_index = max((entry.index for entry in entries if entry.evicted_bytes), default=0)
        """The highest index whose entry data may have been evicted from memory."""
        self.config_indexes: deque[int] = deque(entry.index for entry in entries if entry.kind is _CONFIG)
        self.last_index = self._offset + len(self._entries)
        self.last_term = entries[-1].term if entries else snapshot.term
        if max(commit, applied) > self.last_index:
            raise FatalInconsistency(
                f"stored entries were lost: the log ends at index {self.last_index}, "
                f"but index {max(commit, applied)} was committed"
            )
        self.applied = self.applying = max(applied, snapshot.index)
        self.commit = max(commit, self.applied)
        self.persisted = self._submitted_index = self.last_index
        self._inflight_writes: deque[_InflightWrite] = deque()
        self.pending_snapshot = self._unsubmitted_snapshot = 0
        """The index of a restored snapshot that is not yet durable, and of one that is not yet submitted for writing.
        Each is 0 if there is none."""
        self.applying_bytes = 0
        self._applying_batches: deque[tuple[int, int]] = deque()

    # --- reading ------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """The index of the first entry in memory, or of the next entry if there is none."""
        return self._offset + 1

    def term(self, index: int) -> int:
        """Returns the term of the entry at `index`, or 0 if it is unknown (below `min_match_index`, past the end, or at
        index 0)."""
        position = index - self._offset
        if position > 0:
            return self._entries[position - 1].term if position <= len(self._entries) else 0
        return self._offset_term if position == 0 else 0

    def matches(self, index: int, term: int) -> bool:
        """Returns whether the log has an entry with this index and term (the AppendEntries consistency check; paper,
        section 5.3)."""
        return self.min_match_index <= index <= self.last_index and self.term(index) == term

    def contradicts(self, index: int, term: int) -> bool:
        """Returns whether the committed log rules out an entry with this index and term.

        For a compacted entry, the only known fact is that its term is not higher than the first known term."""
        if index > self.commit:
            return False
        return term > self.term(self.min_match_index) if index < self.min_match_index else term != self.term(index)

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Returns whether a log that ends at `index` and `term` is at least as up-to-date as this one (paper, section
        5.4.1)."""
        return term > self.last_term or (term == self.last_term and index >= self.last_index)

    def entry(self, index: int) -> RaftEntry:
        """Returns the entry at `index`, which must be in the log."""
        position = index - self._offset - 1
        if position < 0:
            raise IndexError(f"entry {index} was compacted; the log starts at index {self.first_index}")
        return self._entries[position]

    def slice(self, lo: int, hi: int, max_bytes: int) -> tuple[RaftEntry, ...]:
        """Returns the entries from `lo` to `hi` inclusive, limited to `max_bytes`. The first entry is returned even if
        it exceeds the limit."""
        start, stop = lo - self._offset - 1, hi - self._offset
        if start < 0 or stop > len(self._entries):
            raise FatalInconsistency(f"slice {lo}..{hi} is outside the log range {self.first_index}..{self.last_index}")
        if start >= stop:
            return ()
        sizes = self._cumulative_sizes
        base_size = sizes[start - 1] if start else self._compacted_bytes
        if sizes[stop - 1] - base_size > max_bytes:
            stop = max(start + 1, bisect_right(sizes, base_size + max_bytes, start, stop))
        entries = tuple(self._entries[start:stop])
        return entries if lo > self._evicted_index else self._reload_data(entries)

    def _reload_data(self, entries: tuple[RaftEntry, ...]) -> tuple[RaftEntry, ...]:
        """Returns `entries` with any evicted data reloaded from disk."""
        last = min(self._evicted_index, entries[-1].index)
        loaded = tuple(self._read_entries(entries[0].index, last))
        if [entry[:3] for entry in loaded] != [entry[:3] for entry in entries[: len(loaded)]] or loaded[
            -1
        ].index != last:
            raise FatalInconsistency(
                f"entries {entries[0].index} to {last} on disk differ from the entries that were written"
            )
        return loaded + entries[len(loaded) :]

    def range_size(self, after: int, upto: int) -> int:
        """Returns the size in bytes of the entries in the index range (after, upto]."""
        first = after - self._offset
        last = upto - self._offset
        sizes = self._cumulative_sizes
        base_size = sizes[first - 1] if first > 0 else self._compacted_bytes
        return (sizes[last - 1] if last > 0 else self._compacted_bytes) - base_size

    def _cumulative_bytes_at(self, index: int) -> int:
        position = index - self._offset
        return self._cumulative_sizes[position - 1] if position > 0 else self._compacted_bytes

    @property
    def uncommitted_bytes(self) -> int:
        return self._cumulative_bytes_at(self.last_index) - self._cumulative_bytes_at(self.commit)

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Returns the index and term of the last entry that is at or before `index` and has at most `term`. This is a
        best guess at the last point where two logs match.

        The leader and the follower both use it to skip a whole term per rejection (paper, end of section 5.3;
        dissertation, section 3.5). The returned term is 0 if it is no longer known."""
        index = min(index, self.last_index)
        position = bisect_right(self._entries, term, 0, max(0, index - self._offset), key=_get_term)
        if position:
            return self._offset + position, self._entries[position - 1].term
        if index < self._offset:
            return index, 0
        if self._offset_term <= term:
            return self._offset, self._offset_term
        return max(0, self._offset - 1), 0

    def has_config_entry_between(self, after: int, upto: int) -> bool:
        """Returns whether there is a `CONFIG` entry in the index range (after, upto]."""
        indexes = self.config_indexes
        return bool(indexes) and indexes[-1] > after and any(after < index <= upto for index in indexes)

    # --- appending ----------------------------------------------------------------------------------------------

    def append(self, term: int, kind: EntryKind, data: bytes) -> int:
        """Appends one new entry to the leader's log and returns its index."""
        index = self.last_index + 1
        self._entries.append(RaftEntry(index, term, kind, data))
        sizes = self._cumulative_sizes
        sizes.append((sizes[-1] if sizes else self._compacted_bytes) + len(data) + ENTRY_OVERHEAD_BYTES)
        self.last_index = index
        self.last_term = term
        if kind is _CONFIG:
            self.config_indexes.append(index)
        return index

    def append_from_leader(self, entries: tuple[RaftEntry, ...]) -> None:
        """Appends entries received from the leader, replacing only a conflicting suffix of the log.

        The entry that precedes `entries` must have passed `matches`. Existing entries are kept, so a delayed, shorter
        append truncates nothing (paper, figure 2, steps 3 and 4)."""
        if entries[0].index <= self.last_index:
            entries = self._skip_existing_entries(entries)
            if not entries:
                return
            if entries[0].index <= self.last_index:
                self._truncate(entries[0].index)
        if entries[0].index != self.last_index + 1 or entries[0].term < self.last_term:
            raise FatalInconsistency(
                f"entry {entries[0].index} of term {entries[0].term} cannot follow entry {self.last_index} of term "
                f"{self.last_term}"
            )
        total = self._cumulative_sizes[-1] if self._cumulative_sizes else self._compacted_bytes
        for entry in entries:
            total += len(entry.data) + ENTRY_OVERHEAD_BYTES
            self._cumulative_sizes.append(total)
            if entry.kind is _CONFIG:
                self.config_indexes.append(entry.index)
        self._entries.extend(entries)
        self.last_index = entries[-1].index
        self.last_term = entries[-1].term

    def _skip_existing_entries(self, entries: tuple[RaftEntry, ...]) -> tuple[RaftEntry, ...]:
        for position, entry in enumerate(entries):
            if entry.index > self.last_index or self.term(entry.index) != entry.term:
                return entries[position:] if position else entries
        return ()

    def _truncate(self, index: int) -> None:
        """Deletes the entry at `index` and all later entries."""
        if index <= self.commit:
            raise FatalInconsistency(f"entry {index} conflicts with a committed one (commit is {self.commit})")
        keep_count = index - self._offset - 1
        del self._entries[keep_count:], self._cumulative_sizes[keep_count:]
        self._truncate_inflight_writes(index - 1)
        while self.config_indexes and self.config_indexes[-1] >= index:
            self.config_indexes.pop()
        self.last_index = index - 1
        self.last_term = self.term(index - 1)

    def _truncate_inflight_writes(self, index: int) -> None:
        for write in self._inflight_writes:
            write.last_index = min(write.last_index, index)
        self._submitted_index = min(self._submitted_index, index)
        self.persisted = min(self.persisted, index)

    # --- memory -------------------------------------------------------------------------------------------------

    def evict_data(self, retained_bytes: int) -> None:
        """Evicts the data of applied entries from memory, keeping the most recent `retained_bytes`.

        The data stays on disk. Eviction runs in batches, whenever the limit is exceeded by a quarter."""
        start = max(self._evicted_index, self._offset)
        if self.range_size(start, self.last_index) <= retained_bytes * 5 // 4:
            return
        stop = min(self.find_first_index_within(self.last_index, retained_bytes) - 1, self.applied, self.persisted)
        if stop > start:
            span = slice(start - self._offset, stop - self._offset)
            self._entries[span] = [entry.without_data() for entry in self._entries[span]]
            self._evicted_index = stop

    # --- committing and applying --------------------------------------------------------------------------------

    def commit_to(self, index: int) -> bool:
        """Advances the commit index to `index` if that is higher. Returns whether it advanced."""
        if index <= self.commit:
            return False
        if index > self.last_index:
            raise LostEntries(
                f"the leader has committed entry {index}, but the local log ends at index {self.last_index}"
            )
        self.commit = index
        return True

    @property
    def has_entries_to_apply(self) -> bool:
        """Whether committed entries are ready to be applied."""
        return self.applying < self.commit and self.applying < self.persisted and not self.pending_snapshot

    def take_committed(self, max_bytes: int, max_applying_bytes: int) -> tuple[RaftEntry, ...]:
        """Returns the next committed and locally persisted entries, and marks them as being applied."""
        if not self.has_entries_to_apply or self.applying_bytes >= max_applying_bytes:
            return ()
        entries = self.slice(self.applying + 1, min(self.commit, self.persisted), max_bytes)
        last = entries[-1].index
        range_size = self.range_size(self.applying, last)
        self.applying = last
        self.applying_bytes += range_size
        self._applying_batches.append((last, range_size))
        return entries

    def applied_to(self, index: int) -> None:
        """Records that the state machine has applied all entries up to `index`."""
        if index > self.applying:
            raise FatalInconsistency(
                f"index {index} was reported as applied, but entries were only released up to index {self.applying}"
            )
        self.applied = max(self.applied, index)
        while self._applying_batches and self._applying_batches[0][0] <= index:
            self.applying_bytes -= self._applying_batches.popleft()[1]

    # --- the disk -----------------------------------------------------------------------------------------------

    @property
    def has_unsubmitted_writes(self) -> bool:
        """Whether any entries or a snapshot have not yet been submitted for writing."""
        return self._submitted_index < self.last_index or self._unsubmitted_snapshot > 0

    def has_work(self, max_applying_bytes: int) -> bool:
        """Returns whether there are entries to persist or to apply."""
        return self.has_unsubmitted_writes or (self.has_entries_to_apply and self.applying_bytes < max_applying_bytes)

    def take_pending_writes(self, number: int) -> tuple[SnapshotMeta | None, tuple[RaftEntry, ...]]:
        """Returns the restored snapshot and the entries that have not been passed to the disk writer yet, and assigns
        them to the write with sequence number `number`."""
        if not self.has_unsubmitted_writes:
            return None, ()
        snapshot = self.snapshot if self._unsubmitted_snapshot else None
        entries = tuple(self._entries[self._submitted_index - self._offset :])
        self._submitted_index = self.last_index
        self._inflight_writes.append(_InflightWrite(number, self.last_index, self._unsubmitted_snapshot))
        self._unsubmitted_snapshot = 0
        return snapshot, entries

    def mark_persisted(self, number: int) -> None:
        """Records that all disk writes up to sequence number `number` are durable."""
        while self._inflight_writes and self._inflight_writes[0].number <= number:
            write = self._inflight_writes.popleft()
            self.persisted = max(self.persisted, write.last_index)
            if write.snapshot_index and write.snapshot_index == self.pending_snapshot:
                self.pending_snapshot = 0
                self.applied = self.applying = max(self.applying, write.snapshot_index)
                self.applying_bytes = 0
                self._applying_batches.clear()

    # --- snapshots ----------------------------------------------------------------------------------------------

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Replaces the entire log with a snapshot that is ahead of the commit index (paper, figure 13, step 7)."""
        if snapshot.index <= self.commit:
            raise FatalInconsistency(
                f"cannot restore snapshot {snapshot.index}: it is not ahead of commit index {self.commit}"
            )
        # In-flight writes refer to entries that are being discarded, so they may acknowledge only the committed prefix.
        self._truncate_inflight_writes(self.commit)
        self._entries.clear()
        self._cumulative_sizes.clear()
        self._compacted_bytes = 0
        self.config_indexes.clear()
        self.snapshot = snapshot
        self._offset = self.min_match_index = self.last_index = self.commit = self._submitted_index = snapshot.index
        self._offset_term = self.last_term = snapshot.term
        self.pending_snapshot = self._unsubmitted_snapshot = snapshot.index

    def find_first_index_within(self, index: int, size_bytes: int) -> int:
        """Returns the lowest index such that the entries from there through `index` total at most `size_bytes`."""
        floor = self._cumulative_bytes_at(index) - size_bytes
        if self._compacted_bytes >= floor:
            return self._offset + 1
        return self._offset + 2 + bisect_left(self._cumulative_sizes, floor)

    def find_last_index_within(self, size_bytes: int) -> int:
        """Returns the highest index up to which the entries use at most `size_bytes` of memory. If the first entry
        alone exceeds the limit, returns its index."""
        base = self._cumulative_bytes_at(max(self._evicted_index, self._offset))
        return self._offset + max(1, bisect_right(self._cumulative_sizes, base + size_bytes))

    def compact(self, index: int, snapshot: SnapshotMeta) -> bool:
        """Discards the entries up to `index`. Peers that need them receive `snapshot`, which must be at or after
        `index`.

        Returns False without compacting if a newer snapshot exists or is being restored."""
        if self.pending_snapshot or snapshot.index < self.snapshot.index:
            return False
        if not index <= snapshot.index <= self.applied:
            raise ValueError(
                f"index: expected index ({index}) <= snapshot index ({snapshot.index}) <= applied index "
                f"({self.applied})"
            )
        if self.min_match_index <= snapshot.index and self.term(snapshot.index) != snapshot.term:
            raise FatalInconsistency(
                f"snapshot {snapshot.index} has term {snapshot.term}, but the log has term {self.term(snapshot.index)} "
                "at that index"
            )
        self.snapshot = snapshot
        drop_count = index - self._offset
        if drop_count <= 0:
            return True
        self._offset_term = self.term(index)
        self._compacted_bytes = self._cumulative_bytes_at(index)
        self._offset = self.min_match_index = index
        del self._entries[:drop_count], self._cumulative_sizes[:drop_count]
        while self.config_indexes and self.config_indexes[0] <= index:
            self.config_indexes.popleft()
        return True


def _validate_stored_entries(snapshot: SnapshotMeta, entries: Sequence[RaftEntry]) -> None:
    """Checks that the stored entries are contiguous, have non-decreasing terms and are consistent with the snapshot."""
    if not entries:
        return
    if entries[0].index > snapshot.index + 1:
        raise FatalInconsistency(f"entries are missing between snapshot {snapshot.index} and entry {entries[0].index}")
    index, term = entries[0].index - 1, 0
    for entry in entries:
        if entry.index != index + 1 or entry.term < term or entry.term < 1:
            raise FatalInconsistency(
                f"entry {entry.index} of term {entry.term} follows entry {index} of term {term} in the stored log"
            )
        if entry.index == snapshot.index and entry.term != snapshot.term:
            raise FatalInconsistency(
                f"the stored log has term {entry.term} at index {entry.index}, "
                f"but the snapshot has term {snapshot.term}"
            )
        index, term = entry.index, entry.term
    if entries[0].index == snapshot.index + 1 and entries[0].term < snapshot.term:
        raise FatalInconsistency(
            f"entry {entries[0].index} of term {entries[0].term} follows a snapshot of term {snapshot.term}"
        )
