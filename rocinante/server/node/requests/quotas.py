"""Quotas for disk space, inodes, keys and flows. An alarm is raised before any request is rejected.

Only commands that need more space are rejected. Deletes, compactions, expiry and reads continue, so that an operator
can free space. A put that shrinks a value is also rejected, because the old value stays in the history until the next
compaction.

A follower stores every entry, and exits when its disk is full. The leader therefore enforces the disk reserve for
itself and for the followers that its quorum needs."""

import logging
from collections.abc import Callable, Iterable, Mapping
from itertools import starmap
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante import limits
from rocinante.error_fragments import Alarm
from rocinante.errors import InvalidArgument, ResourceExhausted, RocinanteError
from rocinante.flows import PAIRS, BatchKind, FlowError, unpacked, unpacked_bytes
from rocinante.flows.batch import peek_header
from rocinante.flows.matching import may_contain_status_records
from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.types import Impairment
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.node import constants
from rocinante.server.node.requests.admission import AdmissionControl
from rocinante.state import command
from rocinante.state.command import CommandKind
from rocinante.state.etcd_alarms import NO_SPACE_ERROR
from rocinante.state.flow_preconditions import decode_precondition
from rocinante.state.flow_update import ExistenceCondition, decode_flow_update
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables.constants import ENTRIES_MAX as STICK_ENTRIES_MAX
from rocinante.storage import NodeStorage
from rocinante.tables.flow_commands import decode_put
from rocinante.tables.flow_rows import iter_batch_keys, parse_batch
from rocinante.tables.rows import OVERFLOW_OVERHEAD_BYTES, ROW_OVERHEAD_BYTES
from rocinante.tables.session_reserve import SessionReserve

logger = logging.getLogger(__name__)

_KEY_WRITE_KINDS: Final = frozenset({CommandKind.KV_PUT, CommandKind.KV_TXN})
_FLOW_WRITE_KINDS: Final = frozenset({CommandKind.FLOW_PUT, CommandKind.FLOW_UPDATE, CommandKind.FLOW_PUT_IF})
_KINDS_NEEDING_SPACE: Final = frozenset(
    {
        *_KEY_WRITE_KINDS,
        *_FLOW_WRITE_KINDS,
        CommandKind.LINK_IMPORT,
        CommandKind.STICK_PUT,
        CommandKind.LEASE_GRANT,
    }
)
"""Command kinds that need space. All others free space or are required for that, such as opening a session.
`is_exempt_from_quota` decides for transactions."""
_HARD_RESERVE_BYTES: Final = 4 * limits.LOG_SEGMENT_BYTES
"""Below this much free space, or half of `diskReserveBytes` if that is less, even deletes are rejected, because they
are written to the log like any other command."""

_RECORD_BYTES_MIN: Final = PAIRS[BatchKind.V4].size
"""Size of the smallest record in an unpacked flow batch."""
_FLOW_BYTES_MAX: Final = 4 * _RECORD_BYTES_MIN
"""Upper bound of the memory needed per `_RECORD_BYTES_MIN` bytes of records. The worst case is a value stored outside
the rows."""
_KEY_ALARMS: Final = (Alarm.KEYS_FULL, Alarm.KEYS_NEARLY_FULL)
_FLOW_ALARMS: Final = (Alarm.FLOWS_FULL, Alarm.FLOWS_NEARLY_FULL)
_STICK_ALARMS: Final = (Alarm.STICKS_FULL, Alarm.STICKS_NEARLY_FULL)


class _DiskLimit(NamedTuple):
    """Which commands are rejected for lack of disk space, and why. Stricter limits sort last."""

    level: Impairment = Impairment.HEALTHY
    reason: str = ""


_NO_DISK_LIMIT: Final = _DiskLimit()


