"""Iterates over key versions in revision order, as etcd's database stores them. Only their positions are kept in
memory, and the versions are reread on each pass."""

from array import array
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.state.kv.versions import Version

_ITER_BATCH_POSITIONS: Final = 4096
_IS_DELETION, _IS_NEWEST = 1, 2


class VersionPositions(NamedTuple):
    """Positions (revision and sub-revision) of key versions, in key order. Each array has one element per version."""

    mains: NDArray[np.int64]
    subs: NDArray[np.uint32]
    flags: NDArray[np.uint8]
    pairs: list[tuple[bytes, Version]]
    """The versions themselves, if the backend keeps them in memory."""

    @property
    def is_deletion(self) -> NDArray[np.bool_]:
        return self._has_flag(_IS_DELETION)

    @property
    def is_latest(self) -> NDArray[np.bool_]:
        """Returns a mask of the versions that are the latest of their key."""
        return self._has_flag(_IS_NEWEST)

    def _has_flag(self, flag: int) -> NDArray[np.bool_]:
        mask: NDArray[np.bool_] = self.flags & flag != 0
        return mask


def collect_positions(histories: Iterable[tuple[bytes, list[Version]]], *, keep_versions: bool) -> VersionPositions:
    """Collects the positions of the versions of the given keys. With `keep_versions`, the result also references the
    versions themselves."""
    mains = array("q")
    subs = array("I")
    flags = array("B")
    pairs = list[tuple[bytes, Version]]()
    for key, versions in histories:
        latest_index = len(versions) - 1
        for index, version in enumerate(versions):
            mains.append(version.main)
            subs.append(version.sub)
            flags.append((_IS_DELETION if version.value is None else 0) | (_IS_NEWEST if index == latest_index else 0))
            if keep_versions:
                pairs.append((key, version))
    return VersionPositions(
        np.frombuffer(mains, np.int64), np.frombuffer(subs, np.uint32), np.frombuffer(flags, np.uint8), pairs
    )


class SortedVersionPositions:
    """Positions of selected key versions, sorted by revision. Uses 13 bytes per version."""

    __slots__ = ("is_deletion", "mains", "subs")

    def __init__(self, positions: VersionPositions, order: NDArray[np.int64]) -> None:
        """Selects the positions at the indexes in `order`."""
        self.mains = positions.mains[order]
        self.subs = positions.subs[order]
        self.is_deletion = positions.is_deletion[order]

    def __len__(self) -> int:
        return len(self.mains)

    def __iter__(self) -> Iterator[tuple[int, int]]:
        for start in range(0, len(self), _ITER_BATCH_POSITIONS):
            batch = slice(start, start + _ITER_BATCH_POSITIONS)
            yield from zip(self.mains[batch].tolist(), self.subs[batch].tolist(), strict=True)

    @property
    def revision_range(self) -> tuple[int, int]:
        """Returns the first and last revision, or (1, 0) if there are no positions."""
        return (int(self.mains[0]), int(self.mains[-1])) if len(self) else (1, 0)

    def select_versions(self, all_versions: Iterable[tuple[bytes, Version]]) -> Iterator[tuple[bytes, Version]]:
        """Yields the versions at these positions from an iterator over all versions in revision order."""
        versions = iter(all_versions)
        for position in self:
            for key, version in versions:
                if version[:2] == position:
                    yield key, version
                    break
            else:
                raise ValueError(f"the change {position[0]}.{position[1]} is missing")


class RevisionOrderedVersions(NamedTuple):
    """A set of key versions that can be read repeatedly in revision order."""

    positions: SortedVersionPositions
    read: Callable[[], Iterator[tuple[bytes, Version]]]
    """Iterates over the versions with their keys and values. May be called repeatedly and from any thread."""


def argsort_by_revision(positions: VersionPositions, mask: NDArray[np.bool_] | None) -> NDArray[np.int64]:
    """Returns the indexes of the versions selected by `mask` (None selects all), sorted by revision."""
    indexes = np.arange(len(positions.mains)) if mask is None else np.flatnonzero(mask)
    order: NDArray[np.int64] = indexes[np.lexsort((positions.subs[indexes], positions.mains[indexes]))]
    return order
