"""Converts flows between the objects of `rocinante.flows` and the messages of `rocinante.v1`."""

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
"""The ways to name a flow: its tuple in either direction, a record of it, an entry of an answer, its packed key, its id
in hex, or text as `tcp 192.0.2.1:41234 > 198.51.100.7:443`."""
_NAMES_A_FLOW: Final = "a FlowTuple, a FlowRecord, a packed key or an id in hex"
_NOW_IN_SECONDS: Final = range(1_000_000_000, 5_000_000_000)
"""Unix time in seconds since 2001. In milliseconds these numbers would be moments of January and February 1970."""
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
    """Selects flows. A condition that is left out holds for every flow. One of several values in a condition is enough,
    and a single value may stand without a list."""

    address: Sequence[Address] | Address = ()
    """Addresses or networks (CIDR) of either end."""
    port: Sequence[int] | int = ()
    """Ports of either end."""
    protocol: Sequence[int | str] | int | str = ()
    """Protocols by number or name: tcp, udp, icmp, …"""
    tcp_state: Sequence[int | str] | int | str = ()
    """conntrack's names or numbers."""
    backend: str = ""
    """An address, a network, address:port, or a name."""
    zone: int | None = None
    origin: str = ""


class Conditions(TypedDict, total=False):
    """The fields of a FlowSelection but `origin`, given by their names: `delete_where(backend="10.0.0.5:8443")`."""

    address: Sequence[Address] | Address
    port: Sequence[int] | int
    protocol: Sequence[int | str] | int | str
    tcp_state: Sequence[int | str] | int | str
    backend: str
    zone: int | None


class AllConditions(Conditions, total=False):
    """All of its fields."""

    origin: str


def selected(
    selection: FlowSelection | None, conditions: AllConditions | Conditions, *, others: str = ""
) -> FlowSelection | None:
    """The selection for a method that takes one, or the conditions themselves as arguments. `others`: what else the
    method takes, for its message. Raises InvalidArgument for both, TypeError for an argument that is no condition."""
    if not conditions:
        return selection
    known = [field.name for field in fields(FlowSelection)]
    for name in conditions:
        if name not in known:
            close = get_close_matches(name, known, 1)
            hint = f"did you mean {close[0]!r}?" if close else f"flows are selected by {', '.join(known)}{others}"
            raise TypeError(f"there is no argument {name!r}: {hint}")
    if selection is not None:
        raise InvalidArgument("selection", f"is given, and {', '.join(conditions)} beside it: put all into one of them")
    return FlowSelection(**conditions)


def selection_to_pb(selection: FlowSelection | None) -> flow_pb2.FlowFilter | None:
    """The message of the filter, checked. Raises InvalidArgument naming the condition."""
    if selection is None:
        return None
    if not isinstance(selection, FlowSelection):
        raise InvalidArgument("selection", f"must be like FlowSelection(port=443), not {_kind(selection)}")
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
    """The values of a condition as a list. Raises InvalidArgument."""
    several = given if isinstance(given, Iterable) and not isinstance(given, Address) else (given,)
    if name == "address":
        return [str(each) for each in several]
    try:
        return [each if isinstance(each, str) else operator.index(each) for each in several]
    except TypeError:
        raise InvalidArgument(name, f"is {given!r}: expected a number or a name, or several") from None


def invalid(error: FlowError) -> InvalidArgument:
    """An error of the flow model, for the argument `flows`."""
    where = f"flows[{error.index}].{error.field}".rstrip(".") if error.index >= 0 else error.field
    return InvalidArgument(where, error.problem)


def is_one(flows: object) -> bool:
    """Whether the argument names one flow; some of its types could also be iterated over."""
    return isinstance(flows, Flow)


def records_of(flows: FlowRecord | Iterable[FlowRecord]) -> Iterable[FlowRecord]:
    """The records of the argument, which is one or several. Raises InvalidArgument for anything else."""
    if isinstance(flows, FlowRecord):
        return (flows,)
    if is_one(flows) or not isinstance(flows, Iterable):
        raise InvalidArgument(
            "flows", f"must be a FlowRecord, several, FlowColumns, or an encoded batch, not {_kind(flows)}"
        )
    return flows


@cache
def _say_seconds(updated_ms: int) -> None:
    """Logs each number once, because a program that gives seconds gives the same ones again and again."""
    when = datetime.fromtimestamp(updated_ms / 1000, UTC)
    logger.warning("updated_ms=%d is a moment in %d: it takes milliseconds, not seconds", updated_ms, when.year)


def look_at_time(record: FlowRecord) -> None:
    """Warns if a time is in seconds instead of milliseconds."""
    if record.updated_ms in _NOW_IN_SECONDS:
        _say_seconds(record.updated_ms // 100_000 * 100_000)


class Ended:
    """Counts written records whose deadline has passed by this host's clock."""

    def __init__(self) -> None:
        self.count = 0
        self._now_ms = int(time.time() * 1000)

    def among(
        self, flows: FlowRecord | Iterable[FlowRecord] | FlowColumns | bytes
    ) -> Iterable[FlowRecord] | FlowColumns | bytes:
        """Returns the same records and counts them as they are taken. Columns and an encoded batch are not inspected.
        Raises InvalidArgument."""
        return flows if isinstance(flows, bytes | FlowColumns) else self._counted(records_of(flows))

    def _counted(self, records: Iterable[FlowRecord]) -> Iterator[FlowRecord]:
        for record in records:
            yield record  # continues here only if the record was valid
            look_at_time(record)
            self.count += 0 < record.deadline_ms <= self._now_ms


def keys_of(flows: Flow | Iterable[Flow]) -> list[bytes]:
    """The packed keys of one flow or several. Raises InvalidArgument."""
    if isinstance(flows, Flow):
        return [key_of(flows, "flows")]
    if not isinstance(flows, Iterable):
        raise InvalidArgument("flows", f"must be {_NAMES_A_FLOW}, or several of them, not {_kind(flows)}")
    return [key_of(one, f"flows[{number}]") for number, one in enumerate(flows)]


def _kind(given: object) -> str:
    return "None" if given is None else type(given).__name__


def key_of(flow: Flow, field: str = "flow") -> bytes:
    """The packed key of a flow. Raises InvalidArgument."""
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
            check_tuple(original)  # reports a wrong type better
            raise
    except FlowError as error:
        raise InvalidArgument(f"{field}.{error.field}".strip("."), error.problem) from None
    except ValueError:
        like = "nor like 'tcp 192.0.2.1:41234 > 198.51.100.7:443'"
        raise InvalidArgument(field, f"{flow!r} is not a flow id (32 or 80 hex digits), {like}") from None


def entry_from_pb(message: flow_pb2.FlowRecord) -> FlowEntry:
    """A flow of an answer. Raises Internal when it cannot be decoded (a node of a newer version)."""
    try:
        original = tuple_as_sent(message.original)
        reply = tuple_as_sent(message.reply) if message.HasField("reply") else None
        record = record_as_sent(message, original, reply)
        return FlowEntry(record, message.origin, message.id or original.key().hex())
    except ValueError as error:
        raise Internal(f"the answer has a flow that this client cannot read ({error}): is the client older?") from None


def entry_to_json(entry: FlowEntry) -> dict[str, Any]:
    return record_to_json(entry.record, entry.origin, entry.id)


def entry_from_json(item: Any) -> FlowEntry:
    """A flow of an answer. Raises InvalidArgument."""
    record = record_from_json(item, "flow", 0)
    return FlowEntry(record, str(item.get("origin", "")), str(item.get("id", "")) or record.key.hex())
