"""Iterates over key versions in revision order, as etcd's database stores them. Only their positions are kept in
memory, and the versions are reread on each pass."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.state.kv.versions import Version

_TOGETHER: Final = 4096
_IS_DELETION, _IS_NEWEST = 1, 2


class Located(NamedTuple):
    """Positions (revision and sub-revision) of key versions, in key order. Each array has one element per version."""

    mains: NDArray[np.int64]
    subs: NDArray[np.uint32]
    flags: NDArray[np.uint8]
    pairs: list[tuple[bytes, Version]]
    """The versions themselves, if the backend keeps them in memory."""

    @property
    def deletions(self) -> NDArray[np.bool_]:
        return self._has(_IS_DELETION)

    @property
    def newest(self) -> NDArray[np.bool_]:
        """Returns a mask of the versions that are the latest of their key."""
        return self._has(_IS_NEWEST)

    def _has(self, flag: int) -> NDArray[np.bool_]:
        found: NDArray[np.bool_] = self.flags & flag != 0
        return found


def located(found: Iterable[tuple[bytes, list[Version]]], *, hold: bool) -> Located:
    """Collects the positions of the versions of the given keys. With `keep_versions`, the result also references the
    versions themselves."""
    mains, subs, flags, pairs = array("q"), array("I"), array("B"), list[tuple[bytes, Version]]()
    for key, versions in found:
        newest = len(versions) - 1
        for number, version in enumerate(versions):
            mains.append(version.main)
            subs.append(version.sub)
            flags.append((_IS_DELETION if version.value is None else 0) | (_IS_NEWEST if number == newest else 0))
            if hold:
                pairs.append((key, version))
    return _of_bytes((mains, subs, flags), pairs)


def joined(parts: Iterable[tuple[bytes, bytes, bytes]]) -> Located:
    """Concatenates the chunks of version positions produced by the C extension."""
    found = bytearray(), bytearray(), bytearray()
    for part in parts:
        for whole, more in zip(found, part, strict=True):
            whole.extend(more)
    return _of_bytes(found, [])


def _of_bytes(found: tuple[bytearray | array[int], ...], pairs: list[tuple[bytes, Version]]) -> Located:
    mains, subs, flags = found
    return Located(
        np.frombuffer(mains, np.int64), np.frombuffer(subs, np.uint32), np.frombuffer(flags, np.uint8), pairs
    )


class Places:
    """Positions of selected key versions, sorted by revision. Uses 13 bytes per version."""

    __slots__ = ("deletions", "mains", "subs")

    def __init__(self, among: Located, order: NDArray[np.int64]) -> None:
        """Selects the positions at the indexes in `order`."""
        self.mains, self.subs, self.deletions = among.mains[order], among.subs[order], among.deletions[order]

    def __len__(self) -> int:
        return len(self.mains)

    def __iter__(self) -> Iterator[tuple[int, int]]:
        for at in range(0, len(self), _TOGETHER):
            some = slice(at, at + _TOGETHER)
            yield from zip(self.mains[some].tolist(), self.subs[some].tolist(), strict=True)

    @property
    def ends(self) -> tuple[int, int]:
        """Returns the first and last revision, or (1, 0) if there are no positions."""
        return (int(self.mains[0]), int(self.mains[-1])) if len(self) else (1, 0)

    def pick(self, walk: Iterable[tuple[bytes, Version]]) -> Iterator[tuple[bytes, Version]]:
        """Yields the versions at these positions from an iterator over all versions in revision order."""
        versions = iter(walk)
        for place in self:
            for key, version in versions:
                if version[:2] == place:
                    yield key, version
                    break
            else:
                raise ValueError(f"the change {place[0]}.{place[1]} is missing")


class InOrder(NamedTuple):
    """A set of key versions that can be read repeatedly in revision order."""
    places: Places
    read: Callable[[], Iterator[tuple[bytes, Version]]]
    """Iterates over the versions with their keys and values. May be called repeatedly and from any thread."""
    encoded: Callable[[int], Iterator[tuple[bytes, bytes]]] | None = None
    """Iterates over the versions in encoded chunks of the given size in bytes (`Walks.written`). None if the C
    extension cannot do this."""


def order_of(among: Located, chosen: NDArray[np.bool_] | None) -> NDArray[np.int64]:
    """Returns the indexes of the versions selected by `mask` (None selects all), sorted by revision."""
    numbers = np.arange(len(among.mains)) if chosen is None else np.flatnonzero(chosen)
    order: NDArray[np.int64] = numbers[np.lexsort((among.subs[numbers], among.mains[numbers]))]
    return order
