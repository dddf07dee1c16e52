"""The counts of one process: its own, and the latest counts of all other processes. A decision adds the two.

Contract. `take` and `give_back` change the process's own counts, and note which ones changed. The caller publishes
those (`changed`, `encoded`), and passes all published entries to `OtherCounts.heard`. That returns this process's own
entries as the cluster has them. `check` compares them, and publishes a count again if the cluster has another number.
So each count reaches the cluster, also after a failed write or an outage.

A count is *urgent* if its unpublished units are a large part of the units that the limit still allows.

Each entry has the number of clears of its key at the time of counting. Entries from before the last clear count as 0,
whenever they arrive. So no process can restore a cleared count, not even after an outage.

Threads: one thread calls `OtherCounts.heard`. Any number of threads may call `take`, `give_back`, `changed`, `check`
and `clear`, while they hold the caller's lock.

A window is one number: its length in seconds, and the number of such windows since 1970, with 32 bits each. Its keys
are divided over many small dicts, because a dict with a million keys would delay decisions whenever it grows or is
freed.
"""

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
"""Keys that are freed at a time. It takes about a millisecond."""

Changed = dict[int, dict[bytes, int]]
"""Window → digest of a key whose count has changed → the previous count."""


class Echo(NamedTuple):
    """An entry of this process, as the cluster has it."""

    window: int
    digest: bytes
    units: int


class EncodedCounts(NamedTuple):
    """A batch of counts to publish: keys, data and remaining lives of the entries."""

    keys: list[bytes]
    data: list[bytes]
    left_ms: list[int | None]


@dataclass(slots=True, eq=False)
class _Shard:
    """The counts of other processes for some keys of a window."""

    sums: dict[bytes, int] = field(default_factory=dict)
    """Digest → the sum over all other processes."""
    counts: dict[bytes, dict[bytes, int]] = field(default_factory=dict)
    """Identity of a process → its last count for each digest."""
    clears: dict[bytes, int] = field(default_factory=dict)
    """Digest → the number of clears, for cleared keys."""

    def __len__(self) -> int:
        return len(self.sums)


class OtherCounts:
    """The latest counts of all other processes. One thread changes it; any thread may read `sums`."""

    def __init__(self, identity: bytes, room: int | None = None) -> None:
        self._identity = identity
        self.windows: dict[int, list[_Shard]] = {}
        self.is_full = False
        """Whether counts of new keys are ignored, because there is no room."""
        self.room = room
        """The number of keys that may be added while all entries are read. None: no bound, because `LimitCounts.tidy`
        checks it."""
        self.cleared: list[tuple[int, bytes, int]] = []
        """(window, digest, number of clears) of received clears, for `LimitCounts.check`."""

    def heard(self, keys: Sequence[bytes], data: Sequence[bytes], now_ms: int) -> list[Echo]:
        """Adopts published entries. Returns this process's own entries, and one entry for each cleared key. Invalid
        entries are ignored."""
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
        """Adopts entries that are not committed yet. They can only raise a count. Units that were given back are
        subtracted when the entry is committed."""
        for _, shard, digest, identity, count, clears in self._counts_in(keys, data, now_ms):
            known = shard.counts.get(identity, {}).get(digest, 0)
            if identity != self._identity and clears == shard.clears.get(digest, 0) and count > known:
                self._put(shard, digest, identity, count)

    def _counts_in(
        self, keys: Sequence[bytes], data: Sequence[bytes], now_ms: int
    ) -> Iterator[tuple[int, _Shard, bytes, bytes, int, int]]:
        """Yields (window, shard, digest, identity, count, clears) for each valid entry of a window that has not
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
        """Returns the shards of a window, or None if the window has ended."""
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
        """Adds a count that this process published under its previous identity."""
        shards = self._shards(window, 0)
        if shards is not None:
            self._put(shards[digest[0] & _MASK], digest, identity, count)

    def clear(self, keys: Iterable[bytes]) -> None:
        """Removes cleared entries of other processes."""
        for window, digest, identity in map(split_key, keys):
            if (shards := self.windows.get(window)) is not None and identity != self._identity:
                self._put(shards[digest[0] & _MASK], digest, identity, 0)

    def sum_of(self, window: int, digest: bytes) -> int:
        """Returns the sum of the counts of all other processes."""
        shards = self.windows.get(window)
        return 0 if shards is None else shards[digest[0] & _MASK].sums.get(digest, 0)

    def clears_of(self, window: int, digest: bytes) -> int:
        """Returns the number of clears of a key."""
        shards = self.windows.get(window)
        return 0 if shards is None else shards[digest[0] & _MASK].clears.get(digest, 0)

    def places(self, digests: Collection[bytes], now_ms: int) -> list[tuple[int, bytes]]:
        """Returns (window, digest) for each present window in which other processes count these keys."""
        windows = [window for window in list(self.windows) if ends_ms(window) > now_ms]
        return [(window, digest) for digest in digests for window in windows if self.sum_of(window, digest)]

    @property
    def keys(self) -> int:
        return sum(len(shard.sums) for shards in list(self.windows.values()) for shard in shards)


def _replace_shards(shards: list[T], make: Callable[[], T]) -> Iterator[int]:
    """Replaces each shard by an empty one, while other threads may read them. Yields the number of keys of each
    replaced shard."""
    for number in range(len(shards)):
        size = len(shards[number])
        shards[number] = make()
        yield size


@dataclass(slots=True, eq=False)
class _Window:
    """This process's own counts in one window."""

    counts: list[dict[bytes, int]] = field(default_factory=lambda: [{} for _ in range(_SHARDS)])
    clears: dict[bytes, int] = field(default_factory=dict)
    """Digest → the number of clears of the key when its units were counted."""
    changed: dict[bytes, int] = field(default_factory=dict)
    new: dict[bytes, int] = field(default_factory=dict)
    """Changed counts for which the cluster has no entry yet. They are written separately, because a full cluster
    rejects them."""

    def note(self, digest: bytes, own: int | None) -> int:
        """Notes that a count changes. `own` is the present count. Returns the last published one."""
        return (self.new if own is None or digest in self.new else self.changed).setdefault(digest, own or 0)

    def forget(self, digest: bytes) -> None:
        for some in (self.counts[digest[0] & _MASK], self.changed, self.new):
            some.pop(digest, None)


