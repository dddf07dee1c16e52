"""Conversions between the flow objects of `rocinante.flows` and the protobuf messages of `rocinante.v1`."""

from __future__ import annotations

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

from rocinante.client.methods import Method
from rocinante.client.types import FlowEntry
from rocinante.errors import Internal, InvalidArgument
from rocinante.flows import FlowColumns, FlowError, FlowRecord, FlowTuple, check_key, parse_protocol
from rocinante.flows.filter import FlowFilter
from rocinante.flows.key import plain_key
from rocinante.flows.record import check_tuple
from rocinante.formats.flow_json import record_from_json, record_to_json
from rocinante.formats.flow_messages import record_as_sent, tuple_as_sent
from rocinante.pb.v1 import flow_pb2

logger = logging.getLogger(__name__)
Flow = FlowTuple | FlowRecord | FlowEntry | bytes | str
"""Anything that identifies a flow: its tuple in either direction, a record, an entry from a response, its packed key,
its ID in hex, or text such as `tcp 192.0.2.1:41234 > 198.51.100.7:443`."""
_NAMES_A_FLOW: Final = "a FlowTuple, a FlowRecord, a packed key or an ID in hex"
_NOW_IN_SECONDS: Final = range(1_000_000_000, 5_000_000_000)
"""Plausible Unix timestamps in seconds, from 2001 on. Read as milliseconds, they would fall in January or February
1970."""
_CHOICES: Final = ("address", "port", "protocol", "tcp_state")
Address = str | IPv4Address | IPv6Address | IPv4Network | IPv6Network
FLOW_PUT: Final = Method("/rocinante.v1.Flow/Put", flow_pb2.PutFlowsRequest, flow_pb2.PutFlowsResponse)
FLOW_UPDATE: Final = Method("/rocinante.v1.Flow/Update", flow_pb2.UpdateFlowsRequest, flow_pb2.UpdateFlowsResponse)
FLOW_GET: Final = Method("/rocinante.v1.Flow/Get", flow_pb2.GetFlowsRequest, flow_pb2.GetFlowsResponse)
FLOW_LIST: Final = Method("/rocinante.v1.Flow/List", flow_pb2.ListFlowsRequest, flow_pb2.ListFlowsResponse)
FLOW_COUNT: Final = Method("/rocinante.v1.Flow/Count", flow_pb2.CountFlowsRequest, flow_pb2.CountFlowsResponse)
FLOW_RANK: Final = Method("/rocinante.v1.Flow/Rank", flow_pb2.RankFlowsRequest, flow_pb2.ListFlowsResponse)
FLOW_DELETE: Final = Method("/rocinante.v1.Flow/Delete", flow_pb2.DeleteFlowsRequest, flow_pb2.DeleteFlowsResponse)
FLOW_WAIT_APPLIED: Final = Method(
    "/rocinante.v1.Flow/WaitApplied", flow_pb2.WaitAppliedRequest, flow_pb2.WaitAppliedResponse
)
FLOW_WATCH: Final = Method("/rocinante.v1.Flow/Watch", flow_pb2.WatchFlowsRequest, flow_pb2.WatchFlowsResponse)


@dataclass(frozen=True, slots=True)
class FlowSelection:
    """A filter that selects flows. An omitted condition matches every flow. A condition with several values matches if
    any of them does, and a single value does not need a list."""

    address: Sequence[Address] | Address = ()
    """Addresses or CIDR networks that match either end of the flow."""
    port: Sequence[int] | int = ()
    """Ports that match either end of the flow."""
    protocol: Sequence[int | str] | int | str = ()
    """IP protocols, by number or by name (such as tcp, udp or icmp)."""
    tcp_state: Sequence[int | str] | int | str = ()
    """TCP states, by their conntrack names or numbers."""
    backend: str = ""
    """The backend, as an address, a network, address:port or a name."""
    zone: int | None = None
    origin: str = ""


class Conditions(TypedDict, total=False):
    """The fields of `FlowSelection` except `origin`, as keyword arguments: `delete_where(backend="10.0.0.5:8443")`."""

    address: Sequence[Address] | Address
    port: Sequence[int] | int
    protocol: Sequence[int | str] | int | str
    tcp_state: Sequence[int | str] | int | str
    backend: str
    zone: int | None


