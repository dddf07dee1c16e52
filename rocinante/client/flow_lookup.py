"""Packed look-ups: thousands of flows in one answer, read as columns or as objects.

docs/internals/flow-format.md describes the bytes ("The packed answer").
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, TypeVar

import numpy as np
from numpy.typing import NDArray

from rocinante.client.flow_messages import Flow, invalid, key_of, keys_of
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
from rocinante.flows.key import KEY_V6_BYTES, twin
from rocinante.limits import GRPC_MESSAGE_BYTES_MAX
from rocinante.pb.v1 import flow_pb2

T = TypeVar("T")
_IN_VARIABLE: Final = 0x80


def pack_keys(flows: bytes | FlowColumns | Flow | Iterable[Flow]) -> bytes:
    """The packed keys of flows of one address family, joined. Raises InvalidArgument."""
    if isinstance(flows, bytes):
        return flows
    if isinstance(flows, FlowColumns):
        try:
            return encode_keys(flows)
        except FlowError as error:
            raise invalid(error) from None
    if isinstance(flows, Flow):
        return key_of(flows, "flows")
    given = list(flows) if isinstance(flows, Iterable) else flows
    keys = keys_of(given)
    # IPv4 flows that were given with mapped addresses may stand among those of IPv6
    if len({len(key) for key in keys}) > 1:
        keys = [twin(key) if _is_mapped(one) else key for one, key in zip(given, keys, strict=True)]
    for number, key in enumerate(keys):
        if len(key) != len(keys[0]):
            raise InvalidArgument(f"flows[{number}]", "is of another address family than the first one")
    return b"".join(keys)


def _is_mapped(flow: Flow) -> bool:
    """Whether a flow was given with mapped addresses. `key_of` has turned them into IPv4 already."""
    if isinstance(flow, FlowEntry):
        flow = flow.record
    if isinstance(flow, str):
        flow = bytes.fromhex(flow)
    if isinstance(flow, bytes):
        return len(flow) == KEY_V6_BYTES and bool(twin(flow))
    original = flow.original if isinstance(flow, FlowRecord) else flow
    return original.plain() is not original


@dataclass(frozen=True, slots=True)
class FlowsFound:
    """The answer to a look-up of many flows. All numbers are positions in the request."""

    packed: flow_pb2.PackedFlows
    index: int
    """The log index that the answering node had applied."""
    age_ms: int
    """0 for a linearizable look-up, otherwise the greatest age of the answer."""
    now_ms: int = 0
    """The cluster's time, by which flows end; 0 where the node does not report it."""

    def __len__(self) -> int:
        return len(self.packed.found)

    @property
    def found(self) -> NDArray[np.bool_]:
        """Whether each flow exists."""
        found: NDArray[np.bool_] = self._marks != 0
        return found

    @property
    def rows(self) -> NDArray[np.intp]:
        """The positions of the flows in `columns`, in its order."""
        marks = self._marks
        return np.flatnonzero((marks != 0) & (marks < _IN_VARIABLE))

    def origin(self, number: int) -> str:
        """The datacenter that owns the flow; "" where it does not exist."""
        mark = self.packed.found[number] & ~_IN_VARIABLE
        return self.packed.origins[mark - 1] if mark else ""

    def columns(self) -> FlowColumns | None:
        """The flows of fixed width, in the order of `rows`; None without any. Flows with names or application data are
        only in `entries`."""
        return self._read(lambda: decode_columns(self.packed.batch)) if self.packed.batch else None

    def entries(self, numbers: Container[int] | None = None) -> tuple[FlowEntry | None, ...]:
        """All flows as objects, in the order of the request. With `numbers`, only those at these positions; the others
        are None."""
        decode = self.decoder()
        return tuple(decode(number) if numbers is None or number in numbers else None for number in range(len(self)))

    def decoder(self) -> Callable[[int], FlowEntry | None]:
        """Returns a function that decodes the flow at a position."""
        marks, origins = self.packed.found, list(self.packed.origins)
        pairs = self._read(self._pairs)

        def entry(number: int) -> FlowEntry | None:
            if (pair := pairs[number]) is None:
                return None
            return FlowEntry(unpack_record(*pair), origins[(marks[number] & ~_IN_VARIABLE) - 1], pair[0].hex())

        return lambda number: self._read(lambda: entry(number))

    def _pairs(self) -> list[tuple[bytes, bytes] | None]:
        fixed, variable = _pairs(self.packed.batch), _pairs(self.packed.variable)
        try:
            return [next(variable if mark & _IN_VARIABLE else fixed) if mark else None for mark in self.packed.found]
        except StopIteration:
            raise FlowError("found", "says more flows than there are") from None

    @property
    def _marks(self) -> NDArray[np.uint8]:
        return np.frombuffer(self.packed.found, np.uint8)

    @staticmethod
    def _read(reading: Callable[[], T]) -> T:
        try:
            return reading()
        except (FlowError, IndexError) as error:
            raise Internal(
                f"the answer has flows that this client cannot read ({error}): is the client older?"
            ) from None


def _pairs(batch: bytes) -> Iterator[tuple[bytes, bytes]]:
    """(key, value) of each record. Raises FlowError."""
    if not batch:
        return iter(())
    return iter_pairs(batch, validate_batch(batch, records_max=1 << 20, bytes_max=GRPC_MESSAGE_BYTES_MAX))
