"""Encodes the benchmark flows from traffic.py as batches and keys.

Each flow has a sequence number, and a given number and kind always produce the same key. Each batch has a stamp, stored
in the `mark` field of all its records, by which a reader identifies the write. Batches are encoded like those of the
client's writer: packed if they have enough records (client/writer/sender.py), otherwise plain."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import InvalidArgument
from rocinante.flows import packed
from rocinante.flows.batch import HEADER_BYTES as HEADER_BYTES  # re-exported for callers that split batches
from rocinante.flows.columnar import base_at, is_packed
from rocinante.flows.key import KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, WRITER_PACK_RECORDS_MIN
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench.bounds import (
    BENCH_FLOWS_MAX,
    BENCH_PREPARED_BATCHES_MAX,
    BENCH_PREPARED_BYTES_MAX,
    BENCH_ZONE,
)
from rocinante.tools.bench.traffic import AGE_MS_MAX, FRAME_BYTES, Traffic

_MARK_AT: Final = 16
"""Offset of the `mark` field in a record's value (docs/internals/flow-format.md)."""
_MARK_BYTES: Final = 4
_MOMENTS_PER_S: Final = 100_000
_MOMENTS_MASK: Final = 0xFFFF_FFFF
_KEY_BYTES: Final = {1: KEY_V4_BYTES, 2: KEY_V6_BYTES}
"""Key size for each fixed-size batch kind."""

Bytes = NDArray[np.uint8]


class FlowKind(StrEnum):
    IPV4 = "ipv4"
    IPV6 = "ipv6"
    VARIABLE = "variable"


class Encoding(StrEnum):
    """The wire encoding of a flow batch in a request."""

    PACKED = "packed"
    PLAIN = "plain"


@dataclass(frozen=True, slots=True)
class Made:
    """A pre-encoded request or batch. Only the stamp remains to be filled in when it is sent."""

    content: bytearray
    at: int
    """Offset of the first stamp in `content`."""
    every: int
    """Distance in bytes between stamps, or 0 if there is only one."""

    def __len__(self) -> int:
        return len(self.content)

    def stamped(self, stamp: int) -> bytes:
        mark = stamp.to_bytes(_MARK_BYTES, "big")
        if self.every:
            _marks(self.content, self.at, self.every)[:] = np.frombuffer(mark, np.uint8)
        else:
            self.content[self.at : self.at + _MARK_BYTES] = mark
        return bytes(self.content)


def _marks(content: bytearray, at: int, every: int) -> Bytes:
    """Returns a writable view of the `mark` fields in `content`, one row per record."""
    count = 1 + (len(content) - at - _MARK_BYTES) // every
    found: Bytes = np.ndarray((count, _MARK_BYTES), np.uint8, content, at, (every, 1))
    return found


