"""Quotas for disk space, inodes, keys and flows. An alarm is raised before any request is rejected.

Only commands that need more space are rejected. Deletes, compactions, expiry and reads continue, so that an operator
can free space. A put that shrinks a value is also rejected, because the old value stays in the history until the next
compaction."""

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
"""Command kinds that need space. All others free space or are required for that, such as opening a session.
`frees_space` decides for transactions."""
_LAST_RESERVE_BYTES: Final = 4 * limits.LOG_SEGMENT_BYTES
"""Below this much free space, or half of `diskReserveBytes` if that is less, even deletes are rejected, because they
are written to the log like any other command."""

_RECORD_BYTES_MIN: Final = PAIRS[BatchKind.V4].size
"""Size of the smallest record in an unpacked flow batch. A packed record is smaller by a factor of at most
`RATIO_MAX`."""
_FLOW_BYTES_MAX: Final = 4 * _RECORD_BYTES_MIN
"""Upper bound of the memory needed per `_RECORD_BYTES_MIN` bytes of records. The worst case is a value stored outside
the rows."""
_NODES: Final = 8
"""Number of shares into which the remaining flow capacity is divided, because other nodes may accept flows
concurrently."""
_KEY_ALARMS: Final = (Alarm.KEYS_FULL, Alarm.KEYS_NEARLY_FULL)
_FLOW_ALARMS: Final = (Alarm.FLOWS_FULL, Alarm.FLOWS_NEARLY_FULL)
_STICK_ALARMS: Final = (Alarm.STICKS_FULL, Alarm.STICKS_NEARLY_FULL)


