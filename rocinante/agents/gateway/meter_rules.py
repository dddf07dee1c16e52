"""Renders the nftables table with which a gateway measures its traffic during a move. Performs no I/O.

The rules see the packets on the clients' side: a request when it arrives, and a response when it leaves, after all
firewalls. Each `Event` has a set of the connections that have had such a packet, and the expiry of an element gives
its time. The rules keep their own state in further sets:

| Set | Has |
| --- | --- |
| acks, acknowledging | the acknowledgment numbers that have been noted; the senders that have such a number |
| sent, resent | the data segments that have been noted; those sent a second time |
| ack_pause, data_pause | the senders of which one was just noted, so that no connection can fill those sets |
| held | the frontends that drop SYNs, unless they are also in the next set |
| working | the frontends with a client that has just acknowledged new data |
| routed | the connections of other gateways, whose responses this host forwards unchanged |

Conntrack's counters cannot replace this, because they also count retransmissions and the packets that are dropped."""

from collections.abc import Iterator, Mapping, Set
from enum import Enum
from typing import Final

from rocinante.agents.gateway.constants import EMPTY_SEGMENT_BYTES_MAX, RETURN_PORTS
from rocinante.agents.gateway.packet_injector import INJECTED_MATCH
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.backends.evacuation.window import MEMORY_S, WINDOW_S, Event
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import Protocol
from rocinante.flows import format_address

TABLE_NAME: Final = "rocinante_meter"
DELETION: Final = f"add table inet {TABLE_NAME}\ndelete table inet {TABLE_NAME}\n"
HEADERS: Final = {4: "ip", 16: "ip6"}
"""By the size of an address."""
EVENT_SETS: Final = {
    **{(Protocol.TCP, event): f"tcp_{event.name.lower()}" for event in Event},
    **{(Protocol.UDP, event): f"udp_{event.name.lower()}" for event in (Event.REQUEST, Event.RESPONSE)},
}
"""Each name gets a header as its suffix. A key has the client's address and port, and then those of the frontend."""
NOTE_PAUSE_S: Final = 0.4
ACK_RETENTION_S: Final = 15.0
"""A connection that is idle for longer needs two further acknowledgment numbers to show progress."""
SEGMENT_RETENTION_S: Final = 5.0
WORKING_RETENTION_S: Final = 2.0
"""It is shorter than the time that a drill spends away from the place."""
HOLD_S_MAX: Final = 25.0
"""Time after which SYNs pass again, even if the agent has died."""
_SET_SIZE: Final = 131_072


class _Direction(Enum):
    """The packets that one end sends, with the hook at which they are on the clients' side."""

    REQUESTS = "prerouting priority raw - 2"
    RESPONSES = "postrouting priority srcnat + 2"

    def select[T](self, request: T, response: T) -> T:
        return request if self is _Direction.REQUESTS else response

    def format_suffix(self, header: str) -> str:
        return f"{self.name.lower()}_{header}"

    def format_client(self, header: str) -> str:
        return _format_end(header, self.select("s", "d"))

    def format_frontend(self, header: str) -> str:
        return _format_end(header, self.select("d", "s"))


def render_meter(plan: Plan, samplings: Mapping[str, int], paths: ReturnPaths) -> str:
    """Returns the nft script that replaces the table."""
    lines: list[str] = []
    for size, header in HEADERS.items():
        lines += _declare_sets(header)
        for direction in _Direction:
            lines += _declare_record_chains(header, direction)
            for sampling in sorted(set(samplings.values())):
                lines += _declare_sample_chain(header, direction, sampling)
            rules = [f"{INJECTED_MATCH} accept", *_build_dispatch_rules(plan, samplings, direction, size)]
            if direction is _Direction.RESPONSES:
                # The gateway's own packets for a connection that was cut have no entry.
                rules = [*_build_routed_rules(paths, size), "ct state invalid,untracked accept", *rules]
            lines += _declare_chain(direction.format_suffix(header), f"type filter hook {direction.value}", *rules)
    return "\n".join([f"{DELETION}table inet {TABLE_NAME} {{", *lines, "}", ""])


def render_hold(plan: Plan, services: Set[str]) -> str:
    """Returns the nft script after which just these services drop their SYNs."""
    lines = [f"flush set inet {TABLE_NAME} held_{header}" for header in HEADERS.values()]
    for name in sorted(services & plan.keys()):
        for frontend in plan[name].config.frontends:
            held = f"inet {TABLE_NAME} held_{HEADERS[len(frontend.address.address)]}"
            lines.append(f"add element {held} {{ {frontend.address.host} . {frontend.address.port} }}")
    return "\n".join([*lines, ""])


def _format_sender(header: str) -> str:
    """nft 1.0.6 cannot list a key of five parts, so both ports are one."""
    return f"{header} saddr . {header} daddr . @th,0,32"


def _format_end(header: str, letter: str) -> str:
    return f"{header} {letter}addr . th {letter}port"


