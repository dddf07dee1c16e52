"""The ground truth of the failover simulation: all writes of each flow, key or stick entry, and which of them each site
is known to have.

Writes are partially ordered. A write supersedes those that its site had when it was made. A write of a flow also
supersedes those made at least `CONCURRENT_S` earlier, if its site had the opportunity to learn the other clocks. Of two
unordered writes, either may win. A site must never return a state that is superseded by a write that it has."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

CONCURRENT_S: Final = 2.0
CLEAR_CONCURRENT_S: Final = 4.0
"""A stick entry that is written this long after a clear at another site survives it."""


class ItemKind(StrEnum):
    FLOW = "flow"
    KEY = "key"
    STICK = "stick"


class Evidence(StrEnum):
    """The reason why a site must have a write."""

    WROTE = "acknowledged"
    SAW = "showed"
    CONFIRMED = "confirmed"
    HEALTHY = "reported healthy links after"


@dataclass(eq=False, slots=True)
class Write:
    """One write of a flow, key or stick entry."""

    version: int
    """Sequence number within the item, starting at 1. It is embedded in the written value."""
    site: str
    at_s: float
    is_end: bool
    """Whether the write deletes the item or closes the connection."""
    past: frozenset[int]
    """The versions that the writing site had at the time."""
    is_timed: bool
    """Whether the write is also ordered by real time."""
    knows_clocks: bool = False
    """Whether the site had the opportunity to learn the other clocks."""

    def supersedes(self, other: Write) -> bool:
        return other.version in self.past or (self.is_timed and self.at_s - other.at_s >= CONCURRENT_S)

    def __str__(self) -> str:
        return f"{'end' if self.is_end else 'put'} v{self.version} ({self.site}, {self.at_s:.1f} s)"


class Violation(NamedTuple):
    invariant: str
    text: str


@dataclass(eq=False, slots=True)
class Item:
    """A flow, replicated key or stick entry, with its write history."""

    kind: ItemKind
    name: str
    key: bytes
    writes: dict[int, Write] = field(default_factory=dict)
    known: dict[str, dict[Write, Evidence]] = field(default_factory=dict)
    """Site → the writes that it must reflect."""
    last_version: int = 0

    def begin_write(self, site: str, at_s: float, visible_version: int, *, is_end: bool, is_timed: bool) -> Write:
        """Records a write at a site whose lookups currently return `visible_version` (0 if the item is absent)."""
        predecessors = [*self.known.get(site, ()), *([self.writes[visible_version]] if visible_version else [])]
        past = frozenset(version for write in predecessors for version in (write.version, *write.past))
        self.last_version += 1
        write = self.writes[self.last_version] = Write(self.last_version, site, at_s, is_end, past, is_timed)
        return write

    def learn(self, site: str, write: Write, evidence: Evidence) -> None:
        """Records that a site has a write."""
        self.known.setdefault(site, {}).setdefault(write, evidence)

    def observe(self, site: str, visible_version: int) -> None:
        """Records which write a site must have, given a lookup result that passed `check`."""
        if visible_version:
            self.learn(site, self.writes[visible_version], Evidence.SAW)
        elif self.known.get(site) and len(ends := self._possible_end_writes(site)) == 1:
            self.learn(site, ends[0], Evidence.SAW)

    def check(self, site: str, visible_version: int) -> Violation | None:
        """Checks the result of a lookup (0: nothing was found) against the writes that the site must have."""
        known = self.known.get(site)
        if not known:
            return None
        if not visible_version:
            if self._possible_end_writes(site):
                return None
            return self._make_violation("lost", site, "nothing", max(known, key=lambda write: write.version))
        visible_write = self.writes[visible_version]
        newer = [w for w in known if w.supersedes(visible_write)]
        if not newer or (visible_write.is_end and self._possible_end_writes(site)):
            return None
        write = max(newer, key=lambda write: (visible_version in write.past, write.version))
        invariant = "revived" if write.is_end else "rolled back"
        return self._make_violation(
            invariant if visible_version in write.past else f"{invariant} (by time)", site, str(visible_write), write
        )

    def _possible_end_writes(self, site: str) -> list[Write]:
        """Returns the deletions and closes that could explain why the site does not have the item."""
        known = self.known[site]
        return [
            end
            for end in self.writes.values()
            if end.is_end and not any(w.supersedes(end) or self._outlasts_clear(site, w, end) for w in known)
        ]

    def _outlasts_clear(self, site: str, write: Write, clear: Write) -> bool:
        """Returns whether a site must keep its own stick entry despite an earlier clear. Convergence then brings it to
        the others. A put that it has not superseded may replace the entry, and be cleared."""
        return (
            self.kind is ItemKind.STICK
            and write.site == site
            and self.known[site][write] is Evidence.WROTE
            and not write.is_end
            and write.knows_clocks
            and clear.knows_clocks
            and write.at_s - clear.at_s >= CLEAR_CONCURRENT_S
            and all(other is write or other.is_end or write.supersedes(other) for other in self.writes.values())
        )

    def _make_violation(self, invariant: str, site: str, observed: str, write: Write) -> Violation:
        evidence = self.known[site][write]
        if evidence is Evidence.HEALTHY:
            invariant = "stale while healthy"
        return Violation(f"{self.kind} {invariant}", f"{site} shows {observed} for {self.name}, but {evidence} {write}")
