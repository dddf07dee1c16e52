"""Conversions between the flow objects of `rocinante.flows` and the protobuf messages of `rocinante.v1`."""

import logging
import operator
import struct
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from difflib import get_close_matches
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Any, Final, TypedDict

from rocinante.client.methods import ClientMethod
from rocinante.client.types import FlowEntry
from rocinante.errors import Internal, InvalidArgument
from rocinante.flows import FlowColumns, FlowError, FlowRecord, FlowTuple, check_key, parse_protocol
from rocinante.flows.filter import FlowFilter
from rocinante.flows.key import unmap_key
from rocinante.flows.record import check_tuple_types
from rocinante.formats.flow_json import record_from_json, record_to_json
from rocinante.formats.flow_messages import record_from_message
from rocinante.pb.v1 import flow_pb2

logger = logging.getLogger(__name__)
Flow = FlowTuple | FlowRecord | FlowEntry | bytes | str
"""Anything that identifies a flow: its tuple in either direction, a record, an entry from a response, its packed key,
its ID in hex, or text such as `tcp 192.0.2.1:41234 > 198.51.100.7:443`."""
_FLOW_TYPES_TEXT: Final = "a FlowTuple, a FlowRecord, a packed key or an ID in hex"
_UNIX_SECONDS_RANGE: Final = range(1_000_000_000, 5_000_000_000)
"""Plausible Unix timestamps in seconds, from 2001 on. Read as milliseconds, they would fall in January or February
1970."""
_MULTI_VALUE_FIELDS: Final = ("address", "port", "protocol", "tcp_state")
Address = str | IPv4Address | IPv6Address | IPv4Network | IPv6Network
FLOW_PUT: Final = ClientMethod("/rocinante.v1.Flow/Put", flow_pb2.PutFlowsRequest, flow_pb2.PutFlowsResponse)
FLOW_UPDATE: Final = ClientMethod(
    "/rocinante.v1.Flow/Update", flow_pb2.UpdateFlowsRequest, flow_pb2.UpdateFlowsResponse
)
FLOW_WRITE: Final = ClientMethod("/rocinante.v1.Flow/Write", flow_pb2.WriteFlowsRequest, flow_pb2.WriteFlowsResponse)
FLOW_GET: Final = ClientMethod("/rocinante.v1.Flow/Get", flow_pb2.GetFlowsRequest, flow_pb2.GetFlowsResponse)
FLOW_LIST: Final = ClientMethod("/rocinante.v1.Flow/List", flow_pb2.ListFlowsRequest, flow_pb2.ListFlowsResponse)
FLOW_COUNT: Final = ClientMethod("/rocinante.v1.Flow/Count", flow_pb2.CountFlowsRequest, flow_pb2.CountFlowsResponse)
FLOW_RANK: Final = ClientMethod("/rocinante.v1.Flow/Rank", flow_pb2.RankFlowsRequest, flow_pb2.ListFlowsResponse)
FLOW_DELETE: Final = ClientMethod(
    "/rocinante.v1.Flow/Delete", flow_pb2.DeleteFlowsRequest, flow_pb2.DeleteFlowsResponse
)
FLOW_WATCH: Final = ClientMethod("/rocinante.v1.Flow/Watch", flow_pb2.WatchFlowsRequest, flow_pb2.WatchFlowsResponse)


class _OmittedValues(tuple[()]):
    """The default of a condition. It is empty, but its type tells it from an empty value that the caller passed."""

    __slots__ = ()


class _OmittedText(str):
    """Like `_OmittedValues`, for a condition that takes a string."""

    __slots__ = ()


_OMITTED: Final = _OmittedValues()
_OMITTED_TEXT: Final = _OmittedText()


@dataclass(frozen=True, slots=True)
class FlowSelection:
    """A filter that selects flows. An omitted condition matches every flow. A condition with several values matches if
    any of them does, and a single value does not need a list.

    `delete_where` and `cut` reject an empty condition, such as `address=[]`. Reads treat it as omitted."""

    address: Sequence[Address] | Address = _OMITTED
    """Addresses or CIDR networks that match either end of the flow."""
    port: Sequence[int] | int = _OMITTED
    """Ports that match either end of the flow."""
    protocol: Sequence[int | str] | int | str = _OMITTED
    """IP protocols, by number or by name (such as tcp, udp or icmp)."""
    tcp_state: Sequence[int | str] | int | str = _OMITTED
    """TCP states, by their conntrack names or numbers."""
    backend: str = _OMITTED_TEXT
    """The backend, as an address, a network, address:port or a name."""
    zone: int | None = None
    """The zone (VRF or tenant). None matches every zone."""
    origin: str = _OMITTED_TEXT
    """The datacenter that owns the flows."""

    def __post_init__(self) -> None:
        # Each page of a request reads the conditions again, and an exhausted iterator would match every flow.
        for name in _MULTI_VALUE_FIELDS:
            if isinstance(values := getattr(self, name), Iterator):
                object.__setattr__(self, name, tuple(values))


