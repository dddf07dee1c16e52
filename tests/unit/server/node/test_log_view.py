"""Tests the in-memory log tail and the human-readable descriptions of log entries."""

import pytest

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.raft.types import EntryKind, RaftEntry
from rocinante.server.node import constants
from rocinante.server.node.consensus.log_view import LogTail, describe_entry
from rocinante.state import command
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    LinkSetAction,
    encode_incarnation,
    encode_key_expiry,
    encode_link_action,
    encode_link_import,
    encode_link_sweep,
    encode_link_takeover,
)
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.flow_commands import RowRange, encode_delete, encode_delete_where, encode_expire, encode_put


def describe_command(kind: CommandKind, body: bytes) -> str:
    data = command.pack_commands([command.encode_command(kind, 0, 0, 0, body)])
    (line,) = describe_entry(RaftEntry(1, 1, EntryKind.NORMAL, data), committed=True).commands
    return line


BATCH = encode_batch([FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"))])[0]
KEY = FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2").key()


@pytest.mark.parametrize(
    ("kind", "body", "line"),
    [
        (CommandKind.FLOW_PUT, encode_put("dc1", BATCH), "flow put: 102 bytes, origin dc1"),
        (CommandKind.FLOW_PUT, b"\x03dc", "flow put (malformed)"),
        (CommandKind.FLOW_DELETE, encode_delete("dc1", [KEY]), "flow delete: 1 flow, origin dc1"),
        (CommandKind.FLOW_DELETE, encode_delete("", [KEY, KEY]), "flow delete: 2 flows, all origins"),
        (CommandKind.FLOW_DELETE, encode_delete("", [KEY])[:-1], "flow delete (malformed)"),
        (CommandKind.FLOW_EXPIRE, encode_expire(5, RowRange("dc1", 16, 3, 9)), "flow expire: rows 3 to 8, origin dc1"),
        (
            CommandKind.FLOW_DELETE_WHERE,
            encode_delete_where(RowRange("dc1", 40, 0, 9), FlowFilter.parse(port=[443])),
            "flow delete by filter: rows 0 to 8, origin dc1",
        ),
        (CommandKind.FLOW_DELETE_WHERE, b"\x10", "flow delete where (malformed)"),
    ],
)
def test_flow_commands_are_formatted_as_readable_lines(kind: CommandKind, body: bytes, line: str) -> None:
    assert describe_command(kind, body) == line


def make_import(source: str, next_position: LinkPosition) -> bytes:
    return encode_link_import(
        "dc1",
        source,
        LinkPosition(),
        next_position,
        source_ms=1,
        local_ms=1,
        flags=LinkImportFlags.NONE,
        changes=bytes(9),
    )


@pytest.mark.parametrize(
    ("kind", "body", "line"),
    [
        (CommandKind.LINK_INCARNATION, encode_incarnation(5), "link incarnation"),
        (
            CommandKind.LINK_IMPORT,
            make_import("dc1", LinkPosition(5, 77)),
            "link import: 9 bytes from dc1, up to index 77",
        ),
        (
            CommandKind.LINK_IMPORT,
            make_import("hub", LinkPosition(0, 5, 3)),
            "link import: 9 bytes from dc1 via hub, part 3 of a full sync",
        ),
        (CommandKind.LINK_IMPORT, b"\x03dc1", "link import (malformed)"),
        (CommandKind.LINK_EXPIRE_KEYS, encode_key_expiry("dc1", [b"a", b"b"]), "link expire keys: 2"),
        (CommandKind.LINK_DROP, encode_link_sweep(RowRange("dc1", 16, 3, 9)), "link drop: rows 3 to 8, origin dc1"),
        (CommandKind.LINK_SWEEP, encode_link_sweep(RowRange("dc1", 16, 3, 9)), "link sweep: rows 3 to 8, origin dc1"),
        (CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.PAUSE), "link pause dc1"),
        (
            CommandKind.LINK_TAKE,
            encode_link_takeover(RowRange("dc1", 16, 3, 9), "dc2"),
            "link takeover: rows 3 to 8 of dc1 by dc2",
        ),
    ],
)
def test_link_commands_are_formatted_as_readable_lines(kind: CommandKind, body: bytes, line: str) -> None:
    assert describe_command(kind, body) == line


def make_entry(index: int, term: int = 1, size: int = 10) -> RaftEntry:
    return RaftEntry(index, term, EntryKind.NORMAL, bytes(size))


def test_log_tail_is_bounded_and_follows_truncation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "LOG_TAIL_ENTRIES_MAX", 4)
    monkeypatch.setattr(constants, "LOG_TAIL_BYTES_MAX", 100)
    tail = LogTail()
    tail.add([make_entry(index) for index in range(1, 7)])
    assert [item.index for item in tail.list_entries()] == [3, 4, 5, 6]
    tail.add([make_entry(5, 2), make_entry(6, 2)])
    assert [(item.index, item.term) for item in tail.list_entries()] == [(3, 1), (4, 1), (5, 2), (6, 2)]
    tail.add([make_entry(7, 2, 75)])
    assert [item.index for item in tail.list_entries()] == [5, 6, 7]
    tail.add([make_entry(8, 2, 1000)])
    assert [item.index for item in tail.list_entries()] == [8]
    tail.add([make_entry(9, 2)])
    assert [item.index for item in tail.list_entries()] == [9]
    tail.clear()
    tail.add([make_entry(1, 3)])
    assert [item.index for item in tail.list_entries()] == [1]
