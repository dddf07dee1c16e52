"""The encoding of FLOW_UPDATE commands, which write flows conditionally or partially (cluster version 5 and later).

`flow_update_rules.py` defines their effect, and `flow_write_runs.py` applies them."""

import struct
from collections.abc import Sequence
from enum import IntFlag
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.flows.field_mask import (
    ALL_FIELDS,
    WHOLE_RECORD,
    FieldMask,
)
from rocinante.flows.filter import BackendMatch, NetworkPrefix
from rocinante.flows.record import U16_MAX
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, ClusterVersion
from rocinante.state.flow_decisions import (
    DecisionTimes,
    decode_decisions,
    encode_decisions,
)
from rocinante.state.flow_lifetimes import UpdateLifetimes
from rocinante.tables.flow_commands import (
    decode_prefixed_bytes,
    encode_prefixed_bytes,
)

UPDATE_TIMES: Final = struct.Struct(">QQQQ")
"""The start of a FLOW_UPDATE body: `deadline_ms`, `now_ms`, `hold_ms` and `node_start_ms`."""
_RULES_LAYOUT: Final = struct.Struct(">BI")
_HEADER: Final = struct.Struct(">QQQQBI")
_HAS_LIFETIMES: Final = 0x80
"""Flag in the existence byte: `UpdateLifetimes` follow the backend condition. Requires cluster version 6."""
_HAS_DECISIONS: Final = 0x40
"""Flag in the existence byte: decisions precede the FLOW_PUT body. Requires cluster version 7."""
_PORT_LAYOUT: Final = struct.Struct(">i")
_NETWORK_LAYOUT: Final = struct.Struct(">B16s16s")


class ExistenceCondition(IntFlag):
    """Update conditions that test whether a flow exists, without naming a specific backend."""

    ABSENT = 1
    PRESENT = 2
    UNASSIGNED = 4
    """The flow exists but has no backend address."""


class FlowUpdateOptions(NamedTuple):
    """The options of a FLOW_UPDATE command. A record is written if its flow satisfies `existence` or `if_backend`."""

    existence: ExistenceCondition
    if_backend: BackendMatch | None = None
    fields: FieldMask = WHOLE_RECORD
    deadline_ms: int = 0
    """Overrides the deadline of every record in the batch. With 0, each record keeps its own deadline."""
    now_ms: int = 0
    hold_ms: int = 0
    node_start_ms: int = 0
    """The proposing node's `LinkRegistry.started_ms`. Together with `now_ms` and `hold_ms`, it determines which records
    have expired (`get_origin_time_ms`). The command carries all three because they differ between nodes."""
    lifetimes: UpdateLifetimes | None = None
    decisions: Sequence[DecisionTimes] = ()
    """The times of each record of a delayed write (`flow_decisions.py`)."""


def encode_flow_update(update: FlowUpdateOptions, put_body: bytes) -> bytes:
    """Encodes the body of a FLOW_UPDATE command: `u64 deadline | u64 now | u64 hold | u64 node start | u8 existence |
    u32 fields | u16 length | backend | lifetimes, if any | decisions, if any | FLOW_PUT body`."""
    times = UPDATE_TIMES.pack(update.deadline_ms, update.now_ms, update.hold_ms, update.node_start_ms)
    return b"".join((times, encode_update_rules(update), put_body))


def encode_update_rules(update: FlowUpdateOptions) -> bytes:
    """Encodes the conditions and fields of an update, which follow `UPDATE_TIMES` in its body."""
    condition = b"" if update.if_backend is None else _encode_backend_condition(update.if_backend)
    lifetimes = b"" if update.lifetimes is None else update.lifetimes.encode()
    decisions = encode_decisions(update.decisions) if update.decisions else b""
    existence = int(update.existence) | (_HAS_LIFETIMES if lifetimes else 0) | (_HAS_DECISIONS if decisions else 0)
    return _RULES_LAYOUT.pack(existence, update.fields) + encode_prefixed_bytes(condition) + lifetimes + decisions


def decode_flow_update(
    body: bytes | memoryview, version: ClusterVersion = LATEST_CLUSTER_VERSION
) -> tuple[FlowUpdateOptions, memoryview]:
    """Decodes a FLOW_UPDATE body into its options and the embedded FLOW_PUT body. Raises InvalidArgument."""
    condition, end = decode_prefixed_bytes(body, _HEADER.size)
    deadline_ms, now_ms, hold_ms, node_start_ms, existence, fields = _HEADER.unpack_from(body)
    lifetimes = None
    if version.neutral_renewals and existence & _HAS_LIFETIMES:
        existence ^= _HAS_LIFETIMES
        lifetimes, end = UpdateLifetimes.decode(body, end)
    decisions: Sequence[DecisionTimes] = ()
    if existence & _HAS_DECISIONS:
        existence ^= _HAS_DECISIONS
        decisions, end = decode_decisions(body, end)
    existence_condition, if_backend, field_mask = _decode_options(existence, condition, fields)
    update = FlowUpdateOptions(
        existence_condition, if_backend, field_mask, deadline_ms, now_ms, hold_ms, node_start_ms, lifetimes, decisions
    )
    return update, memoryview(body)[end:]


@lru_cache(maxsize=256)
def _decode_options(
    existence: int, condition: bytes, fields: int
) -> tuple[ExistenceCondition, BackendMatch | None, FieldMask]:
    if existence > sum(ExistenceCondition) or fields > ALL_FIELDS:
        raise InvalidArgument("body", "has unknown conditions or fields")
    return ExistenceCondition(existence), _decode_backend_condition(condition) if condition else None, FieldMask(fields)


def _encode_backend_condition(backend: BackendMatch) -> bytes:
    """Encodes a backend condition as `i32 port (-1 if unset) | u16 length | name | (u8 key width | u128 base | u128
    mask)…`."""
    networks = [
        _NETWORK_LAYOUT.pack(network.key_bytes, network.base.to_bytes(16), network.mask.to_bytes(16))
        for network in backend.networks
    ]
    return b"".join(
        (
            _PORT_LAYOUT.pack(-1 if backend.port is None else backend.port),
            encode_prefixed_bytes(backend.name),
            *networks,
        )
    )


def _decode_backend_condition(encoded: bytes) -> BackendMatch:
    name, end = decode_prefixed_bytes(encoded, _PORT_LAYOUT.size)
    (port,) = _PORT_LAYOUT.unpack_from(encoded)
    if (len(encoded) - end) % _NETWORK_LAYOUT.size or not -1 <= port <= U16_MAX:
        raise InvalidArgument("if_backend", "is malformed")
    networks = tuple(
        NetworkPrefix(key_bytes, int.from_bytes(base), int.from_bytes(mask))
        for key_bytes, base, mask in _NETWORK_LAYOUT.iter_unpack(encoded[end:])
    )
    if any(
        network.key_bytes not in SLOT_BYTES or (network.base | network.mask) >> 8 * network.address_bytes
        for network in networks
    ):
        raise InvalidArgument("if_backend", "has an invalid network")
    return BackendMatch(port=None if port < 0 else port, name=name, networks=networks)