def _declare_sets(header: str) -> Iterator[str]:
    end = f"ipv{4 if header == 'ip' else 6}_addr . inet_service"
    sender = f"typeof {_format_sender(header)}"
    keys_and_timeouts_s = {
        **dict.fromkeys(EVENT_SETS.values(), (f"type {end} . {end}", MEMORY_S)),
        "acks": (f"{sender} . tcp ackseq", ACK_RETENTION_S),
        "acknowledging": (sender, ACK_RETENTION_S),
        **dict.fromkeys(("sent", "resent"), (f"{sender} . tcp sequence", SEGMENT_RETENTION_S)),
        **dict.fromkeys(("ack_pause", "data_pause"), (sender, NOTE_PAUSE_S)),
        "held": (f"type {end}", HOLD_S_MAX),
        "working": (f"type {end}", WORKING_RETENTION_S),
        "routed": (sender, WINDOW_S),
    }
    for name, (key, timeout_s) in keys_and_timeouts_s.items():
        options = f"flags dynamic,timeout; timeout {round(1000 * timeout_s)}ms; size {_SET_SIZE};"
        yield f"set {name}_{header} {{ {key}; {options} }}"


def _declare_record_chains(header: str, direction: _Direction) -> Iterator[str]:
    suffix = direction.format_suffix(header)
    frontend = direction.format_frontend(header)
    connection = f"{direction.format_client(header)} . {frontend}"
    sender = _format_sender(header)
    ack, segment = f"{sender} . tcp ackseq", f"{sender} . tcp sequence"
    packet = direction.select(Event.REQUEST, Event.RESPONSE)
    retransmission = direction.select(Event.CLIENT_RETRANSMISSION, Event.BACKEND_RETRANSMISSION)

    # A backend also makes progress while only the responses have moved here, and are lost on their way to the client.
    working = direction.select(f"update @working_{header} {{ {frontend} }}", "")

    def record(event: Event, protocol: Protocol = Protocol.TCP) -> str:
        return f"update @{EVENT_SETS[protocol, event]}_{header} {{ {connection} }}"

    yield from _declare_chain(
        f"ack_{suffix}",
        f"{ack} @acks_{header} update @acks_{header} {{ {ack} }} update @acknowledging_{header} {{ {sender} }} return",
        record(direction.select(Event.CLIENT_ACK, Event.BACKEND_ACK)),
        f"{sender} @acknowledging_{header} {record(Event.PROGRESS)} {working}",
        f"{sender} != @ack_pause_{header} add @ack_pause_{header} {{ {sender} }} add @acks_{header} {{ {ack} }} "
        f"update @acknowledging_{header} {{ {sender} }}",
    )
    yield from _declare_chain(
        f"data_{suffix}",
        f"{segment} @resent_{header} update @resent_{header} {{ {segment} }} {record(retransmission)} return",
        f"{segment} @sent_{header} update @resent_{header} {{ {segment} }} return",
        f"{sender} != @data_pause_{header} add @data_pause_{header} {{ {sender} }} add @sent_{header} {{ {segment} }}",
    )
    yield from _declare_chain(
        f"record_{suffix}",
        f"meta l4proto udp {record(packet, Protocol.UDP)} return",
        f"tcp flags & (rst | ack) == rst {record(Event.REJECTION)} return",
        f"tcp flags & (rst | fin) != 0 {record(Event.CLOSE)}",
        "tcp flags & rst != 0 return",
        f"tcp flags & (syn | ack) == syn {record(Event.SYN)} return",
        record(packet),
        f"jump ack_{suffix}",
        f"tcp flags & psh != 0 goto data_{suffix}",
        f"meta length > {EMPTY_SEGMENT_BYTES_MAX} goto data_{suffix}",
    )


def _declare_sample_chain(header: str, direction: _Direction, sampling: int) -> Iterator[str]:
    """The sample depends on the client's address and port, so all gateways have the same one in both directions."""
    suffix = direction.format_suffix(header)
    frontend = direction.format_frontend(header)
    selection = f"jhash {direction.format_client(header)} mod {sampling} seed 1 == 0 " * (sampling > 1)
    hold = f"tcp flags & syn != 0 {frontend} @held_{header} {frontend} != @working_{header} drop"
    yield from _declare_chain(
        f"sample{sampling}_{suffix}",
        f"{selection}jump record_{suffix}",
        *([hold] if direction is _Direction.REQUESTS else []),
    )


def _build_dispatch_rules(plan: Plan, samplings: Mapping[str, int], direction: _Direction, size: int) -> Iterator[str]:
    header = HEADERS[size]
    elements = ", ".join(
        f"{item.address.host} . {item.address.port} . {item.protocol} : "
        f"goto sample{samplings[name]}_{direction.format_suffix(header)}"
        for name, service in plan.items()
        for item in service.config.frontends
        if len(item.address.address) == size
    )
    if elements:
        yield f"{direction.format_frontend(header)} . meta l4proto vmap {{ {elements} }}"


def _build_routed_rules(paths: ReturnPaths, size: int) -> Iterator[str]:
    header = HEADERS[size]
    if others := ", ".join(sorted(format_address(item) for item in paths.others if len(item) == size)):
        flow = f"{header} daddr {{ {others} }} th dport >= {RETURN_PORTS[0]}"  # the probes use lower ports
        yield f"{flow} update @routed_{header} {{ {_format_sender(header)} }}"


def _declare_chain(name: str, *rules: str) -> Iterator[str]:
    yield from (f"chain {name} {{", *rules, "}")
