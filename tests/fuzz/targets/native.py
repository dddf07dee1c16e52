"""Fuzz targets for the C extension (`rocinante.native`): batches, index operations, and entries with one key write.

The targets do nothing if the extension is unavailable."""

from __future__ import annotations

from random import Random
from typing import Any, Final

from rocinante import native
from rocinante.flows import FlowError, check_records, validate_batch
from rocinante.flows.columnar import columns_of
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import Kind, framed
from tests.fuzz.samples import batches, packed_batches
from tests.fuzz.targets import Target
from tests.support.index_model import Indexed
from tests.support.native_backends import both
from tests.unit.state.requests import KINDS
from tests.unit.state.single_writes import write

_BOUNDS: Final = {"records_max": 1000, "bytes_max": 1 << 20}
_REQUESTS: Final[dict[int, Any]] = {1: pb.PutRequest, 2: pb.DeleteRangeRequest, 3: pb.TxnRequest}
_COMPARED: Final = {
    pb.Compare.VERSION: ("version", 3),
    pb.Compare.CREATE: ("create_revision", 2),
    pb.Compare.MOD: ("mod_revision", 0),
    pb.Compare.LEASE: ("lease", 5),
}
"""Maps each comparison target to the name of its operand field and the position of the compared number."""


def one_batch(data: bytes) -> None:
    """Checks that the C extension and the Python fallback return the same result or the same error for a batch."""

    def read() -> object:
        columns = columns_of(data, **_BOUNDS)
        if columns is None:
            info = validate_batch(data, **_BOUNDS)
            check_records(data, info, backend_name_bytes_max=255, application_data_bytes_max=1024)
            return None
        return columns.has_suspects(), columns.keys().tobytes(), bytes(columns.batch())

    if not native.why_not:
        both(read, FlowError)


def one_index(data: bytes) -> None:
    """Runs index operations. The first byte seeds the hash; each following group is an operation, a key count and the
    keys."""
    if native.why_not or not data:
        return
    indexed = Indexed(bytes((data[0],)) * 32)
    at = 1
    while at + 2 < len(data):
        what, count = data[at], data[at + 1]
        numbers = [number << 32 for number in data[at + 2 : at + 2 + count]]
        at += 2 + count
        if what % 3:
            indexed.put(numbers)
        else:
            indexed.drop([number for number in dict.fromkeys(numbers) if number in indexed.expected])
    indexed.check([1, 2, 3])


def one_write(data: bytes) -> None:
    """Checks that the C extension parses a write as protobuf does. The first byte selects the command kind."""
    if native.why_not or not data:
        return
    entry = framed(Kind(data[0] % 3 + 1), 7, 1, 0, data[1:])
    runs, at = native.compiled.parse_writes(entry)
    if runs:
        assert at == len(entry)
        assert runs[0][4][0] == _as_protobuf_reads(data[0] % 3 + 1, data[1:])


def _as_protobuf_reads(kind: int, data: bytes) -> tuple[object, ...]:
    """Returns the key, value (or None), lease, kind and comparison of a request with a single write."""
    request, compared = _REQUESTS[kind].FromString(data), None
    if isinstance(request, pb.TxnRequest):
        for each in request.compare:
            name, place = _COMPARED[each.target]
            compared = place, each.result, getattr(each, name), bool(request.failure)
        request = getattr(request.success[0], request.success[0].WhichOneof("request") or "")
    is_put = isinstance(request, pb.PutRequest)
    return request.key, request.value if is_put else None, request.lease if is_put else 0, kind, compared


def write_seeds() -> list[bytes]:
    some = Random(1)
    requests = [write(some, 9) for _ in range(40)]
    made = [bytes((KINDS[type(each)] - 1,)) + each.SerializeToString() for each in requests]
    return [each for each in made if len(each) <= 1024]


def index_seeds() -> list[bytes]:
    some = bytes(range(200))
    return [
        b"\x07" + b"\x01\xc8" + some + b"\x00\x64" + some[:100] + b"\x01\x96" + some[50:] + b"\x01\x02\x05\x05",
        b"\x00" + b"\x01\x14" + some[:20] + b"\x00\x0a" + some[:10] + b"\x01\x03\x01\x01\x01",
    ]


TARGETS: Final = [
    Target("compiled_batch", one_batch, lambda: [*batches(), *packed_batches()], 2048, 120),
    Target("compiled_index", one_index, index_seeds, 1024, 60),
    Target("compiled_write", one_write, write_seeds, 1024),
]
