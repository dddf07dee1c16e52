"""Encodes the benchmark flows from synthetic_flows.py as batches and keys.

Each flow has a sequence number, and a given number and kind always produce the same key. Each batch has a stamp, stored
in the `mark` field of all its records, by which a reader identifies the write. Batches are encoded like those of the
client's writer: packed if they have enough records (client/writer/sender.py), otherwise plain."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import InvalidArgument
from rocinante.flows import packed
from rocinante.flows.columnar import column_base_offset, is_columnar
from rocinante.flows.layout import HEADER_BYTES as HEADER_BYTES
from rocinante.flows.layout import KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, WRITER_PACK_RECORDS_MIN
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench.constants import (
    BENCH_FLOWS_MAX,
    BENCH_PREPARED_BATCHES_MAX,
    BENCH_PREPARED_BYTES_MAX,
    BENCH_ZONE,
)
from rocinante.tools.bench.synthetic_flows import AGE_MS_MAX, FRAME_BYTES, TrafficModel

_MARK_OFFSET: Final = 16
"""Offset of the `mark` field in a record's value (docs/internals/flow-format.md)."""
_MARK_BYTES: Final = 4
_STAMPS_PER_S: Final = 100_000
_STAMP_MASK: Final = 0xFFFF_FFFF
_KEY_BYTES: Final = {1: KEY_V4_BYTES, 2: KEY_V6_BYTES}
"""Key size for each fixed-size batch kind."""

ByteArray = NDArray[np.uint8]


class FlowKind(StrEnum):
    """The kind of flow record that a benchmark writes: IPv4, IPv6 or variable-size."""

    IPV4 = "ipv4"
    IPV6 = "ipv6"
    VARIABLE = "variable"


class BatchEncoding(StrEnum):
    """The wire encoding of a flow batch in a request."""

    PACKED = "packed"
    PLAIN = "plain"


@dataclass(frozen=True, slots=True)
class BatchTemplate:
    """A pre-encoded flow batch or write request. Only the stamp, a marker value that identifies the write, is filled in
    when it is sent."""

    content: bytearray
    offset: int
    """Offset of the first stamp in `content`."""
    stride: int
    """Distance in bytes between stamps, or 0 if there is only one."""

    def __len__(self) -> int:
        return len(self.content)

    def with_write_marker(self, stamp: int) -> bytes:
        mark = stamp.to_bytes(_MARK_BYTES, "big")
        if self.stride:
            _view_mark_fields(self.content, self.offset, self.stride)[:] = np.frombuffer(mark, np.uint8)
        else:
            self.content[self.offset : self.offset + _MARK_BYTES] = mark
        return bytes(self.content)


def _view_mark_fields(content: bytearray, offset: int, stride: int) -> ByteArray:
    """Returns a writable view of the conntrack mark field of each flow record in `content`, one row per record."""
    count = 1 + (len(content) - offset - _MARK_BYTES) // stride
    marks: ByteArray = np.ndarray((count, _MARK_BYTES), np.uint8, content, offset, (stride, 1))
    return marks


