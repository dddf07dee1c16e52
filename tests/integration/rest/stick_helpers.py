"""Builds and writes stick table entries for REST tests."""

from rocinante.server.api.handlers.stick_tables import build_put_body
from rocinante.state.command import CommandKind
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, Value, encode_data, table_bytes
from rocinante.stick_tables.batch import StickEntry, encode_entries
from tests.integration.rest.harness import RestHarness

COLUMNS = (Column(TYPES[4]), Column(TYPES[10], period_ms=10_000), Column(TYPES[19]), Column(TYPES[23], items=2))
WEB_TABLE = StickTable("mypeers/wéb <b>", KeyType.IPV4, 4, 3_600_000, COLUMNS)


def make_entry(address: str, **values: Value) -> StickEntry:
    return StickEntry(WEB_TABLE.key(address), encode_data(WEB_TABLE, values))


def put_entries(rest: RestHarness, table: StickTable, *entries: StickEntry, source: str = "") -> None:
    body = build_put_body(rest.node, table_bytes(table), source, "", encode_entries(entries))
    rest.node.propose(CommandKind.STICK_PUT, body).result(30)
