"""Versions of keys in order of revision, as etcd's database has them. Numbers are held, and the versions are read again
each time."""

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
    """Versions of keys, in order of the keys. Each array has an item for each version."""

    mains: NDArray[np.int64]
    subs: NDArray[np.uint32]
    flags: NDArray[np.uint8]
    pairs: list[tuple[bytes, Version]]
    """The versions themselves, if the store has them in memory."""

    @property
    def deletions(self) -> NDArray[np.bool_]:
        return self._has(_IS_DELETION)

    @property
    def newest(self) -> NDArray[np.bool_]:
        """Whether no other version of the key is newer."""
        return self._has(_IS_NEWEST)

    def _has(self, flag: int) -> NDArray[np.bool_]:
        found: NDArray[np.bool_] = self.flags & flag != 0
        return found


def located(found: Iterable[tuple[bytes, list[Version]]], *, hold: bool) -> Located:
    """Finds out where the versions of some keys are. With `hold`, the result has the versions themselves, too."""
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
    """The same from the parts that the compiled module has found."""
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
    """Where some versions stand among all changes, in order. Takes 13 bytes for each."""

    __slots__ = ("deletions", "mains", "subs")

    def __init__(self, among: Located, order: NDArray[np.int64]) -> None:
        """`order` has the numbers of the versions."""
        self.mains, self.subs, self.deletions = among.mains[order], among.subs[order], among.deletions[order]

    def __len__(self) -> int:
        return len(self.mains)

    def __iter__(self) -> Iterator[tuple[int, int]]:
        for at in range(0, len(self), _TOGETHER):
            some = slice(at, at + _TOGETHER)
            yield from zip(self.mains[some].tolist(), self.subs[some].tolist(), strict=True)

    @property
    def ends(self) -> tuple[int, int]:
        """The first and the last revision; (1, 0) without any."""
        return (int(self.mains[0]), int(self.mains[-1])) if len(self) else (1, 0)

    def pick(self, walk: Iterable[tuple[bytes, Version]]) -> Iterator[tuple[bytes, Version]]:
        """The versions at these places, out of a walk along all versions in the same order."""
        versions = iter(walk)
        for place in self:
            for key, version in versions:
                if version[:2] == place:
                    yield key, version
                    break
            else:
                raise ValueError(f"the change {place[0]}.{place[1]} is missing")


class InOrder(NamedTuple):
    places: Places
    read: Callable[[], Iterator[tuple[bytes, Version]]]
    """All of them with their keys and values, from any thread. May be called more than once."""
    encoded: Callable[[int], Iterator[tuple[bytes, bytes]]] | None = None
    """The same in pieces of so many bytes (`native.ordered.Walks.written`). None: the compiled module cannot do it."""


def order_of(among: Located, chosen: NDArray[np.bool_] | None) -> NDArray[np.int64]:
    """The numbers of the chosen versions (None: of all) in order of revision."""
    numbers = np.arange(len(among.mains)) if chosen is None else np.flatnonzero(chosen)
    order: NDArray[np.int64] = numbers[np.lexsort((among.subs[numbers], among.mains[numbers]))]
    return order
