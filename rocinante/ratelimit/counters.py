"""Rate limit counters of one process: its own counts and the latest counts of all other processes. A decision uses
their sum.

`take` and `refund` update the local counts and mark them dirty. The caller publishes the dirty counts (`begin_publish`,
`encode_batches`), and passes all published entries to `RemoteCounts.apply_entries`, which returns this process's own
entries as stored in the cluster. `reconcile` compares those with the local counts and marks any that differ dirty
again. Every count therefore reaches the cluster eventually, even after a failed write or an outage.

A count is *urgent* if its unpublished units are a large fraction of the remaining quota.

Each entry carries its key's clear count: the number of times that the key had been cleared when the units were counted.
Entries from before the last clear count as 0 whenever they arrive, so no process can restore a cleared count, even
after an outage.

Threading: one thread calls `RemoteCounts.apply_entries`. Any thread may call `take`, `refund`, `begin_publish`,
`reconcile` and `clear` while holding the caller's lock.

A window is identified by one integer: its length in seconds and the number of such windows since 1970, in 32 bits each.
Its keys are sharded over many small dicts, because resizing or freeing a dict with a million keys would delay
decisions."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from rocinante.ratelimit import constants
from rocinante.ratelimit.counter_encoding import (
    decode_count,
    encode_count,
    get_window_end_ms,
    make_entry_key,
    split_entry_key,
)
from rocinante.stick_tables import StickError

_SHARD_COUNT: Final = 64
_SHARD_MASK: Final = _SHARD_COUNT - 1
_KEYS_FREED_PER_STEP: Final = 10_000
"""Number of keys freed in one step, which takes about a millisecond."""

DirtyCounts = dict[int, dict[bytes, int]]
"""Maps a window to the digests of its changed keys, and each digest to its previous count."""


class PublishedCount(NamedTuple):
    """A rate limit count that this process published, as read back from the cluster."""

    window: int
    digest: bytes
    units: int


class EncodedCountBatch(NamedTuple):
    """A batch of rate limit counts encoded as stick table entries: their keys, data and TTLs."""

    keys: list[bytes]
    data: list[bytes]
    ttl_ms: list[int | None]


@dataclass(slots=True, eq=False)
class _RemoteCountShard:
    """The rate limit counts of other processes for one shard of the keys in a time window."""

    sums: dict[bytes, int] = field(default_factory=dict)
    """Maps a key digest to the sum of its counts in all other processes."""
    counts: dict[bytes, dict[bytes, int]] = field(default_factory=dict)
    """Maps a process identity to its latest count for each key digest."""
    clears: dict[bytes, int] = field(default_factory=dict)
    """Maps the digest of each cleared key to the number of times it was cleared."""

    def __len__(self) -> int:
        return len(self.sums)


class RemoteCounts:
    """The latest rate limit counts of all other processes. One thread modifies them, and any thread may read the
    per-key totals."""

    def __init__(self, identity: bytes, keys_max: int | None = None) -> None:
        self._identity = identity
        self.windows: dict[int, list[_RemoteCountShard]] = {}
        self.is_full = False
        """Whether counts for new keys are ignored because the key limit has been reached."""
        self.keys_max = keys_max
        """Maximum number of keys to accept during a full load. None afterward, when `LimitCounts.expire_windows`
        enforces the limit."""
        self.pending_clears: list[tuple[int, bytes, int]] = []
        """Received clears as (window, digest, clear count), to be processed by `LimitCounts.reconcile`."""

    def apply_entries(self, keys: Sequence[bytes], data: Sequence[bytes], now_ms: int) -> list[PublishedCount]:
        """Applies published counter entries, ignoring invalid ones. Returns this process's own entries, plus one entry
        for each cleared key."""
        if self.keys_max is not None:
            self.is_full = self.key_count >= self.keys_max
        published_counts: list[PublishedCount] = []
        for window, shard, digest, identity, published, clears in self._decode_entries(keys, data, now_ms):
            count = published
            if (clears or shard.clears) and clears != (known_clears := shard.clears.get(digest, 0)):
                if clears < known_clears:
                    count = 0
                else:
                    shard.clears[digest] = clears
                    for counts in shard.counts.values():
                        counts.pop(digest, None)
                    shard.sums.pop(digest, None)
                    self.pending_clears.append((window, digest, clears))
                    published_counts.append(PublishedCount(window, digest, 0))
            if identity == self._identity:
                published_counts.append(PublishedCount(window, digest, count))
            else:
                self._set_count(shard, digest, identity, count)
        return published_counts

    def apply_uncommitted_entries(self, keys: Sequence[bytes], data: Sequence[bytes], now_ms: int) -> None:
        """Applies rate limit counter entries that Raft has not committed yet. They can only increase a count; refunds
        take effect when the entry is committed."""
        for _, shard, digest, identity, count, clears in self._decode_entries(keys, data, now_ms):
            known_count = shard.counts.get(identity, {}).get(digest, 0)
            if identity != self._identity and clears == shard.clears.get(digest, 0) and count > known_count:
                self._set_count(shard, digest, identity, count)

    def _decode_entries(
        self, keys: Sequence[bytes], data: Sequence[bytes], now_ms: int
    ) -> Iterator[tuple[int, _RemoteCountShard, bytes, bytes, int, int]]:
        """Yields (time window, shard, key hash, process ID, count, reset count) for each valid counter entry whose
        window has not ended."""
        current_window, shards = -1, None
        for key, entry_data in zip(keys, data, strict=True):
            window, digest, identity = split_entry_key(key)
            if window != current_window:
                current_window, shards = window, self._get_shards(window, now_ms)
            if shards is None:
                continue
            try:
                count, clears = decode_count(entry_data)
            except StickError:
                continue
            yield window, shards[digest[0] & _SHARD_MASK], digest, identity, count, clears

    def _get_shards(self, window: int, now_ms: int) -> list[_RemoteCountShard] | None:
        """Returns the shards of a window, creating them if necessary, or None if the window has ended."""
        if not window >> 32 or get_window_end_ms(window) + constants.WINDOW_RETENTION_MS <= now_ms:
            return None
        shards = self.windows.get(window)
        if shards is None:
            shards = self.windows[window] = [_RemoteCountShard() for _ in range(_SHARD_COUNT)]
        return shards

    def _set_count(self, shard: _RemoteCountShard, digest: bytes, identity: bytes, count: int) -> None:
        counts = shard.counts.get(identity)
        if counts is None:
            counts = shard.counts[identity] = {}
        previous = counts.get(digest)
        if previous is None:
            if self.is_full and digest not in shard.sums:
                return
            previous = 0
        if count != previous:
            counts[digest] = count
            shard.sums[digest] = shard.sums.get(digest, 0) + count - previous

    def add_pre_fork_count(self, identity: bytes, window: int, digest: bytes, count: int) -> None:
        """Adds a rate limit count that the parent process made before it forked this process, under the parent's
        counter ID."""
        shards = self._get_shards(window, 0)
        if shards is not None:
            self._set_count(shards[digest[0] & _SHARD_MASK], digest, identity, count)

    def clear(self, keys: Iterable[bytes]) -> None:
        """Resets the rate limit counts of other processes for the stick table entries with these keys, which were
        cleared in the cluster."""
        for window, digest, identity in map(split_entry_key, keys):
            if (shards := self.windows.get(window)) is not None and identity != self._identity:
                self._set_count(shards[digest[0] & _SHARD_MASK], digest, identity, 0)

    def get_total_count(self, window: int, digest: bytes) -> int:
        """Returns the sum of a key's counts in all other processes."""
        shards = self.windows.get(window)
        return 0 if shards is None else shards[digest[0] & _SHARD_MASK].sums.get(digest, 0)

    def get_clear_count(self, window: int, digest: bytes) -> int:
        """Returns the number of times that a key's rate limit count has been reset in a time window."""
        shards = self.windows.get(window)
        return 0 if shards is None else shards[digest[0] & _SHARD_MASK].clears.get(digest, 0)

    def find_active_windows(self, digests: Collection[bytes], now_ms: int) -> list[tuple[int, bytes]]:
        """Returns (time window, key hash) for each current rate limit window in which other processes have counts for
        these keys."""
        windows = [window for window in list(self.windows) if get_window_end_ms(window) > now_ms]
        return [(window, digest) for digest in digests for window in windows if self.get_total_count(window, digest)]

    @property
    def key_count(self) -> int:
        return sum(len(shard.sums) for shards in list(self.windows.values()) for shard in shards)


