"""Options of the `rocinante flow` commands that identify a flow, set its fields, or filter flows."""

import re
import sys
from collections.abc import Callable, Sequence
from inspect import signature
from typing import Annotated, Any, Final

import typer

from rocinante.cli.common import ClusterCliCommand, extract_parameters
from rocinante.cli.help import argument, option
from rocinante.cli.output import print_error
from rocinante.cli.param_types import duration_parser, integer_parser, parse_nonempty, parse_ports, resolve_service_port
from rocinante.errors import InvalidArgument
from rocinante.identity import is_ip
lazy from rocinante.cli.flow.query import EndpointFilter, FlowQuery
lazy from rocinante.client import FlowSelection
lazy from rocinante.flows import FlowError, FlowFilter, FlowTuple, TcpState, service_address, session_flow
lazy from rocinante.flows.key import zone_for_group
lazy from rocinante.flows.timeouts import NO_DEADLINE

_TTL_S_MAX: Final = 100 * 366 * 86_400.0
_PROTOCOL_PATTERN: Final = re.compile(r"[a-z][a-z0-9-]{,15}|[0-9]{1,3}", re.IGNORECASE)
"""Matches the protocol that starts a flow in text form. A flow ID is too long to match."""
_ADDRESS_LIKE_PATTERN: Final = re.compile(r"[0-9.:/]+")
_FILTERS_META_KEY: Final = "rocinante.selected"
"""Key in `ctx.meta` under which a `FlowFilterCommand` stores the values of its filter options."""

IdsArgument = Annotated[
    list[str] | None,
    argument(
        "ID", "Flow IDs in hex, or `session SERVICE KEY` (- reads the key from standard input).", show_default=False
    ),
]
ProtocolOption = Annotated[
    str | None,
    option("--protocol NAME|NUMBER", "Protocol name (tcp, udp, icmp, sctp, …) or number.", parser=parse_nonempty),
]
SourceOption = Annotated[
    str | None, option("--source IP:PORT", "Source of the flow: IP:PORT or [IPv6]:PORT.", parser=resolve_service_port)
]
DestinationOption = Annotated[
    str | None,
    option(
        "--destination IP:PORT",
        "Destination of the flow as addressed by the client, before NAT.",
        parser=resolve_service_port,
    ),
]


def _parse_zone(text: str) -> int:
    """Parses a conntrack zone, given as a number or as the name of a gateway group (each group has its own zone)."""
    if not text[:1].isalpha():
        return _parse_zone_number(text)
    try:
        return zone_for_group(text)
    except FlowError as error:
        raise typer.BadParameter(error.problem) from None


_parse_zone_number: Final = integer_parser(0, 65_535)
ZoneOption = Annotated[
    int | None,
    option(
        "--zone N|GROUP", "Zone number (VRF or tenant; default 0), or the name of a gateway group.", parser=_parse_zone
    ),
]
OriginOption = Annotated[str, option("--origin DC", "Datacenter that owns the flow (default: the local datacenter).")]
UntilOption = Annotated[
    str,
    option(
        "--until WHERE",
        "When to return: `committed` (default), `applied:NAME` (once that node or remote datacenter has the write), "
        "or `all` (once all nodes have it).",
    ),
]
AddressFilterOption = Annotated[
    list[str] | None,
    option(
        "--address IP[:PORT]|NETWORK[,…]",
        "Match this address or network at either endpoint. Separate multiple values with commas.",
    ),
]
SourceFilterOption = Annotated[
    list[str] | None, option("--source IP[:PORT]|NETWORK[,…]", "Like --address, but match only the source.")
]
DestinationFilterOption = Annotated[
    list[str] | None, option("--destination IP[:PORT]|NETWORK[,…]", "Like --address, but match only the destination.")
]
AddressesArgument = Annotated[list[str] | None, argument("IP[:PORT]|NETWORK", "Same as --address.")]
ServiceFilterOption = Annotated[
    list[str] | None, option("--service NAME[,…]", "Match the sessions of this service (see `agent affinity`).")
]
PortsOption = Annotated[
    list[Any] | None,
    option(
        "--port N|NAME[,…]", "Match this port at either endpoint, such as 443, https or 80,443.", parser=parse_ports
    ),
]
ProtocolFilterOption = Annotated[
    list[str] | None, option("--protocol NAME|NUMBER[,…]", "Match one or more protocols, such as tcp,udp.")
]


