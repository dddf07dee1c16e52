"""Formats recent Raft log entries as human-readable lines for `/v1/log`, `rocinante log` and the web UI."""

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
from rocinante.raft.types import EntryKind, InvalidChange, RaftEntry
from rocinante.server.interfaces import LogEntrySummary
from rocinante.server.node import constants
from rocinante.state import command, etcd_alarms
from rocinante.state.auth_store import decode_auth_request
from rocinante.state.command import CommandKind, LogCommand
from rocinante.state.datacenter_links.commands import (
    decode_key_expiry,
    decode_link_action,
    decode_link_import,
    decode_link_takeover,
    decode_replicated_prefixes,
)
from rocinante.state.datacenter_links.recovery import FlowRecoveryStep
from rocinante.state.flow_decisions import decode_decisions
from rocinante.state.flow_preconditions import decode_precondition
from rocinante.state.flow_update import decode_flow_update
from rocinante.state.leases import decode_lease_grant, decode_lease_ids, decode_uptime
from rocinante.state.stick_tables.commands import decode_stick_clear, decode_table_definition
from rocinante.state.stick_tables.commands import decode_stick_expire as read_expire_stick
from rocinante.state.stick_tables.commands import decode_stick_put as read_put_stick
from rocinante.state.time_correction import TimeCorrection, decode_clock_fence
from rocinante.stick_tables.batch import get_batch_entry_count
from rocinante.tables.datacenter_links import LinkPhase
from rocinante.tables.flow_commands import (
    RowRange,
    decode_delete,
    decode_delete_where,
    decode_expire,
    decode_final_row_range,
    decode_put,
)

_LISTED_COMMANDS_MAX: Final = 8
_TEXT_BYTES_MAX: Final = 80


def describe_last_entries(
    entries: list[RaftEntry], limit: int, commit: int, *, committed: bool
) -> list[LogEntrySummary]:
    """Describes the last `limit` log entries, oldest first. With `committed`, uncommitted entries are omitted."""
    if committed:
        entries = [entry for entry in entries if entry.index <= commit]
    return [describe_entry(entry, committed=entry.index <= commit) for entry in entries[-limit:]] if limit > 0 else []


def describe_entry(entry: RaftEntry, *, committed: bool) -> LogEntrySummary:
    """Describes one log entry as a `LogEntrySummary`. Only the first few commands of a large entry are listed."""
    lines: tuple[str, ...]
    if entry.kind is EntryKind.CONFIG:
        kind, lines = "config", (_describe_config_change(entry.data),)
    elif entry.kind is EntryKind.RULES:
        kind, lines = "rules", (f"upgrade to cluster version {int.from_bytes(entry.data)}",)
    elif not entry.data:
        kind, lines = "noop", ()
    else:
        kind, lines = "commands", _describe_commands(entry.data)
    return LogEntrySummary(entry.index, entry.term, kind, len(entry.data), lines, committed)


def _describe_config_change(data: bytes) -> str:
    try:
        change = decode_change(data)
    except InvalidChange as error:
        return f"malformed: {error}"
    parts = [f"{item.kind.name.lower().replace('_', ' ')} {format_id(item.node)}" for item in change.changes]
    return ", ".join(parts) or "leave the joint configuration"


def _describe_commands(data: bytes) -> tuple[str, ...]:
    lines: list[str] = []
    total = 0
    try:
        for item in command.unpack_commands(data):
            total += 1
            if total <= _LISTED_COMMANDS_MAX:
                lines.append(_describe_command(item))
    except command.CommandError as error:
        lines.append(f"malformed: {error}")
    if total > _LISTED_COMMANDS_MAX:
        lines.append(f"… and {total - _LISTED_COMMANDS_MAX} more")
    return tuple(lines)


