"""State machines that replicate stick tables to each other."""

from __future__ import annotations

from rocinante.state.sticks.commands import StickChange
from rocinante.tables.links import LinkPlace
from tests.unit.state.harness import Driver
from tests.unit.state.link_helpers import imports, place
from tests.unit.state.stick_helpers import TABLES, driver

TABLE = TABLES[0]
KEYS = [number.to_bytes(4) for number in range(4)]


class Linked:
    """State machine that imports the stick table changes of other datacenters."""

    def __init__(self, name: str, rules: int = 2) -> None:
        self.name = name
        self.driver: Driver = driver(rules=rules)
        self.told: list[StickChange] = []
        self.reached: dict[str, int] = {}
        """Number of changes imported so far, by datacenter."""

    def imports(self, origin: str, source: str, changes: bytes, here_ms: int, part: int = 0) -> None:
        after = LinkPlace(7, place(self.driver, origin).index + 1, part)
        assert imports(self.driver, changes, after, origin=origin, source=source, here_ms=here_ms) == 1
        assert self.driver.machine.imports[origin].refused == 0


class Datacenter(Linked):
    """Datacenter whose clock is skewed by `ahead_ms`."""

    def __init__(self, name: str, ahead_ms: int, rules: int = 2) -> None:
        super().__init__(name, rules)
        self.ahead_ms = ahead_ms

    def keep(self) -> None:
        """Records the changes of the last entry that originated in this datacenter, since other datacenters request
        only those."""
        if self.driver.events is not None:
            self.told += [change for change in self.driver.events.sticks if not change.via]

    def take(self, other: Datacenter, changes: bytes, now_ms: int) -> None:
        self.imports(other.name, other.name, changes, now_ms + self.ahead_ms)

    def follow(self, other: Datacenter, now_ms: int, most: int, again: int) -> None:
        """Imports up to `limit` new changes from `other`, preceded by up to `overlap` changes that were already
        imported."""
        at = self.reached.get(other.name, 0)
        changes = other.told[max(0, at - again) : at + most]
        self.take(other, other.driver.machine.encode_sticks(changes, now_ms + other.ahead_ms), now_ms)
        self.reached[other.name] = min(len(other.told), at + most)

    def take_all(self, other: Datacenter, now_ms: int) -> None:
        """Imports all stick table entries of `other`."""
        place = None
        while True:
            piece = other.driver.machine.stick_piece(place, now_ms + other.ahead_ms)
            self.take(other, piece.changes, now_ms)
            place = piece.place
            if place is None:
                return