class QuotaManager:
    """Tracks disk, key and flow usage, raises alarms, and rejects commands that exceed a quota. `refresh_usage`
    runs about once per second. Only the limits on flows are checked against the current usage."""

    def __init__(
        self, admission: AdmissionControl, engine: NodeStorage, state: StateMachine, env: RuntimeEnv = SYSTEM_ENV
    ) -> None:
        self._session_reserve = SessionReserve(state, env.monotonic)
        self._admission = admission
        self._engine = engine
        self._state = state
        self._own_disk_limit = _NO_DISK_LIMIT
        self._quorum_disk_limit = _NO_DISK_LIMIT
        self._rejections: dict[CommandKind, str] = {}
        self.request_snapshot: Callable[[], None] = lambda: None
        """Callback that takes a snapshot, after which the space of compacted keys is released. Set by the replica."""
        self.is_follower: Callable[[], bool] = lambda: False
        """Returns whether another node is the leader. Set by the replica."""
        self.alarms: tuple[str, ...] = ()
        self.is_out_of_key_space = False
        """Whether the keys have reached their quota or the disk is nearly full."""
        self.rejected_count = 0
        self._available_bytes: int | None = None
        """Free disk space beyond the reserve, or None if unlimited."""
        self.log_bytes = engine.log.size_bytes()
        """Cached size of the log files, which is too slow to compute for every status request."""

    @property
    def disk_impairment(self) -> Impairment:
        """The impairment that results from this node's free disk space."""
        return self._own_disk_limit.level

    def set_quorum_impairments(self, impairments: Mapping[int, Impairment], get_name: Callable[[int], str]) -> None:
        """Limits writes according to the impaired voters that this node, as the leader, needs for its quorum."""
        level = max(impairments.values(), default=Impairment.HEALTHY)
        if level < Impairment.NO_WRITES:
            self._quorum_disk_limit = _NO_DISK_LIMIT
            return
        names = ", ".join(sorted(get_name(voter) for voter in impairments if impairments[voter] is level))
        reason = f"{Alarm.DISK_FULL} on {names}, and the other running voters are not a majority"
        self._quorum_disk_limit = _DiskLimit(level, f"{reason}; {_describe_rejected_writes(level)}")

    def _find_disk_rejection(self, commands: Iterable[tuple[int, bytes | memoryview]]) -> str:
        """Returns the reason why the leader has to reject one of the commands for lack of disk space, or ""."""
        level, reason = max(self._own_disk_limit, self._quorum_disk_limit)
        is_exempt = level is Impairment.NO_WRITES and all(starmap(self.is_exempt_from_quota, commands))
        return "" if is_exempt else reason

    def check_command(self, kind: CommandKind, body: bytes) -> None:
        """Raises `ResourceExhausted` if a quota currently rejects the command."""
        if kind is CommandKind.AS_OF:
            _, inner_kind, inner_body = command.unwrap_auth_revision(body)
            kind, body = CommandKind(inner_kind), bytes(inner_body)
        rejection = ""
        if (self._own_disk_limit.level or self._quorum_disk_limit.level) and not self.is_follower():
            rejection = self._find_disk_rejection([(kind, body)])
        if not rejection and kind in self._rejections and not self.is_exempt_from_quota(kind, body):
            rejection = self._rejections.get(kind, "")
        if not rejection and kind in _FLOW_WRITE_KINDS:
            rejection = self._check_flow_quota(kind, body)
        if rejection:
            self.rejected_count += 1
            raise ResourceExhausted(rejection)

    def has_flow_capacity(self, size_bytes: int) -> bool:
        """Returns whether commands of this total size are certain to be accepted, if their batches are of a fixed
        kind."""
        if (self._own_disk_limit.level or self._quorum_disk_limit.level) and not self.is_follower():
            return False
        options = self._admission.config.flows
        records, size = self._state.get_flow_usage()
        added = size_bytes // _RECORD_BYTES_MIN
        return records + added <= options.max_records and size + added * _FLOW_BYTES_MAX <= options.max_bytes

    def check_forwarded_commands(self, commands: Iterable[bytes]) -> str:
        """Returns the reason why there is no disk space for commands forwarded by another node, or "" if there is."""
        parsed = map(command.decode_command, commands)
        return self._find_disk_rejection((decoded.kind, decoded.body) for decoded in parsed)

    def is_exempt_from_quota(self, kind: int, body: bytes | memoryview) -> bool:
        """Returns whether a command, such as a deletion, is accepted even when storage is full."""
        try:
            if kind == CommandKind.AS_OF:
                _, kind, body = command.unwrap_auth_revision(body)
            if kind != CommandKind.KV_TXN:
                return kind not in _KINDS_NEEDING_SPACE
            return self._txn_only_deletes(rpc_pb2.TxnRequest.FromString(bytes(body)))
        except DecodeError, RocinanteError, command.CommandError:
            return False

    def _txn_only_deletes(self, txn: rpc_pb2.TxnRequest) -> bool:
        """Returns whether the branch that the transaction would currently take contains no put."""
        comparison = self._state.kv_txn_read(rpc_pb2.TxnRequest(compare=txn.compare))
        return all(
            self._txn_only_deletes(operation.request_txn)
            if operation.HasField("request_txn")
            else not operation.HasField("request_put")
            for operation in (txn.success if comparison.succeeded else txn.failure)
        )

    def _check_flow_quota(self, command_kind: CommandKind, body: bytes | memoryview) -> str:
        """Returns the reason why a flow batch exceeds the quota, or "" if it fits.

        Near the limits it counts how many of the flows are new, because a full table still accepts updates. It also
        accepts status records, listings and the sessions of small services, within their reserves. In-flight batches
        are not counted, so a limit may be exceeded by their size."""
        may_create = True
        if command_kind is CommandKind.FLOW_UPDATE:
            update, body = decode_flow_update(body)
            may_create = ExistenceCondition.ABSENT in update.existence
        elif command_kind is CommandKind.FLOW_PUT_IF:
            _, body = decode_precondition(bytes(body))
        try:
            origin, batch = decode_put(body)
            kind, count = peek_header(batch)
        except InvalidArgument, FlowError:
            return ""  # invalid batch; the state machine reports the error
        options, state = self._admission.config.flows, self._state
        records, size = state.get_flow_usage()
        is_variable = kind == BatchKind.VARIABLE
        overhead_bytes = ROW_OVERHEAD_BYTES + OVERFLOW_OVERHEAD_BYTES * is_variable
        added_bytes = unpacked_bytes(batch) + count * overhead_bytes
        if records + count <= options.max_records and size + added_bytes <= options.max_bytes:
            return ""
        try:
            if may_contain_status_records(bytes(unpacked(batch))) and state.fits_status_reserve(origin, bytes(batch)):
                return ""
            if kind != BatchKind.V4 and self._fits_session_reserve(bytes(batch), added_bytes):
                return ""
            new_flows = state.count_new_flows(bytes(batch)) if may_create else 0
        except FlowError:
            return ""
        if new_flows and records + new_flows > options.max_records:
            return _format_flow_quota_error(f"{records} of {options.max_records} records (flows.max)")
        growth_bytes = added_bytes if is_variable else added_bytes * new_flows // max(1, count)
        if growth_bytes and size + growth_bytes > options.max_bytes:
            return _format_flow_quota_error(f"{size} of {options.max_bytes} bytes (flows.maxBytes)")
        return ""

    def _fits_session_reserve(self, batch: bytes, added_bytes: int) -> bool:
        """Returns whether a batch has only sessions and listings, all of which fit. Raises FlowError."""
        new_flows = self._state.count_new_flows_by_label(iter_batch_keys(parse_batch(batch)))
        options = self._admission.config.flows
        return new_flows.keys() == self._session_reserve.select_admitted(new_flows, added_bytes, options)

    def refresh_usage(self) -> None:
        alarms: list[str] = []
        rejections: dict[CommandKind, str] = {}
        disk_limit = self._check_disk_quota()
        if disk_limit.reason:
            alarms.append(disk_limit.reason)
        if active := sorted({rpc_pb2.AlarmType.Name(alarm) for _, alarm in self._state.etcd_alarms}):
            alarms.append(Alarm.ETCD_ALARM.describe(f" {' and '.join(active)}: key writes are rejected"))
        sizes = self._state.sizes()
        self.log_bytes = self._engine.log.size_bytes()
        config = self._admission.config
        flows, key_bytes = config.flows, config.limits.key_bytes
        records, size = self._state.get_flow_usage()
        quotas = (
            (_KEY_ALARMS, sizes["kv_bytes"], key_bytes, "bytes", "limits.keyBytes"),
            (_FLOW_ALARMS, records, flows.max_records, "records", "flows.max"),
            (_FLOW_ALARMS, size, flows.max_bytes, "bytes", "flows.maxBytes"),
            (_STICK_ALARMS, sizes["stick_entries"], STICK_ENTRIES_MAX, "entries", "fixed limit"),
        )
        for (full, nearly_full), used, limit, unit, option in quotas:
            usage = f"{used} of {limit} {unit} ({option})"
            if used >= limit:
                alarms.append(full.describe(f": {usage}; new ones are rejected"))
            elif used >= limit * constants.QUOTA_ALARM_RATIO:
                alarms.append(nearly_full.describe(f": {usage}"))
            if used >= limit and full is Alarm.KEYS_FULL:
                rejections.update(dict.fromkeys(_KEY_WRITE_KINDS, NO_SPACE_ERROR))
        if alarms and self._state.compaction_awaits_snapshot:
            self.request_snapshot()
        self.is_out_of_key_space = sizes["kv_bytes"] >= key_bytes or disk_limit.level > Impairment.HEALTHY
        self._update_alarms(tuple(alarms))
        self._own_disk_limit = disk_limit
        self._rejections = rejections

    def max_log_to_state_ratio(self, state_bytes: int) -> float:
        """Returns the ratio of log size to state size at which a snapshot should replace the log."""
        if self._engine.log.entry_cache_bytes is None or (
            self._available_bytes is not None and self._available_bytes < state_bytes
        ):
            return constants.SNAPSHOT_LOG_RATIO_LOW_SPACE
        return constants.SNAPSHOT_LOG_RATIO

    def _check_disk_quota(self) -> _DiskLimit:
        free_bytes, reserve = self._engine.disk_free_bytes(), self._admission.config.storage.disk_reserve_bytes
        self._available_bytes = None if free_bytes is None else free_bytes - reserve
        if free_bytes is None or not reserve:
            return _NO_DISK_LIMIT
        is_full = free_bytes < min(_HARD_RESERVE_BYTES, reserve // 2)
        usage = f"{free_bytes >> 20} MiB free, {reserve >> 20} MiB reserved"
        if free_bytes >= reserve:
            inodes, total_inodes = self._engine.disk_inodes() or (constants.INODES_RESERVED, 0)
            reserve = min(constants.INODES_RESERVED, total_inodes // 10)
            if inodes >= reserve:
                return _NO_DISK_LIMIT
            is_full = inodes < reserve // 2
            usage = f"{inodes} inodes free, {reserve} reserved"
        level = Impairment.NO_DELETES if is_full else Impairment.NO_WRITES
        condition = "while this node is the leader or is needed for a majority"
        alarm = Alarm.DISK_FULL.describe(f" ({usage}); {condition}, {_describe_rejected_writes(level)}")
        return _DiskLimit(level, alarm)

    def _update_alarms(self, alarms: tuple[str, ...]) -> None:
        """Stores the current alarms and logs each one when it first appears. Later changes to its numbers are not
        logged."""
        previous_keys = set(map(_alarm_key, self.alarms))
        for alarm in alarms:
            if _alarm_key(alarm) not in previous_keys:
                logger.error("ALARM: %s", alarm)
        if self.alarms and not alarms:
            logger.warning("alarm cleared: usage is within all quotas again")
        self.alarms = alarms


def _describe_rejected_writes(level: Impairment) -> str:
    return f"writes are rejected, {'including' if level is Impairment.NO_DELETES else 'except for'} deletes"


def _alarm_key(alarm: str) -> str | None:
    """Returns the part of an alarm that stays constant while it is active. For etcd alarms, this includes their
    names."""
    prefix = Alarm.of(alarm)
    return alarm if prefix is Alarm.ETCD_ALARM else prefix


def _format_flow_quota_error(usage: str) -> str:
    return (
        f"the flow table is full: {usage}; existing flows can be updated, but new flows are rejected: delete flows, "
        "shorten their timeouts (flows.timeouts), or raise the limit"
    )
