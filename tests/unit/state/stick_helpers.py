"""Sample stick tables and the commands that change them."""

from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables.commands import (
    StickTableClear,
    StickTableExpire,
    encode_stick_clear,
    encode_stick_expire,
    encode_stick_put,
)
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, table_bytes
from rocinante.stick_tables.batch import StickEntry, decode_stick_columns, encode_entries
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
ListedEntries = dict[tuple[StickTable, str, bytes], tuple[bytes, int | None]]
"""Maps (table, source, key) to (data, remaining time)."""


def new_driver(machine: StateMachine | None = None, cluster_version: int = 2) -> Driver:
    """Returns a driver whose state machine is at `cluster_version` or later."""
    result = Driver(machine)
    if result.machine.cluster_version.number < cluster_version:
        result.machine.upgrade_cluster_version(
            result.machine.position.index + 1, 1, encode_cluster_version(cluster_version)
        )
        result = Driver(result.machine)
    return result


def put(
    target: Driver,
    table: StickTable,
    *entries: StickEntry,
    source: str = "",
    now_ms: int = NOW_MS,
    writer: str = "",
    seen: int = 0,
    expected_count: int | None = None,
) -> None:
    """Puts the entries and checks that the command reports `expected_count` of them (by default, all)."""
    body = encode_stick_put(now_ms, table_bytes(table), source, writer, encode_entries(entries), seen)
    assert target.do(CommandKind.STICK_PUT, body) == (len(entries) if expected_count is None else expected_count)


def clear(target: Driver, name: str, *keys: tuple[int, bytes], source: str | None = None, now_ms: int = NOW_MS) -> int:
    count = target.do(CommandKind.STICK_CLEAR, encode_stick_clear(StickTableClear(now_ms, name, source, keys)))
    assert isinstance(count, int)
    return count


def expire(target: Driver, now_ms: int, rows_max: int = 16) -> int:
    dropped = 0
    for due in target.machine.find_expired_stick_ranges(now_ms, rows_max):
        count = target.do(CommandKind.STICK_EXPIRE, encode_stick_expire(StickTableExpire(now_ms, *due)))
        assert isinstance(count, int)
        dropped += count
    return dropped


def list_entries(machine: StateMachine, now_ms: int = NOW_MS, name: str = "", limit: int = 7) -> ListedEntries:
    entries: ListedEntries = {}
    cursor = b""
    while True:
        page = machine.list_stick_entries(name, None, limit, cursor, now_ms)
        count = 0
        for change in page.changes:
            for entry in decode_stick_columns(change.batch).entries():
                assert not entry.is_deleted
                entry_id = change.table, change.source, entry.key
                assert entry_id not in entries
                entries[entry_id] = entry.data, entry.ttl_ms
                count += 1
        assert count <= limit
        cursor = page.cursor
        if not cursor:
            return entries
