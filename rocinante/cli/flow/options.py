"""The options of `rocinante flow` that name a flow, describe one, or select several."""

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
"""The first word of a flow's text. An id is longer."""
_LIKE_ADDRESS: Final = re.compile(r"[0-9.:/]+")
_SELECTED: Final = "rocinante.selected"
"""The conditions in the context of a SelectingCommand."""

Ids = Annotated[list[str] | None, argument("ID", "Ids of flows, in hex.", show_default=False)]
Protocol = Annotated[str | None, option("--protocol NAME|NUMBER", "Protocol: tcp, udp, icmp, sctp, … or its number.")]
Source = Annotated[
    str | None, option("--source IP:PORT", "The flow's source: IP:PORT or [IPv6]:PORT.", parser=endpoint)
]
Destination = Annotated[
    str | None,
    option("--destination IP:PORT", "The flow's destination, as the client addressed it, before NAT.", parser=endpoint),
]


def _zone(text: str) -> int:
    """A number, or the name of a group of gateways, whose flows are in a zone of their own."""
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
    option("--zone N|GROUP", "The zone (VRF or tenant; default 0), or the name of a group of gateways.", parser=_zone),
]
Origin = Annotated[str, option("--origin DC", "The datacenter that owns the flow (default: the cluster's own).")]
Until = Annotated[
    str,
    option(
        "--until WHERE",
        "When the command returns: `committed` (the default), `applied:NAME` (that node, or that other datacenter,"
        " has the write), or `all` (all nodes have it).",
    ),
]
Address = Annotated[
    list[str] | None,
    option("--address IP[:PORT]|NETWORK[,…]", "An address or network of either end; separate several by commas."),
]
Sources = Annotated[list[str] | None, option("--source IP[:PORT]|NETWORK[,…]", "As --address, for the source only.")]
Destinations = Annotated[
    list[str] | None, option("--destination IP[:PORT]|NETWORK[,…]", "As --address, for the destination only.")
]
Ends = Annotated[list[str] | None, argument("IP[:PORT]|NETWORK", "As --address.")]
Port = Annotated[
    list[Any] | None, option("--port N|NAME[,…]", "A port of either end: 443, https, or several: 80,443.", parser=ports)
]
Protocols = Annotated[list[str] | None, option("--protocol NAME|NUMBER[,…]", "A protocol, or several: tcp,udp.")]


def _states(incomplete: str) -> list[str]:
    """Completes a state, also the last of several."""
    from rocinante.flows import TcpState

    before, comma, last = incomplete.rpartition(",")
    return [f"{before}{comma}{state.name}" for state in TcpState if state.name.startswith(last.upper())]


States = Annotated[
    list[str] | None,
    option("--state NAME[,…]", "A TCP state, or several: ESTABLISHED,SYN_SENT.", autocompletion=_states),
]
StateName = Annotated[
    str | None,
    option("--state NAME", "TCP state by conntrack's name, such as ESTABLISHED.", autocompletion=_states),
]
Flag = Annotated[list[str] | None, option("--flag NAME", "A flag, such as SEEN_REPLY or ASSURED. May be repeated.")]


def _with_port(value: object) -> str:
    text = endpoint(value)
    if is_ip(text.strip("[]")):
        raise typer.BadParameter(f"{text!r} has no port: write {f'[{text}]' if ':' in text.strip('[]') else text}:PORT")
    return text


SentTo = Annotated[str | None, option("--backend IP:PORT", "The backend that the flow was sent to.", parser=_with_port)]
SentToName = Annotated[str | None, option("--backend-name NAME", "The name of that backend.")]
ReplySource = Annotated[
    str | None, option("--reply-source IP:PORT", "With NAT: the source of the answers.", parser=endpoint)
]
ReplyDestination = Annotated[
    str | None, option("--reply-destination IP:PORT", "With NAT: the destination of the answers.", parser=endpoint)
]
Mark = Annotated[int | None, option("--mark N", "The packet mark: 7, 0x1f.", parser=whole(0, 2**32 - 1))]
_ttl: Final = duration(above_s=0, most_s=_TTL_S_MAX, why="it would be gone at once, or never (--forever)")
Ttl = Annotated[
    float | None,
    option(
        "--ttl DURATION",
        "The flow expires after this time: 90s, 1h, 2d (default: the cluster's timeout for it).",
        parser=_ttl,
    ),
]
NewTtl = Annotated[float | None, option("--ttl DURATION", "The flow expires after this time: 90s, 1h.", parser=_ttl)]
Forever = Annotated[bool, option("--forever", "The flow stays until it is deleted.")]


def _said(value: object) -> str:
    """Refuses an empty condition. It would select all flows, and may come from a variable that is not set."""
    if not str(value).strip():
        raise typer.BadParameter("is empty (is a variable not set?)")
    return endpoint(value)


Backend = Annotated[
    str | None, option("--backend IP[:PORT]|NETWORK|NAME", "Only flows that were sent to this backend.", parser=_said)
]
IfBackend = Annotated[
    str | None, option("--if-backend IP:PORT|NAME", "Write only if the flow has this backend now.", parser=_said)
]
Owner = Annotated[str, option("--origin DC", "Only flows that this datacenter owns.")]
_OPTIONS: Final = {
    "tcp_state": "state",
    "flags": "flag",
    "reply.source": "reply-source",
    "reply.destination": "reply-destination",
}
"""Fields whose option has a different name."""


