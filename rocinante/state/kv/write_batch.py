"""Buffers consecutive writes, so that they share one lookup of their keys and one commit.

Changes to single keys stay in the batch, where later reads of single keys find them. Anything else (a range, an older
revision) needs the store, so the batch first commits the finished writes and hands over the changes of the current
one. That write is then committed alone."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager

from rocinante.state import constants
from rocinante.state.events import KvRevisionRange
from rocinante.state.kv.mvcc import KvStore, build_put
from rocinante.state.kv.revision_reader import KvView
from rocinante.state.kv.versions import Version, VersionChange, VersionPair, new_tuple


class WriteBatch(KvView):
    """A view of the store that includes the buffered writes. Nothing else may write between `begin` and `commit`."""

    def __init__(self, store: KvStore, on_commit: Callable[[KvRevisionRange], None]) -> None:
        """Initializes an empty batch. `on_commit` receives the events of each commit, before the next one is made."""
        super().__init__(store)
        self.on_commit = on_commit
        self._latest: dict[bytes, Version | None] = {}
        """The latest version of each key that the batch has looked up or changed. Values may be `UNREAD`."""
        self._finished: list[VersionChange] = []
        self._finished_revision = store.revision
        self._current: list[VersionChange] = []
        """The buffered changes of the current write."""
        self._stored_count = 0
        """Number of changes of the current write that the store already has."""

    def begin(self, keys: Iterable[bytes]) -> None:
        """Looks up the keys that the next writes are likely to need."""
        self.commit()
        self._finished_revision = self._store.revision
        distinct = list(dict.fromkeys(keys))
        self._latest = dict(zip(distinct, self._store.keys.get_latest_many(distinct, skip_values=True), strict=True))

    def commit(self) -> None:
        """Commits the finished writes."""
        if self._finished:
            changes, self._finished = self._finished, []
            self.on_commit(self._store.commit_revisions(changes))

    # --- reading

    @property
    def revision(self) -> int:
        return self._finished_revision + 1 if self._current or self._stored_count else self._finished_revision

    def get(self, key: bytes, *, skip_values: bool = False) -> Version | None:
        try:
            version = self._latest[key]
        except KeyError:
            version = self._latest[key] = self._store.keys.get_latest_many([key], skip_values=True)[0]
        return version if skip_values else self._store.keys.load_values([(key, version)])[0]

    def iter_chunks(
        self, key: bytes, range_end: bytes, revision: int, *, skip_values: bool = False, keys_max: int = 0
    ) -> Iterator[list[VersionPair]]:
        if range_end or revision != self.revision:
            self.flush()
            return super().iter_chunks(key, range_end, revision, skip_values=skip_values, keys_max=keys_max)
        version = self.get(key, skip_values=skip_values)
        return iter([[] if version is None else [(key, version)]])

    def count(self, key: bytes, range_end: bytes, revision: int) -> int:
        if range_end:
            self.flush()
        return super().count(key, range_end, revision)

    # --- the current write: any number of changes, then `finish_write` or `roll_back_write`

    def put(self, key: bytes, value: bytes, lease: int) -> int:
        """Puts a key and returns the revision of the change."""
        main, current = self._finished_revision + 1, self._current
        change = build_put(key, value, lease, self.get(key, skip_values=True), main, self._stored_count + len(current))
        self._latest[key] = change[1]
        current.append(change)
        return main

    def delete(self, key: bytes) -> int:
        """Deletes a key and returns the number of deleted keys."""
        if (previous := self.get(key, skip_values=True)) is None:
            return 0
        sub = self._stored_count + len(self._current)
        tombstone = new_tuple(Version, (self._finished_revision + 1, sub, 0, 0, None, 0))
        self._latest[key] = None
        self._current.append(new_tuple(VersionChange, (key, tombstone, previous)))
        return 1

    def delete_range(self, key: bytes, range_end: bytes, unlocked: AbstractContextManager[object] | None) -> int:
        """Deletes a range like `KvStore.delete_range`."""
        self.flush()
        count = self._store.delete_range(key, range_end, unlocked)
        if count:
            self._stored_count += count
            self._latest = {}
        return count

    def flush(self) -> None:
        """Passes all buffered changes to the store."""
        self.commit()
        if self._current:
            changes, self._current = self._current, []
            self._store.append(changes)
            self._stored_count += len(changes)

    def finish_write(self) -> int:
        """Ends the current write and returns the latest revision, which is new if the write changed something."""
        self.budget_bytes = constants.RANGE_RESPONSE_BYTES_MAX
        current = self._current
        if self._stored_count or (len(current) > 1 and _needs_own_commit(current)):
            self.flush()
            changes = self._store.commit()
            assert changes is not None
            self._stored_count = 0
            self._finished_revision += 1
            self.on_commit(KvRevisionRange.from_revisions([changes]))
        elif current:
            self._finished += current
            self._finished_revision += 1
            current.clear()
        return self._finished_revision

    def roll_back_write(self) -> None:
        """Undoes the current write."""
        self.budget_bytes = constants.RANGE_RESPONSE_BYTES_MAX
        if self._current or self._stored_count:
            self.flush()
            self._store.rollback()
            self._stored_count = 0
            self._latest = {}


def _needs_own_commit(changes: list[VersionChange]) -> bool:
    """Returns whether a write changes a key twice, or is so large that links replicate it in bulk."""
    return len(changes) > constants.LINK_BULK_KEYS or len({change[0] for change in changes}) < len(changes)
