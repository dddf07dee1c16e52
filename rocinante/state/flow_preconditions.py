"""Applies FLOW_PUT_IF commands, a compare-and-swap on the application data of several flows (cluster version 8).

FLOW_UPDATE decides for each record alone, and always makes it newer. This command writes all records or none, with
the timestamps that FLOW_PUT would give them.

    u8 ends replaced | u32 count | count × (u16 length | key | 16 bytes of digest) | FLOW_PUT body
"""

import struct
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument
from rocinante.flows.value import times_ms, unpack_variable_fields
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.state.command import CommandKind
from rocinante.state.flow_write_runs import FlowWriteRun
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.flow_commands import KEY_LENGTHS, decode_prefixed_bytes, encode_prefixed_bytes
from rocinante.tables.flow_rows import StoredFlow
from rocinante.tables.flows import FlowTables

INCLUDE_EXPIRED: Final = 0
"""The time for reads that return a record until the log removes it, and so have the same result on every node."""
_HEADER: Final = struct.Struct(">?I")
_DIGEST_BYTES: Final = 16


class Precondition(NamedTuple):
    digests: dict[bytes, bytes]
    """The digest of the application data that the newest record of each key must have."""
    ends_replaced: bool
    """Whether the older records of these keys in other datacenters are deleted, instead of only being hidden."""


def read_application_data(flow: StoredFlow | None) -> bytes:
    return unpack_variable_fields(flow.value)[1] if flow else b""


def encode_precondition(expected: Mapping[bytes, bytes], *, ends_replaced: bool = False) -> bytes:
    """Encodes the start of a FLOW_PUT_IF body. `expected` has the application data by key, or b"" for no record."""
    items = (encode_prefixed_bytes(key) + _digest(data) for key, data in expected.items())
    return _HEADER.pack(ends_replaced, len(expected)) + b"".join(items)


def decode_precondition(body: bytes) -> tuple[Precondition, bytes]:
    """Decodes a FLOW_PUT_IF body into its precondition and the FLOW_PUT body. Raises InvalidArgument."""
    if len(body) < _HEADER.size:
        raise InvalidArgument("precondition", "is truncated")
    ends_replaced, count = _HEADER.unpack_from(body)
    offset = _HEADER.size
    digests = {}
    for _ in range(count):
        key, start = decode_prefixed_bytes(body, offset)
        offset = start + _DIGEST_BYTES
        if len(key) not in KEY_LENGTHS or offset > len(body):
            raise InvalidArgument("precondition", "is malformed")
        digests[key] = body[start:offset]
    return Precondition(digests, ends_replaced), body[offset:]


def apply_flow_put_if(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a FLOW_PUT_IF command. Returns the number of written records, which is 0 if the precondition does not
    hold, and the change events."""
    precondition, put_body = decode_precondition(body)
    for key, digest in precondition.digests.items():
        if _digest(read_application_data(tables.get(key, INCLUDE_EXPIRED, ""))) != digest:
            return 0, []
    run = FlowWriteRun(tables, 0, LATEST_CLUSTER_VERSION)  # a put depends on neither the time nor the version
    run.execute_alone(CommandKind.FLOW_PUT, memoryview(put_body))
    (change,) = changes = run.changes
    for key in precondition.digests if precondition.ends_replaced else ():
        if written := tables.get(key, INCLUDE_EXPIRED, change.origin):
            updated_ms = np.array([times_ms(written.value)[1]], np.uint64)
            tables.end_older_records(change.origin, np.frombuffer(key, f"V{len(key)}"), updated_ms, changes)
    return run.record_count, changes


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()