class FlowConditions(TypedDict, total=False):
    """The flow filter conditions of `FlowSelection` except the owning datacenter (`origin`), as keyword arguments:
    `delete_where(backend="10.0.0.5:8443")`."""

    address: Sequence[Address] | Address
    port: Sequence[int] | int
    protocol: Sequence[int | str] | int | str
    tcp_state: Sequence[int | str] | int | str
    backend: str
    zone: int | None


class AllConditions(FlowConditions, total=False):
    """All flow filter conditions of `FlowSelection`, as keyword arguments."""

    origin: str


def selected(
    selection: FlowSelection | None, conditions: AllConditions | FlowConditions, *, others: str = ""
) -> FlowSelection | None:
    """Returns the flow filter of a method that accepts either a `FlowSelection` or its conditions as keyword arguments.

    `others` describes the method's other arguments for the error message. Raises InvalidArgument if both forms are
    used, and TypeError for an unknown keyword."""
    if not conditions:
        return selection
    field_names = [field.name for field in fields(FlowSelection)]
    for name in conditions:
        if name not in field_names:
            close_matches = get_close_matches(name, field_names, 1)
            hint = (
                f"did you mean {close_matches[0]!r}?"
                if close_matches
                else f"flows can be selected by {', '.join(field_names)}{others}"
            )
            raise TypeError(f"unexpected keyword argument {name!r}: {hint}")
    if selection is not None:
        raise InvalidArgument(
            "selection", f"cannot be combined with {', '.join(conditions)}: use either a selection or keyword arguments"
        )
    return FlowSelection(**conditions)


def selection_to_pb(selection: FlowSelection | None) -> flow_pb2.FlowFilter | None:
    """Validates a selection and converts it to a `FlowFilter` message. Raises InvalidArgument with the name of the
    invalid condition."""
    if selection is None:
        return None
    if not isinstance(selection, FlowSelection):
        raise InvalidArgument(
            "selection", f"must be a FlowSelection such as FlowSelection(port=443), not {_type_name(selection)}"
        )
    values = {field.name: getattr(selection, field.name) for field in fields(selection)}
    values |= {name: _condition_to_list(name, values[name]) for name in _MULTI_VALUE_FIELDS}
    try:
        parsed = FlowFilter.parse(**values)
        protocols = [parse_protocol(protocol) for protocol in values["protocol"]]
    except FlowError as error:
        raise InvalidArgument(error.field, error.problem) from None
    return flow_pb2.FlowFilter(
        address=values["address"],
        port=sorted(parsed.ports),
        protocol=protocols,
        tcp_state=sorted(parsed.states),
        backend=selection.backend,
        zone=parsed.zone,
        origin=selection.origin,
    )


def destructive_selection_to_pb(
    selection: FlowSelection | None, action: str, *, everything: bool
) -> flow_pb2.FlowFilter:
    """Like `selection_to_pb`, for a call that deletes or cuts the selected flows. Also raises InvalidArgument for an
    empty condition, which the message cannot tell from an omitted one, and for no condition without `everything`. An
    origin alone does not count as a condition."""
    message = selection_to_pb(selection) or flow_pb2.FlowFilter()
    for name in (*_MULTI_VALUE_FIELDS, "backend", "origin"):
        is_given = not isinstance(getattr(selection, name, _OMITTED), _OmittedValues | _OmittedText)
        if is_given and not getattr(message, name):
            raise InvalidArgument(name, "is empty: pass a value, or omit the condition to match all flows")
    if not everything and message == flow_pb2.FlowFilter(origin=message.origin):
        problem = "has only an origin" if message.origin else "is empty"
        raise InvalidArgument("selection", f"{problem}: pass everything=True to {action} all flows")
    return message


def _condition_to_list(name: str, value: Any) -> list[int | str]:
    """Normalizes the value or values of a filter condition to a list. Raises InvalidArgument."""
    values = value if isinstance(value, Iterable) and not isinstance(value, Address) else (value,)
    if name == "address":
        return [str(item) for item in values]
    try:
        return [item if isinstance(item, str) else operator.index(item) for item in values]
    except TypeError:
        raise InvalidArgument(name, f"is {value!r}, must be a number, a name, or a list of them") from None


def to_invalid_argument(error: FlowError) -> InvalidArgument:
    """Converts a FlowError to an InvalidArgument error for the argument `flows`."""
    field_path = f"flows[{error.index}].{error.field}".rstrip(".") if error.index >= 0 else error.field
    return InvalidArgument(field_path, error.problem)


def is_single_flow(flows: object) -> bool:
    """Returns whether the argument identifies a single flow. Testing for iterability is not enough, because some flow
    types are iterable."""
    return isinstance(flows, Flow)


