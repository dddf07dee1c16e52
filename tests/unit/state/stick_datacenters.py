"""State machines that replicate stick tables to each other."""

from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.tables.datacenter_links import LinkPosition
from tests.unit.state.harness import Driver
from tests.unit.state.link_helpers import import_changes, link_position
from tests.unit.state.stick_helpers import TABLES, new_driver

TABLE = TABLES[0]
KEYS = [number.to_bytes(4) for number in range(4)]


class StickReplica:
    """State machine that imports the stick table changes of other datacenters."""

    def __init__(self, name: str, cluster_version: int = 2) -> None:
        self.name = name
        self.driver: Driver = new_driver(cluster_version=cluster_version)
        self.outgoing: list[StickTableChange] = []
        self.imported_counts: dict[str, int] = {}
        """Number of changes imported so far, by datacenter."""

    def apply_import(self, origin: str, source: str, changes: bytes, local_ms: int, part: int = 0) -> None:
        next_position = LinkPosition(7, link_position(self.driver, origin).index + 1, part)
        assert import_changes(self.driver, changes, next_position, origin=origin, source=source, local_ms=local_ms) == 1
        assert self.driver.machine.imports[origin].rejected == 0


class Datacenter(StickReplica):
    """Datacenter whose clock is skewed by `ahead_ms`."""

    def __init__(self, name: str, ahead_ms: int, cluster_version: int = 2) -> None:
        super().__init__(name, cluster_version)
        self.ahead_ms = ahead_ms

    def record_local_changes(self) -> None:
        """Records the changes of the last entry that originated in this datacenter, since other datacenters request
        only those."""
        if self.driver.events is not None:
            self.outgoing += [change for change in self.driver.events.sticks if not change.via]

    def import_from(self, other: Datacenter, changes: bytes, now_ms: int) -> None:
        self.apply_import(other.name, other.name, changes, now_ms + self.ahead_ms)

    def import_next(self, other: Datacenter, now_ms: int, limit: int, overlap: int) -> None:
        """Imports up to `limit` new changes from `other`, preceded by up to `overlap` changes that were already
        imported."""
        offset = self.imported_counts.get(other.name, 0)
        changes = other.outgoing[max(0, offset - overlap) : offset + limit]
        self.import_from(other, other.driver.machine.encode_stick_updates(changes, now_ms + other.ahead_ms), now_ms)
        self.imported_counts[other.name] = min(len(other.outgoing), offset + limit)

    def full_sync(self, other: Datacenter, now_ms: int) -> None:
        """Imports all stick table entries of `other`."""
        position = None
        while True:
            chunk = other.driver.machine.export_stick_chunk(position, now_ms + other.ahead_ms)
            self.import_from(other, chunk.changes, now_ms)
            position = chunk.position
            if position is None:
                return
