"""Simulated stick table clients that write batches, clear and look up entries.

Each response is checked against `stick_model.py` at the node's applied index. That index must not be older than one
that any client had observed before the call started."""

from collections.abc import Callable
from functools import partial
from typing import Final

from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables.commands import StickTableClear, encode_stick_clear, encode_stick_put
from rocinante.stick_tables import TYPES, Column, KeyType, StickEntry, StickTable, table_bytes
from rocinante.stick_tables.batch import decode_stick_columns, encode_entries
from tests.sim.cluster.flow_clients import TableClient
from tests.sim.scheduler import SimulationFailure

TABLES: Final = tuple(
    StickTable(name, KeyType.INT, 4, expire_ms, (Column(TYPES[4]), Column(TYPES[19])))
    for name, expire_ms in (("lasting", 0), ("short", 3_000))
)
KEYS: Final = tuple(number.to_bytes(4) for number in range(5))
SOURCES: Final = ("", "lb1")
LIFETIMES_MS: Final = (None, None, 0, 500, 60_000)


class StickClient(TableClient):
    """A client that puts, clears and looks up stick table entries, and checks the lookups against the reference
    model."""

    table_kind = "stick"
    tables: tuple[StickTable, ...] = TABLES
    lifetimes_ms: tuple[int | None, ...] = LIFETIMES_MS

    def start_call(self) -> None:
        random = self.scheduler.random
        self.idle = False
        operation = random.choices(("get", "put", "clear"), (4, 5, 1))[0]
        table = random.choice(self.tables)
        if operation == "get":
            key = random.choice(KEYS)
            self.start_lookup(
                lambda state, now_ms: _lookup_entries(state, table, key, now_ms),
                partial(self._check_lookup, table, key),
            )
            return
        encode_body = self._make_put_encoder(table) if operation == "put" else self._make_clear_encoder(table)
        kind = CommandKind.STICK_PUT if operation == "put" else CommandKind.STICK_CLEAR
        self.start_write(kind, lambda host: encode_body(host.wall_ms()), self._on_write)

    def _make_put_encoder(self, table: StickTable) -> Callable[[int], bytes]:
        random = self.scheduler.random
        entries = [
            # Some values are too long to be stored inline in their rows.
            StickEntry(
                random.choice(KEYS), random.randbytes(random.choice((1, 8, 60))), random.choice(self.lifetimes_ms)
            )
            for _ in range(random.randint(1, 4))
        ]
        batch, source, definition = encode_entries(entries), random.choice(SOURCES), table_bytes(table)
        return lambda now_ms: encode_stick_put(now_ms, definition, source, "", batch)

    def _make_clear_encoder(self, table: StickTable) -> Callable[[int], bytes]:
        random = self.scheduler.random
        source = random.choice((None, *SOURCES))
        keys = [(int(KeyType.INT), random.choice(KEYS))] if random.random() < 0.7 else []
        return lambda now_ms: encode_stick_clear(StickTableClear(now_ms, table.name, source, keys))

    def _on_write(self, _index: int) -> None:
        self.scheduler.count("stick table writes")

    def _check_lookup(self, table: StickTable, key: bytes, index: int, now_ms: int, actual: dict[str, bytes]) -> None:
        self.scheduler.count("stick table lookup hits", bool(actual))
        if self.oracle.states.links is not None:
            return  # other datacenters also write, so the model does not apply
        if difference := self.oracle.states.sticks.find_difference(index, table.name, key, now_ms, actual):
            client_name = f"stick client {self.number}"
            raise SimulationFailure(
                f"{client_name}: key {key.hex()} of table {table.name} at index {index}: {difference}"
            )


def _lookup_entries(state: StateMachine, table: StickTable, key: bytes, now_ms: int) -> dict[str, bytes]:
    """Returns the data that each source has for a key."""
    changes = state.get_stick_entries(table.name, [(int(KeyType.INT), key)], now_ms)
    return {change.source: next(decode_stick_columns(change.batch).entries()).data for change in changes}


def dump_permanent_entries(state: StateMachine) -> dict[tuple[str, bytes], bytes]:
    """Returns the entries of the table without expiry, as (source, key) → data."""
    page = state.list_stick_entries(TABLES[0].name, None, 10_000, b"", 1)
    return {
        (change.source, entry.key): entry.data
        for change in page.changes
        for entry in decode_stick_columns(change.batch).entries()
    }