def _describe_command(item: LogCommand) -> str:
    try:
        kind = CommandKind(item.kind)
    except ValueError:
        return f"unknown command {item.kind}"
    try:
        return _DESCRIBERS[kind](bytes(item.body)) if kind in _DESCRIBERS else _format_command_kind(kind)
    except DecodeError, ValueError, IndexError, InvalidArgument:
        return f"{_format_command_kind(kind)} (malformed)"


def _format_command_kind(kind: CommandKind) -> str:
    return kind.name.lower().replace("_", " ")


def _format_bytes(data: bytes) -> str:
    text = data[:_TEXT_BYTES_MAX].decode("utf-8", "backslashreplace")
    printable = "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in text)
    return printable + ("…" if len(data) > _TEXT_BYTES_MAX else "")


def _describe_put(body: bytes) -> str:
    request = rpc_pb2.PutRequest.FromString(body)
    return f"put {_format_bytes(request.key)} ({len(request.value)} bytes)"


def _describe_delete(body: bytes) -> str:
    request = rpc_pb2.DeleteRangeRequest.FromString(body)
    return f"delete {_format_bytes(request.key)}" + (
        f" to {_format_bytes(request.range_end)}" if request.range_end else ""
    )


def _describe_txn(body: bytes) -> str:
    request = rpc_pb2.TxnRequest.FromString(body)
    return (
        f"txn: {len(request.compare)} compares, {len(request.success)} success and "
        f"{len(request.failure)} failure operations"
    )


def _describe_flow_put(body: bytes) -> str:
    origin, batch = decode_put(body)
    return f"flow put: {len(batch)} bytes, origin {_format_bytes(origin.encode())}"


def _describe_flow_delete(body: bytes) -> str:
    origin, keys = decode_delete(body)
    origin_text = f"origin {_format_bytes(origin.encode())}" if origin else "all origins"
    return f"flow delete: {len(keys)} flow{'s' * (len(keys) != 1)}, {origin_text}"


def _format_row_range(rows: RowRange) -> str:
    return f"rows {rows.first} to {rows.stop - 1}, origin {_format_bytes(rows.origin.encode())}"


def _describe_replication_import(body: bytes) -> str:
    request = decode_link_import(memoryview(body))
    via = "" if request.source == request.origin else f" via {_format_bytes(request.source.encode())}"
    position = request.next_position
    match position.phase:
        case LinkPhase.FULL_SYNC:
            position_text = f"part {position.part} of a full sync"
        case LinkPhase.INCREMENTAL_SYNC:
            position_text = f"part of the changes since index {position.index}"
        case _:
            position_text = f"up to index {position.index}"
    return (
        f"link import: {len(request.changes)} bytes from {_format_bytes(request.origin.encode())}{via}, {position_text}"
    )


def _describe_link_admin_command(body: bytes) -> str:
    action, origin = decode_link_action(memoryview(body))
    return f"link {action.name.lower()} {_format_bytes(origin.encode())}"


def _describe_flow_takeover(body: bytes) -> str:
    rows, new_owner, _ = decode_link_takeover(memoryview(body))
    return (
        f"link takeover: rows {rows.first} to {rows.stop - 1} of {_format_bytes(rows.origin.encode())} by "
        f"{_format_bytes(new_owner.encode())}"
    )


def _describe_lease_grant(body: bytes) -> str:
    _, request = decode_lease_grant(memoryview(body))
    return f"lease grant: {request.ID:x} for {request.TTL} s"


def _describe_leases(kind: CommandKind, body: bytes) -> str:
    _, lease_ids = decode_lease_ids(memoryview(body))
    return f"{_format_command_kind(kind)}: {len(lease_ids)} lease{'s' * (len(lease_ids) != 1)}"


def _describe_uptime(body: bytes) -> str:
    uptime, expiring = decode_uptime(memoryview(body))
    expiry_text = f"; {len(expiring)} lease{'s' * (len(expiring) != 1)} may expire" if expiring else ""
    return f"uptime: {uptime.uptime_ms} ms in term {uptime.term}, after entry {uptime.applied_index}{expiry_text}"


