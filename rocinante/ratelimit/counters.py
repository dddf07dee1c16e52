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

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple, TypeVar

from rocinante.ratelimit import bounds
from rocinante.ratelimit.entries import encode_count, ends_ms, entry_key, read_count, split_key
from rocinante.sticks import StickError

T = TypeVar("T", bound=Sized)
_SHARDS: Final = 64
_MASK: Final = _SHARDS - 1
_FREED_KEYS: Final = 10_000
"""Number of keys freed in one step, which takes about a millisecond."""

Changed = dict[int, dict[bytes, int]]
"""Maps a window to the digests of its changed keys, and each digest to its previous count."""


class Echo(NamedTuple):
    """One of this process's own counts, as stored in the cluster."""

    window: int
    digest: bytes
    units: int


class EncodedCounts(NamedTuple):
    """A batch of counter entries to publish: their keys, data and TTLs."""

    keys: list[bytes]
    data: list[bytes]
    left_ms: list[int | None]


@dataclass(slots=True, eq=False)
class _Shard:
    """The counts of other processes for one shard of a window's keys."""

    sums: dict[bytes, int] = field(default_factory=dict)
    """Maps a key digest to the sum of its counts in all other processes."""
    counts: dict[bytes, dict[bytes, int]] = field(default_factory=dict)
    """Maps a process identity to its latest count for each key digest."""
    clears: dict[bytes, int] = field(default_factory=dict)
    """Maps the digest of each cleared key to the number of times it was cleared."""

    def __len__(self) -> int:
        return len(self.sums)