class Pattern:
    """Generates encoded batches of `records` benchmark flows.

    `updated_ms` is the latest update time and `deadline_ms` the earliest deadline of the records. Raises
    `InvalidArgument` if a batch would be larger than a node accepts."""

    def __init__(
        self, kind: FlowKind, records: int, *, zone: int = BENCH_ZONE, deadline_ms: int = 0, updated_ms: int = 0,
        encoding: Encoding = Encoding.PLAIN,
    ) -> None:  # fmt: skip
        if not 1 <= records <= FLOW_BATCH_RECORDS_MAX:
            raise InvalidArgument("batch", f"must be between 1 and {FLOW_BATCH_RECORDS_MAX} records, got {records}")
        self.kind, self.records, self.encoding, self._zone = kind, records, encoding, zone
        self.key_bytes = KEY_V6_BYTES if kind is FlowKind.IPV6 else KEY_V4_BYTES
        self._deadline_ms, self._updated_ms = deadline_ms, updated_ms
        self._traffic = _traffic(kind)
        self.record_bytes = self._traffic.records.itemsize
        size = HEADER_BYTES + records * self.record_bytes
        if size > FLOW_BATCH_BYTES_MAX:
            text = f"{records} records of kind {kind} take {size} bytes"
            raise InvalidArgument("batch", f"{text}, which exceeds the batch limit of {FLOW_BATCH_BYTES_MAX}")
        number = list(FlowKind).index(kind) + 1
        self._head = b"RFB1" + bytes((1, number, 0, 0)) + records.to_bytes(4, "big")

    def batch(self, first: int, stamp: int, most: int = BENCH_FLOWS_MAX) -> bytes:
        """Returns a plain batch of consecutive flows that starts at number `first`. Flow numbers wrap around to 0 at
        `wrap_at`."""
        return self._plain(first, most).stamped(stamp)

    def request(self, first: int, stamp: int, most: int = BENCH_FLOWS_MAX) -> bytes:
        """Returns an encoded PutFlowsRequest with a stamped batch of consecutive flows that starts at number
        `first`."""
        return self.made(first, most).stamped(stamp)

    def made(self, first: int, most: int = BENCH_FLOWS_MAX, *, request: bool = True) -> Made:
        """Returns an unstamped template of the request for the flows from number `first`, or of only its batch if
        `request` is false."""
        made = self._plain(first, most)
        if self.encoding is Encoding.PACKED and self.records >= WRITER_PACK_RECORDS_MIN:
            found = packed(memoryview(made.content))
            if is_packed(found):
                made = Made(bytearray(found), base_at(found, "mark"), 0)
        if not request:
            return made
        # Serialize only the request's prefix, to avoid another copy of the batch.
        head = flow_pb2.PutFlowsRequest(batch=bytes(len(made))).SerializeToString()[: -len(made)]
        return Made(bytearray(head) + made.content, len(head) + made.at, made.every)

    def keys(self, numbers: Sequence[int] | NDArray[Any]) -> bytes:
        """Returns the concatenated packed keys of the flows with the given numbers."""
        return self._traffic.keys_of(np.asarray(numbers, np.int64), self._zone).tobytes()

    def read(self, batch: bytes) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Returns the flow numbers and the stamps of the records in a plain batch that this generator built."""
        records = np.frombuffer(batch, self._traffic.records.dtype, offset=HEADER_BYTES)
        return self._traffic.numbers_of(records["key"]), records["mark"].astype(np.int64)

    def _plain(self, first: int, most: int) -> Made:
        written = np.arange(first, first + self.records, dtype=np.int64)
        numbers, traffic = written % most if first + self.records > most else written, self._traffic
        records = traffic.take(traffic.rows_of(numbers, written))
        records["key"] = traffic.keys_of(numbers, self._zone)
        for name, latest_ms in (("updated", self._updated_ms), ("deadline", self._deadline_ms)):
            records[name] = np.maximum(records[name].astype(np.int64) + latest_ms - AGE_MS_MAX, 0)
        fields = traffic.records.dtype.fields
        assert fields is not None
        return Made(bytearray(self._head) + records.tobytes(), HEADER_BYTES + fields["mark"][1], self.record_bytes)


class Supply:
    """Supplies the requests of one load process. They are built before the measurement, as far as memory allows, so
    that building them is not measured.

    `build` returns the batch with a given sequence number. For updates, the numbers repeat after `period` batches and
    the batches are reused. A batch of new flows is returned once and then dropped. A batch that was not prepared is
    built on demand and counted in `unprepared_batches`."""

    def __init__(self, make: Callable[[int], Made], period: int | None = None) -> None:
        self._make, self._period = make, period
        self._made: dict[int, Made] = {}
        self._bytes = 0
        self.made_late = 0

    def prepare(self, numbers: Iterable[int]) -> None:
        """Builds the given batches in advance. Stops at the first one that already exists or at the memory limit."""
        for number in numbers:
            place = number if self._period is None else number % self._period
            if place in self._made or len(self._made) >= BENCH_PREPARED_BATCHES_MAX:
                return
            made = self._make(number)
            self._bytes += len(made)
            if self._bytes > BENCH_PREPARED_BYTES_MAX:
                return
            self._made[place] = made

    def take(self, number: int, stamp: int) -> bytes:
        made = self._made.pop(number, None) if self._period is None else self._made.get(number % self._period)
        if made is None:
            self.made_late += 1
            made = self._make(number)
        return made.stamped(stamp)


@cache
def _traffic(kind: FlowKind) -> Traffic:
    return Traffic(KEY_V6_BYTES if kind is FlowKind.IPV6 else KEY_V4_BYTES, is_named=kind is FlowKind.VARIABLE)


def stamp_of(batch: bytes, zone: int = BENCH_ZONE) -> tuple[int, int] | None:
    """Returns the stamp of the first record and the record count of a batch of any kind, or None if the batch is not in
    the benchmark zone."""
    at = HEADER_BYTES
    key_bytes = _KEY_BYTES.get(batch[5], 0)
    if not key_bytes:
        key_bytes = batch[at]
        at += FRAME_BYTES
    if int.from_bytes(batch[at : at + 2], "big") != zone:
        return None
    at += key_bytes + _MARK_AT
    return int.from_bytes(batch[at : at + _MARK_BYTES], "big"), int.from_bytes(batch[8:HEADER_BYTES], "big")


def moment(at_s: float) -> int:
    """Converts a `time.monotonic` value to a stamp in units of 10 µs. Stamps wrap around after about 12 hours."""
    return int(at_s * _MOMENTS_PER_S) & _MOMENTS_MASK


def passed_s(stamp: int, now_s: float) -> float:
    """Returns the seconds from `stamp` until `now_s`."""
    return ((moment(now_s) - stamp) & _MOMENTS_MASK) / _MOMENTS_PER_S