class BatchGenerator:
    """Generates encoded batches of `records` benchmark flows.

    `updated_ms` is the latest update time and `deadline_ms` the earliest deadline of the records. Raises
    `InvalidArgument` if a batch would be larger than a node accepts."""

    def __init__(
        self, kind: FlowKind, records: int, *, zone: int = BENCH_ZONE, deadline_ms: int = 0, updated_ms: int = 0,
        encoding: BatchEncoding = BatchEncoding.PLAIN,
    ) -> None:  # fmt: skip
        if not 1 <= records <= FLOW_BATCH_RECORDS_MAX:
            raise InvalidArgument("batch", f"must be between 1 and {FLOW_BATCH_RECORDS_MAX} records, got {records}")
        self.kind = kind
        self.records = records
        self.encoding = encoding
        self._zone = zone
        self.key_bytes = KEY_V6_BYTES if kind is FlowKind.IPV6 else KEY_V4_BYTES
        self._deadline_ms, self._updated_ms = deadline_ms, updated_ms
        self._traffic = _get_traffic_model(kind)
        self.record_bytes = self._traffic.records.itemsize
        size = HEADER_BYTES + records * self.record_bytes
        if size > FLOW_BATCH_BYTES_MAX:
            size_message = f"{records} records of kind {kind} take {size} bytes"
            raise InvalidArgument("batch", f"{size_message}, which exceeds the batch limit of {FLOW_BATCH_BYTES_MAX}")
        kind_code = list(FlowKind).index(kind) + 1
        self._header = b"RFB1" + bytes((1, kind_code, 0, 0)) + records.to_bytes(4, "big")

    def build_batch(self, first: int, stamp: int, wrap_at: int = BENCH_FLOWS_MAX) -> bytes:
        """Returns a batch of consecutive flows in the plain (unpacked) encoding, starting at flow number `first`. Flow
        numbers wrap around to 0 at `wrap_at`."""
        return self._build_plain_template(first, wrap_at).with_write_marker(stamp)

    def build_request(self, first: int, stamp: int, wrap_at: int = BENCH_FLOWS_MAX) -> bytes:
        """Returns an encoded PutFlowsRequest for consecutive flows, starting at flow number `first`. Each record
        carries a marker value that identifies the write."""
        return self.build_template(first, wrap_at).with_write_marker(stamp)

    def build_template(self, first: int, wrap_at: int = BENCH_FLOWS_MAX, *, request: bool = True) -> BatchTemplate:
        """Returns a pre-encoded write request for consecutive flows, starting at flow number `first`, with the write
        marker still unset. If `request` is false, only the flow batch is encoded."""
        template = self._build_plain_template(first, wrap_at)
        if self.encoding is BatchEncoding.PACKED and self.records >= WRITER_PACK_RECORDS_MIN:
            packed_batch = packed(memoryview(template.content))
            if is_columnar(packed_batch):
                template = BatchTemplate(bytearray(packed_batch), column_base_offset(packed_batch, "mark"), 0)
        if not request:
            return template
        # Serialize only the request's prefix, to avoid another copy of the batch.
        header = flow_pb2.PutFlowsRequest(batch=bytes(len(template))).SerializeToString()[: -len(template)]
        return BatchTemplate(bytearray(header) + template.content, len(header) + template.offset, template.stride)

    def pack_keys(self, numbers: Sequence[int] | NDArray[Any]) -> bytes:
        """Returns the concatenated packed keys of the flows with the given numbers."""
        return self._traffic.flow_keys(np.asarray(numbers, np.int64), self._zone).tobytes()

    def parse_batch(self, batch: bytes) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Decodes an unpacked batch built by this generator. Returns each record's flow number and the marker value
        that identifies its write."""
        records = np.frombuffer(batch, self._traffic.records.dtype, offset=HEADER_BYTES)
        return self._traffic.flow_numbers(records["key"]), records["mark"].astype(np.int64)

    def _build_plain_template(self, first: int, wrap_at: int) -> BatchTemplate:
        write_numbers = np.arange(first, first + self.records, dtype=np.int64)
        numbers, traffic = write_numbers % wrap_at if first + self.records > wrap_at else write_numbers, self._traffic
        records = traffic.copy_template_records(traffic.select_template_rows(numbers, write_numbers))
        records["key"] = traffic.flow_keys(numbers, self._zone)
        for name, latest_ms in (("updated", self._updated_ms), ("deadline", self._deadline_ms)):
            records[name] = np.maximum(records[name].astype(np.int64) + latest_ms - AGE_MS_MAX, 0)
        fields = traffic.records.dtype.fields
        assert fields is not None
        return BatchTemplate(
            bytearray(self._header) + records.tobytes(), HEADER_BYTES + fields["mark"][1], self.record_bytes
        )


class PrebuiltBatchSupply:
    """Supplies the requests of one load process. They are built before the measurement, as far as memory allows, so
    that building them is not measured.

    `build` returns the batch with a given sequence number. For updates, the numbers repeat after `period` batches and
    the batches are reused. A batch of new flows is returned once and then dropped. A batch that was not prepared is
    built on demand and counted in `unprepared_batches`."""

    def __init__(self, build: Callable[[int], BatchTemplate], period: int | None = None) -> None:
        self._build, self._period = build, period
        self._templates: dict[int, BatchTemplate] = {}
        self._bytes = 0
        self.unprepared_batches = 0

    def prepare(self, numbers: Iterable[int]) -> None:
        """Builds the given batches in advance. Stops at the first one that already exists or at the memory limit."""
        for number in numbers:
            slot = number if self._period is None else number % self._period
            if slot in self._templates or len(self._templates) >= BENCH_PREPARED_BATCHES_MAX:
                return
            template = self._build(number)
            self._bytes += len(template)
            if self._bytes > BENCH_PREPARED_BYTES_MAX:
                return
            self._templates[slot] = template

    def take_batch(self, number: int, stamp: int) -> bytes:
        template = (
            self._templates.pop(number, None) if self._period is None else self._templates.get(number % self._period)
        )
        if template is None:
            self.unprepared_batches += 1
            template = self._build(number)
        return template.with_write_marker(stamp)


@cache
def _get_traffic_model(kind: FlowKind) -> TrafficModel:
    return TrafficModel(
        KEY_V6_BYTES if kind is FlowKind.IPV6 else KEY_V4_BYTES, with_backend_names=kind is FlowKind.VARIABLE
    )


def read_stamp(batch: bytes, zone: int = BENCH_ZONE) -> tuple[int, int] | None:
    """Returns the marker value that identifies the write of a batch's first record, and the batch's record count.
    Returns None if the batch is not in the flow zone reserved for benchmarks."""
    offset = HEADER_BYTES
    key_bytes = _KEY_BYTES.get(batch[5], 0)
    if not key_bytes:
        key_bytes = batch[offset]
        offset += FRAME_BYTES
    if int.from_bytes(batch[offset : offset + 2], "big") != zone:
        return None
    offset += key_bytes + _MARK_OFFSET
    return int.from_bytes(batch[offset : offset + _MARK_BYTES], "big"), int.from_bytes(batch[8:HEADER_BYTES], "big")


def time_to_stamp(time_s: float) -> int:
    """Converts a `time.monotonic` value to the compact timestamp embedded in benchmark flow records. Its unit is 10 µs,
    and it wraps around after about 12 hours."""
    return int(time_s * _STAMPS_PER_S) & _STAMP_MASK


def seconds_since_stamp(stamp: int, now_s: float) -> float:
    """Returns the seconds from `stamp`, a timestamp from `time_to_stamp`, until `now_s`."""
    return ((time_to_stamp(now_s) - stamp) & _STAMP_MASK) / _STAMPS_PER_S