class AllConditions(Conditions, total=False):
    """All fields of `FlowSelection`, as keyword arguments."""

    origin: str


def selected(
    selection: FlowSelection | None, conditions: AllConditions | Conditions, *, others: str = ""
) -> FlowSelection | None:
    """Returns the flow filter of a method that accepts either a `FlowSelection` or its conditions as keyword arguments.

    `others` describes the method's other arguments for the error message. Raises InvalidArgument if both forms are
    used, and TypeError for an unknown keyword."""
    if not conditions:
        return selection
    known = [field.name for field in fields(FlowSelection)]
    for name in conditions:
        if name not in known:
            close = get_close_matches(name, known, 1)
            hint = f"did you mean {close[0]!r}?" if close else f"flows can be selected by {', '.join(known)}{others}"
            raise TypeError(f"unexpected keyword argument {name!r}: {hint}")
    if selection is not None:
        raise InvalidArgument("selection", f"cannot be combined with {', '.join(conditions)}: use either a selection or keyword arguments")
    return FlowSelection(**conditions)


def selection_to_pb(selection: FlowSelection | None) -> flow_pb2.FlowFilter | None:
    """Validates a selection and converts it to a `FlowFilter` message. Raises InvalidArgument with the name of the
    invalid condition."""
    if selection is None:
        return None
    if not isinstance(selection, FlowSelection):
        raise InvalidArgument("selection", f"must be a FlowSelection such as FlowSelection(port=443), not {_kind(selection)}")
    given = {field.name: getattr(selection, field.name) for field in fields(selection)}
    given |= {name: _choices(name, given[name]) for name in _CHOICES}
    try:
        parsed = FlowFilter.parse(**given)
        protocols = [parse_protocol(protocol) for protocol in given["protocol"]]
    except FlowError as error:
        raise InvalidArgument(error.field, error.problem) from None
    return flow_pb2.FlowFilter(
        address=given["address"],
        port=sorted(parsed.ports),
        protocol=protocols,
        tcp_state=sorted(parsed.states),
        backend=selection.backend,
        zone=parsed.zone,
        origin=selection.origin,
    )


def _choices(name: str, given: Any) -> list[int | str]:
    """Normalizes the value or values of a filter condition to a list. Raises InvalidArgument."""
    several = given if isinstance(given, Iterable) and not isinstance(given, Address) else (given,)
    if name == "address":
        return [str(each) for each in several]
    try:
        return [each if isinstance(each, str) else operator.index(each) for each in several]
    except TypeError:
        raise InvalidArgument(name, f"is {given!r}, must be a number, a name, or a list of them") from None


def invalid(error: FlowError) -> InvalidArgument:
    """Converts a FlowError to an InvalidArgument error for the argument `flows`."""
    where = f"flows[{error.index}].{error.field}".rstrip(".") if error.index >= 0 else error.field
    return InvalidArgument(where, error.problem)


def is_one(flows: object) -> bool:
    """Returns whether the argument identifies a single flow. Testing for iterability is not enough, because some flow
    types are iterable."""
    return isinstance(flows, Flow)


def records_of(flows: FlowRecord | Iterable[FlowRecord]) -> Iterable[FlowRecord]:
    """Normalizes one record or an iterable of records to an iterable. Raises InvalidArgument for any other type."""
    if isinstance(flows, FlowRecord):
        return (flows,)
    if is_one(flows) or not isinstance(flows, Iterable):
        raise InvalidArgument(
            "flows", f"must be a FlowRecord, an iterable of them, FlowColumns or an encoded batch, not {_kind(flows)}"
        )
    return flows


@cache
def _say_seconds(updated_ms: int) -> None:
    """Warns that `updated_ms` is in seconds. Each value is logged only once, because a program with this bug passes the
    same values repeatedly."""
    when = datetime.fromtimestamp(updated_ms / 1000, UTC)
    logger.warning("updated_ms=%d is a time in the year %d: the unit must be milliseconds, not seconds", updated_ms, when.year)


