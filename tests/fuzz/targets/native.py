"""Fuzz targets for the C extension (`rocinante.native`): batches and index operations.

The targets do nothing if the extension is unavailable."""

from __future__ import annotations

from typing import Final

from rocinante import native
from rocinante.flows import FlowError, check_records, validate_batch
from rocinante.flows.columnar import parse_columnar_batch
from tests.fuzz.samples import packed_batches, sample_batches
from tests.fuzz.targets import FuzzTarget
from tests.support.index_model import IndexModel
from tests.support.native_backends import compare_backends

_BATCH_LIMITS: Final = {"records_max": 1000, "bytes_max": 1 << 20}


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


def index_seeds() -> list[bytes]:
    keys = bytes(range(200))
    return [
        b"\x07" + b"\x01\xc8" + keys + b"\x00\x64" + keys[:100] + b"\x01\x96" + keys[50:] + b"\x01\x02\x05\x05",
        b"\x00" + b"\x01\x14" + keys[:20] + b"\x00\x0a" + keys[:10] + b"\x01\x03\x01\x01\x01",
    ]


TARGETS: Final = [
    FuzzTarget("compiled_batch", fuzz_batch, lambda: [*sample_batches(), *packed_batches()], 2048, 120),
    FuzzTarget("compiled_index", fuzz_index, index_seeds, 1024, 60),
]
