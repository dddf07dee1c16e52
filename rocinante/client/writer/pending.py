"""Buffer of a flow writer's unsent records, which keeps the latest record of each flow. Also defines commit waiters,
batch reports and counters.

Each flow has at most one record in flight. A later record stays in the buffer, replacing any that is already there,
until the outcome of the earlier one is certain. An older update therefore never overtakes a newer one for the same
flow, even across retries and leader changes, and the cluster does not need to compare versions.

Records are processed in bulk by built-ins that are implemented in C (`dict.update`, `filter`, `join`). Not thread-safe:
guarded by the writer's lock."""

import math
from collections.abc import Collection, Iterable
from concurrent.futures import Future, InvalidStateError
from dataclasses import asdict, dataclass
from itertools import chain, filterfalse, islice
from typing import Final, NamedTuple

from rocinante.client.flow_messages import as_records, check_time_unit, to_invalid_argument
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
from rocinante.flows.batch import build_batch, build_variable_length_batch, encode_record
from rocinante.flows.layout import HEADER_BYTES, KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.limits import (
    FLOW_APPLICATION_DATA_BYTES_MAX,
    FLOW_BACKEND_NAME_BYTES_MAX,
    FLOW_BATCH_BYTES_MAX,
    FLOW_BATCH_RECORDS_MAX,
)

_VARIABLE_BYTES_MAX: Final = 3 + 40 + 110 + 3 + FLOW_BACKEND_NAME_BYTES_MAX + FLOW_APPLICATION_DATA_BYTES_MAX
_RECORD_BYTES: Final = {kind: PAIRS[kind].size for kind in (BatchKind.V4, BatchKind.V6)}
RECORD_BYTES_MAX: Final = PAIRS[BatchKind.V6].size
"""Size of the largest fixed-width record."""
_KEY_BYTES: Final = {BatchKind.V4: KEY_V4_BYTES, BatchKind.V6: KEY_V6_BYTES}
_KINDS: Final = tuple(BatchKind)
_LENGTH_FIELDS_BYTES: Final = 3
"""Bytes that a variable-length record uses for its two length fields."""
FlowInput = FlowRecord | Iterable[FlowRecord] | FlowColumns | bytes
"""Input accepted by a flow writer: one record, an iterable of records, columns, or an encoded batch."""


class EncodedFlowRecords(NamedTuple):
    """Validated, binary-encoded flow records of one record format, deduplicated to the last record of each flow."""

    kind: BatchKind
    records: dict[bytes, bytes]
    """Maps each packed key to its packed value."""
    input_count: int
    """Number of input records, including those superseded by a later record of the same flow."""
    batch: bytes
    """The input records as an encoded batch."""

    @property
    def size_bytes(self) -> int:
        """Encoded size of the deduplicated records."""
        width = _RECORD_BYTES.get(self.kind)
        if width is not None:
            return width * len(self.records)
        return sum(_LENGTH_FIELDS_BYTES + len(key) + len(value) for key, value in self.records.items())


def encode_records_by_format(flows: FlowInput) -> list[EncodedFlowRecords]:
    """Validates and encodes flow records, grouped by record format (`BatchKind`). Raises InvalidArgument naming the
    record and field.

    Every record is checked here so that an invalid one never fails a batch that contains other callers' records."""
    try:
        if isinstance(flows, bytes):
            return [_parse_batch(flows)]
        if isinstance(flows, FlowColumns):
            return [_parse_batch(batch, is_validated=True) for batch in encode_columns(flows)]
        return _encode_record_objects(list(as_records(flows)))
    except FlowError as error:
        raise to_invalid_argument(error) from None


def encode_single_record(record: FlowRecord) -> tuple[BatchKind, bytes, bytes]:
    """Validates and encodes one flow record, and returns its record format (`BatchKind`), key and value. The key is
    empty for a variable-length record. Raises InvalidArgument."""
    try:
        kind, packed_record = encode_record(record)
    except FlowError as error:
        raise to_invalid_argument(error) from None
    check_time_unit(record)
    key_bytes = _KEY_BYTES.get(kind, 0)
    return kind, packed_record[:key_bytes], packed_record[key_bytes:]


def _encode_record_objects(records: list[FlowRecord]) -> list[EncodedFlowRecords]:
    batches = encode_batch(records)
    for position, record in enumerate(records):  # enforce limits that are stricter than the encoding's
        check_time_unit(record)
        if len(record.application_data) > FLOW_APPLICATION_DATA_BYTES_MAX:
            problem = f"has {len(record.application_data)} bytes, the maximum is {FLOW_APPLICATION_DATA_BYTES_MAX}"
            raise FlowError("application_data", problem, position)
    replaced = 0
    if len({batch[5] for batch in batches}) > 1:
        # Order is not preserved between batches of different kinds, so keep only the last record of each flow.
        last_records = {record.key: record for record in records}
        replaced = len(records) - len(last_records)
        if replaced:
            batches = encode_batch(last_records.values())
    groups = [_parse_batch(batch, is_validated=True) for batch in batches]
    return [groups[0]._replace(input_count=groups[0].input_count + replaced), *groups[1:]] if groups else []