def _split(noted: dict[bytes, int], wanted: Iterable[bytes] | None) -> tuple[dict[bytes, int], dict[bytes, int]]:
    """Splits the changed keys into the wanted ones (`wanted` None: all) and the others."""
    if wanted is None:
        return noted, {}
    return {digest: noted.pop(digest) for digest in wanted if digest in noted}, noted


def _merged(older: dict[bytes, int], newer: dict[bytes, int]) -> dict[bytes, int]:
    """Merges two sets of changed keys. If both have a key, the older count is kept, because it is the last published
    one."""
    for digest, count in newer.items():
        older.setdefault(digest, count)
    return older


class LimitCounts:
    """The counts of one process (see the module). `identity` is a random number, drawn at each start of a process."""

    def __init__(self, identity: bytes, keys_max: int = bounds.KEYS_MAX) -> None:
        self.identity, self._keys_max = identity, keys_max
        self.others = OtherCounts(identity)
        self._windows: dict[int, _Window] = {}
        self._flying: Changed = {}
        self._flying_new: Changed = {}
        """New keys whose counts are being written to the cluster."""
        self.urgent: dict[int, dict[bytes, None]] = {}
        """Window → digests of the keys whose counts are urgent."""
        self._parts = bounds.UNTOLD_PARTS_MIN
        """A count is urgent if its unpublished units exceed one of so many parts of the remaining units."""
        self._over: deque[Iterator[int]] = deque()
        """Ended windows. Each step of an iterator frees a part of one."""
        self.uncounted = 0
        """Units that passed without being counted, because there were too many keys."""

    # --- decisions

    def take(self, window: int, digest: bytes, limit: int, units: int, already_used: bool = False) -> tuple[bool, int]:
        """Counts units if all of them are within the limit, or else none. `already_used`: counts them in any case.
        Returns whether they are within the limit, and the new count of all processes."""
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
            units = min(units, bounds.LIMIT_MAX)  # an entry has 63 bits
        if units:
            if own is None and self.others.is_full and not used:
                self.uncounted += units
                return is_within, used + units
            used += units
            count = counts[digest] = (own or 0) + units
            untold = count - mine.note(digest, own)
            if (
                -untold <= limit - used < untold * self._parts
            ):  # when the other processes know that the limit is exceeded, further units are not urgent
                self.urgent.setdefault(window, {})[digest] = None
        return is_within, used

    def give_back(self, window: int, digest: bytes, units: int) -> tuple[int, int]:
        """Subtracts units, but never more than are counted in all processes. Returns the number of subtracted units,
        and the new count of all processes."""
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
        """Returns (window, digest) for each present window in which any process counts these keys."""
        windows = [window for window in list(self._windows) if ends_ms(window) > now_ms]
        own = [(window, digest) for digest in digests for window in windows if self._own(window, digest)]
        return list(dict.fromkeys(own + self.others.places(digests, now_ms)))

    def _own(self, window: int, digest: bytes) -> int | None:
        """Returns this process's count, or None if it has none."""
        mine = self._windows.get(window)
        return None if mine is None else mine.counts[digest[0] & _MASK].get(digest)

    # --- publishing

    def changed(self, *, with_new: bool = True, only_urgent: bool = False) -> tuple[Changed, Changed]:
        """Returns the keys whose counts have changed since the last call: first those with an entry in the cluster,
        then new ones. The caller writes them, and then calls `published`. Without `with_new`, new keys are left for a
        later call. With `only_urgent`, all keys that are not urgent are."""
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
        """Yields the present counts of these keys, in batches of at most `most`. It needs no lock, because a count that
        changes during the call is noted again."""
        made = EncodedCounts([], [], [])
        for window, digests in changed.items():
            mine, left_ms = self._windows.get(window), ends_ms(window) + bounds.KEPT_MS - now_ms
            if mine is None or left_ms <= 0:
                continue
            left_ms, waiting = min(left_ms, bounds.LIFE_MS_MAX), iter(digests)
            while some := list(islice(waiting, most - len(made.keys))):
                for digest in some:
                    clears = mine.clears.get(digest, 0)  # read first: `check` changes it last
                    made.keys.append(entry_key(window, digest, self.identity))
                    made.data.append(encode_count(mine.counts[digest[0] & _MASK].get(digest, 0), clears))
                made.left_ms.extend([left_ms] * len(some))
                if len(made.keys) == most:
                    yield made
                    made = EncodedCounts([], [], [])
        if made.keys:
            yield made

    def published(self, *, is_written: bool, are_new_written: bool) -> None:
        """Reports that the writes of `changed` have ended. The keys of a write that failed, or may have failed, count
        as changed again."""
        flying, self._flying = self._flying, {}
        new, self._flying_new = self._flying_new, {}
        for window, mine in self._windows.items():  # not the digests: there may be a million
            if not is_written and (digests := flying.get(window)):
                mine.changed = _merged(digests, mine.changed)
            if not are_new_written and (digests := new.get(window)):
                mine.new = _merged(digests, mine.new)
                for digest in [each for each in mine.changed if each in digests]:
                    del mine.changed[digest]

    def check(self, echoes: Iterable[Echo]) -> bool:
        """Sets cleared counts of this process to zero. Compares its other counts with the cluster's entries, and notes
        those that differ, so that they are published again. Returns whether there are any. A count also differs if it
        was cleared while it was being written."""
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
        """Returns this process's counts that are missing or different in the cluster, as input for `check`. `known` has
        the cluster's entries. It needs no lock."""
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
                found.append(Echo(window, digest, count))  # it was cleared
        return found

    def others_anew(self) -> OtherCounts:
        """Returns an empty `OtherCounts` for a new read of all entries. Pass it to `use` when it is complete."""
        return OtherCounts(self.identity, self._keys_max - self._own_keys)

    def use(self, others: OtherCounts) -> None:
        others.room = None
        before, self.others = self.others, others
        self._over.extend(_replace_shards(shards, _Shard) for shards in before.windows.values())

    # --- keeping it small

    def clear(self, keys: Iterable[bytes] | None) -> None:
        """Removes cleared entries of the stick table (None: all entries), so that their keys count from zero."""
        if keys is None:
            self._over.extend(_replace_shards(mine.counts, dict) for mine in self._windows.values())
            self._windows, self._flying, self._flying_new = {}, {}, {}
            return
        for window, digest, identity in map(split_key, keys):
            if identity == self.identity and (mine := self._windows.get(window)) is not None:
                mine.forget(digest)

    def tidy(self, now_ms: int) -> None:
        """Removes ended windows, and counts the processes. Call it about once a second. `free` releases the memory."""
        for window in [each for each in list(self._windows) if ends_ms(each) + bounds.KEPT_MS <= now_ms]:
            self._over.append(_replace_shards(self._windows.pop(window).counts, dict))
        windows = self.others.windows
        for window in [each for each in list(windows) if ends_ms(each) + bounds.KEPT_MS <= now_ms]:
            self._over.append(_replace_shards(windows.pop(window), _Shard))
        self.others.is_full = self.keys >= self._keys_max
        processes = max((len(shard.counts) for shards in windows.values() for shard in shards), default=0)
        self._parts = max(bounds.UNTOLD_PARTS_MIN, 2 * processes)

    def free(self) -> bool:
        """Frees a small part of the ended windows, without the lock. Returns whether more may be left. Freeing a
        million keys at once would delay all other work. Only one thread may call it."""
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
        """The number of counted keys of all processes."""
        return self._own_keys + self.others.keys

    @property
    def _own_keys(self) -> int:
        return sum(len(counts) for mine in list(self._windows.values()) for counts in mine.counts)

    @property
    def waiting(self) -> int:
        """The number of keys whose counts are not published yet."""
        flying = [*self._flying.values(), *self._flying_new.values()]
        return sum(len(mine.changed) + len(mine.new) for mine in list(self._windows.values())) + sum(map(len, flying))

    def reborn(self, identity: bytes) -> LimitCounts:
        """Returns the counts for a forked child process, which treats its parent's counts as those of another
        process."""
        child = LimitCounts(identity, self._keys_max)
        child.others.windows = self.others.windows
        for window, mine in self._windows.items():
            if mine.clears:
                child._windows.setdefault(window, _Window()).clears = mine.clears.copy()
            for counts in mine.counts:
                for digest, count in counts.items():
                    child.others.inherit(self.identity, window, digest, count)
        return child