def _describe_auth(body: bytes) -> str:
    """Describes an auth command by its operation and its user or role. Never includes password data."""
    request = decode_auth_request(body)
    field_names = ("name", "user", "role")
    subjects = [getattr(request, name) for name in field_names if name in request.DESCRIPTOR.fields_by_name]
    operation = re.sub("([A-Z])", r" \1", type(request).__name__.removeprefix("Auth").removesuffix("Request"))
    return f"auth:{operation.lower()}{''.join(f' {_format_bytes(subject.encode())}' for subject in subjects)}"


def _describe_auth_revision_command(body: bytes) -> str:
    _, kind, inner = command.unwrap_auth_revision(body)
    return (
        _format_command_kind(CommandKind.AS_OF)
        if kind == CommandKind.AS_OF
        else _describe_command(LogCommand(kind, 0, 0, 0, inner))
    )


def _describe_stick_table_put(body: bytes) -> str:
    request = read_put_stick(memoryview(body))
    source_text = f", source {_format_bytes(request.source.encode())}" if request.source else ""
    count = get_batch_entry_count(request.batch)
    name = _format_bytes(decode_table_definition(request.definition).name.encode())
    return f"stick put: {count} entr{'y' if count == 1 else 'ies'} of {name}{source_text}"


def _describe_stick_table_clear(body: bytes) -> str:
    request = decode_stick_clear(memoryview(body))
    keys_text = f"{len(request.keys)} key{'s' * (len(request.keys) != 1)} of " if request.keys else ""
    return f"stick clear: {keys_text}{_format_bytes(request.name.encode())}"


def _describe_stick_table_expire(body: bytes) -> str:
    request = read_expire_stick(memoryview(body))
    rows = f"rows {request.first} to {request.stop - 1} of " if request.stop else "the empty table "
    return f"stick expire: {rows}{_format_bytes(decode_table_definition(request.definition).name.encode())}"


def _describe_etcd_alarm(body: bytes) -> str:
    activate, member, alarm = etcd_alarms.decode_alarm_change(body)
    return f"alarm {'activate' if activate else 'deactivate'}: {rpc_pb2.AlarmType.Name(alarm)} of member {member:x}"


def _describe_flow_release(body: bytes) -> str:
    return _describe_flow_delete(body[decode_decisions(body, 0)[1] :])


def _describe_clock_fenced_command(body: bytes) -> str:
    _, kind, inner = decode_clock_fence(body)
    return _DESCRIBERS[kind](bytes(inner))