class OtherCounts:
    """The latest rate limit counts of all other processes. One thread modifies them, and any thread may read the
    sums."""

    def __init__(self, identity: bytes, room: int | None = None) -> None:
        self._identity = identity
        self.windows: dict[int, list[_Shard]] = {}
        self.is_full = False
        """Whether counts for new keys are ignored because the key limit has been reached."""
        self.room = room
        """Maximum number of keys to accept during a full load. None afterward, when `LimitCounts.expire_windows`
        enforces the limit."""
        self.cleared: list[tuple[int, bytes, int]] = []
        """Received clears as (window, digest, clear count), to be processed by `LimitCounts.reconcile`."""

    def heard(self, keys: Sequence[bytes], data: Sequence[bytes], now_ms: int) -> list[Echo]:
        """Applies published counter entries, ignoring invalid ones. Returns this process's own entries, plus one entry
        for each cleared key."""
        if self.room is not None:
            self.is_full = self.keys >= self.room
        echoes: list[Echo] = []
        for window, shard, digest, identity, published, clears in self._counts_in(keys, data, now_ms):
            count = published
            if (clears or shard.clears) and clears != (known_clears := shard.clears.get(digest, 0)):
                if clears < known_clears:
                    count = 0
                else:
                    shard.clears[digest] = clears
                    for counts in shard.counts.values():
                        counts.pop(digest, None)
                    shard.sums.pop(digest, None)
                    self.cleared.append((window, digest, clears))
                    echoes.append(Echo(window, digest, 0))
            if identity == self._identity:
                echoes.append(Echo(window, digest, count))
            else:
                self._put(shard, digest, identity, count)
        return echoes

    def heard_early(self, keys: Sequence[bytes], data: Sequence[bytes], now_ms: int) -> None:
        """Applies counter entries that are not committed yet. They can only increase a count; refunds take effect when
        the entry is committed."""
        for _, shard, digest, identity, count, clears in self._counts_in(keys, data, now_ms):
            known = shard.counts.get(identity, {}).get(digest, 0)
            if identity != self._identity and clears == shard.clears.get(digest, 0) and count > known:
                self._put(shard, digest, identity, count)

    def _counts_in(
        self, keys: Sequence[bytes], data: Sequence[bytes], now_ms: int
    ) -> Iterator[tuple[int, _Shard, bytes, bytes, int, int]]:
        """Yields (window, shard, digest, identity, count, clear count) for each valid entry whose window has not
        ended."""
        known, shards = -1, None
        for key, each in zip(keys, data, strict=True):
            window, digest, identity = split_key(key)
            if window != known:
                known, shards = window, self._shards(window, now_ms)
            if shards is None:
                continue
            try:
                count, clears = read_count(each)
            except StickError:
                continue
            yield window, shards[digest[0] & _MASK], digest, identity, count, clears

    def _shards(self, window: int, now_ms: int) -> list[_Shard] | None:
        """Returns the shards of a window, creating them if necessary, or None if the window has ended."""
        if not window >> 32 or ends_ms(window) + bounds.KEPT_MS <= now_ms:
            return None
        found = self.windows.get(window)
        if found is None:
            found = self.windows[window] = [_Shard() for _ in range(_SHARDS)]
        return found

    def _put(self, shard: _Shard, digest: bytes, identity: bytes, count: int) -> None:
        counts = shard.counts.get(identity)
        if counts is None:
            counts = shard.counts[identity] = {}
        before = counts.get(digest)
        if before is None:
            if self.is_full and digest not in shard.sums:
                return
            before = 0
        if count != before:
            counts[digest] = count
            shard.sums[digest] = shard.sums.get(digest, 0) + count - before

    def inherit(self, identity: bytes, window: int, digest: bytes, count: int) -> None:
        """Adds a count that the parent process made under its own identity before a fork."""
        shards = self._shards(window, 0)
        if shards is not None:
            self._put(shards[digest[0] & _MASK], digest, identity, count)

    def clear(self, keys: Iterable[bytes]) -> None:
        """Resets the counts of other processes for the given cleared entry keys."""
        for window, digest, identity in map(split_key, keys):
            if (shards := self.windows.get(window)) is not None and identity != self._identity:
                self._put(shards[digest[0] & _MASK], digest, identity, 0)

    def sum_of(self, window: int, digest: bytes) -> int:
        """Returns the sum of a key's counts in all other processes."""
        shards = self.windows.get(window)
        return 0 if shards is None else shards[digest[0] & _MASK].sums.get(digest, 0)

    def clears_of(self, window: int, digest: bytes) -> int:
        """Returns the number of times that a key has been cleared in a window."""
        shards = self.windows.get(window)
        return 0 if shards is None else shards[digest[0] & _MASK].clears.get(digest, 0)

    def places(self, digests: Collection[bytes], now_ms: int) -> list[tuple[int, bytes]]:
        """Returns (window, digest) for each current window in which other processes have counts for these keys."""
        windows = [window for window in list(self.windows) if ends_ms(window) > now_ms]
        return [(window, digest) for digest in digests for window in windows if self.sum_of(window, digest)]

    @property
    def keys(self) -> int:
        return sum(len(shard.sums) for shards in list(self.windows.values()) for shard in shards)


def _replace_shards(shards: list[T], make: Callable[[], T]) -> Iterator[int]:
    """Replaces the shards with empty ones, one per step, while other threads may be reading them. Yields the key count
    of each replaced shard."""
    for number in range(len(shards)):
        size = len(shards[number])
        shards[number] = make()
        yield size


@dataclass(slots=True, eq=False)
class _Window:
    """This process's own counts in one rate limit window."""

    counts: list[dict[bytes, int]] = field(default_factory=lambda: [{} for _ in range(_SHARDS)])
    clears: dict[bytes, int] = field(default_factory=dict)
    """Maps a key digest to the key's clear count at the time its units were counted."""
    changed: dict[bytes, int] = field(default_factory=dict)
    new: dict[bytes, int] = field(default_factory=dict)
    """Dirty counts that have no entry in the cluster yet. They are written separately, because a cluster that is full
    rejects new entries."""

    def note(self, digest: bytes, own: int | None) -> int:
        """Marks a key's count as dirty and returns its last published value. `own_count` is the count before the
        change."""
        return (self.new if own is None or digest in self.new else self.changed).setdefault(digest, own or 0)

    def forget(self, digest: bytes) -> None:
        for some in (self.counts[digest[0] & _MASK], self.changed, self.new):
            some.pop(digest, None)


