"""Replicated state of the links to other datacenters, including how far each source's log has been imported.

The flow tables use it to determine which origins are linked and when their flows expire. The commands that modify it
are in `state/datacenter_links/`, and docs/internals/links.md specifies them. A client's mirror has no links."""

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from rocinante.tables.replication_history import EpochHistory, EpochPosition, ReplicaInfo

_UNRESPONSIVE_MS: Final = 7_000
SKEW_MS_MAX: Final = 3_600_000
"""Maximum accepted clock skew. A clock that is further ahead is considered faulty, and timestamps do not follow it."""
FULL_SYNC_PART_MAX: Final = 1 << 31
"""Highest `LinkPosition.part` of a full sync. Incremental transfers use higher numbers."""


class LinkPhase(Enum):
    """The state of a subscriber's replica, as encoded in its `LinkPosition`."""

    UNSYNCED = auto()
    """There is no position from which to resume, so a full sync is needed."""
    FULL_SYNC = auto()
    """A full sync is in progress. The position is not one in the source's log."""
    INCREMENTAL_SYNC = auto()
    """The replica has all changes up to `index`, and some later ones."""
    SYNCED = auto()
    """The replica has exactly the changes up to `index`."""


class LinkPosition(NamedTuple):
    """How far a subscriber has imported the changes of a source. The fields are the encoding in commands and snapshots,
    and their meaning depends on `phase`. The default is the UNSYNCED position."""

    incarnation: int = 0
    """Incarnation of the source cluster. In a full sync, it stores `prefixes_index`."""
    index: int = 0  # type: ignore[assignment]  # shadows tuple.index, which is unused
    """Index in the source's log. In a full sync, it stores a random ID of the transfer."""
    part: int = 0
    """Last imported part of a sync, or 0 outside of one. Part numbers are random, so delayed commands from a broken
    stream never mix with those of the next stream, which resumes from the same position."""

    @classmethod
    def synced(cls, incarnation: int, index: int) -> LinkPosition:
        """Returns the position of a replica that has all changes up to an index of the source's log."""
        return cls(incarnation, index)

    @classmethod
    def full_sync_start(cls, prefixes_index: int, transfer_id: int) -> LinkPosition:
        """Returns the first position of a full sync."""
        return cls(prefixes_index, transfer_id, part=1)

    def with_full_sync_part(self, number: int) -> LinkPosition:
        """Returns the position after a part of a full sync. `number` is from 1 to below `FULL_SYNC_PART_MAX`."""
        return self._replace(part=number)

    def with_incremental_part(self, number: int) -> LinkPosition:
        """Returns the position after a part of an incremental sync. `number` is as in `with_full_sync_part`."""
        return self._replace(part=FULL_SYNC_PART_MAX + number)

    @property
    def phase(self) -> LinkPhase:
        if self.part:
            return LinkPhase.FULL_SYNC if self.part <= FULL_SYNC_PART_MAX else LinkPhase.INCREMENTAL_SYNC
        return LinkPhase.SYNCED if self.incarnation or self.index else LinkPhase.UNSYNCED

    @property
    def is_syncing(self) -> bool:
        """Whether a full or incremental sync is in progress, so that the replica matches no state of the source."""
        return self.part != 0

    @property
    def is_full_sync(self) -> bool:
        return self.phase is LinkPhase.FULL_SYNC

    @property
    def prefixes_index(self) -> int:
        """In a full sync, the subscriber's log index of the replicated key prefixes that it requested."""
        return self.incarnation


class LinkImportState(NamedTuple):
    """The state of replication from one remote datacenter, as stored in the replicated state machine."""

    source: str = ""
    """Datacenter that sent the most recent changes."""
    link_position: LinkPosition = LinkPosition()
    source_ms: int = 0
    """The source's time at the last import."""
    local_ms: int = 0
    """This cluster's time at the last import."""
    paused: bool = False
    sweeping: bool = False
    """Whether a full sync has finished and the rows that are still marked have yet to be deleted."""
    rejected: int = 0
    """Number of changes rejected as invalid."""
    epochs: tuple[EpochPosition, ...] = ()
    """The source's epoch history before `epoch_position`. This and the following fields are set from cluster version
    5 onward."""
    epoch_position: EpochPosition = EpochPosition()
    """Last epoch position that the replica has reached. Unlike `link_position`, it is preserved during a full sync."""
    skew_ms: int = 0
    """How far the origin's clock is ahead of this cluster's clock."""
    skipped: int = 0
    """Number of new flows skipped because the table was full, since the start of the last full sync."""
    incomplete: bool = False
    """Whether flows before `epoch_position` were skipped and no full sync has completed since."""
    taken_over: bool = False
    """Whether an operator has taken over the origin's flows, and it has written none since. Filtered deletions then
    include them, and `link forget` keeps them. They stay in the replica, where the origin's deletions and full syncs
    reach them: as local records they would return to an origin that has deleted them."""
    skipped_key_bytes: int = 0
    """Size of the key writes skipped for lack of capacity since the start of the last full sync."""
    skipped_sticks: int = 0
    """Number of stick entries skipped likewise. Neither makes the replica of the flows `incomplete`."""
    awaits_skipped_data: bool = False
    """Whether the running full sync has yet to bring keys or stick entries that were skipped before it."""
    sync_position: EpochPosition | None = None
    """See `ReplicaInfo.sync_position`. Set from cluster version 8, until the replica reaches its next position."""
    lead_ms: int = 0
    """How far the fastest clock that the source has measured is ahead of the origin's. Set from cluster version 9.

    A wiped datacenter thus follows that clock before it has reached its datacenter. No source passes a lead on, so a
    clock that is corrected does not live on in a cycle of links."""

    @property
    def has_skipped_shared_data(self) -> bool:
        return bool(self.skipped_key_bytes or self.skipped_sticks)

    @property
    def lacks_data(self) -> bool:
        """Whether the link's position has passed skipped data of any kind."""
        return self.incomplete or self.has_skipped_shared_data or self.awaits_skipped_data

    @property
    def replica_info(self) -> ReplicaInfo:
        history = (*self.epochs, self.epoch_position) if self.epoch_position.epoch else ()
        return ReplicaInfo(history, self.incomplete, sync_position=self.sync_position if history else None)

    def without_replica(self) -> LinkImportState:
        """Returns the import state with its positions reset, for use after the replica has been deleted."""
        return self._replace(
            link_position=LinkPosition(),
            epochs=(),
            epoch_position=EpochPosition(),
            sync_position=None,
            taken_over=False,
        )


