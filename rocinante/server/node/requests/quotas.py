"""Quotas for disk space, inodes, keys and flows. An alarm comes before any request is refused.

Only commands that need more space are refused. Deletes, compactions, expiry and reads go on, so that an operator can
free some. A put that makes a value smaller is refused, too: the old value stays in the history until a compaction.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from google.protobuf.message import DecodeError

from rocinante import limits
from rocinante.errors import InvalidArgument, ResourceExhausted, RocinanteError
from rocinante.flows import PAIRS, BatchKind, FlowError, unpacked_bytes
from rocinante.flows.batch import claim_of
from rocinante.native.fallback.batches import RATIO_MAX
from rocinante.pb.etcd import rpc_pb2
from rocinante.protocol_texts import Alarm
from rocinante.server.node import bounds
from rocinante.server.node.requests.admission import Admission
from rocinante.state import command
from rocinante.state.command import Kind
from rocinante.state.etcd_alarms import NO_SPACE
from rocinante.state.flow_update import Existence, read_update
from rocinante.state.machine import StateMachine
from rocinante.state.sticks.bounds import ENTRIES_MAX as STICK_ENTRIES_MAX
from rocinante.storage import Engine
from rocinante.tables.flow_commands import read_put
from rocinante.tables.rows import OUTSIDE_BYTES_BESIDE, ROW_BYTES_BESIDE

logger = logging.getLogger(__name__)

_KEYS: Final = frozenset({Kind.KV_PUT, Kind.KV_TXN})
_NEEDS_ROOM: Final = frozenset(
    {*_KEYS, Kind.FLOW_PUT, Kind.FLOW_UPDATE, Kind.LINK_IMPORT, Kind.STICK_PUT, Kind.LEASE_GRANT}
)
"""All other commands free space, or are needed for that (a session). `frees` decides about transactions."""
_LAST_RESERVE_BYTES: Final = 4 * limits.LOG_SEGMENT_BYTES
"""With less free space than this (or half of `diskReserveBytes`, if that is less) deletes are refused, too: they go to
the log like all other commands."""

_RECORD_BYTES_MIN: Final = PAIRS[BatchKind.V4].size
"""The size of the smallest record in a batch that is not packed. A packed one is smaller by a factor of RATIO_MAX at
most."""
_FLOW_BYTES_MAX: Final = 4 * _RECORD_BYTES_MIN
"""So much memory is enough for each `_RECORD_BYTES_MIN` bytes of records: a value outside the rows needs most."""
_NODES: Final = 8
"""Other nodes may accept flows at the same time, each for its share of the room that is left."""
_KEY_ALARMS: Final = (Alarm.KEYS_FULL, Alarm.KEYS_NEARLY_FULL)
_FLOW_ALARMS: Final = (Alarm.FLOWS_FULL, Alarm.FLOWS_NEARLY_FULL)
_STICK_ALARMS: Final = (Alarm.STICKS_FULL, Alarm.STICKS_NEARLY_FULL)


class Quotas:
    """See the module. `look` runs about once a second; the other methods use its result."""

    def __init__(self, admission: Admission, engine: Engine, state: StateMachine) -> None:
        self._admission = admission
        self._engine = engine
        self._state = state
        self._disk_refusal = ""
        """Why commands that need space are refused; "": they are not."""
        self._is_disk_full = False
        """Whether all commands are refused."""
        self._refusals: dict[Kind, str] = {}
        self.make_room: Callable[[], None] = lambda: None
        """Takes a snapshot, behind which the room of compacted keys is given back; the node sets it."""
        self.alarms: tuple[str, ...] = ()
        self.refused = 0
        self._certain_bytes = 0
        """Batches of flows of this size together certainly fit."""
        self._left_bytes: int | None = None
        """Free disk space beyond the reserve; None: unlimited."""
        self.log_bytes = engine.log.size_bytes()
        """The size of the log's files, which takes too long to compute for every status."""

    def check(self, kind: Kind, body: bytes) -> None:
        """Raises ResourceExhausted if this command is refused now."""
        if kind is Kind.AS_OF:
            _, inner, rest = command.read_as_of(body)
            kind, body = Kind(inner), bytes(rest)
        refusal = self._disk_refusal or self._refusals.get(kind, "")
        if refusal and not self._is_disk_full and self.frees(kind, body):
            return
        if not refusal and kind is Kind.FLOW_PUT:
            refusal = self._check_flows(body)
        elif not refusal and kind is Kind.FLOW_UPDATE:
            update, put_body = read_update(body)
            refusal = self._check_flows(put_body, may_create=Existence.ABSENT in update.existence)
        if refusal:
            self.refused += 1
            raise ResourceExhausted(refusal)

    def refusal_of(self, commands: Iterable[bytes]) -> str:
        """Why this node's disk cannot take commands that another node has accepted; "" if it can."""
        if self._disk_refusal:
            parsed = map(command.decode, commands)
            if self._is_disk_full or not all(self.frees(each.kind, each.body) for each in parsed):
                return self._disk_refusal
        return ""

    def frees(self, kind: int, body: bytes | memoryview) -> bool:
        """Whether a command is accepted without free space."""
        try:
            if kind == Kind.AS_OF:
                _, kind, body = command.read_as_of(body)
            if kind != Kind.KV_TXN:
                return kind not in _NEEDS_ROOM
            return self._only_deletes(rpc_pb2.TxnRequest.FromString(bytes(body)))
        except (DecodeError, RocinanteError, command.CommandError):
            return False

    def _only_deletes(self, txn: rpc_pb2.TxnRequest) -> bool:
        """Whether the branch that its comparisons choose now has no put."""
        chosen = self._state.kv_txn_read(rpc_pb2.TxnRequest(compare=txn.compare))
        return all(
            self._only_deletes(operation.request_txn)
            if operation.HasField("request_txn")
            else not operation.HasField("request_put")
            for operation in (txn.success if chosen.succeeded else txn.failure)
        )

    def _check_flows(self, body: bytes | memoryview, *, may_create: bool = True) -> str:
        """Why a batch does not fit, or "". Near the limits it counts how many of its flows are new, because updates go
        on in a full table. Batches in flight are not counted, so a limit may be exceeded by that much."""
        self._certain_bytes -= len(body)
        if self._certain_bytes >= 0:
            return ""
        try:
            _, batch = read_put(body)
            kind, count = claim_of(batch)
        except (InvalidArgument, FlowError):
            return ""  # no batch: the state machine reports the error
        options, state = self._admission.config.flows, self._state
        records, size = state.flows_usage()
        variable = kind == BatchKind.VARIABLE
        beside = ROW_BYTES_BESIDE + OUTSIDE_BYTES_BESIDE * variable
        more_bytes = unpacked_bytes(batch) + count * beside
        if records + count <= options.max_records and size + more_bytes <= options.max_bytes:
            return ""
        try:
            fresh = state.flows_new(bytes(batch)) if may_create else 0
        except FlowError:
            return ""
        if fresh and records + fresh > options.max_records:
            return _full_flows(f"{records} of {options.max_records} records (flows.max)")
        grown = more_bytes if variable else more_bytes * fresh // max(1, count)
        if grown and size + grown > options.max_bytes:
            return _full_flows(f"{size} of {options.max_bytes} bytes (flows.maxBytes)")
        return ""

    def look(self) -> None:
        alarms: list[str] = []
        refusals: dict[Kind, str] = {}
        disk = self._disk()
        if disk:
            alarms.append(disk)
        if active := sorted({rpc_pb2.AlarmType.Name(alarm) for _, alarm in self._state.etcd_alarms}):
            alarms.append(f"{Alarm.ETCD_ALARM} {' and '.join(active)}: writes of keys are refused")
        sizes = self._state.sizes()
        self.log_bytes = self._engine.log.size_bytes()
        config = self._admission.config
        flows, key_bytes = config.flows, config.limits.key_bytes
        records, size = self._state.flows_usage()
        quotas = (
            (_KEY_ALARMS, sizes["kv_bytes"], key_bytes, "bytes", "limits.keyBytes"),
            (_FLOW_ALARMS, records, flows.max_records, "records", "flows.max"),
            (_FLOW_ALARMS, size, flows.max_bytes, "bytes", "flows.maxBytes"),
            (_STICK_ALARMS, sizes["stick_entries"], STICK_ENTRIES_MAX, "entries", "a fixed bound"),
        )
        for (full, nearly_full), used, most, unit, option in quotas:
            share = f"{used} of {most} {unit} ({option})"
            if used >= most:
                alarms.append(f"{full}: {share}; more are refused")
            elif used >= most * bounds.QUOTA_ALARM_RATIO:
                alarms.append(f"{nearly_full}: {share}")
            if used >= most and full is Alarm.KEYS_FULL:
                refusals.update(dict.fromkeys(_KEYS, NO_SPACE))
        if alarms and self._state.keys_await_snapshot:
            self.make_room()
        self._say(tuple(alarms))
        self._disk_refusal, self._refusals = disk, refusals
        left = min(flows.max_records - records, (flows.max_bytes - size) // _FLOW_BYTES_MAX)
        self._certain_bytes = left * _RECORD_BYTES_MIN // RATIO_MAX // _NODES

    def log_share(self, state_bytes: int) -> float:
        """How many times as large as the state the log may become before a snapshot replaces it."""
        if self._engine.log.held_bytes is None or (self._left_bytes is not None and self._left_bytes < state_bytes):
            return bounds.COMPACT_SHARE_NARROW
        return bounds.COMPACT_SHARE

    def _disk(self) -> str:
        free, reserve = self._engine.disk_free_bytes(), self._admission.config.storage.disk_reserve_bytes
        self._left_bytes = None if free is None else free - reserve
        self._is_disk_full = free is not None and free < min(_LAST_RESERVE_BYTES, reserve // 2)
        if free is None or not reserve:
            return ""
        left = f"{free >> 20} MiB left, {reserve >> 20} MiB are kept in reserve"
        if free >= reserve:
            inodes, all_inodes = self._engine.disk_inodes() or (bounds.INODES_RESERVED, 0)
            reserve = min(bounds.INODES_RESERVED, all_inodes // 10)
            self._is_disk_full = inodes < reserve // 2
            if inodes >= reserve:
                return ""
            left = f"{inodes} inodes left, {reserve} are kept in reserve"
        deletes = "deletes too" if self._is_disk_full else "deletes are taken"
        return f"{Alarm.DISK_FULL} ({left}); writes are refused, {deletes}"

    def _say(self, alarms: tuple[str, ...]) -> None:
        """Logs each alarm when it first appears. Its figures may change later."""
        before = set(map(_identity, self.alarms))
        for alarm in alarms:
            if _identity(alarm) not in before:
                logger.error("ALARM: %s", alarm)
        if self.alarms and not alarms:
            logger.warning("alarm over: there is room again")
        self.alarms = alarms


def _identity(alarm: str) -> str | None:
    """Returns the part of an alarm that is constant while it lasts. For etcd's alarms, that includes their names."""
    prefix = Alarm.of(alarm)
    return alarm if prefix is Alarm.ETCD_ALARM else prefix


def _full_flows(share: str) -> str:
    return (
        f"the flow table is full: {share}; updates of its flows are taken, new ones are not: delete flows, let them "
        "end sooner (flows.timeouts), or raise the bound"
    )
