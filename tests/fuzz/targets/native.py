"""Fuzz targets for the C extension (`rocinante.native`): batches, index operations, and entries with one key write.

The targets do nothing if the extension is unavailable."""

from __future__ import annotations

from random import Random
from typing import Any, Final

from rocinante import native
from rocinante.flows import FlowError, check_records, validate_batch
from rocinante.flows.columnar import parse_columnar_batch
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import CommandKind, encode_framed_command
from tests.fuzz.samples import packed_batches, sample_batches
from tests.fuzz.targets import FuzzTarget
from tests.support.index_model import IndexModel
from tests.support.native_backends import compare_backends
from tests.unit.state.requests import KINDS
from tests.unit.state.single_writes import random_write

_BATCH_LIMITS: Final = {"records_max": 1000, "bytes_max": 1 << 20}
_REQUESTS: Final[dict[int, Any]] = {1: pb.PutRequest, 2: pb.DeleteRangeRequest, 3: pb.TxnRequest}
_COMPARE_FIELDS: Final = {
    pb.Compare.VERSION: ("version", 3),
    pb.Compare.CREATE: ("create_revision", 2),
    pb.Compare.MOD: ("mod_revision", 0),
    pb.Compare.LEASE: ("lease", 5),
}
"""Maps each comparison target to the name of its operand field and the position of the compared number."""


def fuzz_batch(data: bytes) -> None:
    """Checks that the C extension and the Python fallback return the same result or the same error for a batch."""

    def parse_batch() -> object:
        columns = parse_columnar_batch(data, **_BATCH_LIMITS)
        if columns is None:
            info = validate_batch(data, **_BATCH_LIMITS)
            check_records(data, info, backend_name_bytes_max=255, application_data_bytes_max=1024)
            return None
        return columns.has_invalid_records(), columns.unpack_keys().tobytes(), bytes(columns.unpack())

    if not native.fallback_reason:
        compare_backends(parse_batch, FlowError)


def fuzz_index(data: bytes) -> None:
    """Runs index operations. The first byte seeds the hash; each following group is an operation, a key count and the
    keys."""
    if native.fallback_reason or not data:
        return
    indexed = IndexModel(bytes((data[0],)) * 32)
    offset = 1
    while offset + 2 < len(data):
        operation, count = data[offset], data[offset + 1]
        numbers = [number << 32 for number in data[offset + 2 : offset + 2 + count]]
        offset += 2 + count
        if operation % 3:
            indexed.put(numbers)
        else:
            indexed.drop([number for number in dict.fromkeys(numbers) if number in indexed.expected])
    indexed.check([1, 2, 3])


def fuzz_write(data: bytes) -> None:
    """Checks that the C extension parses a write as protobuf does. The first byte selects the command kind."""
    if native.fallback_reason or not data:
        return
    entry = encode_framed_command(CommandKind(data[0] % 3 + 1), 7, 1, 0, data[1:])
    runs, offset = native.compiled.parse_writes(entry)
    if runs:
        assert offset == len(entry)
        assert runs[0][4][0] == _parse_with_protobuf(data[0] % 3 + 1, data[1:])


def _parse_with_protobuf(kind: int, data: bytes) -> tuple[object, ...]:
    """Returns the key, value (or None), lease, kind and comparison of a request with a single write."""
    request, comparison = _REQUESTS[kind].FromString(data), None
    if isinstance(request, pb.TxnRequest):
        for compare in request.compare:
            name, position = _COMPARE_FIELDS[compare.target]
            comparison = position, compare.result, getattr(compare, name), bool(request.failure)
        request = getattr(request.success[0], request.success[0].WhichOneof("request") or "")
    is_put = isinstance(request, pb.PutRequest)
    return request.key, request.value if is_put else None, request.lease if is_put else 0, kind, comparison


def write_seeds() -> list[bytes]:
    rng = Random(1)
    requests = [random_write(rng, 9) for _ in range(40)]
    encoded = [bytes((KINDS[type(item)] - 1,)) + item.SerializeToString() for item in requests]
    return [item for item in encoded if len(item) <= 1024]


def index_seeds() -> list[bytes]:
    keys = bytes(range(200))
    return [
        b"\x07" + b"\x01\xc8" + keys + b"\x00\x64" + keys[:100] + b"\x01\x96" + keys[50:] + b"\x01\x02\x05\x05",
        b"\x00" + b"\x01\x14" + keys[:20] + b"\x00\x0a" + keys[:10] + b"\x01\x03\x01\x01\x01",
    ]


TARGETS: Final = [
    FuzzTarget("compiled_batch", fuzz_batch, lambda: [*sample_batches(), *packed_batches()], 2048, 120),
    FuzzTarget("compiled_index", fuzz_index, index_seeds, 1024, 60),
    FuzzTarget("compiled_write", fuzz_write, write_seeds, 1024),
]
