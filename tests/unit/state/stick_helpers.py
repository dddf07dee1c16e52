"""Sample stick tables and the commands that change them."""

from __future__ import annotations

from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.state.sticks.commands import StickClear, StickExpire, encode_clear, encode_expire, encode_put
from rocinante.state.versions import encode_rules
from rocinante.sticks import TYPES, Column, KeyType, StickTable, table_bytes
from rocinante.sticks.batch import StickEntry, encode_entries, read_columns
from tests.unit.state.harness import Driver

NUMBERS = (Column(TYPES[0]), Column(TYPES[2]), Column(TYPES[10], period_ms=10_000))
WITH_SERVER = (*NUMBERS, Column(TYPES[19]))
TABLES = (
    StickTable("web", KeyType.IPV4, 4, 60_000, WITH_SERVER),
    StickTable("mypeers/users", KeyType.STRING, 33, 0, NUMBERS),
    StickTable("web", KeyType.IPV6, 16, 3_600_000, ()),
    StickTable("zähler", KeyType.BINARY, 20, 5_000, NUMBERS),
    StickTable("ids", KeyType.INT, 4, 1_000, NUMBERS),
)
NOW_MS = 1_790_000_000_000
Found = dict[tuple[StickTable, str, bytes], tuple[bytes, int | None]]
"""Maps (table, source, key) to (data, remaining time)."""


def driver(machine: StateMachine | None = None, rules: int = 2) -> Driver:
    """Returns a driver whose state machine is at `cluster_version` or later."""
    made = Driver(machine)
    if made.machine.rules.number < rules:
        made.machine.move_on(made.machine.position.index + 1, 1, encode_rules(rules))
        made = Driver(made.machine)
    return made


def put(
    by: Driver,
    table: StickTable,
    *entries: StickEntry,
    source: str = "",
    now_ms: int = NOW_MS,
    writer: str = "",
    seen: int = 0,
    counted: int | None = None,
) -> None:
    """Puts the entries and checks that the command reports `expected_count` of them (by default, all)."""
    body = encode_put(now_ms, table_bytes(table), source, writer, encode_entries(entries), seen)
    assert by.do(Kind.STICK_PUT, body) == (len(entries) if counted is None else counted)


def clear(by: Driver, name: str, *keys: tuple[int, bytes], source: str | None = None, now_ms: int = NOW_MS) -> int:
    count = by.do(Kind.STICK_CLEAR, encode_clear(StickClear(now_ms, name, source, keys)))
    assert isinstance(count, int)
    return count


def expire(by: Driver, now_ms: int, rows_max: int = 16) -> int:
    dropped = 0
    for due in by.machine.sticks_due(now_ms, rows_max):
        count = by.do(Kind.STICK_EXPIRE, encode_expire(StickExpire(now_ms, *due)))
        assert isinstance(count, int)
        dropped += count
    return dropped


def listed(machine: StateMachine, now_ms: int = NOW_MS, name: str = "", limit: int = 7) -> Found:
    found: Found = {}
    cursor = b""
    while True:
        page = machine.sticks_list(name, None, limit, cursor, now_ms)
        count = 0
        for piece in page.pieces:
            for entry in read_columns(piece.batch).entries():
                assert not entry.is_gone
                place = piece.table, piece.source, entry.key
                assert place not in found
                found[place] = entry.data, entry.left_ms
                count += 1
        assert count <= limit
        cursor = page.cursor
        if not cursor:
            return found
