"""Alarms that clients set through etcd's Maintenance.Alarm API, and the writes that they block. Requires cluster
version 5.

As in etcd, an alarm on any member applies to the whole cluster. NOSPACE blocks commands that add keys or leases, and
CORRUPT blocks all writes to keys and leases. Flows and stick tables are not affected."""

import struct
from typing import Final

from google.protobuf.message import DecodeError

from rocinante.errors import DataLoss, InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import CommandKind
from rocinante.state.replicated_state import Alarms, ReplicatedState

ALARMS_MAX: Final = 256
ALARM_LAYOUT: Final = struct.Struct(">QB")
NO_SPACE_ERROR: Final = "etcdserver: mvcc: database space exceeded"
"""etcd's error message for the NOSPACE alarm. It must match exactly, because etcd clients identify the error by its
text."""
_CHANGE_LAYOUT: Final = struct.Struct(">?QB")
_BLOCKED_BY_NOSPACE: Final = frozenset({CommandKind.KV_PUT, CommandKind.LEASE_GRANT})
_BLOCKED_BY_CORRUPT: Final = frozenset(
    {*_BLOCKED_BY_NOSPACE, CommandKind.KV_TXN, CommandKind.KV_DELETE, CommandKind.KV_COMPACT, CommandKind.LEASE_REVOKE}
)


def encode_alarm_change(member: int, alarm: int, *, activate: bool) -> bytes:
    """Encodes the body of an ETCD_ALARM command."""
    return _CHANGE_LAYOUT.pack(activate, member, alarm)


def decode_alarm_change(body: bytes | memoryview) -> tuple[bool, int, int]:
    """Decodes the body of an ETCD_ALARM command into (activate, member ID, alarm type). Raises InvalidArgument."""
    if len(body) != _CHANGE_LAYOUT.size or body[-1] not in (rpc_pb2.NOSPACE, rpc_pb2.CORRUPT):
        raise InvalidArgument("alarm", "expected NOSPACE or CORRUPT")
    activate, member, alarm = _CHANGE_LAYOUT.unpack(body)
    return activate, member, alarm


def apply_alarm_change(state: ReplicatedState, body: memoryview) -> int:
    """Activates or deactivates an alarm. Returns 0 if the alarm to deactivate was not active, otherwise 1."""
    activate, member, alarm = decode_alarm_change(body)
    previous, target = state.alarms, {(member, alarm)}
    if activate and len(previous | target) > ALARMS_MAX:
        raise ResourceExhausted(f"{ALARMS_MAX} alarms are active already")
    state.alarms = previous | target if activate else previous - target
    return int(activate or target <= previous)


def check_command_allowed(alarms: Alarms, kind: int, body: memoryview) -> None:
    """Raises the corresponding etcd error if an active alarm blocks the command. `alarms` must not be empty."""
    if kind in _BLOCKED_BY_CORRUPT and any(alarm == rpc_pb2.CORRUPT for _, alarm in alarms):
        raise DataLoss("etcdserver: corrupt cluster")
    if kind in _BLOCKED_BY_NOSPACE or (kind == CommandKind.KV_TXN and _txn_contains_put(body)):
        raise ResourceExhausted(NO_SPACE_ERROR)


def _txn_contains_put(body: memoryview) -> bool:
    try:
        pending = [rpc_pb2.TxnRequest.FromString(bytes(body))]
    except DecodeError:
        return False  # the transaction handler reports the error
    while pending:
        txn = pending.pop()
        for operation in (*txn.success, *txn.failure):
            if operation.HasField("request_put"):
                return True
            if operation.HasField("request_txn"):
                pending.append(operation.request_txn)
    return False
