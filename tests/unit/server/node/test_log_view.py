"""Tests the in-memory log tail and the human-readable descriptions of log entries."""

from __future__ import annotations

import pytest

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.raft.types import Entry, EntryKind
from rocinante.server.node import bounds
from rocinante.server.node.consensus.log_view import Tail, describe
from rocinante.state import command
from rocinante.state.command import Kind
from rocinante.state.links.commands import (
    ImportFlags,
    LinkSet,
    encode_import,
    encode_incarnation,
    encode_link_set,
    encode_sweep,
    encode_take,
)
from rocinante.tables.flow_commands import Rows, encode_delete, encode_delete_where, encode_expire, encode_put
from rocinante.tables.links import LinkPlace


def line_of(kind: Kind, body: bytes) -> str:
    data = command.pack([command.encode(kind, 0, 0, 0, body)])
    (line,) = describe(Entry(1, 1, EntryKind.NORMAL, data), committed=True).commands
    return line


BATCH = encode_batch([FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"))])[0]
KEY = FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2").key()


@pytest.mark.parametrize(
    ("kind", "body", "line"),
    [
        (Kind.FLOW_PUT, encode_put("dc1", BATCH), "flow put: 102 bytes, origin dc1"),
        (Kind.FLOW_PUT, b"\x03dc", "flow put (malformed)"),
        (Kind.FLOW_DELETE, encode_delete("dc1", [KEY]), "flow delete: 1 flow, origin dc1"),
        (Kind.FLOW_DELETE, encode_delete("", [KEY, KEY]), "flow delete: 2 flows, all origins"),
        (Kind.FLOW_DELETE, encode_delete("", [KEY])[:-1], "flow delete (malformed)"),
        (Kind.FLOW_EXPIRE, encode_expire(5, Rows("dc1", 16, 3, 9)), "flow expire: rows 3 to 8, origin dc1"),
        (
            Kind.FLOW_DELETE_WHERE,
            encode_delete_where(Rows("dc1", 40, 0, 9), FlowFilter.parse(port=[443])),
            "flow delete by filter: rows 0 to 8, origin dc1",
        ),
        (Kind.FLOW_DELETE_WHERE, b"\x10", "flow delete where (malformed)"),
    ],
)
def test_commands_of_flows(kind: Kind, body: bytes, line: str) -> None:
    assert line_of(kind, body) == line


def taken(source: str, following: LinkPlace) -> bytes:
    return encode_import(
        "dc1", source, LinkPlace(), following, source_ms=1, here_ms=1, flags=ImportFlags.NONE, changes=bytes(9)
    )


@pytest.mark.parametrize(
    ("kind", "body", "line"),
    [
        (Kind.LINK_INCARNATION, encode_incarnation(5), "link incarnation"),
        (Kind.LINK_IMPORT, taken("dc1", LinkPlace(5, 77)), "link import: 9 bytes from dc1, up to index 77"),
        (
            Kind.LINK_IMPORT,
            taken("hub", LinkPlace(0, 5, 3)),
            "link import: 9 bytes from dc1 via hub, part 3 of a full sync",
        ),
        (Kind.LINK_IMPORT, b"\x03dc1", "link import (malformed)"),
        (Kind.LINK_SWEEP, encode_sweep(Rows("dc1", 16, 3, 9)), "link sweep: rows 3 to 8, origin dc1"),
        (Kind.LINK_SET, encode_link_set("dc1", LinkSet.PAUSE), "link pause dc1"),
        (Kind.LINK_TAKE, encode_take(Rows("dc1", 16, 3, 9), "dc2"), "link takeover: rows 3 to 8 of dc1 by dc2"),
    ],
)
def test_commands_of_links(kind: Kind, body: bytes, line: str) -> None:
    assert line_of(kind, body) == line


def entry(index: int, term: int = 1, size: int = 10) -> Entry:
    return Entry(index, term, EntryKind.NORMAL, bytes(size))


def test_it_is_bounded_and_follows_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "LOG_TAIL_ENTRIES_MAX", 4)
    monkeypatch.setattr(bounds, "LOG_TAIL_BYTES_MAX", 100)
    tail = Tail()
    tail.add([entry(index) for index in range(1, 7)])
    assert [each.index for each in tail.entries()] == [3, 4, 5, 6]
    tail.add([entry(5, 2), entry(6, 2)])
    assert [(each.index, each.term) for each in tail.entries()] == [(3, 1), (4, 1), (5, 2), (6, 2)]
    tail.add([entry(7, 2, 75)])
    assert [each.index for each in tail.entries()] == [5, 6, 7]
    tail.add([entry(8, 2, 1000)])
    assert [each.index for each in tail.entries()] == [8]
    tail.add([entry(9, 2)])
    assert [each.index for each in tail.entries()] == [9]
    tail.clear()
    tail.add([entry(1, 3)])
    assert [each.index for each in tail.entries()] == [1]
