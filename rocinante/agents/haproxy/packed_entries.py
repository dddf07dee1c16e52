"""Holds the entries that HAProxy pushes, as a mapping from key to data. Performs no I/O.

A few entries are held in a dict. Many are held in flat buffers, because most pass from HAProxy to the cluster without
being examined one by one, and creating their Python objects would cost more than everything else."""

from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from functools import cached_property
from typing import NamedTuple

from rocinante.agents.haproxy import constants
from rocinante.stick_tables.packed_bytes import PackedBytes


class DecodedUpdates(NamedTuple):
    """Consecutive updates of one table. A key may occur more than once."""

    stop: int
    """Offset after the last update."""
    last_id: int
    first_explicit_id: int | None
    keys: PackedBytes
    data: PackedBytes
    ttls_ms: dict[bytes, int]
    """Maps a key to its TTL, if its last update has one."""


class PackedEntries(Mapping[bytes, bytes]):
    """An immutable mapping from distinct keys to entry data, stored in flat buffers. The first access by key builds a
    dict."""

    def __init__(self, keys: PackedBytes, data: PackedBytes, key_set: set[bytes]) -> None:
        self.packed_keys, self.packed_data = keys, data
        self._key_set = key_set

    def take_key_set(self) -> set[bytes]:
        """Returns the keys as a set that the caller may modify. The first call takes constant time, so that merging
        many reads into one batch does not hash its keys again for each."""
        key_set, self._key_set = self._key_set, set()
        return key_set or set(self)

    @cached_property
    def _dict(self) -> dict[bytes, bytes]:
        return dict(zip(self.packed_keys, self.packed_data, strict=True))

    def __len__(self) -> int:
        return len(self.packed_keys)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.packed_keys)

    def __contains__(self, key: object) -> bool:
        return key in self._dict

    def __getitem__(self, key: bytes) -> bytes:
        return self._dict[key]

    def keys(self) -> KeysView[bytes]:
        return self._dict.keys()

    def values(self) -> ValuesView[bytes]:
        return self._dict.values()

    def items(self) -> ItemsView[bytes, bytes]:
        return self._dict.items()


def collect_entries(keys: PackedBytes, data: PackedBytes) -> Mapping[bytes, bytes]:
    """Returns a mapping from each key to the data of its last occurrence."""
    if len(keys) >= constants.PACKED_ENTRIES_MIN and len(key_set := set(keys)) == len(keys):
        return PackedEntries(keys, data, key_set)
    return dict(zip(keys, data, strict=True))


def pack_entries(entries: Mapping[bytes, bytes]) -> tuple[PackedBytes, PackedBytes]:
    """Returns the keys and the data of the entries in flat buffers."""
    if type(entries) is PackedEntries:
        return entries.packed_keys, entries.packed_data
    return PackedBytes.pack(entries), PackedBytes.pack(entries.values())


def merge_entries(entries: Mapping[bytes, bytes], later: Mapping[bytes, bytes]) -> Mapping[bytes, bytes]:
    """Returns `entries` updated with `later`. If `entries` is a dict, it may be updated in place."""
    if type(later) is PackedEntries:
        keys, data = pack_entries(entries)
        key_set = entries.take_key_set() if type(entries) is PackedEntries else set(keys)
        key_set.update(later)
        if len(key_set) == len(entries) + len(later):
            return PackedEntries(keys + later.packed_keys, data + later.packed_data, key_set)
    merged = entries if isinstance(entries, dict) else dict(entries.items())
    merged.update(later)
    return merged