def _complete_tcp_states(incomplete: str) -> list[str]:
    """Returns shell completions for a TCP state, including the last item of a comma-separated list."""
    completed, comma, last = incomplete.rpartition(",")
    return [f"{completed}{comma}{state.name}" for state in TcpState if state.name.startswith(last.upper())]


StateFilterOption = Annotated[
    list[str] | None,
    option(
        "--state NAME[,…]",
        "Match one or more TCP states, such as ESTABLISHED,SYN_SENT.",
        autocompletion=_complete_tcp_states,
    ),
]
StateOption = Annotated[
    str | None,
    option(
        "--state NAME", "TCP state as named by conntrack, such as ESTABLISHED.", autocompletion=_complete_tcp_states
    ),
]
FlagOption = Annotated[
    list[str] | None, option("--flag NAME", "Flag to set, such as SEEN_REPLY or ASSURED. May be repeated.")
]


def _parse_backend_endpoint(value: object) -> str:
    text = resolve_service_port(value)
    if is_ip(text.strip("[]")):
        raise typer.BadParameter(f"{text!r} has no port: use {f'[{text}]' if ':' in text.strip('[]') else text}:PORT")
    return text


BackendOption = Annotated[
    str | None, option("--backend IP:PORT", "Backend that the flow is routed to.", parser=_parse_backend_endpoint)
]
BackendNameOption = Annotated[str | None, option("--backend-name NAME", "Name of the backend.")]
ReplySourceOption = Annotated[
    str | None,
    option("--reply-source IP:PORT", "Source of reply packets, for flows with NAT.", parser=resolve_service_port),
]
ReplyDestinationOption = Annotated[
    str | None,
    option(
        "--reply-destination IP:PORT", "Destination of reply packets, for flows with NAT.", parser=resolve_service_port
    ),
]
MarkOption = Annotated[
    int | None, option("--mark N", "Packet mark, such as 7 or 0x1f.", parser=integer_parser(0, 2**32 - 1))
]
_parse_ttl: Final = duration_parser(
    above_s=0, max_s=_TTL_S_MAX, reason="the flow would expire immediately or never (see --forever)"
)
TtlOption = Annotated[
    float | None,
    option(
        "--ttl DURATION",
        "Time until the flow expires, such as 90s, 1h or 2d (default: the cluster's timeout for this kind of flow).",
        parser=_parse_ttl,
    ),
]
NewTtlOption = Annotated[
    float | None, option("--ttl DURATION", "Time until the flow expires, such as 90s or 1h.", parser=_parse_ttl)
]
ForeverOption = Annotated[bool, option("--forever", "Keep the flow until it is deleted.")]


def _parse_backend_filter(value: object) -> str:
    return resolve_service_port(parse_nonempty(value))


BackendFilterOption = Annotated[
    str | None,
    option(
        "--backend IP[:PORT]|NETWORK|NAME", "Match only flows routed to this backend.", parser=_parse_backend_filter
    ),
]
IfAbsentOption = Annotated[bool, option("--if-absent", "Claim the flow: write it only if it has no live record.")]
IfBackendOption = Annotated[
    str | None,
    option(
        "--if-backend IP:PORT|NAME", "Write only if the flow currently has this backend.", parser=_parse_backend_filter
    ),
]
OriginFilterOption = Annotated[
    str | None, option("--origin DC", "Match only flows owned by this datacenter.", parser=parse_nonempty)
]
_FIELD_OPTION_NAMES: Final = {
    "tcp_state": "state",
    "flags": "flag",
    "reply.source": "reply-source",
    "reply.destination": "reply-destination",
}
"""Maps flow fields to their options where the names differ."""


def option_for_field(field: str) -> str:
    """Returns the option that corresponds to a flow or filter field, such as `--source` for `source.port`."""
    for candidate in (field, field.partition(".")[0].partition("[")[0]):
        if candidate in _FIELD_OPTION_NAMES:
            return f"--{_FIELD_OPTION_NAMES[candidate]}"
    return f"--{candidate.replace('_', '-')}"