def _parse_batch(encoded: bytes, *, is_validated: bool = False) -> EncodedFlowRecords:
    batch = bytes(unpacked(encoded, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX))
    info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
    if not is_validated:
        check_records(
            batch,
            info,
            backend_name_bytes_max=FLOW_BACKEND_NAME_BYTES_MAX,
            application_data_bytes_max=FLOW_APPLICATION_DATA_BYTES_MAX,
        )
    if info.kind in PAIRS:
        return EncodedFlowRecords(info.kind, dict(PAIRS[info.kind].iter_unpack(payload(batch))), info.count, batch)
    return EncodedFlowRecords(info.kind, dict(iter_pairs(batch, info)), info.count, batch)


class OutgoingBatch(NamedTuple):
    """An encoded batch removed from the buffer for sending, with the keys of its flows."""

    batch: bytes
    keys: list[bytes]


class UnsentFlowBuffer:
    """Buffers the latest unsent record of each flow, and tracks the flows that have a record in flight."""

    def __init__(self) -> None:
        self._records_by_kind: dict[BatchKind, dict[bytes, bytes]] = {kind: {} for kind in BatchKind}
        self._encoded_batches: dict[BatchKind, bytes] = {}
        """Cached encoded batch for each kind, present only while it matches the buffered records exactly."""
        self._variable_bytes = 0
        self._next_kind = 0
        self._in_flight_keys: set[bytes] = set()
        self.in_flight_bytes = 0
        """Total size of the batches in flight."""

    def __len__(self) -> int:
        """Returns the number of buffered records."""
        return sum(map(len, self._records_by_kind.values()))

    @property
    def in_flight_count(self) -> int:
        """Number of flows that have a record in flight."""
        return len(self._in_flight_keys)

    @property
    def size_bytes(self) -> int:
        """Encoded size of the buffered records."""
        fixed_width_bytes = sum(len(self._records_by_kind[kind]) * width for kind, width in _RECORD_BYTES.items())
        return fixed_width_bytes + self._variable_bytes

    def add(self, group: EncodedFlowRecords) -> int:
        """Adds records to the buffer, replacing buffered records of the same flows, and takes ownership of `group`.
        Returns the number of coalesced records, including duplicates within the input."""
        count_before = len(self)
        for kind, buffered in self._records_by_kind.items():
            if kind is not group.kind and buffered:
                for key in buffered.keys() & group.records.keys():  # it gained or lost a backend name
                    self._remove_record(kind, key)
        if group.kind is BatchKind.VARIABLE:
            for key in self._records_by_kind[group.kind].keys() & group.records.keys():
                self._remove_record(group.kind, key)
            self._variable_bytes += group.size_bytes
        if self._records_by_kind[group.kind]:
            self._records_by_kind[group.kind].update(group.records)
            self._encoded_batches.pop(group.kind, None)
        else:
            self._records_by_kind[group.kind] = group.records
            if group.input_count == len(group.records):
                self._encoded_batches[group.kind] = group.batch
        return count_before + group.input_count - len(self)

    def add_one(self, kind: BatchKind, key: bytes, value: bytes) -> int:
        """Adds one fixed-width record to the buffer. This is a fast path for `add`."""
        replaced = 0
        for other_kind, buffered in self._records_by_kind.items():
            if key in buffered:
                replaced = 1
                if other_kind is not kind:
                    self._remove_record(other_kind, key)
        self._records_by_kind[kind][key] = value
        if self._encoded_batches:
            self._encoded_batches.pop(kind, None)
        return replaced

    def _remove_record(self, kind: BatchKind, key: bytes) -> None:
        value = self._records_by_kind[kind].pop(key)
        self._encoded_batches.pop(kind, None)
        if kind is BatchKind.VARIABLE:
            self._variable_bytes -= _LENGTH_FIELDS_BYTES + len(key) + len(value)

    @property
    def is_empty(self) -> bool:
        return not any(self._records_by_kind.values())

    def keys(self) -> set[bytes]:
        return set(chain.from_iterable(self._records_by_kind.values()))

    def get_largest_batch_size(self) -> int:
        """Returns the record count of the largest batch that could be built. A batch holds records of a single
        format."""
        return max(map(len, self._records_by_kind.values()))

    def take_batch(self, records_max: int, bytes_max: int) -> OutgoingBatch | None:
        """Removes the oldest records of one record format as the next batch, and marks their flows as in flight.
        Returns None if no record can be sent."""
        for step in range(len(_KINDS)):
            kind = _KINDS[(self._next_kind + step) % len(_KINDS)]
            if not self._records_by_kind[kind]:
                continue
            width = _RECORD_BYTES.get(kind, _VARIABLE_BYTES_MAX)
            outgoing = self._take_batch_of_kind(kind, max(1, min(records_max, (bytes_max - HEADER_BYTES) // width)))
            if outgoing is not None:
                self._next_kind = (self._next_kind + step + 1) % len(_KINDS)
                return outgoing
        return None

    def _take_batch_of_kind(self, kind: BatchKind, records_max: int) -> OutgoingBatch | None:
        buffered = self._records_by_kind[kind]
        if len(buffered) <= records_max and self._in_flight_keys.isdisjoint(buffered):
            keys, values = list(buffered), list(buffered.values())
            batch = self._encoded_batches.pop(kind, b"")
            self._records_by_kind[kind] = {}
        else:
            keys = list(islice(filterfalse(self._in_flight_keys.__contains__, buffered), records_max))
            if not keys:
                return None
            values = list(map(buffered.pop, keys))
            batch = b""
            self._encoded_batches.pop(kind, None)
        self._in_flight_keys.update(keys)
        if kind is BatchKind.VARIABLE:
            batch = batch or build_variable_length_batch(list(zip(keys, values, strict=True)))
            self._variable_bytes -= len(batch) - HEADER_BYTES
        elif not batch:
            batch = build_batch(kind, len(keys), chain.from_iterable(zip(keys, values, strict=True)))
        self.in_flight_bytes += len(batch)
        return OutgoingBatch(batch, keys)

    def unblock_flows(self, keys: Collection[bytes], size_bytes: int) -> None:
        """Unblocks later records of these flows, because the outcome of their in-flight records is now certain."""
        self._in_flight_keys.difference_update(keys)
        self.in_flight_bytes -= size_bytes

    def drain(self, records_max: int, bytes_max: int) -> list[OutgoingBatch]:
        """Removes all buffered records and returns them as batches. Used when the writer stops."""
        self._in_flight_keys.clear()
        batches = list(iter(lambda: self.take_batch(records_max, bytes_max), None))
        self._in_flight_keys.clear()
        self.in_flight_bytes = 0
        return batches


@dataclass(frozen=True, slots=True)
class BatchReport:
    """The outcome of one batch sent by a flow writer, as passed to `on_batch`. If `error` is None, the batch was
    committed at log index `index`."""

    index: int
    records: int
    size_bytes: int
    """Size of the encoded batch."""
    latency_s: float
    """Time from the first attempt to the response."""
    waited_s: float
    """Time that the batch's oldest record spent in the buffer before it was sent."""
    tries: int
    """Number of attempts to send the batch."""
    error: RocinanteError | None = None
    batch: bytes = b""
    """The encoded records of a failed batch, which can be passed to `put` again."""


@dataclass(slots=True)
class WriterCounters:
    """Cumulative counters of a flow writer. `records` counts all accepted records: those sent or buffered, plus those
    replaced by a newer record of the same flow (`coalesced`)."""

    records: int = 0
    """Number of accepted records."""
    coalesced: int = 0
    """Number of records replaced by a later record of the same flow before they were sent."""
    batches: int = 0
    """Number of acknowledged batches."""
    acknowledged: int = 0
    """Number of records in acknowledged batches."""
    failed_batches: int = 0
    """Number of batches that failed."""
    failed_records: int = 0
    """Number of records in failed batches."""
    retries: int = 0
    """Number of attempts to send a batch, excluding the first attempt of each."""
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


class CommitWaiter:
    """Tracks a caller that waits for a set of flows to be committed. `unbatched_keys` holds the flows that are not in a
    batch yet. Guarded by the writer's lock."""

    __slots__ = ("batches_in_flight", "error", "expires_s", "future", "index", "records", "unbatched_keys")

    def __init__(self, unbatched_keys: set[bytes]) -> None:
        self.unbatched_keys = unbatched_keys
        self.records = len(unbatched_keys)
        self.batches_in_flight = 0
        self.index = 0
        self.expires_s = math.inf
        """Monotonic time after which an outage fails the future. Set only by `submit`, because other callers have their
        own timeout."""
        self.error: RocinanteError | None = None
        self.future: Future[PutFlowsResult] = Future()

    def attach_to_batch(self, keys: set[bytes]) -> bool:
        """Attaches the waiter to a new batch if that contains any of its flows, and returns whether it does."""
        if self.unbatched_keys.isdisjoint(keys):  # iterates over the smaller set
            return False
        self.unbatched_keys = self.unbatched_keys - keys
        self.batches_in_flight += 1
        return True

    def on_batch_done(self, index: int, error: RocinanteError | None) -> None:
        self.batches_in_flight -= 1
        self.index = max(self.index, index)
        self.error = self.error or error

    @property
    def is_done(self) -> bool:
        return not self.unbatched_keys and not self.batches_in_flight

    def resolve_future(self) -> None:
        """Resolves the waiter's future. Call this without the lock, because it may run callbacks."""
        try:
            if self.error is not None:
                self.future.set_exception(self.error)
            else:
                self.future.set_result(PutFlowsResult(self.records, self.index))
        except InvalidStateError:
            return  # the caller canceled the future
