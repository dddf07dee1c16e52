"""The records that a writer has not sent yet: the latest one of each flow, and the flows that have to wait. Also the
callers that wait for them, the reports of batches, and the counters.

A flow has at most one record in flight. A later one stays here until the outcome of the earlier one is certain, and
replaces one that waits here already. So no older update overtakes a newer one of the same flow, even if batches are
repeated or the leader changes, and the cluster has to compare nothing.

Records are processed many at a time by functions in C (`dict.update`, `filter`, `join`). Contract: not thread-safe; the
writer's lock guards it.
"""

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
"""The largest record of a fixed kind."""
_KEY_BYTES: Final = {BatchKind.V4: KEY_V4_BYTES, BatchKind.V6: KEY_V6_BYTES}
_OVERHEAD: Final = 3
"""Bytes of a record of the variable kind for its two lengths."""
Given = FlowRecord | Iterable[FlowRecord] | FlowColumns | bytes
"""The records that a writer takes: one, several, columns, or an encoded batch."""


class Pairs(NamedTuple):
    """Checked records of one kind, only the last one of each flow."""

    kind: BatchKind
    records: dict[bytes, bytes]
    """Packed key → packed value."""
    given: int
    """The number of given records, including replaced ones."""
    batch: bytes
    """All of them, encoded."""

    @property
    def size_bytes(self) -> int:
        """Their size when they are sent."""
        width = _WIDTH.get(self.kind)
        if width is not None:
            return width * len(self.records)
        return sum(_OVERHEAD + len(key) + len(value) for key, value in self.records.items())


def pairs_of(flows: Given) -> list[Pairs]:
    """Checks all records one by one, so that a wrong one never fails a batch with other callers' records. Raises
    InvalidArgument that names record and field."""
    try:
        if isinstance(flows, bytes):
            return [_read(flows)]
        if isinstance(flows, FlowColumns):
            return [_read(batch, checked=True) for batch in encode_columns(flows)]
        return _of_objects(list(records_of(flows)))
    except FlowError as error:
        raise invalid(error) from None


def pair_of(record: FlowRecord) -> tuple[BatchKind, bytes, bytes]:
    """The kind, the packed key and the packed value of a record; no key if it is of the variable kind. Raises
    InvalidArgument."""
    try:
        kind, packed_record = encode_record(record)
    except FlowError as error:
        raise invalid(error) from None
    look_at_time(record)
    key_bytes = _KEY_BYTES.get(kind, 0)
    return kind, packed_record[:key_bytes], packed_record[key_bytes:]


def _of_objects(records: list[FlowRecord]) -> list[Pairs]:
    batches = encode_batch(records)
    for number, record in enumerate(records):  # the format would allow more
        look_at_time(record)
        if len(record.application_data) > FLOW_APPLICATION_DATA_BYTES_MAX:
            problem = f"{len(record.application_data)} bytes; at most {FLOW_APPLICATION_DATA_BYTES_MAX}"
            raise FlowError("application_data", problem, number)
    replaced = 0
    if len({batch[5] for batch in batches}) > 1:
        # Batches do not keep the order between kinds, so only the last record of a flow is kept.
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
    """The content of one batch."""

    batch: bytes
    keys: list[bytes]