def look_at_time(record: FlowRecord) -> None:
    """Logs a warning if a record's `updated_ms` appears to be in seconds instead of milliseconds."""
    if record.updated_ms in _NOW_IN_SECONDS:
        _say_seconds(record.updated_ms // 100_000 * 100_000)


class Ended:
    """Counts the records of a write that have already expired according to the local clock."""

    def __init__(self) -> None:
        self.count = 0
        self._now_ms = int(time.time() * 1000)

    def among(
        self, flows: FlowRecord | Iterable[FlowRecord] | FlowColumns | bytes
    ) -> Iterable[FlowRecord] | FlowColumns | bytes:
        """Returns the records wrapped in an iterator that counts the expired ones as they are consumed. Columns and
        encoded batches are returned without inspection. Raises InvalidArgument."""
        return flows if isinstance(flows, bytes | FlowColumns) else self._counted(records_of(flows))

    def _counted(self, records: Iterable[FlowRecord]) -> Iterator[FlowRecord]:
        for record in records:
            yield record  # the generator resumes only if the record was valid
            look_at_time(record)
            self.count += 0 < record.deadline_ms <= self._now_ms


def keys_of(flows: Flow | Iterable[Flow]) -> list[bytes]:
    """Returns the packed keys of one or more flows. Raises InvalidArgument."""
    if isinstance(flows, Flow):
        return [key_of(flows, "flows")]
    if not isinstance(flows, Iterable):
        raise InvalidArgument("flows", f"must be {_NAMES_A_FLOW}, or an iterable of them, not {_kind(flows)}")
    return [key_of(one, f"flows[{number}]") for number, one in enumerate(flows)]


def _kind(given: object) -> str:
    return "None" if given is None else type(given).__name__


def key_of(flow: Flow, field: str = "flow") -> bytes:
    """Returns the packed key of a flow. Raises InvalidArgument."""
    if isinstance(flow, FlowEntry):
        flow = flow.record
    if not isinstance(flow, Flow):
        raise InvalidArgument(field, f"must be {_NAMES_A_FLOW}, not {_kind(flow)}")
    named: FlowTuple | bytes | str = flow.original if isinstance(flow, FlowRecord) else flow
    try:
        if isinstance(named, str):
            named = FlowTuple.from_text(named) if " " in named.strip() else bytes.fromhex(named)
        if isinstance(named, bytes):
            check_key(named)
            return plain_key(named)
        original = named
        try:
            original = original.plain()
            original.check()
            return original.key()
        except (FlowError, AttributeError, TypeError, struct.error):
            check_tuple(original)  # gives a clearer error for a wrong type
            raise
    except FlowError as error:
        raise InvalidArgument(f"{field}.{error.field}".strip("."), error.problem) from None
    except ValueError:
        like = "nor a tuple such as 'tcp 192.0.2.1:41234 > 198.51.100.7:443'"
        raise InvalidArgument(field, f"{flow!r} is neither a flow ID (32 or 80 hex digits) {like}") from None


def entry_from_pb(message: flow_pb2.FlowRecord) -> FlowEntry:
    """Converts a flow message from a response to a `FlowEntry`. Raises Internal if it cannot be decoded, as may happen
    with a newer node."""
    try:
        original = tuple_as_sent(message.original)
        reply = tuple_as_sent(message.reply) if message.HasField("reply") else None
        record = record_as_sent(message, original, reply)
        return FlowEntry(record, message.origin, message.id or original.key().hex())
    except ValueError as error:
        raise Internal(f"cannot decode a flow in the response ({error}): the client may be older than the node") from None


def entry_to_json(entry: FlowEntry) -> dict[str, Any]:
    return record_to_json(entry.record, entry.origin, entry.id)


def entry_from_json(item: Any) -> FlowEntry:
    """Converts a flow from a JSON response to a `FlowEntry`. Raises InvalidArgument."""
    record = record_from_json(item, "flow", 0)
    return FlowEntry(record, str(item.get("origin", "")), str(item.get("id", "")) or record.key.hex())