def collect_record_fields(
    now_ms: int, ttl_s: float | None, forever: bool, reply: tuple[str | None, str | None], **fields: Any
) -> dict[str, Any]:
    """Returns the flow fields set by the options, in their JSON representation. Raises BadParameter."""
    if forever and ttl_s is not None:
        raise typer.BadParameter("--ttl and --forever are mutually exclusive")
    if reply.count(None) == 1:
        raise typer.BadParameter("--reply-source and --reply-destination must be used together")
    fields["deadline_ms"] = NO_DEADLINE if forever else None if ttl_s is None else now_ms + int(ttl_s * 1000)
    fields["reply"] = None if None in reply else {"source": reply[0], "destination": reply[1]}
    return {name: value for name, value in fields.items() if value is not None}


def _join_flow_arguments(ids: list[str]) -> list[str]:
    """Rejoins a flow in text form that the shell split into several arguments. Raises BadParameter.

    Without quotes, a shell splits `tcp 192.0.2.1:41234 > 198.51.100.7:443` into words and treats the > as a
    redirection."""
    if len(ids) < 2 or not _PROTOCOL_PATTERN.fullmatch(ids[0]):
        return ids
    if len(ids) == 2:
        raise typer.BadParameter("enclose the flow in quotes: 'tcp 192.0.2.1:41234 > 198.51.100.7:443'")
    return [" ".join(ids)]


def parse_session_arguments(words: Sequence[str], zone: int | None) -> FlowTuple | None:
    """Returns the flow for the arguments `session SERVICE KEY`, or None if they do not name a session. Raises
    BadParameter or FlowError."""
    if len(words) == 1 and words[0].startswith("session "):
        words = words[0].split(maxsplit=2)
    if not words or words[0] != "session":
        return None
    if len(words) != 3 or zone is not None:
        raise typer.BadParameter("specify a session as `session SERVICE KEY`, without --zone")
    _, service, key = words
    return session_flow(service, sys.stdin.buffer.readline().rstrip(b"\r\n") if key == "-" else key)


def parse_flow_arguments(
    ids: list[str] | None, protocol: str | None, source: str | None, destination: str | None, zone: int | None
) -> list[str | FlowTuple]:
    """Returns the flows specified on the command line by ID, by tuple, or both. Raises BadParameter if there are
    none."""
    session = parse_session_arguments(ids or (), zone)
    flows: list[str | FlowTuple] = [session] if session else [*_join_flow_arguments(ids or [])]
    tuple_parts = (protocol, source, destination)
    if all(part is not None for part in tuple_parts):
        try:
            flows.append(FlowTuple.from_text(protocol or "", source or "", destination or "", zone or 0))
        except FlowError as error:
            raise InvalidArgument(option_for_field(error.field), error.problem) from None
    elif any(part is not None for part in tuple_parts):
        raise typer.BadParameter("a tuple requires all of --protocol, --source and --destination")
    if not flows:
        raise typer.BadParameter("specify a flow by ID, or with --protocol, --source and --destination")
    return flows


def _declare_filter_options(
    ends: AddressesArgument = None,
    address: AddressFilterOption = None,
    source: SourceFilterOption = None,
    destination: DestinationFilterOption = None,
    port: PortsOption = None,
    protocol: ProtocolFilterOption = None,
    state: StateFilterOption = None,
    backend: BackendFilterOption = None,
    service: ServiceFilterOption = None,
    zone: ZoneOption = None,
    origin: OriginFilterOption = None,
) -> None: ...


def _declare_flow_selector_options(
    ids: IdsArgument = None,
    protocol: ProtocolOption = None,
    source: SourceOption = None,
    destination: DestinationOption = None,
    zone: ZoneOption = None,
    address: AddressFilterOption = None,
    port: PortsOption = None,
    state: StateFilterOption = None,
    backend: BackendFilterOption = None,
    service: ServiceFilterOption = None,
) -> None: ...


class FlowFilterCommand(ClusterCliCommand):
    """A command that accepts the flow filter options. Its function reads them with `get_flow_query(ctx)`."""

    options: Callable[..., None] = staticmethod(_declare_filter_options)

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*extract_parameters(self.options), *(params or ())], **kwargs)

    def invoke(self, ctx: Any) -> Any:
        ctx.meta[_FILTERS_META_KEY] = {name: ctx.params.pop(name) for name in signature(self.options).parameters}
        return super().invoke(ctx)


