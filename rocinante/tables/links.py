"""The replicated state of the links to other datacenters: up to which place of their logs the changes were taken over.

The flow tables use it to decide which origins are linked and when their flows expire. The commands that change it are
in `state/links/`. A client's mirror has no links.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from rocinante.tables.link_history import Copy, EpochPosition, History

_SILENT_MS: Final = 7_000
SKEW_MS_MAX: Final = 3_600_000
"""A clock that is further ahead than this is broken, and timestamps do not follow it."""
CHANGES_PART: Final = 1 << 31
"""The greatest `LinkPlace.part` of a whole table. Transfers of changes use greater numbers."""


class LinkPlace(NamedTuple):
    """Up to where the changes of an origin were taken over. (0, 0, 0): nothing was."""

    incarnation: int = 0
    """The incarnation of the source's cluster. While a whole table is being transferred, it is this cluster's log index
    at which the puller read the linked prefixes."""
    index: int = 0  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    """The index in the source's log. While a whole table is being transferred, it is a number that identifies the
    transfer."""
    part: int = 0
    """The last part that was taken over of a whole table, or, above CHANGES_PART, of the changes since an index. Parts
    have random numbers. So commands of a broken stream that are applied late never mix with those of the next stream,
    which continues from the same place. 0: everything up to `index` was taken over."""

    @property
    def is_in_table(self) -> bool:
        """Whether a whole table is being transferred. The place is no position in a log then."""
        return 0 < self.part <= CHANGES_PART


class Imported(NamedTuple):
    """The replicated state of one linked origin."""

    source: str = ""
    """The datacenter from which the last changes came."""
    place: LinkPlace = LinkPlace()
    source_ms: int = 0
    """The source's time at the last import, …"""
    here_ms: int = 0
    """… and this cluster's time then."""
    paused: bool = False
    sweeping: bool = False
    """The whole table was transferred. Rows that are still marked are to be deleted."""
    refused: int = 0
    """The number of invalid changes."""
    epochs: tuple[EpochPosition, ...] = ()
    """The source's history before `position`. This field and the following ones are set from rules 5 on."""
    position: EpochPosition = EpochPosition()
    """The last position that the copy has reached. Unlike `place`, it stays while a whole table is transferred."""
    skew_ms: int = 0
    """How far the origin's clock is ahead of this cluster's."""
    skipped: int = 0
    """The new flows that were skipped because the table was full, since the last whole table began."""
    incomplete: bool = False
    """Whether flows before `position` were skipped, and no whole table has arrived since."""

    @property
    def copy(self) -> Copy:
        return Copy((*self.epochs, self.position) if self.position.epoch else (), self.incomplete)

    def discarded(self) -> Imported:
        """Returns the state of the link after its copy was dropped."""
        return self._replace(place=LinkPlace(), epochs=(), position=EpochPosition())


def copy_of(own: str, source: str = "") -> str:
    """The temporary origin of a datacenter's own flows while they come back from the copy in another one; without a
    source, the beginning of all such names."""
    return f"{own}@{source}"


def is_copy(origin: str) -> bool:
    """Checks whether an origin is a temporary one of `copy_of`."""
    return "@" in origin


class Links:
    """The replicated state of all links. Each change replaces `imports` by another mapping, so that it may be read
    without a lock."""

    def __init__(self) -> None:
        self.incarnation = 0
        self.history = History()
        self.ahead_ms = 0
        """How far the fastest clock of a linked datacenter is ahead of this cluster's. Timestamps follow that clock."""
        self.imports: Mapping[str, Imported] = {}
        self.hold_ms = 0
        """How long the time of a source stands still after it falls silent. Each node has its own setting, which is not
        replicated."""
        self.began_ms = 0
        """The cluster's time when this node started; not replicated. While the cluster was down, it could not hear any
        source, and its clock may be wrong afterwards. So no source counts as silent before this."""
        self.changed: dict[str, int] = {}
        """For each origin, the log index at which its flows or linked keys were last written or deleted, since this
        node has the state."""
        self.over_changed = 0
        """The log index at which an imported record was last marked as OVER. The stream of every origin has that."""
        self.sticks_changed = 0
        """The log index at which any stick table was last written, since this node has the state."""
        self.keys_changed = 0
        """The log index at which linked keys changed last, or at which this node got the state."""

    def set(self, origin: str, imported: Imported | None) -> None:
        """Sets the state of a link; None removes it."""
        others = {name: other for name, other in self.imports.items() if name != origin}
        if imported is not None:
            others[origin] = imported
        self.imports = others
        self.ahead_ms = max([0, *(other.skew_ms for other in others.values() if other.skew_ms <= SKEW_MS_MAX)])

    def may_lack_old_records(self, origin: str, now_ms: int) -> bool:
        """Checks whether old records may still arrive: a copy is incomplete or being transferred, or its datacenter has
        been silent for longer than an idle link is. `now_ms` is on the clock of `origin`."""
        if (imported := self.imports.get(origin)) is not None and imported.source_ms:
            now_ms += imported.here_ms - imported.source_ms
        return not self.incarnation or any(
            each.incomplete or each.place.part or now_ms - each.here_ms > _SILENT_MS for each in self.imports.values()
        )

    @property
    def tracks_changes(self) -> bool:
        """Whether rows record when they changed, and deletions leave traces."""
        return bool(self.incarnation or self.history.current or self.history.past)

    def now_ms(self, origin: str, now_ms: int) -> int:
        """The time by which the flows of an origin expire. `now_ms` is this cluster's time. For a linked origin, it is
        the source's time at the last import, and stands still from then on. When the source has been silent for
        `hold_ms`, it moves on. 0 stays 0."""
        imported = self.imports.get(origin)
        if imported is None or not now_ms or not imported.source_ms:
            return now_ms
        return imported.source_ms + max(0, now_ms - max(imported.here_ms, self.began_ms) - self.hold_ms)