class Quotas:
    """Tracks disk, key and flow usage, raises alarms, and rejects commands that exceed a quota. `refresh` runs about
    once per second, and the other methods use its result."""

    def __init__(self, admission: Admission, engine: Engine, state: StateMachine) -> None:
        self._admission = admission
        self._engine = engine
        self._state = state
        self._disk_refusal = ""
        """Reason why commands that need disk space are rejected, or "" if they are accepted."""
        self._is_disk_full = False
        """Whether the disk is so full that all commands are rejected."""
        self._refusals: dict[Kind, str] = {}
        self.make_room: Callable[[], None] = lambda: None
        """Callback that takes a snapshot, after which the space of compacted keys is released. Set by the replica."""
        self.alarms: tuple[str, ...] = ()
        self.refused = 0
        self._certain_bytes = 0
        """Total size of flow batches that are guaranteed to fit, and so need no detailed check."""
        self._left_bytes: int | None = None
        """Free disk space beyond the reserve, or None if unlimited."""
        self.log_bytes = engine.log.size_bytes()
        """Cached size of the log files, which is too slow to compute for every status request."""

    def check(self, kind: Kind, body: bytes) -> None:
        """Raises `ResourceExhausted` if a quota currently rejects the command."""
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
        """Returns the reason why this node's disk cannot accept commands forwarded by another node, or "" if it can."""
        if self._disk_refusal:
            parsed = map(command.decode, commands)
            if self._is_disk_full or not all(self.frees(each.kind, each.body) for each in parsed):
                return self._disk_refusal
        return ""

    def frees(self, kind: int, body: bytes | memoryview) -> bool:
        """Returns whether a command is accepted even when there is no free space."""
        try:
            if kind == Kind.AS_OF:
                _, kind, body = command.read_as_of(body)
            if kind != Kind.KV_TXN:
                return kind not in _NEEDS_ROOM
            return self._only_deletes(rpc_pb2.TxnRequest.FromString(bytes(body)))
        except (DecodeError, RocinanteError, command.CommandError):
            return False

    def _only_deletes(self, txn: rpc_pb2.TxnRequest) -> bool:
        """Returns whether the branch that the transaction would currently take contains no put."""
        chosen = self._state.kv_txn_read(rpc_pb2.TxnRequest(compare=txn.compare))
        return all(
            self._only_deletes(operation.request_txn)
            if operation.HasField("request_txn")
            else not operation.HasField("request_put")
            for operation in (txn.success if chosen.succeeded else txn.failure)
        )

    def _check_flows(self, body: bytes | memoryview, *, may_create: bool = True) -> str:
        """Returns the reason why a flow batch exceeds the quota, or "" if it fits.

        Near the limits it counts how many of the flows are new, because a full table still accepts updates. In-flight
        batches are not counted, so a limit may be exceeded by their size."""
        self._certain_bytes -= len(body)
        if self._certain_bytes >= 0:
            return ""
        try:
            _, batch = read_put(body)
            kind, count = claim_of(batch)
        except (InvalidArgument, FlowError):
            return ""  # invalid batch; the state machine reports the error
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
            alarms.append(f"{Alarm.ETCD_ALARM} {' and '.join(active)}: key writes are rejected")
        sizes = self._state.sizes()
        self.log_bytes = self._engine.log.size_bytes()
        config = self._admission.config
        flows, key_bytes = config.flows, config.limits.key_bytes
        records, size = self._state.flows_usage()
        quotas = (
            (_KEY_ALARMS, sizes["kv_bytes"], key_bytes, "bytes", "limits.keyBytes"),
            (_FLOW_ALARMS, records, flows.max_records, "records", "flows.max"),
            (_FLOW_ALARMS, size, flows.max_bytes, "bytes", "flows.maxBytes"),
            (_STICK_ALARMS, sizes["stick_entries"], STICK_ENTRIES_MAX, "entries", "fixed limit"),
        )
        for (full, nearly_full), used, most, unit, option in quotas:
            share = f"{used} of {most} {unit} ({option})"
            if used >= most:
                alarms.append(f"{full}: {share}; new ones are rejected")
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
        """Returns the ratio of log size to state size at which a snapshot should replace the log."""
        if self._engine.log.held_bytes is None or (self._left_bytes is not None and self._left_bytes < state_bytes):
            return bounds.COMPACT_SHARE_NARROW
        return bounds.COMPACT_SHARE

    def _disk(self) -> str:
        free, reserve = self._engine.disk_free_bytes(), self._admission.config.storage.disk_reserve_bytes
        self._left_bytes = None if free is None else free - reserve
        self._is_disk_full = free is not None and free < min(_LAST_RESERVE_BYTES, reserve // 2)
        if free is None or not reserve:
            return ""
        left = f"{free >> 20} MiB free, {reserve >> 20} MiB reserved"
        if free >= reserve:
            inodes, all_inodes = self._engine.disk_inodes() or (bounds.INODES_RESERVED, 0)
            reserve = min(bounds.INODES_RESERVED, all_inodes // 10)
            self._is_disk_full = inodes < reserve // 2
            if inodes >= reserve:
                return ""
            left = f"{inodes} inodes free, {reserve} reserved"
        deletes = "including deletes" if self._is_disk_full else "except for deletes"
        return f"{Alarm.DISK_FULL} ({left}); writes are rejected, {deletes}"

    def _say(self, alarms: tuple[str, ...]) -> None:
        """Stores the current alarms and logs each one when it first appears. Later changes to its numbers are not
        logged."""
        before = set(map(_identity, self.alarms))
        for alarm in alarms:
            if _identity(alarm) not in before:
                logger.error("ALARM: %s", alarm)
        if self.alarms and not alarms:
            logger.warning("alarm cleared: usage is within all quotas again")
        self.alarms = alarms


def _identity(alarm: str) -> str | None:
    """Returns the part of an alarm that stays constant while it is active. For etcd alarms, this includes their
    names."""
    prefix = Alarm.of(alarm)
    return alarm if prefix is Alarm.ETCD_ALARM else prefix


def _full_flows(share: str) -> str:
    return (
        f"the flow table is full: {share}; existing flows can be updated, but new flows are rejected: delete flows, shorten their timeouts (flows.timeouts), or raise the limit"
    )
