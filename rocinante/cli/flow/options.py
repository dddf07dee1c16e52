"""Options of the `rocinante flow` commands that identify a flow, set its fields, or filter flows."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from inspect import signature
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from rocinante.cli.common import ClusterCommand, parameters
from rocinante.cli.help import argument, option
from rocinante.cli.output import complain
from rocinante.cli.param_types import duration, endpoint, ports, whole
from rocinante.errors import InvalidArgument
from rocinante.identity import is_ip

if TYPE_CHECKING:
    from rocinante.cli.flow.query import EndpointFilter, FlowQuery
    from rocinante.flows import FlowTuple


_TTL_S_MAX: Final = 100 * 366 * 86_400.0
_PROTOCOL: Final = re.compile(r"[a-z][a-z0-9-]{,15}|[0-9]{1,3}", re.IGNORECASE)
"""Matches the protocol that starts a flow in text form. A flow ID is too long to match."""
_LIKE_ADDRESS: Final = re.compile(r"[0-9.:/]+")
_SELECTED: Final = "rocinante.selected"
"""Key in `ctx.meta` under which a `FlowFilterCommand` stores the values of its filter options."""

Ids = Annotated[list[str] | None, argument("ID", "Flow IDs in hex.", show_default=False)]
Protocol = Annotated[str | None, option("--protocol NAME|NUMBER", "Protocol name (tcp, udp, icmp, sctp, …) or number.")]
Source = Annotated[
    str | None, option("--source IP:PORT", "Source of the flow: IP:PORT or [IPv6]:PORT.", parser=endpoint)
]
Destination = Annotated[
    str | None,
    option("--destination IP:PORT", "Destination of the flow as addressed by the client, before NAT.", parser=endpoint),
]


def _zone(text: str) -> int:
    """Parses a zone number, or the name of a gateway group, which maps to its own zone."""
    if not text[:1].isalpha():
        return _zone_number(text)
    from rocinante.flows import FlowError
    from rocinante.flows.key import zone_of

    try:
        return zone_of(text)
    except FlowError as error:
        raise typer.BadParameter(error.problem) from None


_zone_number: Final = whole(0, 65_535)
Zone = Annotated[
    int | None,
    option("--zone N|GROUP", "Zone number (VRF or tenant; default 0), or the name of a gateway group.", parser=_zone),
]
Origin = Annotated[str, option("--origin DC", "Datacenter that owns the flow (default: the local datacenter).")]
Until = Annotated[
    str,
    option(
        "--until WHERE",
        "When to return: `committed` (default), `applied:NAME` (once that node or remote datacenter has the write), or `all` (once all nodes have it).",
    ),
]
Address = Annotated[
    list[str] | None,
    option("--address IP[:PORT]|NETWORK[,…]", "Match this address or network at either endpoint. Separate multiple values with commas."),
]
Sources = Annotated[list[str] | None, option("--source IP[:PORT]|NETWORK[,…]", "Like --address, but match only the source.")]
Destinations = Annotated[
    list[str] | None, option("--destination IP[:PORT]|NETWORK[,…]", "Like --address, but match only the destination.")
]
Ends = Annotated[list[str] | None, argument("IP[:PORT]|NETWORK", "Same as --address.")]
Port = Annotated[
    list[Any] | None, option("--port N|NAME[,…]", "Match this port at either endpoint, such as 443, https or 80,443.", parser=ports)
]
Protocols = Annotated[list[str] | None, option("--protocol NAME|NUMBER[,…]", "Match one or more protocols, such as tcp,udp.")]


def _states(incomplete: str) -> list[str]:
    """Returns shell completions for a TCP state, including the last item of a comma-separated list."""
    from rocinante.flows import TcpState

    before, comma, last = incomplete.rpartition(",")
    return [f"{before}{comma}{state.name}" for state in TcpState if state.name.startswith(last.upper())]


States = Annotated[
    list[str] | None,
    option("--state NAME[,…]", "Match one or more TCP states, such as ESTABLISHED,SYN_SENT.", autocompletion=_states),
]
StateName = Annotated[
    str | None,
    option("--state NAME", "TCP state as named by conntrack, such as ESTABLISHED.", autocompletion=_states),
]
Flag = Annotated[list[str] | None, option("--flag NAME", "Flag to set, such as SEEN_REPLY or ASSURED. May be repeated.")]


def _with_port(value: object) -> str:
    text = endpoint(value)
    if is_ip(text.strip("[]")):
        raise typer.BadParameter(f"{text!r} has no port: use {f'[{text}]' if ':' in text.strip('[]') else text}:PORT")
    return text


SentTo = Annotated[str | None, option("--backend IP:PORT", "Backend that the flow is routed to.", parser=_with_port)]
SentToName = Annotated[str | None, option("--backend-name NAME", "Name of the backend.")]
ReplySource = Annotated[
    str | None, option("--reply-source IP:PORT", "Source of reply packets, for flows with NAT.", parser=endpoint)
]
ReplyDestination = Annotated[
    str | None, option("--reply-destination IP:PORT", "Destination of reply packets, for flows with NAT.", parser=endpoint)
]
Mark = Annotated[int | None, option("--mark N", "Packet mark, such as 7 or 0x1f.", parser=whole(0, 2**32 - 1))]
_ttl: Final = duration(above_s=0, most_s=_TTL_S_MAX, why="the flow would expire immediately or never (see --forever)")
Ttl = Annotated[
    float | None,
    option(
        "--ttl DURATION",
        "Time until the flow expires, such as 90s, 1h or 2d (default: the cluster's timeout for this kind of flow).",
        parser=_ttl,
    ),
]
NewTtl = Annotated[float | None, option("--ttl DURATION", "Time until the flow expires, such as 90s or 1h.", parser=_ttl)]
Forever = Annotated[bool, option("--forever", "Keep the flow until it is deleted.")]


def _said(value: object) -> str:
    """Parses a backend filter. Rejects an empty value, which would match all flows and may come from an unset shell
    variable."""
    if not str(value).strip():
        raise typer.BadParameter("must not be empty (is a shell variable unset?)")
    return endpoint(value)


Backend = Annotated[
    str | None, option("--backend IP[:PORT]|NETWORK|NAME", "Match only flows routed to this backend.", parser=_said)
]
IfBackend = Annotated[
    str | None, option("--if-backend IP:PORT|NAME", "Write only if the flow currently has this backend.", parser=_said)
]
Owner = Annotated[str, option("--origin DC", "Match only flows owned by this datacenter.")]
_OPTIONS: Final = {
    "tcp_state": "state",
    "flags": "flag",
    "reply.source": "reply-source",
    "reply.destination": "reply-destination",
}
"""Maps flow fields to their options where the names differ."""


def option_of(field: str) -> str:
    """Returns the option that corresponds to a flow or filter field, such as `--source` for `source.port`."""
    for known in (field, field.partition(".")[0].partition("[")[0]):
        if known in _OPTIONS:
            return f"--{_OPTIONS[known]}"
    return f"--{known.replace('_', '-')}"


def record_fields(
    now_ms: int, ttl_s: float | None, forever: bool, reply: tuple[str | None, str | None], **fields: Any
) -> dict[str, Any]:
    """Returns the flow fields set by the options, in their JSON representation. Raises BadParameter."""
    from rocinante.flows.timeouts import NO_DEADLINE

    if forever and ttl_s is not None:
        raise typer.BadParameter("--ttl and --forever are mutually exclusive")
    if reply.count(None) == 1:
        raise typer.BadParameter("--reply-source and --reply-destination must be used together")
    fields["deadline_ms"] = NO_DEADLINE if forever else None if ttl_s is None else now_ms + int(ttl_s * 1000)
    fields["reply"] = None if None in reply else {"source": reply[0], "destination": reply[1]}
    return {name: value for name, value in fields.items() if value is not None}


def _joined(ids: list[str]) -> list[str]:
    """Rejoins a flow in text form that the shell split into several arguments. Raises BadParameter.

    Without quotes, a shell splits `tcp 192.0.2.1:41234 > 198.51.100.7:443` into words and treats the > as a
    redirection."""
    if len(ids) < 2 or not _PROTOCOL.fullmatch(ids[0]):
        return ids
    if len(ids) == 2:
        raise typer.BadParameter("enclose the flow in quotes: 'tcp 192.0.2.1:41234 > 198.51.100.7:443'")
    return [" ".join(ids)]


def named_flows(
    ids: list[str] | None, protocol: str | None, source: str | None, destination: str | None, zone: int | None
) -> list[str | FlowTuple]:
    """Returns the flows specified on the command line by ID, by tuple, or both. Raises BadParameter if there are
    none."""
    from rocinante.flows import FlowError, FlowTuple

    found: list[str | FlowTuple] = [*_joined(ids or [])]
    ends = (protocol, source, destination)
    if all(end is not None for end in ends):
        try:
            found.append(FlowTuple.from_text(protocol or "", source or "", destination or "", zone or 0))
        except FlowError as error:
            raise InvalidArgument(option_of(error.field), error.problem) from None
    elif any(end is not None for end in ends):
        raise typer.BadParameter("a tuple requires all of --protocol, --source and --destination")
    if not found:
        raise typer.BadParameter("specify a flow by ID, or with --protocol, --source and --destination")
    return found


def _conditions(
    ends: Ends = None,
    address: Address = None,
    source: Sources = None,
    destination: Destinations = None,
    port: Port = None,
    protocol: Protocols = None,
    state: States = None,
    backend: Backend = None,
    zone: Zone = None,
    origin: Owner = "",
) -> None: ...


def _names_or_conditions(
    ids: Ids = None,
    protocol: Protocol = None,
    source: Source = None,
    destination: Destination = None,
    zone: Zone = None,
    address: Address = None,
    port: Port = None,
    state: States = None,
    backend: Backend = None,
) -> None: ...


class SelectingCommand(ClusterCommand):
    """A command that accepts the flow filter options. Its function reads them with `get_flow_query(ctx)`."""

    options: Callable[..., None] = staticmethod(_conditions)

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*parameters(self.options), *(params or ())], **kwargs)

    def invoke(self, ctx: Any) -> Any:
        ctx.meta[_SELECTED] = {name: ctx.params.pop(name) for name in signature(self.options).parameters}
        return super().invoke(ctx)


class NamingCommand(SelectingCommand):
    """A command that accepts either specific flows or flow filters. Its function reads them with
    `get_flows_or_query(ctx)`."""

    options = staticmethod(_names_or_conditions)


def named_or_selected(
    ctx: typer.Context, *, everything: bool, suffices: str = "", origin: str = ""
) -> list[str | FlowTuple] | FlowQuery:
    """Returns the flows specified on the command line, or else a query built from its filters.

    Raises BadParameter if the command line has both or neither. `standalone_option` is the value of an option that is
    not a filter but makes filters optional when set."""
    ids, protocol, source, destination, zone, *rest = ctx.meta[_SELECTED].values()
    conditions = dict(zip(("address", "port", "tcp_state", "backend"), rest, strict=True), origin=origin)
    has_conditions = everything or any(conditions.values())
    if ids or source is not None or destination is not None:
        if has_conditions:
            raise typer.BadParameter("specify either flows (ID, or --source and --destination) or filters, not both")
        return named_flows(ids, protocol, source, destination, zone)
    if not (has_conditions or protocol or zone is not None or suffices):
        raise typer.BadParameter("specify flows, a filter or --all")
    return selection(**conditions, protocol=[protocol] if protocol else None, zone=zone)


def selected(ctx: typer.Context) -> FlowQuery:
    """Returns the query built from the filter options of a `FlowFilterCommand`. Raises InvalidArgument with the name of
    the invalid option."""
    conditions = dict(ctx.meta[_SELECTED])
    conditions["address"] = [*(conditions.pop("ends") or ()), *(conditions["address"] or ())]
    return selection(tcp_state=conditions.pop("state"), **conditions)


def selection(**conditions: Any) -> FlowQuery:
    """Builds a flow query from filter values, where `port` is the parsed value of `PortsOption`. Raises InvalidArgument
    with the name of the invalid option."""
    from rocinante.cli.flow.query import FlowQuery
    from rocinante.client import FlowSelection
    from rocinante.flows import FlowError, FlowFilter

    either, sources, destinations = (
        _endpoint_filters(name, conditions.pop(name, None)) for name in ("address", "source", "destination")
    )
    # The server-side filter has only one list of addresses and one of ports. Any one group of filters yields a superset
    # of the result.
    conditions["address"] = [each.address for each in either or sources or destinations]
    conditions["port"] = [number for some in conditions.get("port") or () for number in some]
    for group in (either, sources, destinations):
        if not conditions["port"] and all(each.port is not None for each in group):
            conditions["port"] = [each.port for each in group]
    for name in ("protocol", "tcp_state"):
        conditions[name] = _split(conditions.get(name))
    given = {name: value for name, value in conditions.items() if value not in (None, (), [], "")}
    try:
        found = FlowFilter.parse(**given)
    except FlowError as error:
        raise InvalidArgument(option_of(error.field), error.problem) from None
    if found.backend is not None and _LIKE_ADDRESS.fullmatch(name := found.backend.name.decode()):
        complain(f"--backend: {name!r} is not a valid address, so it is treated as a backend name")
    has_ports = any(each.port is not None for each in either)
    return FlowQuery(FlowSelection(**given), sources, destinations, either if has_ports else ())


def _split(values: Sequence[str] | None) -> list[str]:
    return [one.strip() for some in values or () for one in some.split(",")]


def _endpoint_filters(name: str, values: Sequence[str] | None) -> list[EndpointFilter]:
    from rocinante.cli.flow.query import EndpointFilter
    from rocinante.flows import FlowError

    try:
        return [EndpointFilter.parse(endpoint(text), name) for text in _split(values)]
    except FlowError as error:
        raise InvalidArgument(option_of(error.field), error.problem) from None
