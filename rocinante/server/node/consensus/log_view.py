"""Formats recent Raft log entries as human-readable lines for `/v1/log`, `rocinante log` and the web UI."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument
from rocinante.identity import format_id
from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.membership import decode_change
from rocinante.raft.types import Entry, EntryKind, InvalidChange
from rocinante.server.interfaces import LogLine
from rocinante.server.node import bounds
from rocinante.state import command, etcd_alarms
from rocinante.state.auth_store import read_change
from rocinante.state.command import Command, Kind
from rocinante.state.flow_update import read_update
from rocinante.state.leases import read_grant, read_leases, read_uptime
from rocinante.state.links.commands import read_import, read_link_keys, read_link_set, read_take
from rocinante.state.links.recovery import RecoveryStep
from rocinante.state.sticks.commands import read_clear, table_of
from rocinante.state.sticks.commands import read_expire as read_expire_stick
from rocinante.state.sticks.commands import read_put as read_put_stick
from rocinante.state.time_correction import TimeCorrection, read_fence
from rocinante.sticks.batch import batch_count
from rocinante.tables.flow_commands import Rows, read_delete, read_delete_where, read_expire, read_last_rows, read_put

_COMMANDS_SHOWN_MAX: Final = 8
_TEXT_MAX: Final = 80


def last_lines(entries: list[Entry], last: int, commit: int, *, committed: bool) -> list[LogLine]:
    """Describes the last `limit` log entries, oldest first. With `committed`, uncommitted entries are omitted."""
    if committed:
        entries = [entry for entry in entries if entry.index <= commit]
    return [describe(entry, committed=entry.index <= commit) for entry in entries[-last:]] if last > 0 else []


def describe(entry: Entry, *, committed: bool) -> LogLine:
    """Describes one log entry as a `LogLine`. Only the first few commands of a large entry are listed."""
    lines: tuple[str, ...]
    if entry.kind is EntryKind.CONFIG:
        kind, lines = "config", (_change(entry.data),)
    elif entry.kind is EntryKind.RULES:
        kind, lines = "rules", (f"upgrade to cluster version {int.from_bytes(entry.data)}",)
    elif not entry.data:
        kind, lines = "noop", ()
    else:
        kind, lines = "commands", _commands(entry.data)
    return LogLine(entry.index, entry.term, kind, len(entry.data), lines, committed)


def _change(data: bytes) -> str:
    try:
        change = decode_change(data)
    except InvalidChange as error:
        return f"malformed: {error}"
    parts = [f"{item.kind.name.lower().replace('_', ' ')} {format_id(item.node)}" for item in change.changes]
    return ", ".join(parts) or "leave the joint configuration"


def _commands(data: bytes) -> tuple[str, ...]:
    lines: list[str] = []
    total = 0
    try:
        for item in command.unpack(data):
            total += 1
            if total <= _COMMANDS_SHOWN_MAX:
                lines.append(_command(item))
    except command.CommandError as error:
        lines.append(f"malformed: {error}")
    if total > _COMMANDS_SHOWN_MAX:
        lines.append(f"… and {total - _COMMANDS_SHOWN_MAX} more")
    return tuple(lines)


def _command(item: Command) -> str:
    try:
        kind = Kind(item.kind)
    except ValueError:
        return f"unknown command {item.kind}"
    try:
        return _DESCRIBE[kind](bytes(item.body)) if kind in _DESCRIBE else _name(kind)
    except (DecodeError, ValueError, IndexError, InvalidArgument):
        return f"{_name(kind)} (malformed)"


def _name(kind: Kind) -> str:
    return kind.name.lower().replace("_", " ")


def _text(data: bytes) -> str:
    text = data[:_TEXT_MAX].decode("utf-8", "backslashreplace")
    printable = "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in text)
    return printable + ("…" if len(data) > _TEXT_MAX else "")


def _put(body: bytes) -> str:
    request = rpc_pb2.PutRequest.FromString(body)
    return f"put {_text(request.key)} ({len(request.value)} bytes)"


def _delete(body: bytes) -> str:
    request = rpc_pb2.DeleteRangeRequest.FromString(body)
    return f"delete {_text(request.key)}" + (f" to {_text(request.range_end)}" if request.range_end else "")


def _txn(body: bytes) -> str:
    request = rpc_pb2.TxnRequest.FromString(body)
    return f"txn: {len(request.compare)} compares, {len(request.success)} success and {len(request.failure)} failure operations"


def _flow_put(body: bytes) -> str:
    origin, batch = read_put(body)
    return f"flow put: {len(batch)} bytes, origin {_text(origin.encode())}"


def _flow_delete(body: bytes) -> str:
    origin, keys = read_delete(body)
    whose = f"origin {_text(origin.encode())}" if origin else "all origins"
    return f"flow delete: {len(keys)} flow{'s' * (len(keys) != 1)}, {whose}"


def _rows(rows: Rows) -> str:
    return f"rows {rows.first} to {rows.stop - 1}, origin {_text(rows.origin.encode())}"


def _link_import(body: bytes) -> str:
    asked = read_import(memoryview(body))
    via = "" if asked.source == asked.origin else f" via {_text(asked.source.encode())}"
    _, index, part = asked.following
    to = f"up to index {index}"
    if part:
        to = f"part {part} of a full sync" if asked.following.is_in_table else f"part of the changes since index {index}"
    return f"link import: {len(asked.changes)} bytes from {_text(asked.origin.encode())}{via}, {to}"


def _link_set(body: bytes) -> str:
    action, origin = read_link_set(memoryview(body))
    return f"link {action.name.lower()} {_text(origin.encode())}"


def _link_take(body: bytes) -> str:
    rows, own, _ = read_take(memoryview(body))
    return (
        f"link takeover: rows {rows.first} to {rows.stop - 1} of {_text(rows.origin.encode())} by {_text(own.encode())}"
    )


def _lease_grant(body: bytes) -> str:
    _, request = read_grant(memoryview(body))
    return f"lease grant: {request.ID:x} for {request.TTL} s"


def _leases(kind: Kind, body: bytes) -> str:
    _, identifiers = read_leases(memoryview(body))
    return f"{_name(kind)}: {len(identifiers)} lease{'s' * (len(identifiers) != 1)}"


def _uptime(body: bytes) -> str:
    said, over = read_uptime(memoryview(body))
    ends = f"; {len(over)} lease{'s' * (len(over) != 1)} may expire" if over else ""
    return f"uptime: {said.uptime_ms} ms in term {said.term}, after entry {said.applied}{ends}"


def _auth(body: bytes) -> str:
    """Describes an auth command by its operation and its user or role. Never includes password data."""
    request = read_change(body)
    names = ("name", "user", "role")
    what = [getattr(request, name) for name in names if name in request.DESCRIPTOR.fields_by_name]
    words = re.sub("([A-Z])", r" \1", type(request).__name__.removeprefix("Auth").removesuffix("Request"))
    return f"auth:{words.lower()}{''.join(f' {_text(each.encode())}' for each in what)}"


def _as_of(body: bytes) -> str:
    _, kind, inner = command.read_as_of(body)
    return _name(Kind.AS_OF) if kind == Kind.AS_OF else _command(Command(kind, 0, 0, 0, inner))


def _stick_put(body: bytes) -> str:
    asked = read_put_stick(memoryview(body))
    whose = f", source {_text(asked.source.encode())}" if asked.source else ""
    count = batch_count(asked.batch)
    name = _text(table_of(asked.definition).name.encode())
    return f"stick put: {count} entr{'y' if count == 1 else 'ies'} of {name}{whose}"


def _stick_clear(body: bytes) -> str:
    asked = read_clear(memoryview(body))
    what = f"{len(asked.keys)} key{'s' * (len(asked.keys) != 1)} of " if asked.keys else ""
    return f"stick clear: {what}{_text(asked.name.encode())}"


def _stick_expire(body: bytes) -> str:
    asked = read_expire_stick(memoryview(body))
    rows = f"rows {asked.first} to {asked.stop - 1} of " if asked.stop else "the empty table "
    return f"stick expire: {rows}{_text(table_of(asked.definition).name.encode())}"


def _etcd_alarm(body: bytes) -> str:
    activate, member, alarm = etcd_alarms.read_change(body)
    return f"alarm {'activate' if activate else 'deactivate'}: {rpc_pb2.AlarmType.Name(alarm)} of member {member:x}"


def _fenced(body: bytes) -> str:
    _, kind, inner = read_fence(body)
    return _DESCRIBE[kind](bytes(inner))


_DESCRIBE: Final[dict[Kind, Callable[[bytes], str]]] = {
    Kind.KV_PUT: _put,
    Kind.KV_DELETE: _delete,
    Kind.KV_TXN: _txn,
    Kind.KV_COMPACT: lambda body: f"compact to revision {rpc_pb2.CompactionRequest.FromString(body).revision}",
    Kind.FLOW_PUT: _flow_put,
    Kind.FLOW_UPDATE: lambda body: _flow_put(bytes(read_update(body)[1])).replace("put", "update", 1),
    Kind.FLOW_DELETE: _flow_delete,
    Kind.FLOW_END: lambda body: _flow_delete(body[8:]),
    Kind.LINK_EPOCH: lambda body: f"link epoch: {body.hex()}",
    Kind.LINK_REWIND: lambda body: f"link rewind: new incarnation {body[:8].hex()}",
    Kind.LINK_RECOVER: lambda body: f"link recover: {RecoveryStep(int.from_bytes(body[:1])).name.lower()}",
    Kind.FLOW_EXPIRE: lambda body: f"flow expire: {_rows(read_expire(body)[1])}",
    Kind.FLOW_DELETE_WHERE: lambda body: f"flow delete by filter: {_rows(read_delete_where(body)[0])}",
    Kind.CLOCK: lambda body: f"clock: {int.from_bytes(body)} ms",
    Kind.CLOCK_SET: lambda body: "clock set: from {1} ms to {2} ms".format(*TimeCorrection.decode(body)),
    Kind.CLOCK_FENCE: _fenced,
    Kind.LINK_IMPORT: _link_import,
    Kind.LINK_SWEEP: lambda body: f"link sweep: {_rows(read_last_rows(body))}",
    Kind.LINK_SET: _link_set,
    Kind.LINK_TAKE: _link_take,
    Kind.LINK_KEYS: lambda body: f"link keys: {', '.join(map(_text, read_link_keys(memoryview(body))[1])) or 'none'}",
    Kind.LINK_TIME: lambda body: f"link time: {int.from_bytes(body)} ms for the following commands",
    Kind.STICK_PUT: _stick_put,
    Kind.STICK_CLEAR: _stick_clear,
    Kind.STICK_EXPIRE: _stick_expire,
    Kind.LEASE_GRANT: _lease_grant,
    Kind.LEASE_REVOKE: lambda body: f"lease revoke: {rpc_pb2.LeaseRevokeRequest.FromString(body).ID:x}",
    Kind.LEASE_KEEP: partial(_leases, Kind.LEASE_KEEP),
    Kind.LEASE_EXPIRE: partial(_leases, Kind.LEASE_EXPIRE),
    Kind.UPTIME: _uptime,
    Kind.AUTH: _auth,
    Kind.ETCD_ALARM: _etcd_alarm,
    Kind.AS_OF: _as_of,
}


class Tail:
    """A buffer of the most recent log entries, limited by count and size. The driver writes it, and any thread may read
    it."""

    def __init__(self) -> None:
        self._entries: deque[Entry] = deque()
        self._bytes = 0

    def add(self, entries: Sequence[Entry]) -> None:
        """Appends entries to the buffer, replacing any existing entries at or after the first new index."""
        held = self._entries
        while held and held[-1].index >= entries[0].index:
            self._bytes -= len(held.pop().data)
        for entry in entries:
            held.append(entry)
            self._bytes += len(entry.data)
        while len(held) > bounds.LOG_TAIL_ENTRIES_MAX or (self._bytes > bounds.LOG_TAIL_BYTES_MAX and len(held) > 1):
            self._bytes -= len(held.popleft().data)

    def clear(self) -> None:
        self._entries.clear()
        self._bytes = 0

    def entries(self) -> list[Entry]:
        """Returns a copy of the buffered entries, oldest first."""
        while True:
            try:
                return list(self._entries)
            except RuntimeError:  # the driver modified the deque during the copy
                continue