class Pending:
    """See the module. `keys_busy` are the flows with a record in flight."""

    def __init__(self) -> None:
        self._waiting: dict[BatchKind, dict[bytes, bytes]] = {kind: {} for kind in BatchKind}
        self._encoded: dict[BatchKind, bytes] = {}
        """For a kind: an encoded batch with exactly the waiting records, if there is one."""
        self._variable_bytes = 0
        self._next_kind = 0
        self._busy: set[bytes] = set()
        self.busy_bytes = 0
        """Bytes of the batches in flight."""

    def __len__(self) -> int:
        """Waiting records."""
        return sum(map(len, self._waiting.values()))

    @property
    def busy(self) -> int:
        """Flows with a record in flight."""
        return len(self._busy)

    @property
    def size_bytes(self) -> int:
        """The size of the waiting records when they are sent."""
        fixed = sum(len(self._waiting[kind]) * width for kind, width in _WIDTH.items())
        return fixed + self._variable_bytes

    def add(self, pairs: Pairs) -> int:
        """Adds records, which replace earlier ones of the same flows. Returns how many were replaced, here and by the
        caller. This object owns `pairs` from now on."""
        before = len(self)
        for kind, waiting in self._waiting.items():
            if kind is not pairs.kind and waiting:
                for key in waiting.keys() & pairs.records.keys():  # a flow got or lost its backend's name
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
        """As `add`, for one record of a fixed kind, in a fraction of the time."""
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
        """Records that the largest possible batch would have."""
        return max(map(len, self._waiting.values()))

    def take(self, records_max: int, bytes_max: int) -> Taken | None:
        """The next batch: the records of one kind that have waited longest. Their flows are busy then. None: none can
        be sent."""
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
        """The outcome of these records is certain, so later ones of the same flows may be sent."""
        self._busy.difference_update(keys)
        self.busy_bytes -= size_bytes

    def drain(self, records_max: int, bytes_max: int) -> list[Taken]:
        """Removes all waiting records and returns them as batches. For a writer that has ended."""
        self._busy.clear()
        batches = list(iter(lambda: self.take(records_max, bytes_max), None))
        self._busy.clear()
        self.busy_bytes = 0
        return batches


@dataclass(frozen=True, slots=True)
class BatchReport:
    """The end of one batch. With `error` None it is committed at `index`."""

    index: int
    records: int
    size_bytes: int
    latency_s: float
    """The time from the first attempt to the answer."""
    waited_s: float
    """How long the oldest record waited to be sent."""
    tries: int
    error: RocinanteError | None = None
    batch: bytes = b""
    """After an error: the encoded records, which may be put again."""


@dataclass(slots=True)
class WriterCounters:
    """Counters since the writer began. Accepted records: `records` = sent or waiting + `coalesced`."""

    records: int = 0
    coalesced: int = 0
    """Records that a later one of the same flow replaced before they were sent."""
    batches: int = 0
    """Acknowledged batches."""
    acknowledged: int = 0
    """Records in acknowledged batches."""
    failed_batches: int = 0
    failed_records: int = 0
    retries: int = 0
    slowed: int = 0
    """Attempts that a busy cluster refused."""
    blocked_s: float = 0.0
    """Time that all threads together waited for room in `put`."""
    refused: int = 0
    """Puts that found no room in time."""

    def count_batch(self, records: int, tries: int, slowed: int, *, failed: bool) -> None:
        """Counts a batch that has ended."""
        self.retries += max(0, tries - 1)
        self.slowed += slowed
        if failed:
            self.failed_batches += 1
            self.failed_records += records
        else:
            self.batches += 1
            self.acknowledged += records

    def metrics(self) -> dict[str, float]:
        """The counters by Prometheus name, without a prefix."""
        return {f"flow_writer_{name}_total": float(value) for name, value in asdict(self).items()}


class Waiter:
    """A caller that waits until certain flows are committed. `flows` are those that are in no batch yet. The writer's
    lock guards it."""

    __slots__ = ("error", "expires_s", "flows", "future", "index", "records", "under_way")

    def __init__(self, flows: set[bytes]) -> None:
        self.flows = flows
        self.records = len(flows)
        self.under_way = 0
        self.index = 0
        self.expires_s = math.inf
        """For `submit`: the monotonic time after which an outage fails the future. Other callers have a timeout."""
        self.error: RocinanteError | None = None
        self.future: Future[PutFlowsResult] = Future()

    def sealed(self, keys: set[bytes]) -> bool:
        """Called with the flows of a new batch. Returns whether the caller waits for any of them."""
        if self.flows.isdisjoint(keys):  # uses the smaller of the two sets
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
        """Completes the future. Call it without the lock, because it may run a callback."""
        try:
            if self.error is not None:
                self.future.set_exception(self.error)
            else:
                self.future.set_result(PutFlowsResult(self.records, self.index))
        except InvalidStateError:
            return  # the caller has cancelled it