def option_of(field: str) -> str:
    """The option for a field of a flow or a condition: `--source` for `source.port`."""
    for known in (field, field.partition(".")[0].partition("[")[0]):
        if known in _OPTIONS:
            return f"--{_OPTIONS[known]}"
    return f"--{known.replace('_', '-')}"


def record_fields(
    now_ms: int, ttl_s: float | None, forever: bool, reply: tuple[str | None, str | None], **fields: Any
) -> dict[str, Any]:
    """Collect the fields that the options give, in JSON's form. Raises BadParameter."""
    from rocinante.flows.timeouts import NO_DEADLINE

    if forever and ttl_s is not None:
        raise typer.BadParameter("--ttl and --forever exclude each other")
    if reply.count(None) == 1:
        raise typer.BadParameter("--reply-source and --reply-destination go together")
    fields["deadline_ms"] = NO_DEADLINE if forever else None if ttl_s is None else now_ms + int(ttl_s * 1000)
    fields["reply"] = None if None in reply else {"source": reply[0], "destination": reply[1]}
    return {name: value for name, value in fields.items() if value is not None}


def _joined(ids: list[str]) -> list[str]:
    """The flows that the arguments name. A shell splits `tcp 192.0.2.1:41234 > 198.51.100.7:443` into words unless it
    has quotes, and takes the > for the name of a file. Raises BadParameter."""
    if len(ids) < 2 or not _PROTOCOL.fullmatch(ids[0]):
        return ids
    if len(ids) == 2:
        raise typer.BadParameter("put quotes around a flow: 'tcp 192.0.2.1:41234 > 198.51.100.7:443'")
    return [" ".join(ids)]


def named_flows(
    ids: list[str] | None, protocol: str | None, source: str | None, destination: str | None, zone: int | None
) -> list[str | FlowTuple]:
    """The flows that a command line names: by ids, by one tuple, or both. Raises BadParameter when it names none."""
    from rocinante.flows import FlowError, FlowTuple

    found: list[str | FlowTuple] = [*_joined(ids or [])]
    ends = (protocol, source, destination)
    if all(end is not None for end in ends):
        try:
            found.append(FlowTuple.from_text(protocol or "", source or "", destination or "", zone or 0))
        except FlowError as error:
            raise InvalidArgument(option_of(error.field), error.problem) from None
    elif any(end is not None for end in ends):
        raise typer.BadParameter("a tuple needs all of --protocol, --source and --destination")
    if not found:
        raise typer.BadParameter("name a flow: its ID, or --protocol, --source and --destination")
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
    """A command with the options that select flows. Its function gets them by `selected(ctx)`."""

    options: Callable[..., None] = staticmethod(_conditions)

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*parameters(self.options), *(params or ())], **kwargs)

    def invoke(self, ctx: Any) -> Any:
        ctx.meta[_SELECTED] = {name: ctx.params.pop(name) for name in signature(self.options).parameters}
        return super().invoke(ctx)


class NamingCommand(SelectingCommand):
    """A command with the options that name flows, or select them. Its function gets them by
    `named_or_selected(ctx)`."""

    options = staticmethod(_names_or_conditions)


def named_or_selected(
    ctx: typer.Context, *, everything: bool, suffices: str = "", origin: str = ""
) -> list[str | FlowTuple] | FlowQuery:
    """The flows that a command line names, or else those that meet its conditions. Raises BadParameter where it does
    both or neither. `suffices` is an option that is no condition, but with which there need not be one."""
    ids, protocol, source, destination, zone, *rest = ctx.meta[_SELECTED].values()
    conditions = dict(zip(("address", "port", "tcp_state", "backend"), rest, strict=True), origin=origin)
    has_conditions = everything or any(conditions.values())
    if ids or source is not None or destination is not None:
        if has_conditions:
            raise typer.BadParameter("name flows (ID, or --source and --destination), or give conditions, not both")
        return named_flows(ids, protocol, source, destination, zone)
    if not (has_conditions or protocol or zone is not None or suffices):
        raise typer.BadParameter("name flows, give a condition, or --all")
    return selection(**conditions, protocol=[protocol] if protocol else None, zone=zone)


def selected(ctx: typer.Context) -> FlowQuery:
    """The flows that the options of a SelectingCommand select. Raises InvalidArgument, which names the option."""
    conditions = dict(ctx.meta[_SELECTED])
    conditions["address"] = [*(conditions.pop("ends") or ()), *(conditions["address"] or ())]
    return selection(tcp_state=conditions.pop("state"), **conditions)


def selection(**conditions: Any) -> FlowQuery:
    """The query for the given conditions; `port` as Port parses it. Raises InvalidArgument, which names the option."""
    from rocinante.cli.flow.query import FlowQuery
    from rocinante.client import FlowSelection
    from rocinante.flows import FlowError, FlowFilter

    either, sources, destinations = (
        _endpoint_filters(name, conditions.pop(name, None)) for name in ("address", "source", "destination")
    )
    # The cluster's filter has one list of addresses and one of ports. Any group of filters gives a superset.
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
        complain(f"--backend: {name!r} is no address, so it is taken for a backend's name")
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
