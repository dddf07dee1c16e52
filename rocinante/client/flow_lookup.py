"""Bulk flow lookups: thousands of flows in one binary response, decoded as column arrays or as objects.

The encoding of the packed response is described in docs/internals/flow-format.md."""

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from rocinante.client.flow_messages import Flow, encode_flow_keys, pack_flow_key, to_invalid_argument
from rocinante.client.types import FlowEntry
from rocinante.errors import Internal, InvalidArgument
from rocinante.flows import (
    FlowColumns,
    FlowError,
    FlowRecord,
    decode_columns,
    encode_keys,
    iter_pairs,
    unpack_record,
    validate_batch,
)
from rocinante.flows.key import alternate_key
from rocinante.flows.layout import KEY_V6_BYTES, VARIABLE_RECORD_FLAG
from rocinante.limits import GRPC_MESSAGE_BYTES_MAX
from rocinante.pb.v1 import flow_pb2


def pack_keys(flows: bytes | FlowColumns | Flow | Iterable[Flow]) -> bytes:
    """Returns the concatenated binary keys of flows, which must all have the same address family. Raises
    InvalidArgument."""
    if isinstance(flows, bytes):
        return flows
    if isinstance(flows, FlowColumns):
        try:
            return encode_keys(flows)
        except FlowError as error:
            raise to_invalid_argument(error) from None
    if isinstance(flows, Flow):
        return pack_flow_key(flows, "flows")
    flow_list = list(flows) if isinstance(flows, Iterable) else flows
    keys = encode_flow_keys(flow_list)
    # flows specified with IPv4-mapped addresses may be mixed with IPv6 flows
    if len({len(key) for key in keys}) > 1:
        keys = [alternate_key(key) if _is_ipv4_mapped(flow) else key for flow, key in zip(flow_list, keys, strict=True)]
    for position, key in enumerate(keys):
        if len(key) != len(keys[0]):
            raise InvalidArgument(f"flows[{position}]", "has a different address family than the first flow")
    return b"".join(keys)


def _is_ipv4_mapped(flow: Flow) -> bool:
    """Returns whether a flow was specified with IPv4-mapped IPv6 addresses, which `pack_flow_key` converts to IPv4."""
    if isinstance(flow, FlowEntry):
        flow = flow.record
    if isinstance(flow, str):
        flow = bytes.fromhex(flow)
    if isinstance(flow, bytes):
        return len(flow) == KEY_V6_BYTES and bool(alternate_key(flow))
    original = flow.original if isinstance(flow, FlowRecord) else flow
    return original.plain() is not original


@dataclass(frozen=True, slots=True)
class FlowLookupResult:
    """The result of a bulk flow lookup. Flows are identified by their position in the request."""

    packed: flow_pb2.PackedFlows
    index: int
    """The log index that the responding node had applied."""
    age_ms: int
    """Upper bound on the staleness of the result, or 0 for a linearizable lookup."""
    now_ms: int = 0
    """The cluster time, against which flows expire, or 0 if the node does not report it."""

    def __len__(self) -> int:
        return len(self.packed.found)

    @property
    def found(self) -> NDArray[np.bool_]:
        """A boolean array that shows which of the requested flows exist."""
        found: NDArray[np.bool_] = self._lookup_result_codes != 0
        return found

    @property
    def rows(self) -> NDArray[np.intp]:
        """For each row of `columns`, the position of its flow in the lookup request."""
        tags = self._lookup_result_codes
        return np.flatnonzero((tags != 0) & (tags < VARIABLE_RECORD_FLAG))

    def origin(self, number: int) -> str:
        """Returns the datacenter that owns the flow at a position, or "" if the flow does not exist."""
        tag = self.packed.found[number] & ~VARIABLE_RECORD_FLAG
        return self.packed.origins[tag - 1] if tag else ""

    def columns(self) -> FlowColumns | None:
        """Returns the found flows as column arrays in the order of `rows`, or None if there are none. Variable-length
        flows (with backend names or application data) are available only through `entries`."""
        return self._decode_or_raise(lambda: decode_columns(self.packed.batch)) if self.packed.batch else None

    def entries(self, numbers: Container[int] | None = None) -> tuple[FlowEntry | None, ...]:
        """Returns the flows as objects in request order, with None for missing flows. If `numbers` is given, only those
        positions are decoded, and all others are None."""
        decode = self.decoder()
        return tuple(decode(number) if numbers is None or number in numbers else None for number in range(len(self)))

    def decoder(self) -> Callable[[int], FlowEntry | None]:
        """Returns a function that decodes the flow at a given position."""
        tags, origins = self.packed.found, list(self.packed.origins)
        pairs = self.pairs()

        def decode_entry(number: int) -> FlowEntry | None:
            if (pair := pairs[number]) is None:
                return None
            return FlowEntry(unpack_record(*pair), origins[(tags[number] & ~VARIABLE_RECORD_FLAG) - 1], pair[0].hex())

        return lambda number: self._decode_or_raise(lambda: decode_entry(number))

    def pairs(self) -> list[tuple[bytes, bytes] | None]:
        """Returns the binary (key, value) pair of each flow in request order, with None for missing flows."""
        return self._decode_or_raise(self._pairs_by_position)

    def _pairs_by_position(self) -> list[tuple[bytes, bytes] | None]:
        fixed, variable = _iter_batch_pairs(self.packed.batch), _iter_batch_pairs(self.packed.variable)
        try:
            return [
                next(variable if tag & VARIABLE_RECORD_FLAG else fixed) if tag else None for tag in self.packed.found
            ]
        except StopIteration:
            raise FlowError("found", "marks more flows as found than the response contains") from None

    @property
    def _lookup_result_codes(self) -> NDArray[np.uint8]:
        """The response's lookup result for each requested flow, as one byte that is 0 if the flow does not exist."""
        return np.frombuffer(self.packed.found, np.uint8)

    @staticmethod
    def _decode_or_raise[T](decode: Callable[[], T]) -> T:
        """Calls `decode` and returns its result. Raises Internal if the flows in the response cannot be decoded."""
        try:
            return decode()
        except (FlowError, IndexError) as error:
            raise Internal(
                f"cannot decode the flows in the response ({error}): the client may be older than the node"
            ) from None


def _iter_batch_pairs(batch: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Returns an iterator over the (key, value) pairs of an encoded batch. Raises FlowError."""
    if not batch:
        return iter(())
    return iter_pairs(batch, validate_batch(batch, records_max=1 << 20, bytes_max=GRPC_MESSAGE_BYTES_MAX))
