"""Buffer of a flow writer's unsent records, which keeps the latest record of each flow. Also defines commit waiters,
batch reports and counters.

Each flow has at most one record in flight. A later record stays in the buffer, replacing any that is already there,
until the outcome of the earlier one is certain. An older update therefore never overtakes a newer one for the same
flow, even across retries and leader changes, and the cluster does not need to compare versions.

Records are processed in bulk by built-ins that are implemented in C (`dict.update`, `filter`, `join`). Not thread-safe:
guarded by the writer's lock."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from concurrent.futures import Future, InvalidStateError
from dataclasses import asdict, dataclass
from itertools import chain, filterfalse, islice
from typing import Final, NamedTuple

from rocinante.client.flow_messages import invalid, look_at_time, records_of
from rocinante.client.types import PutFlowsResult
from rocinante.errors import RocinanteError
from rocinante.flows import (
    PAIRS,
    BatchKind,
    FlowColumns,
    FlowError,
    FlowRecord,
    check_records,
    encode_batch,
    encode_columns,
    iter_pairs,
    payload,
    unpacked,
    validate_batch,
)
from rocinante.flows.batch import HEADER_BYTES, encode_record, joined, variable_batch
from rocinante.flows.key import KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.limits import (
    FLOW_APPLICATION_DATA_BYTES_MAX,
    FLOW_BACKEND_NAME_BYTES_MAX,
    FLOW_BATCH_BYTES_MAX,
    FLOW_BATCH_RECORDS_MAX,
)

_VARIABLE_BYTES_MAX: Final = 3 + 40 + 110 + 3 + FLOW_BACKEND_NAME_BYTES_MAX + FLOW_APPLICATION_DATA_BYTES_MAX
_WIDTH: Final = {kind: PAIRS[kind].size for kind in (BatchKind.V4, BatchKind.V6)}
RECORD_BYTES_MAX: Final = PAIRS[BatchKind.V6].size
"""Size of the largest fixed-width record."""
_KEY_BYTES: Final = {BatchKind.V4: KEY_V4_BYTES, BatchKind.V6: KEY_V6_BYTES}
_OVERHEAD: Final = 3
"""Bytes that a variable-length record uses for its two length fields."""
Given = FlowRecord | Iterable[FlowRecord] | FlowColumns | bytes
"""Input accepted by a flow writer: one record, an iterable of records, columns, or an encoded batch."""


class Pairs(NamedTuple):
    """Validated, packed flow records of one batch kind, deduplicated to the last record of each flow."""

    kind: BatchKind
    records: dict[bytes, bytes]
    """Maps each packed key to its packed value."""
    given: int
    """Number of input records, including those superseded by a later record of the same flow."""
    batch: bytes
    """The input records as an encoded batch."""

    @property
    def size_bytes(self) -> int:
        """Encoded size of the deduplicated records."""
        width = _WIDTH.get(self.kind)
        if width is not None:
            return width * len(self.records)
        return sum(_OVERHEAD + len(key) + len(value) for key, value in self.records.items())


def pairs_of(flows: Given) -> list[Pairs]:
    """Validates and packs flow records, grouped by batch kind. Raises InvalidArgument naming the record and field.

    Every record is checked here so that an invalid one never fails a batch that contains other callers' records."""
    try:
        if isinstance(flows, bytes):
            return [_read(flows)]
        if isinstance(flows, FlowColumns):
            return [_read(batch, checked=True) for batch in encode_columns(flows)]
        return _of_objects(list(records_of(flows)))
    except FlowError as error:
        raise invalid(error) from None


def pair_of(record: FlowRecord) -> tuple[BatchKind, bytes, bytes]:
    """Validates and packs one record, and returns its batch kind, key and value. The key is empty for a variable-length
    record. Raises InvalidArgument."""
    try:
        kind, packed_record = encode_record(record)
    except FlowError as error:
        raise invalid(error) from None
    look_at_time(record)
    key_bytes = _KEY_BYTES.get(kind, 0)
    return kind, packed_record[:key_bytes], packed_record[key_bytes:]


def _of_objects(records: list[FlowRecord]) -> list[Pairs]:
    batches = encode_batch(records)
    for number, record in enumerate(records):  # enforce limits that are stricter than the encoding's
        look_at_time(record)
        if len(record.application_data) > FLOW_APPLICATION_DATA_BYTES_MAX:
            problem = f"has {len(record.application_data)} bytes, the maximum is {FLOW_APPLICATION_DATA_BYTES_MAX}"
            raise FlowError("application_data", problem, number)
    replaced = 0
    if len({batch[5] for batch in batches}) > 1:
        # Order is not preserved between batches of different kinds, so keep only the last record of each flow.
        last = {record.key: record for record in records}
        replaced = len(records) - len(last)
        if replaced:
            batches = encode_batch(last.values())
    parts = [_read(batch, checked=True) for batch in batches]
    return [parts[0]._replace(given=parts[0].given + replaced), *parts[1:]] if parts else []