def format_recovery_origin(own_origin: str, source: str = "") -> str:
    """Returns the name of the temporary flow table (origin) into which a datacenter recovers its own flows from the
    replica in `source`. Without a source, returns the prefix of all such names."""
    return f"{own_origin}@{source}"


def is_recovery_origin(origin: str) -> bool:
    """Returns whether an origin name denotes a temporary flow table used for recovery (`format_recovery_origin`)."""
    return "@" in origin


def _find_largest_skew_ms(skews_ms: Iterable[int]) -> int:
    return max([0, *(skew_ms for skew_ms in skews_ms if skew_ms <= SKEW_MS_MAX)])


class LinkRegistry:
    """Replicated state of all datacenter links. Every update replaces the `imports` mapping (copy-on-write), so it can
    be read without a lock."""

    def __init__(self) -> None:
        self.incarnation = 0
        self.history = EpochHistory()
        self.max_skew_ms = 0
        """How far the fastest clock among the linked datacenters is ahead of this cluster's. Timestamps follow that
        clock."""
        self.measured_skew_ms = 0
        """Like `max_skew_ms`, but without the leads that the sources have reported."""
        self.imports: Mapping[str, LinkImportState] = {}
        self.neutral_renewals = True
        """Value of `ClusterVersion.neutral_renewals`, which also affects reads (`record_copies.py`)."""
        self.hold_ms = 0
        """How long a source's clock is held after the source stops responding. This is a per-node setting and is not
        replicated."""
        self.started_ms = 0
        """Cluster time at which this node started, or 0 once `hold_ms` has passed since; not replicated. No source
        counts as unresponsive before this time (`update_startup_hold`)."""
        self.has_pending_links = False
        """Whether a configured link is not `live`, which includes a pending recovery; not replicated. The leader puts
        it into each FLOW_EXPIRE, because after a wipe `imports` lacks the datacenters that have not responded yet."""
        self.last_change_indexes: dict[str, int] = {}
        """Per origin, the log index of the last write or deletion of its flows or replicated keys since this node
        loaded the state."""
        self.last_superseded_index = 0
        """Log index at which an imported record was last marked `SUPERSEDED`. Every origin's stream carries these
        changes."""
        self.last_stick_change_index = 0
        """Log index of the last write to any stick table since this node loaded the state."""
        self.last_key_change_index = 0
        """Log index of the last change to a replicated key, or the index at which this node loaded the state."""

    def set(self, origin: str, import_state: LinkImportState | None) -> None:
        """Sets the state of replication from a remote datacenter, or removes the link if `import_state` is None."""
        others = {name: other for name, other in self.imports.items() if name != origin}
        if import_state is not None:
            others[origin] = import_state
        self.imports = others
        self.measured_skew_ms = _find_largest_skew_ms(link.skew_ms for link in others.values())
        relayed_ms = _find_largest_skew_ms(link.skew_ms + link.lead_ms for link in others.values())
        self.max_skew_ms = max(self.measured_skew_ms, relayed_ms)

    def update_startup_hold(self, node_start_ms: int, now_ms: int) -> None:
        """Holds the sources' clocks for the first `hold_ms` after this node's start, and then releases them.

        The cluster received nothing while it was down, so each source gets time to send its renewals. If it sends
        nothing, its whole absence counts, or every restart would give its flows their lifetimes again."""
        self.started_ms = node_start_ms if now_ms <= node_start_ms + self.hold_ms else 0

    def may_receive_old_records(self, origin: str, now_ms: int) -> bool:
        """Returns whether old records may still arrive over a link. That is the case if a replica is incomplete or
        being transferred, or if its datacenter has sent nothing for longer than an idle link would. `now_ms` is on the
        clock of `origin`."""
        if (import_state := self.imports.get(origin)) is not None and import_state.source_ms:
            now_ms += import_state.local_ms - import_state.source_ms
        return not self.incarnation or any(
            link.incomplete or link.link_position.is_syncing or now_ms - link.local_ms > _UNRESPONSIVE_MS
            for link in self.imports.values()
        )

    @property
    def tracks_changes(self) -> bool:
        """Whether rows record the log index of their last change and deletions create tombstones."""
        return bool(self.incarnation or self.history.current or self.history.past)

    def get_origin_time_ms(self, origin: str, now_ms: int) -> int:
        """Returns the time used to expire the flows that a datacenter owns, given this cluster's time `now_ms`.

        For a linked origin, this is the source's time at the last import. It stays fixed until the source has been
        unresponsive for `hold_ms`, and then advances. Returns 0 if `now_ms` is 0."""
        import_state = self.imports.get(origin)
        if import_state is None or not now_ms or not import_state.source_ms:
            return now_ms
        return import_state.source_ms + max(0, now_ms - max(import_state.local_ms, self.started_ms) - self.hold_ms)