_DESCRIBERS: Final[dict[CommandKind, Callable[[bytes], str]]] = {
    CommandKind.KV_PUT: _describe_put,
    CommandKind.KV_DELETE: _describe_delete,
    CommandKind.KV_TXN: _describe_txn,
    CommandKind.KV_COMPACT: lambda body: f"compact to revision {rpc_pb2.CompactionRequest.FromString(body).revision}",
    CommandKind.FLOW_PUT: _describe_flow_put,
    CommandKind.FLOW_UPDATE: lambda body: _describe_flow_put(bytes(decode_flow_update(body)[1])).replace(
        "put", "update", 1
    ),
    CommandKind.FLOW_PUT_IF: lambda body: f"conditional {_describe_flow_put(decode_precondition(body)[1])}",
    CommandKind.FLOW_DELETE: _describe_flow_delete,
    CommandKind.FLOW_RELEASE: _describe_flow_release,
    CommandKind.FLOW_RELEASE_ANY: lambda body: _describe_flow_release(body[1 + body[0] :]),
    CommandKind.FLOW_END: lambda body: _describe_flow_delete(body[8:]),
    CommandKind.LINK_EPOCH: lambda body: f"link epoch: {body.hex()}",
    CommandKind.LINK_REWIND: lambda body: f"link rewind: new incarnation {body[:8].hex()}",
    CommandKind.LINK_RECOVER: lambda body: f"link recover: {FlowRecoveryStep(int.from_bytes(body[:1])).name.lower()}",
    CommandKind.FLOW_EXPIRE: lambda body: f"flow expire: {_format_row_range(decode_expire(body).rows)}",
    CommandKind.FLOW_DELETE_WHERE: lambda body: (
        f"flow delete by filter: {_format_row_range(decode_delete_where(body)[0])}"
    ),
    CommandKind.FLOW_END_WHERE: lambda body: (
        f"flow delete by filter: {_format_row_range(decode_delete_where(body[8:])[0])}"
    ),
    CommandKind.CLOCK: lambda body: f"clock: {int.from_bytes(body)} ms",
    CommandKind.CLOCK_SET: lambda body: "clock set: from {1} ms to {2} ms".format(*TimeCorrection.decode(body)),
    CommandKind.CLOCK_FENCE: _describe_clock_fenced_command,
    CommandKind.LINK_IMPORT: _describe_replication_import,
    CommandKind.LINK_SWEEP: lambda body: f"link sweep: {_format_row_range(decode_final_row_range(body))}",
    CommandKind.LINK_SET: _describe_link_admin_command,
    CommandKind.LINK_DROP: lambda body: f"link drop: {_format_row_range(decode_final_row_range(body))}",
    CommandKind.LINK_EXPIRE_KEYS: lambda body: f"link expire keys: {len(decode_key_expiry(memoryview(body))[1])}",
    CommandKind.LINK_TAKE: _describe_flow_takeover,
    CommandKind.LINK_KEYS: lambda body: (
        f"link keys: {', '.join(map(_format_bytes, decode_replicated_prefixes(memoryview(body))[1])) or 'none'}"
    ),
    CommandKind.LINK_TIME: lambda body: f"link time: {int.from_bytes(body)} ms for the following commands",
    CommandKind.STICK_PUT: _describe_stick_table_put,
    CommandKind.STICK_CLEAR: _describe_stick_table_clear,
    CommandKind.STICK_EXPIRE: _describe_stick_table_expire,
    CommandKind.LEASE_GRANT: _describe_lease_grant,
    CommandKind.LEASE_REVOKE: lambda body: f"lease revoke: {rpc_pb2.LeaseRevokeRequest.FromString(body).ID:x}",
    CommandKind.LEASE_KEEP: partial(_describe_leases, CommandKind.LEASE_KEEP),
    CommandKind.LEASE_EXPIRE: partial(_describe_leases, CommandKind.LEASE_EXPIRE),
    CommandKind.UPTIME: _describe_uptime,
    CommandKind.AUTH: _describe_auth,
    CommandKind.ETCD_ALARM: _describe_etcd_alarm,
    CommandKind.AS_OF: _describe_auth_revision_command,
}


class LogTail:
    """A buffer of the most recent log entries, limited by count and size. The driver writes it, and any thread may read
    it."""

    def __init__(self) -> None:
        self._entries: deque[RaftEntry] = deque()
        self._bytes = 0

    def add(self, entries: Sequence[RaftEntry]) -> None:
        """Appends entries to the buffer, replacing any existing entries at or after the first new index."""
        buffer = self._entries
        while buffer and buffer[-1].index >= entries[0].index:
            self._bytes -= len(buffer.pop().data)
        for entry in entries:
            buffer.append(entry)
            self._bytes += len(entry.data)
        while len(buffer) > constants.LOG_TAIL_ENTRIES_MAX or (
            self._bytes > constants.LOG_TAIL_BYTES_MAX and len(buffer) > 1
        ):
            self._bytes -= len(buffer.popleft().data)

    def clear(self) -> None:
        self._entries.clear()
        self._bytes = 0

    def list_entries(self) -> list[RaftEntry]:
        """Returns a copy of the buffered entries, oldest first."""
        while True:
            try:
                return list(self._entries)
            except RuntimeError:  # the driver modified the deque during the copy
                continue
