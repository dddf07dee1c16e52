"""Conflict resolution for keys that are replicated between datacenters.

For each key, every datacenter keeps the write with the greatest stamp. Deletions are writes too, but only a limited
number of tombstones is retained. This is safe because each cluster tracks, for every other writer, the sequence number
up to which it has merged that writer's writes (docs/internals/decisions.md). If an older write arrives again and its
key is missing locally, the key has since been deleted. The write is therefore ignored, whichever datacenter sends
it."""

from __future__ import annotations

import gc
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.state import bounds
from rocinante.state.events import KvChanges
from rocinante.state.kv.lazy_delete import DeferredDeletion
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import Change, Span, all_heads
from rocinante.state.replicated_keys.prefix import BulkDeletion, Part, Region
from rocinante.state.replicated_keys.writes import (
    ENTRY_BYTES_BESIDE,
    Frame,
    KeyEntry,
    KeyWrites,
    LateDeletions,
    Stamp,
    Told,
    again,
    order,
    over,
)
from rocinante.state.versions import Rules

_FROZEN_ENTRIES: Final = 4096
"""`gc.freeze` is called after this many writes from other datacenters. Their objects are long-lived, and rescanning
them would pause the process for up to 150 ms during a large import."""
DELETED: Final = -1
"""Value of `ConflictSide.size` for a write that deleted the key."""


class Side(NamedTuple):
    """One of the two concurrent writes in a conflict."""

    datacenter: str
    ms: int
    value: bytes
    """The written value, truncated if it is long."""
    size: int
    """Size of the full value, or `DELETED_SIZE` if the write deleted the key."""


class Conflict(NamedTuple):
    """Two concurrent writes of different values to a replicated key, and which of them won."""
    key: bytes
    seen_ms: int
    """The time at which this cluster detected the conflict."""
    won: Side
    lost: Side