def _read(given: bytes, *, checked: bool = False) -> Pairs:
    batch = bytes(unpacked(given, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX))
    info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
    if not checked:
        check_records(
            batch,
            info,
            backend_name_bytes_max=FLOW_BACKEND_NAME_BYTES_MAX,
            application_data_bytes_max=FLOW_APPLICATION_DATA_BYTES_MAX,
        )
    if info.kind in PAIRS:
        return Pairs(info.kind, dict(PAIRS[info.kind].iter_unpack(payload(batch))), info.count, batch)
    return Pairs(info.kind, dict(iter_pairs(batch, info)), info.count, batch)


class Taken(NamedTuple):
    """An encoded batch removed from the buffer for sending, with the keys of its flows."""

    batch: bytes
    keys: list[bytes]


class Pending:
    """Buffers the latest unsent record of each flow, and tracks the flows that have a record in flight."""

    def __init__(self) -> None:
        self._waiting: dict[BatchKind, dict[bytes, bytes]] = {kind: {} for kind in BatchKind}
        self._encoded: dict[BatchKind, bytes] = {}
        """Cached encoded batch for each kind, present only while it matches the buffered records exactly."""
        self._variable_bytes = 0
        self._next_kind = 0
        self._busy: set[bytes] = set()
        self.busy_bytes = 0
        """Total size of the batches in flight."""

    def __len__(self) -> int:
        """Returns the number of buffered records."""
        return sum(map(len, self._waiting.values()))

    @property
    def busy(self) -> int:
        """Number of flows that have a record in flight."""
        return len(self._busy)

    @property
    def size_bytes(self) -> int:
        """Encoded size of the buffered records."""
        fixed = sum(len(self._waiting[kind]) * width for kind, width in _WIDTH.items())
        return fixed + self._variable_bytes

    def add(self, pairs: Pairs) -> int:
        """Adds records to the buffer, replacing buffered records of the same flows, and takes ownership of `group`.
        Returns the number of coalesced records, including duplicates within the input."""
        before = len(self)
        for kind, waiting in self._waiting.items():
            if kind is not pairs.kind and waiting:
                for key in waiting.keys() & pairs.records.keys():  # it gained or lost a backend name
                    self._drop(kind, key)
        if pairs.kind is BatchKind.VARIABLE:
            for key in self._waiting[pairs.kind].keys() & pairs.records.keys():
                self._drop(pairs.kind, key)
            self._variable_bytes += pairs.size_bytes
        if self._waiting[pairs.kind]:
            self._waiting[pairs.kind].update(pairs.records)
            self._encoded.pop(pairs.kind, None)
        else:
            self._waiting[pairs.kind] = pairs.records
            if pairs.given == len(pairs.records):
                self._encoded[pairs.kind] = pairs.batch
        return before + pairs.given - len(self)

    def add_one(self, kind: BatchKind, key: bytes, value: bytes) -> int:
        """Adds one fixed-width record to the buffer. This is a fast path for `add`."""
        replaced = 0
        for other, waiting in self._waiting.items():
            if key in waiting:
                replaced = 1
                if other is not kind:
                    self._drop(other, key)
        self._waiting[kind][key] = value
        if self._encoded:
            self._encoded.pop(kind, None)
        return replaced

    def _drop(self, kind: BatchKind, key: bytes) -> None:
        value = self._waiting[kind].pop(key)
        self._encoded.pop(kind, None)
        if kind is BatchKind.VARIABLE:
            self._variable_bytes -= _OVERHEAD + len(key) + len(value)

    @property
    def is_empty(self) -> bool:
        return not any(self._waiting.values())

    def keys(self) -> set[bytes]:
        return set(chain.from_iterable(self._waiting.values()))

    def most_of_a_kind(self) -> int:
        """Returns the record count of the largest batch that could be built, which holds records of a single kind."""
        return max(map(len, self._waiting.values()))

    def take(self, records_max: int, bytes_max: int) -> Taken | None:
        """Removes the oldest records of one kind as the next batch, and marks their flows as in flight. Returns None if
        no record can be sent."""
        kinds = list(BatchKind)
        for step in range(len(kinds)):
            kind = kinds[(self._next_kind + step) % len(kinds)]
            if not self._waiting[kind]:
                continue
            width = _WIDTH.get(kind, _VARIABLE_BYTES_MAX)
            taken = self._take(kind, max(1, min(records_max, (bytes_max - HEADER_BYTES) // width)))
            if taken is not None:
                self._next_kind = (self._next_kind + step + 1) % len(kinds)
                return taken
        return None

    def _take(self, kind: BatchKind, most: int) -> Taken | None:
        waiting = self._waiting[kind]
        if len(waiting) <= most and self._busy.isdisjoint(waiting):
            keys, values = list(waiting), list(waiting.values())
            batch = self._encoded.pop(kind, b"")
            self._waiting[kind] = {}
        else:
            keys = list(islice(filterfalse(self._busy.__contains__, waiting), most))
            if not keys:
                return None
            values = list(map(waiting.pop, keys))
            batch = b""
            self._encoded.pop(kind, None)
        self._busy.update(keys)
        if kind is BatchKind.VARIABLE:
            batch = batch or variable_batch(list(zip(keys, values, strict=True)))
            self._variable_bytes -= len(batch) - HEADER_BYTES
        elif not batch:
            batch = joined(kind, len(keys), chain.from_iterable(zip(keys, values, strict=True)))
        self.busy_bytes += len(batch)
        return Taken(batch, keys)

    def release(self, keys: Collection[bytes], size_bytes: int) -> None:
        """Unblocks later records of these flows, because the outcome of their in-flight records is now certain."""
        self._busy.difference_update(keys)
        self.busy_bytes -= size_bytes

    def drain(self, records_max: int, bytes_max: int) -> list[Taken]:
        """Removes all buffered records and returns them as batches. Used when the writer stops."""
        self._busy.clear()
        batches = list(iter(lambda: self.take(records_max, bytes_max), None))
        self._busy.clear()
        self.busy_bytes = 0
        return batches


@dataclass(frozen=True, slots=True)
class BatchReport:
    """The outcome of one batch, as passed to `on_batch`. If `error` is None, the batch was committed at log index
    `index`."""

    index: int
    records: int
    size_bytes: int
    latency_s: float
    """Time from the first attempt to the response."""
    waited_s: float
    """Time that the batch's oldest record spent in the buffer before it was sent."""
    tries: int
    error: RocinanteError | None = None
    batch: bytes = b""
    """The encoded records of a failed batch, which can be passed to `put` again."""


@dataclass(slots=True)
class WriterCounters:
    """Cumulative counters of a flow writer. `records` counts all accepted records: those sent or buffered, plus
    `coalesced`."""

    records: int = 0
    coalesced: int = 0
    """Number of records replaced by a later record of the same flow before they were sent."""
    batches: int = 0
    """Number of acknowledged batches."""
    acknowledged: int = 0
    """Number of records in acknowledged batches."""
    failed_batches: int = 0
    failed_records: int = 0
    retries: int = 0
    slowed: int = 0
    """Number of attempts rejected because the cluster was overloaded."""
    blocked_s: float = 0.0
    """Total time that all threads spent blocked in `put`, waiting for buffer space."""
    refused: int = 0
    """Number of `put` calls rejected because no buffer space became available in time."""

    def count_batch(self, records: int, tries: int, slowed: int, *, failed: bool) -> None:
        """Updates the counters for a batch that succeeded or failed."""
        self.retries += max(0, tries - 1)
        self.slowed += slowed
        if failed:
            self.failed_batches += 1
            self.failed_records += records
        else:
            self.batches += 1
            self.acknowledged += records

    def metrics(self) -> dict[str, float]:
        """Returns the counters keyed by Prometheus metric name, without a namespace prefix."""
        return {f"flow_writer_{name}_total": float(value) for name, value in asdict(self).items()}


class Waiter:
    """Tracks a caller that waits for a set of flows to be committed. `unbatched_keys` holds the flows that are not in a
    batch yet. Guarded by the writer's lock."""

    __slots__ = ("error", "expires_s", "flows", "future", "index", "records", "under_way")

    def __init__(self, flows: set[bytes]) -> None:
        self.flows = flows
        self.records = len(flows)
        self.under_way = 0
        self.index = 0
        self.expires_s = math.inf
        """Monotonic time after which an outage fails the future. Set only by `submit`, because other callers have their
        own timeout."""
        self.error: RocinanteError | None = None
        self.future: Future[PutFlowsResult] = Future()

    def sealed(self, keys: set[bytes]) -> bool:
        """Attaches the waiter to a new batch if that contains any of its flows, and returns whether it does."""
        if self.flows.isdisjoint(keys):  # iterates over the smaller set
            return False
        self.flows = self.flows - keys
        self.under_way += 1
        return True

    def batch_done(self, index: int, error: RocinanteError | None) -> None:
        self.under_way -= 1
        self.index = max(self.index, index)
        self.error = self.error or error

    @property
    def done(self) -> bool:
        return not self.flows and not self.under_way

    def settle(self) -> None:
        """Resolves the waiter's future. Call this without the lock, because it may run callbacks."""
        try:
            if self.error is not None:
                self.future.set_exception(self.error)
            else:
                self.future.set_result(PutFlowsResult(self.records, self.index))
        except InvalidStateError:
            return  # the caller canceled the future
