"""An in-memory key store that behaves like the real one (`storage/leveldb.py`), including on power loss.

The same tests run against both stores (tests/unit/state/test_disk_keys.py). Simulated nodes store their keys in this
one."""

from collections.abc import Callable, Sequence
from itertools import islice
from random import Random

from sortedcontainers import SortedDict

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.storage.leveldb import KeyStoreManager

Item = tuple[bytes, bytes]


class MemoryKeyStore:
    """An in-memory implementation of `rocinante.state.kv.ordered_store.OrderedKeyValueStore`."""

    def __init__(self, name: str = "1") -> None:
        self.name = name
        self.failure = ""
        """If not empty, every call fails with this message."""
        self.has_fast_reads = True
        self.on_read: Callable[[bytes], None] = lambda _key: None
        """Callback for each read. Receives the key or the start of the range."""
        self._items: SortedDict[bytes, bytes] = SortedDict()
        self._synced: dict[bytes, bytes] = {}
        self._unsynced: list[tuple[list[Item], list[bytes]]] = []
        self.on_write: Callable[[], None] = lambda: None
        """Callback that runs after each write to either of the two databases."""

    def _check_failure(self) -> None:
        if self.failure:
            raise StorageError(self.failure)

    def get(self, key: bytes) -> bytes | None:
        self._check_failure()
        self.on_read(key)
        return self._items.get(key)

    def get_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes]) -> list[Item | None]:
        return [next(iter(self.scan(start, stop, 1)[0]), None) for start, stop in zip(starts, stops, strict=True)]

    def scan(self, start: bytes, stop: bytes, items_max: int) -> tuple[list[Item], bool]:
        self._check_failure()
        self.on_read(start)
        names = list(islice(self._items.irange(start, stop, (True, False)), items_max + 1))
        return [(name, self._items[name]) for name in names[:items_max]], len(names) <= items_max

    def write(self, items: list[Item], removed: list[bytes] | None = None) -> None:
        self._check_failure()
        for is_value in (True, False):  # values are stored in a separate database
            puts = [item for item in items if item[0].startswith(b"r") == is_value]
            deletes = [key for key in removed or () if key.startswith(b"r") == is_value]
            self._apply((puts, deletes))
            self._unsynced.append((puts, deletes))
            self.on_write()

    def _apply(self, batch: tuple[list[Item], list[bytes]]) -> None:
        self._items.update(batch[0])
        for key in batch[1]:
            self._items.pop(key, None)

    def sync(self, marks: list[Item]) -> None:
        self.write(marks)
        self._sync()

    def corruption_error(self, detail: str) -> StorageError:
        return StorageError(detail)

    def _sync(self) -> None:
        self._check_failure()
        self._synced, self._unsynced = dict(self._items), []

    def reclaim_space(self, start: bytes, stop: bytes) -> None:
        self._check_failure()

    def power_cut(self, random: Random) -> None:
        """Simulates a power loss that drops a random subset of the unsynced batches, not necessarily the latest
        ones."""
        survived = [batch for batch in self._unsynced if random.random() < random.choice((0.0, 0.5, 1.0))]
        self._items = SortedDict(self._synced)
        for batch in survived:
            self._apply(batch)
        self._sync()

    def after_power_cut(self, random: Random) -> MemoryKeyStore:
        """Returns a copy of the store in the state that LevelDB would have after a power loss. A prefix of each
        database's unsynced writes survives."""
        recovered = MemoryKeyStore(self.name)
        recovered._items = SortedDict(self._synced)
        for batches in (self._unsynced[::2], self._unsynced[1::2]):  # the value database, then the other one
            for batch in batches[: random.choice((0, random.randint(0, len(batches)), len(batches)))]:
                recovered._apply(batch)
        recovered._sync()
        return recovered

    def close(self) -> None:
        return


class MemoryKeyStoreManager(KeyStoreManager):
    """An in-memory manager for the key stores on one simulated disk."""

    cache_bytes = 0

    def __init__(self) -> None:
        self.on_failure: Callable[[StorageError], None] = lambda _error: None
        self.stores: dict[str, MemoryKeyStore] = {}
        self._created_count = 0
        self.on_write: Callable[[], None] = lambda: None

    def create_store(self) -> MemoryKeyStore:
        self._created_count += 1
        store = self.stores[str(self._created_count)] = MemoryKeyStore(str(self._created_count))
        store.on_write = lambda: self.on_write()
        return store

    def open_store(self, name: str) -> MemoryKeyStore:
        if name not in self.stores:
            raise DataDirectoryError(f"damaged data directory: the store {name} is missing")
        return self.stores[name]

    def remove(self, name: str) -> None:
        self.stores.pop(name, None)

    def can_create_files(self) -> bool:
        return True

    def leak_open_stores(self) -> None:
        return

    def remove_all_except(self, name: str) -> None:
        self.stores = {store_name: store for store_name, store in self.stores.items() if store_name == name}

    def power_cut(self, random: Random) -> None:
        for store in self.stores.values():
            store.power_cut(random)

    def after_power_cut(self, random: Random) -> MemoryKeyStoreManager:
        """Returns a copy of all stores as they would be after a power loss, and leaves the originals unchanged."""
        recovered = MemoryKeyStoreManager()
        recovered.stores = {name: store.after_power_cut(random) for name, store in list(self.stores.items())}
        recovered._created_count = self._created_count
        return recovered