class LinkedKeys:
    """Replication state of the keys shared between datacenters. Stamps local writes and merges remote ones."""
    def __init__(self, store: KvStore) -> None:
        self._store = store
        store.on_deleted = self._bury_some
        self._bulks: dict[int, BulkDeletion] = {}
        """Large deletions whose stamps are still being generated, by revision."""
        self.latest_ms = 0
        """Upper bound on the time of every stamp ever stored here. Identical on all nodes from cluster version 3 on."""
        self.own = ""
        """The name of this datacenter."""
        self.writer = 0
        """This cluster's incarnation. Until it has one, its writes use writer ID 0 and are reassigned later."""
        self.now_ms = 0
        """Time of the writes in the current log entry, as recorded in the entry by the leader."""
        self.count = 0
        """Sequence number of the last local write."""
        self.since = 0
        """Log index of the last change to the prefixes. A transfer cannot resume from an earlier position."""
        self.names: dict[int, str] = {}
        """The datacenter of each writer."""
        self.regions: dict[bytes, Region] = {}
        self.prefixes: tuple[bytes, ...] = ()
        """The replicated prefixes, sorted. None of them is a prefix of another."""
        self.conflicts: deque[Conflict] = deque(maxlen=bounds.LINK_CONFLICTS_MAX)
        self.conflict_counts: dict[str, int] = {}
        """Total number of conflicts, by the datacenter of the incoming write."""
        self._told: list[KeyWrites] = []
        self._taken = 0
        """Number of writes imported from other datacenters since the last `gc.freeze`."""
        self._gone: dict[bytes, None] = {}
        """Keys deleted by remote writes but not yet removed from the store. Deleting them in one batch is faster."""

    @property
    def spans(self) -> list[Span]:
        """Returns the key range of each replicated prefix."""
        return [Span(region.prefix, region.stop) for region in self.regions.values()]

    def told(self) -> tuple[KeyWrites, ...]:
        """Returns and clears the writes queued for other datacenters since the last call."""
        told, self._told = tuple(self._told), []
        return told

    def freeze(self) -> LinkedKeys:
        """Returns an immutable copy that any thread may read."""
        made = copy(self)
        made.names, made.conflict_counts = dict(self.names), dict(self.conflict_counts)
        made.conflicts = self.conflicts.copy()
        made.regions = {prefix: region.freeze() for prefix, region in self.regions.items()}
        return made

    def names_of(self, writers: Iterable[int]) -> dict[int, str]:
        return {writer: self.names[writer] for writer in writers}

    def move_on(self) -> None:
        """Computes `latest_ms` from the stored stamps on upgrade to the cluster version that replicates it."""
        self.latest_ms = max([region.latest_ms() for region in self.regions.values()], default=0)

    # --- prefixes (callers must complete the store's deferred deletions first)

    def choose(self, own: str, prefixes: tuple[bytes, ...], index: int) -> bool:
        """Sets the local datacenter name and the prefixes to replicate. Returns whether either changed."""
        if (own, prefixes) == (self.own, self.prefixes):
            return False
        self.count += 1
        before, self.regions = self.regions, {}
        for prefix in prefixes:
            kept = before.pop(prefix) if prefix in before else None
            self.regions[prefix] = kept or Region(prefix, self.writer, self.count)
        self.own, self.prefixes, self.since = own, prefixes, index
        self.names[self.writer] = own
        for region in before.values():  # keys keep their stamps if a prefix is lengthened or shortened
            self._hand_over(region)
        return True

    def _hand_over(self, left: Region) -> None:
        for key, packed in left.live.items():
            if key.startswith(self.prefixes):
                self._region(key).live.set(key, packed)

    def _region(self, key: bytes) -> Region:
        return next(region for region in self.regions.values() if key.startswith(region.prefix))

    def be(self, writer: int) -> None:
        """Sets the cluster's incarnation as its writer ID, and reassigns its earlier writes to that ID."""
        self.names.pop(self.writer, None)
        for region in self.regions.values():
            region.rename(self.writer, writer)
        self.writer = writer
        if self.own:
            self.names[writer] = self.own

    def leave(self) -> None:
        """Retires this cluster's writer ID so that a new cluster can start from this state.

        If this cluster has no incarnation yet, no other datacenter has read its writes, so they become writes of the
        new cluster."""
        if not self.writer:
            return
        for region in self.regions.values():
            region.seen[self.writer] = self.count
        self.writer = 0
        if self.own:
            self.names[0] = self.own

    def rewind(self, writer: int, shared_writes: int) -> None:
        """Switches to a new writer ID after the log was rewound.

        The lost part of the log also used the sequence numbers after `shared_writes`, so local writes with those
        numbers are reassigned to the new writer."""
        old = self.writer
        self.leave()
        self.be(writer)
        self.count += 1
        self.latest_ms += 1

        def renewed(stamp: Stamp) -> Stamp:
            is_ambiguous = stamp.writer == old and stamp.number > shared_writes
            return over(stamp, 0, writer, self.count) if is_ambiguous else stamp

        for region in self.regions.values():
            region.restamp(renewed)

    def recover(
        self, frames: Sequence[Frame], rules: Rules, writer: int, shared_writes: int, now_ms: int
    ) -> list[KvChanges]:
        """Reissues the writes from the lost part of the log, using another datacenter's listing, unless the key has a
        later local write. Returns the events.

        The other listed writes are imported as usual, because they may have replaced lost ones. Without them, this
        cluster's listings would report those keys as deleted."""
        store, made = self._store, list[KvChanges]()
        for frame in frames:
            region = self.regions.get(frame.prefix)
            if region is None or not self._learn(frame.names):
                continue
            done: list[KeyEntry] = []
            for entry in frame.entries:
                if not _fits(entry, region, rules):
                    continue
                if entry.stamp.writer == writer and entry.stamp.number > shared_writes:
                    self._repeat_lost_write(region, entry)
                elif self._judge(region, entry, store, now_ms):
                    done.append(entry)
                self._delete_gone(store)
            if (changes := store.commit()) is not None:
                made.append(changes)
            self._tell(region, done, frame.floor)
        return made

    def _repeat_lost_write(self, region: Region, entry: KeyEntry) -> None:
        (kept,) = self._store.keys.newest_all([entry.key])
        mine = self._stamp_of(region, entry.key, is_live=kept is not None)
        if mine is None or order(entry.stamp, self.names) > order(mine, self.names):
            self._write(region, entry, self._store)
            self._say_again(region, entry, mine, entry.stamp.ms)

    # --- local writes

    def written(self, changes: Iterable[Change], now_ms: int, *, is_late: bool = False) -> None:
        """Assigns stamps to the local writes of one revision and queues them for other datacenters.

        `is_lease_expiry` marks the deletion of keys whose lease expired. Such a deletion is treated as being as old as
        the writes that it deletes, so it wins only over those and older writes."""
        now_ms = 0 if is_late else max(now_ms, self.now_ms)
        last = {change.key: change for change in changes if change.key.startswith(self.prefixes)}
        if last:
            self.count += 1
            self._told += self._stamped(last.values(), now_ms, {})

    def written_in_bulk(self, changes: Iterable[Change], deletion: DeferredDeletion | None, now_ms: int) -> None:
        """Assigns stamps to a local revision with more than `LINK_BULK_KEYS` changes.

        `changes` contains everything except the deletions deferred by `deletion`, which get their stamps as its steps
        run."""
        now_ms = max(now_ms, self.now_ms)
        mine = [change for change in changes if change.key.startswith(self.prefixes)]
        gone = Counter([self._region(change.key).prefix for change in mine if change.version.value is None])
        parts: dict[bytes, Part] = {}
        for prefix, region in self.regions.items():
            late = 0 if deletion is None else deletion.deleted_in(Span(prefix, region.stop))
            if count := gone[prefix] + late:
                self.latest_ms = max(now_ms, self.latest_ms + 1, region.floor + 1)
                bulk = region.begin_bulk(count, self.latest_ms, self._deletes_max)
                told = LateDeletions(late * (ENTRY_BYTES_BESIDE + len(prefix)), self._store.delete_some)
                parts[prefix] = Part(region, bulk, told)
        if not mine and not parts:
            return
        self.count += 1
        last = {change.key: change for change in mine}
        self._told += self._stamped(last.values(), now_ms, parts)
        made = BulkDeletion((self.writer, self.count), now_ms, parts, last)
        if deletion is None:
            made.end()
        else:
            self._bulks[deletion.revision] = made

    def _bury_some(self, revision: int, changes: list[Change], is_last: bool) -> None:
        """Assigns stamps to the keys removed by one step of a deferred deletion."""
        bulk = self._bulks.get(revision)
        if bulk is not None:
            bulk.bury([change.key for change in changes])
            if is_last:
                bulk.end()
                del self._bulks[revision]

    def _stamp_of(self, region: Region, key: bytes, *, is_live: bool) -> Stamp | None:
        """Returns the stamp of the last write to `key`, which may be a deferred deletion that has not reached the key
        yet."""
        if not is_live and self._bulks:
            bulk = self._bulks.get(self._store.deleting(key))
            if bulk is not None:
                bulk.settle(key)
        return region.stamp_of(key, is_live=is_live)

    @property
    def _deletes_max(self) -> int:
        return bounds.LINK_DELETES_MAX // len(self.regions)

    def _stamped(self, last: Iterable[Change], now_ms: int, parts: Mapping[bytes, Part]) -> list[KeyWrites]:
        """Assigns a stamp to the last change of each key in a write, and returns the writes to export. For a large
        deletion, `parts` specifies where to store the tombstones of each prefix."""
        told: dict[bytes, list[KeyEntry]] = {prefix: [] for prefix in parts}
        for key, version, previous in last:
            region = self._region(key)
            before = self._stamp_of(region, key, is_live=previous is not None)
            if before is None:
                stamp = Stamp(max(now_ms, region.floor + 1), self.writer, self.count)
            else:
                stamp = over(before, now_ms, self.writer, self.count)
            if version.value is None and region.prefix in parts:
                region.bury_in(parts[region.prefix].bulk, key, stamp)
            else:
                self._keep(region, key, stamp, is_live=version.value is not None)
            told.setdefault(region.prefix, []).append(KeyEntry(key, stamp, version.value))
        seen = {self.writer: self.count}
        late = {prefix: part.told for prefix, part in parts.items()}
        return [KeyWrites(self.own, prefix, some, seen, late=late.get(prefix)) for prefix, some in told.items()]

    def _keep(self, region: Region, key: bytes, stamp: Stamp, *, is_live: bool) -> None:
        self.latest_ms = max(self.latest_ms, stamp.ms)
        if is_live:
            region.put(key, stamp)
        else:
            region.bury(key, stamp, self._deletes_max)

    def _say_again(self, region: Region, entry: KeyEntry, beyond: Stamp | None, ms: int) -> None:
        """Reissues a write with a later stamp and queues it for all datacenters. With its current stamp, a write that
        lost here would win elsewhere."""
        self.count += 1
        stamp = again(entry.stamp, beyond, ms + 1, self.writer, self.count)
        self._keep(region, entry.key, stamp, is_live=entry.value is not None)
        said = entry._replace(stamp=stamp)
        self._told.append(KeyWrites(self.own, region.prefix, (said,), {self.writer: self.count}))

    # --- remote writes

    def take(self, frames: Sequence[Frame], store: KvStore, rules: Rules, now_ms: int) -> tuple[int, list[KvChanges]]:
        """Merges writes from other datacenters according to the conflict resolution rules. Returns the number of
        rejected (invalid or oversized) writes, and the events of each frame that changed something."""
        refused = 0
        made: list[KvChanges] = []
        for frame in frames:
            region = self.regions.get(frame.prefix)
            if region is None:
                continue
            is_listing = frame.kind is Told.LISTING
            if not self._learn(frame.names) or (is_listing and not region.has(frame.first, frame.stop)):
                refused += 1
                continue
            region.floor = max(region.floor, frame.floor)
            done: list[KeyEntry] = []
            for entry in frame.entries:
                if not _fits(entry, region, rules):
                    refused += 1
                elif self._judge(region, entry, store, now_ms):
                    done.append(entry)
            self._delete_gone(store)
            if is_listing:
                self._end_unlisted(region, frame, store)
                self._delete_gone(store)
            changes = store.commit()
            if changes is not None:
                made.append(changes)
            self._tell(region, done, frame.floor)
            self._taken += len(frame.entries)
        if self._taken >= _FROZEN_ENTRIES:
            self._taken = 0
            gc.freeze()
        for frame in frames:
            if frame.kind is Told.SEEN and frame.prefix in self.regions:
                self._see(self.regions[frame.prefix], frame)
        return refused, made

    def _learn(self, names: Mapping[int, str]) -> bool:
        """Registers new writers and their datacenters. Returns False if that would exceed the writer limit."""
        new = {writer: name for writer, name in names.items() if writer not in self.names}
        if len(self.names) + len(new) > bounds.LINK_WRITERS_MAX:
            return False
        self.names |= new
        return True

    def _judge(self, region: Region, entry: KeyEntry, store: KvStore, now_ms: int) -> bool:
        """Resolves a remote write against the key's current write. Returns whether the remote write won and was
        applied."""
        key, stamp, value = entry
        if key in self._gone:
            self._delete_gone(store)
        (kept,) = store.keys.newest_all([key])
        old = None if kept is None else kept.value
        mine = self._stamp_of(region, key, is_live=kept is not None)
        if mine is not None and mine.name == stamp.name:
            if value is not None or kept is None:
                return False
            self._write(region, entry, store)  # same write, but the source knows that it was deleted
            return True
        if stamp.writer == self.writer or region.seen.get(stamp.writer, 0) >= stamp.number:
            return False
        beyond = None
        if mine is not None:
            knows, is_known = stamp.has_seen(mine), mine.has_seen(stamp)
            is_later = order(stamp, self.names) > order(mine, self.names)
            wins = knows if knows != is_known else is_later
            if not knows and not is_known:
                if old != value:
                    sides = self._side(stamp, value), self._side(mine, old)
                    self._note(Conflict(key, now_ms, *(sides if wins else sides[::-1])), sides[0].datacenter)
                stamp, mine = stamp.beside(mine), mine.beside(stamp)
            if not wins:
                region.amend(key, mine, is_live=kept is not None)
                if is_later:
                    self._say_again(region, KeyEntry(key, mine, old), stamp, stamp.ms)
                return False
            beyond = None if is_later else mine
        entry = KeyEntry(key, stamp, value)
        self._write(region, entry, store, only_stamp=value == old and beyond is None and mine is not None)
        if beyond is not None:
            self._say_again(region, entry, beyond, beyond.ms)
        elif value is not None and kept is None and stamp.ms <= region.floor:
            # The tombstone of a later deletion may have been discarded. Reissuing the write makes it win everywhere.
            self._say_again(region, entry, None, region.floor)
        return True

    def _write(self, region: Region, entry: KeyEntry, store: KvStore, *, only_stamp: bool = False) -> None:
        key, stamp, value = entry
        if value is None:
            self._gone[key] = None
        elif not only_stamp:
            self._delete_gone(store)
            store.put(key, value, 0)
        self._keep(region, key, stamp, is_live=value is not None)

    def _delete_gone(self, store: KvStore) -> None:
        if self._gone:
            gone, self._gone = self._gone, {}
            store.delete_each(list(gone))

    def _note(self, conflict: Conflict, came_from: str) -> None:
        self.conflicts.append(conflict)
        self.conflict_counts[came_from] = self.conflict_counts.get(came_from, 0) + 1

    def _side(self, stamp: Stamp, value: bytes | None) -> Side:
        size = DELETED if value is None else len(value)
        return Side(self.names[stamp.writer], stamp.ms, (value or b"")[: bounds.LINK_CONFLICT_VALUE_BYTES_MAX], size)

    def _end_unlisted(self, region: Region, frame: Frame, store: KvStore) -> None:
        """Deletes the keys that are missing from a listing even though its source had seen them.

        The deletions are exported as changes of this datacenter, not of each key's writer. Otherwise, a writer that
        uses this datacenter as a hub would never receive them."""
        listed = {entry.key for entry in frame.entries}
        ended: list[KeyEntry] = []
        for key in all_heads(store.keys, Span(frame.first, frame.stop), store.read_revision)[0]:
            mine = None if key in listed else region.stamp_of(key, is_live=True)
            if mine is None:
                continue
            if frame.seen.get(mine.writer, 0) >= mine.number:
                ended.append(KeyEntry(key, mine.ended(frame.seen), None))
                self._write(region, ended[-1], store)
            elif mine.ms <= frame.floor:
                (kept,) = store.keys.newest_all([key])
                self._say_again(region, KeyEntry(key, mine, kept and kept.value), None, frame.floor)
        if ended:
            self._told.append(KeyWrites(self.own, region.prefix, ended, floor=region.floor))

    def _see(self, region: Region, frame: Frame) -> None:
        new = {
            writer: number
            for writer, number in frame.seen.items()
            if writer != self.writer and number > region.seen.get(writer, 0) and writer in self.names
        }
        region.seen |= new
        self._told += [KeyWrites(self.names[writer], region.prefix, (), {writer: new[writer]}) for writer in new]

    def _tell(self, region: Region, done: list[KeyEntry], floor: int) -> None:
        """Queues accepted remote writes for export under their originating datacenters, so that a datacenter that uses
        this one as a hub receives them in their original form."""
        by_name: dict[str, list[KeyEntry]] = {}
        for entry in done:
            by_name.setdefault(self.names[entry.stamp.writer], []).append(entry)
        self._told += [KeyWrites(name, region.prefix, entries, floor=floor) for name, entries in by_name.items()]


def _fits(entry: KeyEntry, region: Region, rules: Rules) -> bool:
    key, _, value = entry
    is_key = 0 < len(key) <= limits.KEY_BYTES_MAX and key.startswith(region.prefix)
    return is_key and len(value or b"") <= rules.value_bytes_max