def as_records(flows: FlowRecord | Iterable[FlowRecord]) -> Iterable[FlowRecord]:
    """Normalizes one record or an iterable of records to an iterable. Raises InvalidArgument for any other type."""
    if isinstance(flows, FlowRecord):
        return (flows,)
    if is_single_flow(flows) or not isinstance(flows, Iterable):
        raise InvalidArgument(
            "flows",
            f"must be a FlowRecord, an iterable of them, FlowColumns or an encoded batch, not {_type_name(flows)}",
        )
    return flows


@cache
def _warn_wrong_time_unit(updated_ms: int) -> None:
    """Warns that `updated_ms` is in seconds. Each value is logged only once, because a program with this bug passes the
    same values repeatedly."""
    timestamp = datetime.fromtimestamp(updated_ms / 1000, UTC)
    logger.warning(
        "updated_ms=%d is a time in the year %d: the unit must be milliseconds, not seconds", updated_ms, timestamp.year
    )


def check_time_unit(record: FlowRecord) -> None:
    """Logs a warning if a record's `updated_ms` appears to be in seconds instead of milliseconds."""
    if record.updated_ms in _UNIX_SECONDS_RANGE:
        _warn_wrong_time_unit(record.updated_ms // 100_000 * 100_000)


class ExpiredRecordCounter:
    """Counts the records of a write that have already expired according to the local clock."""

    def __init__(self) -> None:
        self.count = 0
        self._now_ms = int(time.time() * 1000)

    def wrap_records(
        self, flows: FlowRecord | Iterable[FlowRecord] | FlowColumns | bytes
    ) -> Iterable[FlowRecord] | FlowColumns | bytes:
        """Returns the records wrapped in an iterator that counts the expired ones as they are consumed. Columns and
        encoded batches are returned without inspection. Raises InvalidArgument."""
        return flows if isinstance(flows, bytes | FlowColumns) else self._count_expired(as_records(flows))

    def _count_expired(self, records: Iterable[FlowRecord]) -> Iterator[FlowRecord]:
        for record in records:
            yield record  # the generator resumes only if the record was valid
            check_time_unit(record)
            self.count += 0 < record.deadline_ms <= self._now_ms


def encode_flow_keys(flows: Flow | Iterable[Flow]) -> list[bytes]:
    """Returns the binary table keys of one or more flows. Raises InvalidArgument."""
    if isinstance(flows, Flow):
        return [pack_flow_key(flows, "flows")]
    if not isinstance(flows, Iterable):
        raise InvalidArgument("flows", f"must be {_FLOW_TYPES_TEXT}, or an iterable of them, not {_type_name(flows)}")
    return [pack_flow_key(flow, f"flows[{position}]") for position, flow in enumerate(flows)]


def _type_name(value: object) -> str:
    return "None" if value is None else type(value).__name__


def pack_flow_key(flow: Flow, field: str = "flow") -> bytes:
    """Returns the binary table key of a flow. Raises InvalidArgument."""
    if type(flow) is FlowTuple:
        try:
            return flow.key()
        except FlowError, AttributeError, TypeError, struct.error:
            pass  # the error is described below
    if isinstance(flow, FlowEntry):
        flow = flow.record
    if not isinstance(flow, Flow):
        raise InvalidArgument(field, f"must be {_FLOW_TYPES_TEXT}, not {_type_name(flow)}")
    identifier: FlowTuple | bytes | str = flow.original if isinstance(flow, FlowRecord) else flow
    try:
        if isinstance(identifier, str):
            identifier = FlowTuple.from_text(identifier) if " " in identifier.strip() else bytes.fromhex(identifier)
        if isinstance(identifier, bytes):
            check_key(identifier)
            return unmap_key(identifier)
        original = identifier
        try:
            original = original.plain()
            original.check()
            return original.key()
        except FlowError, AttributeError, TypeError, struct.error:
            check_tuple_types(original)  # gives a clearer error for a wrong type
            raise
    except FlowError as error:
        raise InvalidArgument(f"{field}.{error.field}".strip("."), error.problem) from None
    except ValueError:
        alternative = "nor a tuple such as 'tcp 192.0.2.1:41234 > 198.51.100.7:443'"
        raise InvalidArgument(field, f"{flow!r} is neither a flow ID (32 or 80 hex digits) {alternative}") from None


def entry_from_pb(message: flow_pb2.FlowRecord) -> FlowEntry:
    """Converts a flow message from a response to a `FlowEntry`. Raises Internal if it cannot be decoded, as may happen
    with a newer node."""
    try:
        record = record_from_message(message)
        return FlowEntry(record, message.origin, message.id or record.key.hex())
    except ValueError as error:
        raise Internal(
            f"cannot decode a flow in the response ({error}): the client may be older than the node"
        ) from None


def entry_to_json(entry: FlowEntry) -> dict[str, Any]:
    return record_to_json(entry.record, entry.origin, entry.id)


def entry_from_json(item: Any) -> FlowEntry:
    """Converts a flow from a JSON response to a `FlowEntry`. Raises InvalidArgument."""
    record = record_from_json(item, "flow", 0)
    return FlowEntry(record, str(item.get("origin", "")), str(item.get("id", "")) or record.key.hex())