class FlowTargetCommand(FlowFilterCommand):
    """A command that accepts either specific flows or flow filters. Its function reads them with
    `get_flows_or_query(ctx)`."""

    options = staticmethod(_declare_flow_selector_options)


def get_flows_or_query(
    ctx: typer.Context, *, all_flows: bool, origin: str | None = None
) -> list[str | FlowTuple] | FlowQuery:
    """Returns the flows specified on the command line, or else a query built from its filters.

    Raises BadParameter if the command line has both or neither."""
    ids, protocol, source, destination, zone, *rest = ctx.meta[_FILTERS_META_KEY].values()
    conditions = dict(zip(("address", "port", "tcp_state", "backend", "service"), rest, strict=True))
    has_conditions = all_flows or any(conditions.values())
    if ids or source is not None or destination is not None:
        if has_conditions or origin:
            raise typer.BadParameter("specify either flows (ID, or --source and --destination) or filters, not both")
        return parse_flow_arguments(ids, protocol, source, destination, zone)
    if not (has_conditions or protocol or zone is not None):
        raise typer.BadParameter(
            "--origin needs another filter or --all" if origin else "specify flows, a filter or --all"
        )
    return build_flow_query(**conditions, origin=origin, protocol=[protocol] if protocol else None, zone=zone)


def get_flow_query(ctx: typer.Context) -> FlowQuery:
    """Returns the query built from the filter options of a `FlowFilterCommand`. Raises InvalidArgument with the name of
    the invalid option."""
    conditions = dict(ctx.meta[_FILTERS_META_KEY])
    conditions["address"] = [*(conditions.pop("ends") or ()), *(conditions["address"] or ())]
    return build_flow_query(tcp_state=conditions.pop("state"), **conditions)


def build_flow_query(**conditions: Any) -> FlowQuery:
    """Builds a flow query from filter values, where `port` is the parsed value of `PortsOption`. Raises InvalidArgument
    with the name of the invalid option."""
    addresses, sources, destinations = (
        _parse_endpoint_filters(name, conditions.pop(name, None)) for name in ("address", "source", "destination")
    )
    # The server-side filter has only one list of addresses and one of ports. Any one group of filters yields a superset
    # of the result.
    conditions["address"] = [endpoint_filter.address for endpoint_filter in addresses or sources or destinations]
    if services := _split_commas(conditions.pop("service", None)):
        if conditions["address"]:
            raise InvalidArgument("--service", "cannot be combined with an address, because sessions have none")
        conditions["address"] = [service_address(service) for service in services]
    conditions["port"] = [number for port_list in conditions.get("port") or () for number in port_list]
    for group in (addresses, sources, destinations):
        if not conditions["port"] and all(endpoint_filter.port is not None for endpoint_filter in group):
            conditions["port"] = [endpoint_filter.port for endpoint_filter in group]
    for name in ("protocol", "tcp_state"):
        conditions[name] = _split_commas(conditions.get(name))
    filter_fields = {name: value for name, value in conditions.items() if value not in (None, (), [], "")}
    try:
        flow_filter = FlowFilter.parse(**filter_fields)
    except FlowError as error:
        raise InvalidArgument(option_for_field(error.field), error.problem) from None
    if flow_filter.backend is not None and _ADDRESS_LIKE_PATTERN.fullmatch(name := flow_filter.backend.name.decode()):
        print_error(f"--backend: {name!r} is not a valid address, so it is treated as a backend name")
    has_ports = any(endpoint_filter.port is not None for endpoint_filter in addresses)
    return FlowQuery(FlowSelection(**filter_fields), sources, destinations, addresses if has_ports else ())


def _split_commas(values: Sequence[str] | None) -> list[str]:
    return [item.strip() for value in values or () for item in value.split(",")]


def _parse_endpoint_filters(name: str, values: Sequence[str] | None) -> list[EndpointFilter]:
    try:
        return [EndpointFilter.parse(resolve_service_port(text), name) for text in _split_commas(values)]
    except FlowError as error:
        raise InvalidArgument(option_for_field(error.field), error.problem) from None
