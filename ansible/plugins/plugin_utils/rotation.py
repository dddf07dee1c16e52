"""The value that all nodes share, tokens or CAs, and the three steps that replace it without an interruption.

    accept     the nodes accept the current and the next items, and present a current one
    present    they present the next one
    revoke     they accept only the next ones

Each step raises the generation, so the node with the highest one has the cluster's value. It is safe to complete a step
that has reached only some nodes, and every run does."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from hashlib import sha256
from typing import Any


class Phase(IntEnum):
    SETTLED = 0
    ACCEPTING = 1
    PRESENTING = 2


def _unique(*groups: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(item for group in groups for item in group))


def _digest(item: str) -> str:
    return sha256(item.encode()).hexdigest()


@dataclass(frozen=True)
class Rotation:
    items: tuple[str, ...] = ()
    """What the nodes accept. They present the first."""
    generation: int = 0
    next_items: tuple[str, ...] = ()
    revoked: tuple[str, ...] = ()
    """The digests of all earlier items."""

    @classmethod
    def load(cls, items: Iterable[str], record: Mapping[str, Any]) -> Rotation:
        return cls(
            tuple(items), record.get("generation", 0), tuple(record.get("next", ())), tuple(record.get("revoked", ()))
        )

    def to_record(self) -> dict[str, Any]:
        """Omits the items, because the files that a node reads are the truth about them."""
        return {"generation": self.generation, "next": self.next_items, "revoked": self.revoked}

    @property
    def phase(self) -> Phase:
        return Phase(self.generation % len(Phase))

    @property
    def presented(self) -> tuple[str, ...]:
        if self.phase is Phase.PRESENTING:
            return self.next_items
        return tuple(item for item in self.items if item not in self.next_items) or self.items

    def has_revoked(self, item: str) -> bool:
        return _digest(item) in self.revoked

    def descends_from(self, other: Rotation) -> bool:
        """Returns whether `other` belongs to the same cluster."""
        return any(item in self.items or self.has_revoked(item) for item in other.items)

    def accept(self, next_items: tuple[str, ...]) -> Rotation:
        if next_items == self.next_items:
            return self
        return self._enter(Phase.ACCEPTING, items=_unique(self.items, next_items), next_items=next_items)

    def present(self) -> Rotation:
        if self.phase is not Phase.ACCEPTING:
            return self
        return self._enter(Phase.PRESENTING, items=_unique(self.next_items, self.items))

    def revoke(self) -> Rotation:
        if self.phase is not Phase.PRESENTING:
            return self
        kept = set(map(_digest, self.next_items))
        revoked = tuple(digest for digest in _unique(self.revoked, map(_digest, self.items)) if digest not in kept)
        return self._enter(Phase.SETTLED, items=self.next_items, next_items=(), revoked=revoked)

    def _enter(self, phase: Phase, **changes: Any) -> Rotation:
        return replace(self, generation=self.generation + ((phase - self.phase) % len(Phase) or len(Phase)), **changes)
