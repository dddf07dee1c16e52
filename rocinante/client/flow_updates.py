"""Requests and results of conditional and partial flow writes."""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, overload

import numpy as np
from numpy.typing import NDArray

from rocinante.client.connection import Connection
from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.client.flow_messages import (
    FLOW_UPDATE,
    Flow,
    as_records,
    encode_flow_keys,
    entry_from_pb,
    is_single_flow,
    to_invalid_argument,
)
from rocinante.client.key_types import Ttl, ttl_to_exact_seconds
from rocinante.client.retry import Deadline
from rocinante.client.types import FlowEntry
from rocinante.errors import InvalidArgument
from rocinante.flows import (
    Backend,
    BatchKind,
    FlowColumns,
    FlowError,
    FlowRecord,
    encode_columns,
    iter_pairs,
    unpack_key,
    unpacked,
    validate_batch,
)
from rocinante.flows.batch import PAIRS, build_batch, build_variable_length_batch, encode_record, payload, peek_header
from rocinante.flows.field_mask import parse_fields
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, FLOW_TTL_MS_MAX, FLOW_UPDATE_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2

FlowRecords = Iterable[FlowRecord] | FlowColumns | bytes
_BATCH_RECORDS: Final = FLOW_UPDATE_RECORDS_MAX


@dataclass(frozen=True, slots=True)
class FlowOutcome:
    """The result of a conditional or partial write of one flow."""

    applied: bool
    """Whether the condition was met and the record was written."""
    entry: FlowEntry | None
    """The flow's live entry after the write, or None if there is none."""
    index: int
    """The log index of the write."""

    @property
    def record(self) -> FlowRecord | None:
        """The flow's unexpired record after the write, or None if there is none."""
        return None if self.entry is None else self.entry.record

    @property
    def backend(self) -> Backend | None:
        """The backend in the flow's unexpired record after the write, or None if there is none."""
        return None if self.entry is None else self.entry.backend


class FlowOutcomes:
    """The results of a conditional or partial write of several flows, in request order. Each outcome is decoded on
    access."""

    def __init__(self, responses: Sequence[flow_pb2.UpdateFlowsResponse], order: Sequence[int] | None = None) -> None:
        """Wraps the responses to a write. `order` gives the caller's position of each record in the order sent, or is
        None if the records were not reordered."""
        self._responses, self._order = responses, order
        self.records = sum(response.records for response in responses)
        """The number of records that were written."""
        self.index = max((response.index for response in responses), default=0)
        """The log index of the last batch."""

    @cached_property
    def applied(self) -> NDArray[np.bool_]:
        """A boolean array that shows which records were written."""
        flags = np.frombuffer(b"".join(response.applied for response in self._responses), np.bool_)
        return flags if self._order is None else flags[self._send_positions]

    @cached_property
    def _send_positions(self) -> NDArray[np.intp]:
        """The position at which each record was sent, indexed by its position in the caller's input."""
        return np.arange(len(self)) if self._order is None else np.argsort(self._order)

    @cached_property
    def _batch_offsets(self) -> list[int]:
        """The number of records sent before each batch, followed by the total."""
        return np.cumsum([0, *(len(response.applied) for response in self._responses)]).tolist()  # type: ignore[no-any-return]

    @cached_property
    def _decoders(self) -> list[Callable[[int], FlowEntry | None]]:
        """One function per response that decodes the flow record at a given position."""
        return [_create_record_decoder(response) for response in self._responses]

    def __iter__(self) -> Iterator[FlowOutcome]:
        return (self[position] for position in range(len(self)))

    def __len__(self) -> int:
        return self._batch_offsets[-1]

    @overload
    def __getitem__(self, position: int) -> FlowOutcome: ...

    @overload
    def __getitem__(self, position: slice) -> list[FlowOutcome]: ...

    def __getitem__(self, position: int | slice) -> FlowOutcome | list[FlowOutcome]:
        if isinstance(position, slice):
            return [self[offset] for offset in range(len(self))[position]]
        send_position = int(self._send_positions[position])
        batch_index = bisect_right(self._batch_offsets, send_position) - 1
        response, offset = self._responses[batch_index], send_position - self._batch_offsets[batch_index]
        return FlowOutcome(bool(self.applied[position]), self._decoders[batch_index](offset), response.index)

    def __repr__(self) -> str:
        return f"FlowOutcomes({self.records} of {len(self)} applied, index={self.index})"


