"""Simulated stick table clients that write batches, clear and look up entries.

Each response is checked against `stick_model.py` at the node's applied index. That index must not be older than one
that any client had observed before the call started."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.state.sticks.commands import StickClear, encode_clear, encode_put
from rocinante.sticks import TYPES, Column, KeyType, StickEntry, StickTable, table_bytes
from rocinante.sticks.batch import encode_entries, read_columns
from tests.sim.cluster.flow_clients import TableClient
from tests.sim.scheduler import SimulationFailure

TABLES: Final = tuple(
    StickTable(name, KeyType.INT, 4, expire_ms, (Column(TYPES[4]), Column(TYPES[19])))
    for name, expire_ms in (("lasting", 0), ("short", 3_000))
)
KEYS: Final = tuple(number.to_bytes(4) for number in range(5))
SOURCES: Final = ("", "lb1")
LIVES_MS: Final = (None, None, 0, 500, 60_000)
_RULES: Final = 2


class StickClient(TableClient):
    """A client that puts, clears and looks up stick table entries, and checks the lookups against the reference
    model."""

    what = "stick"
    tables: tuple[StickTable, ...] = TABLES
    lives_ms: tuple[int | None, ...] = LIVES_MS

    def call(self) -> None:
        random = self.world.random
        self.idle = False
        verb = random.choices(("get", "put", "clear"), (4, 5, 1))[0]
        table = random.choice(self.tables)
        if verb == "get":
            key = random.choice(KEYS)
            self.look(lambda state, now_ms: _found(state, table, key, now_ms), partial(self._compare, table, key))
            return
        body = self._batch(table) if verb == "put" else self._clearing(table)
        kind = Kind.STICK_PUT if verb == "put" else Kind.STICK_CLEAR
        self.change(kind, lambda host: body(host.wall_ms()), self._wrote, rules=_RULES)

    def _batch(self, table: StickTable) -> Callable[[int], bytes]:
        random = self.world.random
        entries = [
            # Some values are too long to be stored inline in their rows.
            StickEntry(random.choice(KEYS), random.randbytes(random.choice((1, 8, 60))), random.choice(self.lives_ms))
            for _ in range(random.randint(1, 4))
        ]
        batch, source, definition = encode_entries(entries), random.choice(SOURCES), table_bytes(table)
        return lambda now_ms: encode_put(now_ms, definition, source, "", batch)

    def _clearing(self, table: StickTable) -> Callable[[int], bytes]:
        random = self.world.random
        source = random.choice((None, *SOURCES))
        keys = [(int(KeyType.INT), random.choice(KEYS))] if random.random() < 0.7 else []
        return lambda now_ms: encode_clear(StickClear(now_ms, table.name, source, keys))

    def _wrote(self, _index: int) -> None:
        self.world.count("stick table writes")

    def _compare(self, table: StickTable, key: bytes, index: int, now_ms: int, found: dict[str, bytes]) -> None:
        self.world.count("stick table lookup hits", bool(found))
        if self.oracle.states.links is not None:
            return  # other datacenters also write, so the model does not apply
        if wrong := self.oracle.states.sticks.differs(index, table.name, key, now_ms, found):
            who = f"stick client {self.number}"
            raise SimulationFailure(f"{who}: key {key.hex()} of table {table.name} at index {index}: {wrong}")


def _found(state: StateMachine, table: StickTable, key: bytes, now_ms: int) -> dict[str, bytes]:
    """Returns the data that each source has for a key."""
    pieces = state.sticks_get(table.name, [(int(KeyType.INT), key)], now_ms)
    return {piece.source: next(read_columns(piece.batch).entries()).data for piece in pieces}


def lasting(state: StateMachine) -> dict[tuple[str, bytes], bytes]:
    """Returns the entries of the table without expiry, as (source, key) → data."""
    page = state.sticks_list(TABLES[0].name, None, 10_000, b"", 1)
    return {
        (piece.source, entry.key): entry.data for piece in page.pieces for entry in read_columns(piece.batch).entries()
    }