def _split(noted: dict[bytes, int], wanted: Iterable[bytes] | None) -> tuple[dict[bytes, int], dict[bytes, int]]:
    """Splits dirty counts into those in `selected` (all of them if it is None) and the rest."""
    if wanted is None:
        return noted, {}
    return {digest: noted.pop(digest) for digest in wanted if digest in noted}, noted


def _merged(older: dict[bytes, int], newer: dict[bytes, int]) -> dict[bytes, int]:
    """Merges two sets of dirty counts. For a key in both, keeps the older count, because that is the last published
    one."""
    for digest, count in newer.items():
        older.setdefault(digest, count)
    return older


class LimitCounts:
    """Rate limit counters of one process, which combine its own counts with those of all other processes. `identity` is
    a random ID generated at each process start."""

    def __init__(self, identity: bytes, keys_max: int = bounds.KEYS_MAX) -> None:
        self.identity, self._keys_max = identity, keys_max
        self.others = OtherCounts(identity)
        self._windows: dict[int, _Window] = {}
        self._flying: Changed = {}
        self._flying_new: Changed = {}
        """Counts of new keys that are being written to the cluster."""
        self.urgent: dict[int, dict[bytes, None]] = {}
        """Maps a window to the digests of the keys whose counts must be published immediately."""
        self._parts = bounds.UNTOLD_PARTS_MIN
        """A count is urgent if its unpublished units exceed the remaining quota divided by this value."""
        self._over: deque[Iterator[int]] = deque()
        """Iterators that free ended windows incrementally, one shard per step."""
        self.uncounted = 0
        """Number of units that were allowed without being counted because the key limit was reached."""

    # --- decisions

    def take(self, window: int, digest: bytes, limit: int, units: int, already_used: bool = False) -> tuple[bool, int]:
        """Consumes `units` from a key's quota if all of them fit within the limit, and otherwise none. Returns whether
        they fit, and the new total count across all processes.

        If `already_used` is set, the units are counted even if they exceed the limit."""
        mine = self._windows.get(window)
        if mine is None:
            mine = self._windows[window] = _Window()
        number = digest[0] & _MASK
        counts = mine.counts[number]
        own = counts.get(digest)
        used = own or 0
        shards = self.others.windows.get(window)
        if shards is not None:
            used += shards[number].sums.get(digest, 0)
        if used < 0:
            used = 0
        is_within = used + units <= limit
        if not is_within:
            if not already_used or used > bounds.LIMIT_MAX:
                return False, used
            units = min(units, bounds.LIMIT_MAX)  # an entry stores a 63-bit count
        if units:
            if own is None and self.others.is_full and not used:
                self.uncounted += units
                return is_within, used + units
            used += units
            count = counts[digest] = (own or 0) + units
            untold = count - mine.note(digest, own)
            if (
                -untold <= limit - used < untold * self._parts
            ):  # no longer urgent once other processes know that the limit is exceeded
                self.urgent.setdefault(window, {})[digest] = None
        return is_within, used

    def give_back(self, window: int, digest: bytes, units: int) -> tuple[int, int]:
        """Refunds units to a key's quota, but never more than its total count across all processes. Returns the number
        of refunded units and the new total count."""
        mine, own = self._windows.get(window), self._own(window, digest)
        used = max(0, (own or 0) + self.others.sum_of(window, digest))
        units = min(units, used)
        if units:
            if mine is None:
                mine = self._windows[window] = _Window()
            mine.note(digest, own)
            mine.counts[digest[0] & _MASK][digest] = (own or 0) - units
            self.urgent.setdefault(window, {})[digest] = None
        return units, used - units

    def places(self, digests: Collection[bytes], now_ms: int) -> list[tuple[int, bytes]]:
        """Returns (window, digest) for each current window in which any process has counts for these keys."""
        windows = [window for window in list(self._windows) if ends_ms(window) > now_ms]
        own = [(window, digest) for digest in digests for window in windows if self._own(window, digest)]
        return list(dict.fromkeys(own + self.others.places(digests, now_ms)))

    def _own(self, window: int, digest: bytes) -> int | None:
        """Returns this process's count for a key, or None if it has none."""
        mine = self._windows.get(window)
        return None if mine is None else mine.counts[digest[0] & _MASK].get(digest)

    # --- publishing

    def changed(self, *, with_new: bool = True, only_urgent: bool = False) -> tuple[Changed, Changed]:
        """Returns the counts that have changed since the last call, as two sets: keys that already have an entry in the
        cluster, and new keys.

        The caller writes them and then calls `finish_publish`. New keys are deferred to a later call unless `with_new`
        is set, and non-urgent keys are deferred if `only_urgent` is set."""
        urgent, self.urgent = self.urgent, {}
        self._flying, self._flying_new = {}, {}
        for window, mine in self._windows.items():
            wanted = urgent.get(window, ()) if only_urgent else None
            flying, mine.changed = _split(mine.changed, wanted)
            new, mine.new = _split(mine.new, wanted if with_new else ())
            if flying:
                self._flying[window] = flying
            if new:
                self._flying_new[window] = new
        return self._flying, self._flying_new

    def encoded(self, changed: Changed, now_ms: int, most: int) -> Iterator[EncodedCounts]:
        """Yields the current counts of these keys as encoded batches of at most `entries_max` entries. Needs no lock,
        because a count that changes during the call is marked dirty again."""
        made = EncodedCounts([], [], [])
        for window, digests in changed.items():
            mine, left_ms = self._windows.get(window), ends_ms(window) + bounds.KEPT_MS - now_ms
            if mine is None or left_ms <= 0:
                continue
            left_ms, waiting = min(left_ms, bounds.LIFE_MS_MAX), iter(digests)
            while some := list(islice(waiting, most - len(made.keys))):
                for digest in some:
                    clears = mine.clears.get(digest, 0)  # read before the count, because `reconcile` updates it last
                    made.keys.append(entry_key(window, digest, self.identity))
                    made.data.append(encode_count(mine.counts[digest[0] & _MASK].get(digest, 0), clears))
                made.left_ms.extend([left_ms] * len(some))
                if len(made.keys) == most:
                    yield made
                    made = EncodedCounts([], [], [])
        if made.keys:
            yield made

    def published(self, *, is_written: bool, are_new_written: bool) -> None:
        """Completes the publication started by `begin_publish`. Keys whose write failed, or may have failed, are marked
        dirty again."""
        flying, self._flying = self._flying, {}
        new, self._flying_new = self._flying_new, {}
        for window, mine in self._windows.items():  # iterate over windows, not digests: there may be a million
            if not is_written and (digests := flying.get(window)):
                mine.changed = _merged(digests, mine.changed)
            if not are_new_written and (digests := new.get(window)):
                mine.new = _merged(digests, mine.new)
                for digest in [each for each in mine.changed if each in digests]:
                    del mine.changed[digest]

    def check(self, echoes: Iterable[Echo]) -> bool:
        """Reconciles this process's counts with the cluster's entries, and returns whether any must be published again.

        Resets cleared counts to zero, and marks counts that differ from the cluster's as dirty. A count also differs if
        it was cleared while it was being written."""
        found = False
        cleared, self.others.cleared = self.others.cleared, []
        for window, digest, clears in cleared:
            own = self._windows.setdefault(window, _Window())
            if own.clears.get(digest, 0) < clears:
                own.forget(digest)
                own.clears[digest] = clears
        for window, digest, count in echoes:
            mine = self._windows.get(window)
            if mine is None:
                if not count:
                    continue
                mine = self._windows[window] = _Window()
            if any(digest in some.get(window, ()) for some in (self._flying, self._flying_new)):
                continue
            if digest in mine.changed or digest in mine.new:
                continue
            if mine.counts[digest[0] & _MASK].get(digest, 0) != count:
                (mine.changed if count else mine.new)[digest] = count
                found = True
        return found

    def missing(self, known: Mapping[tuple[int, bytes], int]) -> list[Echo]:
        """Returns this process's counts that are missing or different in `cluster_counts`, as input for `reconcile`.
        Needs no lock."""
        found = [
            Echo(window, digest, known.get((window, digest), 0))
            for window, mine in list(self._windows.items())
            for counts in mine.counts
            for digest, count in list(counts.items())
            if known.get((window, digest), 0) != count
        ]
        for (window, digest), count in known.items():
            mine = self._windows.get(window)
            if count and (mine is None or digest not in mine.counts[digest[0] & _MASK]):
                found.append(Echo(window, digest, count))  # the count was cleared locally
        return found

    def others_anew(self) -> OtherCounts:
        """Returns an empty `RemoteCounts` for a full reload. Pass it to `replace_remote_counts` once it is loaded."""
        return OtherCounts(self.identity, self._keys_max - self._own_keys)

    def use(self, others: OtherCounts) -> None:
        others.room = None
        before, self.others = self.others, others
        self._over.extend(_replace_shards(shards, _Shard) for shards in before.windows.values())

    # --- cleanup

    def clear(self, keys: Iterable[bytes] | None) -> None:
        """Resets the local counts of the given cleared entry keys, or all counts if `keys` is None."""
        if keys is None:
            self._over.extend(_replace_shards(mine.counts, dict) for mine in self._windows.values())
            self._windows, self._flying, self._flying_new = {}, {}, {}
            return
        for window, digest, identity in map(split_key, keys):
            if identity == self.identity and (mine := self._windows.get(window)) is not None:
                mine.forget(digest)

    def tidy(self, now_ms: int) -> None:
        """Removes ended windows and updates the number of known processes. Call it about once per second.
        `free_expired_shards` then releases the memory."""
        for window in [each for each in list(self._windows) if ends_ms(each) + bounds.KEPT_MS <= now_ms]:
            self._over.append(_replace_shards(self._windows.pop(window).counts, dict))
        windows = self.others.windows
        for window in [each for each in list(windows) if ends_ms(each) + bounds.KEPT_MS <= now_ms]:
            self._over.append(_replace_shards(windows.pop(window), _Shard))
        self.others.is_full = self.keys >= self._keys_max
        processes = max((len(shard.counts) for shards in windows.values() for shard in shards), default=0)
        self._parts = max(bounds.UNTOLD_PARTS_MIN, 2 * processes)

    def free(self) -> bool:
        """Frees a small chunk of the ended windows, and returns whether more may remain.

        Freeing a million keys at once would stall all other work. Needs no lock, but must be called from only one
        thread."""
        freed = 0
        while self._over:
            size = next(self._over[0], None)
            if size is None:
                self._over.popleft()
            else:
                freed += size
            if freed >= _FREED_KEYS:
                return True
        return False

    @property
    def keys(self) -> int:
        """The number of keys that are counted by this and all other processes."""
        return self._own_keys + self.others.keys

    @property
    def _own_keys(self) -> int:
        return sum(len(counts) for mine in list(self._windows.values()) for counts in mine.counts)

    @property
    def waiting(self) -> int:
        """The number of keys whose counts have not been published yet."""
        flying = [*self._flying.values(), *self._flying_new.values()]
        return sum(len(mine.changed) + len(mine.new) for mine in list(self._windows.values())) + sum(map(len, flying))

    def reborn(self, identity: bytes) -> LimitCounts:
        """Returns new counters for a forked child, which treats its parent's counts as those of another process."""
        child = LimitCounts(identity, self._keys_max)
        child.others.windows = self.others.windows
        for window, mine in self._windows.items():
            if mine.clears:
                child._windows.setdefault(window, _Window()).clears = mine.clears.copy()
            for counts in mine.counts:
                for digest, count in counts.items():
                    child.others.inherit(self.identity, window, digest, count)
        return child