def build_update_request(
    *,
    origin: str,
    if_absent: bool = False,
    if_present: bool = False,
    if_unassigned: bool = False,
    if_backend: Backend | str | None = None,
    fields: Iterable[str] | str | None = None,
    ttl: Ttl | None = None,
) -> flow_pb2.UpdateFlowsRequest:
    """Builds an update request that has no records yet. If `fields` is None, it writes whole records. Raises
    InvalidArgument."""
    names = [] if fields is None else [fields] if isinstance(fields, str) else list(fields)
    if fields is not None and not names:
        raise InvalidArgument("fields", "is empty: specify the fields to update")
    try:
        parse_fields(names)
    except FlowError as error:
        raise to_invalid_argument(error) from None
    if if_backend is not None and not (isinstance(if_backend, Backend | str) and str(if_backend).strip()):
        raise InvalidArgument("if_backend", f'is {if_backend!r}, must be a Backend, "10.0.0.5:8443" or a name')
    ttl_ms = 0 if ttl is None else math.ceil(ttl_to_exact_seconds(ttl) * 1000)
    if ttl_ms > FLOW_TTL_MS_MAX:
        raise InvalidArgument("ttl", f"is {ttl!r}, must be at most 100 years")
    return flow_pb2.UpdateFlowsRequest(
        origin=origin,
        if_absent=if_absent,
        if_present=if_present,
        if_unassigned=if_unassigned,
        if_backend="" if if_backend is None else str(if_backend),
        fields=names,
        ttl_ms=ttl_ms,
    )


def send_updates(
    connection: Connection, flows: FlowRecord | FlowRecords, request: flow_pb2.UpdateFlowsRequest, deadline: Deadline
) -> FlowOutcome | FlowOutcomes:
    """Sends the records in as many sequential update requests as needed and returns the outcomes."""
    try:
        batches, order = _encode_update_batches(flows)
    except FlowError as error:
        raise to_invalid_argument(error) from None
    responses: list[flow_pb2.UpdateFlowsResponse] = []
    for batch in batches:
        request.batch = batch
        responses.append(connection.write(FLOW_UPDATE, request, deadline))
    if isinstance(flows, FlowRecord):
        (response,) = responses
        return FlowOutcome(bool(response.records), _create_record_decoder(response)(0), response.index)
    return FlowOutcomes(responses, order)


def build_key_only_records(flows: Flow | Iterable[Flow] | FlowColumns) -> FlowRecord | FlowRecords:
    """Returns empty records that contain only the keys of the given flows."""
    if isinstance(flows, FlowColumns):
        return flows
    records = [FlowRecord(unpack_key(key)) for key in encode_flow_keys(flows)]
    return records[0] if is_single_flow(flows) else records


def _encode_update_batches(flows: FlowRecord | FlowRecords) -> tuple[list[bytes], list[int] | None]:
    """Encodes records into batches. Also returns the position in `flows` of each encoded record, or None if the order
    is unchanged."""
    if isinstance(flows, bytes):
        return list(_split_batch(flows)), None
    if isinstance(flows, FlowColumns):
        batches = encode_columns(flows, records_max=_BATCH_RECORDS)
        if batches and peek_header(batches[0]).kind != peek_header(batches[-1]).kind:
            raise InvalidArgument("flows", "mixes IPv4 and IPv6 columns: write each address family in a separate call")
        return batches, None
    records_by_kind: dict[BatchKind, list[tuple[int, bytes]]] = {}
    for position, record in enumerate(as_records(flows)):
        kind, encoded = encode_record(record, position)
        records_by_kind.setdefault(kind, []).append((position, encoded))
    batches = []
    for kind, records in records_by_kind.items():
        for start in range(0, len(records), _BATCH_RECORDS):
            chunk = [encoded for _, encoded in records[start : start + _BATCH_RECORDS]]
            batches.append(build_batch(kind, len(chunk), chunk))
    return batches, [position for records in records_by_kind.values() for position, _ in records] if len(
        records_by_kind
    ) > 1 else None


def _split_batch(encoded: bytes) -> Iterator[bytes]:
    limits = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": FLOW_BATCH_BYTES_MAX}
    batch = unpacked(encoded, **limits)
    info = validate_batch(batch, **limits)
    if info.count <= _BATCH_RECORDS:
        yield encoded
    elif info.kind in PAIRS:
        record_bytes, records = PAIRS[info.kind].size, payload(batch)
        for start in range(0, len(records), _BATCH_RECORDS * record_bytes):
            chunk = records[start : start + _BATCH_RECORDS * record_bytes]
            yield build_batch(info.kind, len(chunk) // record_bytes, (chunk,))
    else:
        pairs = list(iter_pairs(batch, info))
        yield from (
            build_variable_length_batch(pairs[offset : offset + _BATCH_RECORDS])
            for offset in range(0, len(pairs), _BATCH_RECORDS)
        )


def _create_record_decoder(response: flow_pb2.UpdateFlowsResponse) -> Callable[[int], FlowEntry | None]:
    """Returns a function that decodes the resulting flow record at a given position of an update response."""
    if results := response.results:  # only responses over REST use `results`
        return lambda number: entry_from_pb(results[number].flow) if results[number].HasField("flow") else None
    return FlowLookupResult(response.packed, response.index, 0).decoder()