def _replace_shards[T: Sized](shards: list[T], factory: Callable[[], T]) -> Iterator[int]:
    """Replaces the shards with empty ones, one per step, while other threads may be reading them. Yields the key count
    of each replaced shard."""
    for shard_index in range(len(shards)):
        size = len(shards[shard_index])
        shards[shard_index] = factory()
        yield size


@dataclass(slots=True, eq=False)
class _LocalWindowCounts:
    """This process's own counts in one rate limit window."""

    counts: list[dict[bytes, int]] = field(default_factory=lambda: [{} for _ in range(_SHARD_COUNT)])
    clears: dict[bytes, int] = field(default_factory=dict)
    """Maps a key digest to the key's clear count at the time its units were counted."""
    dirty: dict[bytes, int] = field(default_factory=dict)
    dirty_new: dict[bytes, int] = field(default_factory=dict)
    """Dirty counts that have no entry in the cluster yet. They are written separately, because a cluster that is full
    rejects new entries."""

    def mark_dirty(self, digest: bytes, own_count: int | None) -> int:
        """Marks a key's count as changed since it was last published, and returns the published value. `own_count` is
        the count before the change."""
        return (self.dirty_new if own_count is None or digest in self.dirty_new else self.dirty).setdefault(
            digest, own_count or 0
        )

    def remove_key(self, digest: bytes) -> None:
        for mapping in (self.counts[digest[0] & _SHARD_MASK], self.dirty, self.dirty_new):
            mapping.pop(digest, None)


def _split_dirty_counts(
    dirty: dict[bytes, int], selected: Iterable[bytes] | None
) -> tuple[dict[bytes, int], dict[bytes, int]]:
    """Splits unpublished (dirty) counts into those in `selected` (all of them if it is None) and the rest."""
    if selected is None:
        return dirty, {}
    return {digest: dirty.pop(digest) for digest in selected if digest in dirty}, dirty


def _merge_dirty_counts(older: dict[bytes, int], newer: dict[bytes, int]) -> dict[bytes, int]:
    """Merges two sets of dirty counts. For a key in both, keeps the older count, because that is the last published
    one."""
    for digest, count in newer.items():
        older.setdefault(digest, count)
    return older


class LimitCounts:
    """Rate limit counters of one process, which combine its own counts with those of all other processes. `identity` is
    a random ID generated at each process start."""

    def __init__(self, identity: bytes, keys_max: int = constants.KEYS_MAX) -> None:
        self.identity, self._keys_max = identity, keys_max
        self.remote_counts = RemoteCounts(identity)
        self._windows: dict[int, _LocalWindowCounts] = {}
        self._in_flight: DirtyCounts = {}
        self._in_flight_new: DirtyCounts = {}
        """Counts of new keys that are being written to the cluster."""
        self.urgent: dict[int, dict[bytes, None]] = {}
        """Maps a window to the digests of the keys whose counts must be published immediately."""
        self._urgency_divisor = constants.URGENCY_DIVISOR_MIN
        """A count is urgent if its unpublished units exceed the remaining quota divided by this value."""
        self._pending_frees: deque[Iterator[int]] = deque()
        """Iterators that free ended windows incrementally, one shard per step."""
        self.uncounted_units = 0
        """Number of units that were allowed without being counted because the key limit was reached."""

    # --- decisions

    def take(self, window: int, digest: bytes, limit: int, units: int, already_used: bool = False) -> tuple[bool, int]:
        """Consumes `units` from a key's quota if all of them fit within the limit, and otherwise none. Returns whether
        they fit, and the new total count across all processes.

        If `already_used` is set, the units are counted even if they exceed the limit."""
        local_window = self._windows.get(window)
        if local_window is None:
            local_window = self._windows[window] = _LocalWindowCounts()
        shard_index = digest[0] & _SHARD_MASK
        counts = local_window.counts[shard_index]
        own_count = counts.get(digest)
        used = own_count or 0
        shards = self.remote_counts.windows.get(window)
        if shards is not None:
            used += shards[shard_index].sums.get(digest, 0)
        if used < 0:
            used = 0
        is_allowed = used + units <= limit
        if not is_allowed:
            if not already_used or used > constants.LIMIT_MAX:
                return False, used
            units = min(units, constants.LIMIT_MAX)  # an entry stores a 63-bit count
        if units:
            if own_count is None and self.remote_counts.is_full and not used:
                self.uncounted_units += units
                return is_allowed, used + units
            used += units
            count = counts[digest] = (own_count or 0) + units
            unpublished = count - local_window.mark_dirty(digest, own_count)
            if (
                -unpublished <= limit - used < unpublished * self._urgency_divisor
            ):  # no longer urgent once other processes know that the limit is exceeded
                self.urgent.setdefault(window, {})[digest] = None
        return is_allowed, used

    def refund(self, window: int, digest: bytes, units: int) -> tuple[int, int]:
        """Refunds units to a key's quota, but never more than its total count across all processes. Returns the number
        of refunded units and the new total count."""
        local_window, own_count = self._windows.get(window), self._get_own_count(window, digest)
        used = max(0, (own_count or 0) + self.remote_counts.get_total_count(window, digest))
        units = min(units, used)
        if units:
            if local_window is None:
                local_window = self._windows[window] = _LocalWindowCounts()
            local_window.mark_dirty(digest, own_count)
            local_window.counts[digest[0] & _SHARD_MASK][digest] = (own_count or 0) - units
            self.urgent.setdefault(window, {})[digest] = None
        return units, used - units

    def find_active_windows(self, digests: Collection[bytes], now_ms: int) -> list[tuple[int, bytes]]:
        """Returns (time window, key hash) for each current rate limit window in which any process has counts for these
        keys."""
        windows = [window for window in list(self._windows) if get_window_end_ms(window) > now_ms]
        own_windows = [
            (window, digest) for digest in digests for window in windows if self._get_own_count(window, digest)
        ]
        return list(dict.fromkeys(own_windows + self.remote_counts.find_active_windows(digests, now_ms)))

    def _get_own_count(self, window: int, digest: bytes) -> int | None:
        """Returns this process's count for a key, or None if it has none."""
        local_window = self._windows.get(window)
        return None if local_window is None else local_window.counts[digest[0] & _SHARD_MASK].get(digest)

    # --- publishing

    def begin_publish(self, *, with_new: bool = True, only_urgent: bool = False) -> tuple[DirtyCounts, DirtyCounts]:
        """Returns the counts that have changed since the last call, as two sets: keys that already have an entry in the
        cluster, and new keys.

        The caller writes them and then calls `finish_publish`. New keys are deferred to a later call unless `with_new`
        is set, and non-urgent keys are deferred if `only_urgent` is set."""
        urgent, self.urgent = self.urgent, {}
        self._in_flight, self._in_flight_new = {}, {}
        for window, local_window in self._windows.items():
            selected = urgent.get(window, ()) if only_urgent else None
            existing, local_window.dirty = _split_dirty_counts(local_window.dirty, selected)
            new, local_window.dirty_new = _split_dirty_counts(local_window.dirty_new, selected if with_new else ())
            if existing:
                self._in_flight[window] = existing
            if new:
                self._in_flight_new[window] = new
        return self._in_flight, self._in_flight_new

    def encode_batches(self, dirty: DirtyCounts, now_ms: int, entries_max: int) -> Iterator[EncodedCountBatch]:
        """Yields the current counts of these keys as encoded batches of at most `entries_max` entries. Needs no lock,
        because a count that changes during the call is marked dirty again."""
        batch = EncodedCountBatch([], [], [])
        for window, digests in dirty.items():
            local_window = self._windows.get(window)
            ttl_ms = get_window_end_ms(window) + constants.WINDOW_RETENTION_MS - now_ms
            if local_window is None or ttl_ms <= 0:
                continue
            ttl_ms, remaining_digests = min(ttl_ms, constants.ENTRY_TTL_MS_MAX), iter(digests)
            while chunk := list(islice(remaining_digests, entries_max - len(batch.keys))):
                for digest in chunk:
                    # Read before the count, because `reconcile` updates it last.
                    clears = local_window.clears.get(digest, 0)
                    batch.keys.append(make_entry_key(window, digest, self.identity))
                    batch.data.append(encode_count(local_window.counts[digest[0] & _SHARD_MASK].get(digest, 0), clears))
                batch.ttl_ms.extend([ttl_ms] * len(chunk))
                if len(batch.keys) == entries_max:
                    yield batch
                    batch = EncodedCountBatch([], [], [])
        if batch.keys:
            yield batch

    def finish_publish(self, *, is_written: bool, are_new_written: bool) -> None:
        """Completes the publication started by `begin_publish`. Keys whose write failed, or may have failed, are marked
        dirty again."""
        existing, self._in_flight = self._in_flight, {}
        new, self._in_flight_new = self._in_flight_new, {}
        for window, local_window in self._windows.items():  # iterate over windows, not digests: there may be a million
            if not is_written and (digests := existing.get(window)):
                local_window.dirty = _merge_dirty_counts(digests, local_window.dirty)
            if not are_new_written and (digests := new.get(window)):
                local_window.dirty_new = _merge_dirty_counts(digests, local_window.dirty_new)
                for digest in [candidate for candidate in local_window.dirty if candidate in digests]:
                    del local_window.dirty[digest]

    def reconcile(self, published_counts: Iterable[PublishedCount]) -> bool:
        """Reconciles this process's counts with the cluster's entries, and returns whether any must be published again.

        Resets cleared counts to zero, and marks counts that differ from the cluster's as dirty. A count also differs if
        it was cleared while it was being written."""
        has_mismatch = False
        cleared, self.remote_counts.pending_clears = self.remote_counts.pending_clears, []
        for window, digest, clears in cleared:
            cleared_window = self._windows.setdefault(window, _LocalWindowCounts())
            if cleared_window.clears.get(digest, 0) < clears:
                cleared_window.remove_key(digest)
                cleared_window.clears[digest] = clears
        for window, digest, count in published_counts:
            local_window = self._windows.get(window)
            if local_window is None:
                if not count:
                    continue
                local_window = self._windows[window] = _LocalWindowCounts()
            if any(digest in in_flight.get(window, ()) for in_flight in (self._in_flight, self._in_flight_new)):
                continue
            if digest in local_window.dirty or digest in local_window.dirty_new:
                continue
            if local_window.counts[digest[0] & _SHARD_MASK].get(digest, 0) != count:
                (local_window.dirty if count else local_window.dirty_new)[digest] = count
                has_mismatch = True
        return has_mismatch

    def find_mismatches(self, cluster_counts: Mapping[tuple[int, bytes], int]) -> list[PublishedCount]:
        """Returns this process's counts that are missing or different in `cluster_counts`, as input for `reconcile`.
        Needs no lock."""
        mismatches = [
            PublishedCount(window, digest, cluster_counts.get((window, digest), 0))
            for window, local_window in list(self._windows.items())
            for counts in local_window.counts
            for digest, count in list(counts.items())
            if cluster_counts.get((window, digest), 0) != count
        ]
        for (window, digest), count in cluster_counts.items():
            local_window = self._windows.get(window)
            if count and (local_window is None or digest not in local_window.counts[digest[0] & _SHARD_MASK]):
                mismatches.append(PublishedCount(window, digest, count))  # the count was cleared locally
        return mismatches

    def create_remote_counts(self) -> RemoteCounts:
        """Returns an empty `RemoteCounts` for a full reload. Pass it to `replace_remote_counts` once it is loaded."""
        return RemoteCounts(self.identity, self._keys_max - self._own_key_count)

    def replace_remote_counts(self, remote_counts: RemoteCounts) -> None:
        remote_counts.keys_max = None
        previous, self.remote_counts = self.remote_counts, remote_counts
        self._pending_frees.extend(_replace_shards(shards, _RemoteCountShard) for shards in previous.windows.values())

    # --- cleanup

    def clear(self, keys: Iterable[bytes] | None) -> None:
        """Resets the local counts of the given cleared entry keys, or all counts if `keys` is None."""
        if keys is None:
            self._pending_frees.extend(
                _replace_shards(local_window.counts, dict) for local_window in self._windows.values()
            )
            self._windows = {}
            self._in_flight = {}
            self._in_flight_new = {}
            return
        for window, digest, identity in map(split_entry_key, keys):
            if identity == self.identity and (local_window := self._windows.get(window)) is not None:
                local_window.remove_key(digest)

    def expire_windows(self, now_ms: int) -> None:
        """Removes ended windows and updates the number of known processes. Call it about once per second.
        `free_expired_shards` then releases the memory."""
        for window in [
            candidate
            for candidate in list(self._windows)
            if get_window_end_ms(candidate) + constants.WINDOW_RETENTION_MS <= now_ms
        ]:
            self._pending_frees.append(_replace_shards(self._windows.pop(window).counts, dict))
        windows = self.remote_counts.windows
        for window in [
            candidate
            for candidate in list(windows)
            if get_window_end_ms(candidate) + constants.WINDOW_RETENTION_MS <= now_ms
        ]:
            self._pending_frees.append(_replace_shards(windows.pop(window), _RemoteCountShard))
        self.remote_counts.is_full = self.key_count >= self._keys_max
        processes = max((len(shard.counts) for shards in windows.values() for shard in shards), default=0)
        self._urgency_divisor = max(constants.URGENCY_DIVISOR_MIN, 2 * processes)

    def free_expired_shards(self) -> bool:
        """Frees a small chunk of the ended windows, and returns whether more may remain.

        Freeing a million keys at once would stall all other work. Needs no lock, but must be called from only one
        thread."""
        freed = 0
        while self._pending_frees:
            size = next(self._pending_frees[0], None)
            if size is None:
                self._pending_frees.popleft()
            else:
                freed += size
            if freed >= _KEYS_FREED_PER_STEP:
                return True
        return False

    @property
    def key_count(self) -> int:
        """The number of keys that are counted by this and all other processes."""
        return self._own_key_count + self.remote_counts.key_count

    @property
    def _own_key_count(self) -> int:
        return sum(len(counts) for local_window in list(self._windows.values()) for counts in local_window.counts)

    @property
    def unpublished_key_count(self) -> int:
        """The number of keys whose counts have not been published yet."""
        in_flight = [*self._in_flight.values(), *self._in_flight_new.values()]
        return sum(
            len(local_window.dirty) + len(local_window.dirty_new) for local_window in list(self._windows.values())
        ) + sum(map(len, in_flight))

    def copy_for_forked_child(self, identity: bytes) -> LimitCounts:
        """Returns new rate limit counters for a forked child process, which treats the inherited counts as those of
        another process."""
        child = LimitCounts(identity, self._keys_max)
        child.remote_counts.windows = self.remote_counts.windows
        for window, local_window in self._windows.items():
            if local_window.clears:
                child._windows.setdefault(window, _LocalWindowCounts()).clears = local_window.clears.copy()
            for counts in local_window.counts:
                for digest, count in counts.items():
                    child.remote_counts.add_pre_fork_count(self.identity, window, digest, count)
        return child
