"""Measures a gateway's traffic with an nftables table that exists only during a move.

The rules see the packets on the clients' side: a request when it arrives, and a response when it leaves, after all
firewalls. They record each direction of a connection in these sets. Most elements expire after one window.

| Set | Has the connections |
| --- | --- |
| seen | with any packet but a reset |
| marked, first | whose first TCP segment of the window has been noted, and the acknowledgment number of that segment |
| advanced | with a later segment that has another acknowledgment number |
| opened | with a SYN |
| paced, sent, resent | with a data segment that was just noted; the noted segments; those sent again |
| sending, repeating | with a newly noted segment, and with a third transmission of one |
| routed | of other gateways, whose responses this host forwards unchanged |

Conntrack's counters cannot replace this, because they also count retransmissions and the packets that are dropped."""

import socket
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Final, NamedTuple

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.gateway.constants import EMPTY_SEGMENT_BYTES_MAX
from rocinante.agents.gateway.entry_filter import make_filter
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.nftables_socket import NftablesSocket
from rocinante.agents.gateway.retransmissions import RetransmissionCounter
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.backends.evacuation.traffic import WINDOW_S, Traffic
from rocinante.backends.flow_planner import Plan
from rocinante.flows import format_address

TABLE_NAME: Final = "rocinante_meter"
_DELETION: Final = f"add table inet {TABLE_NAME}\ndelete table inet {TABLE_NAME}\n"
_SET_SIZE: Final = 32_768
_WINDOW_MS: Final = round(1000 * WINDOW_S)
_PACE_MS: Final = 400
_SEGMENT_MS: Final = 5_000
"""The pause between the data segments that are noted, and the time for which their retransmissions are recognized."""
_HEADERS: Final = {4: "ip", 16: "ip6"}
"""By the size of an address."""


class _Direction(NamedTuple):
    name: str
    client: str
    service: str
    """The first letters of the address and port fields that have them."""
    hook: str


_REQUESTS: Final = _Direction("requests", "s", "d", "prerouting priority raw - 2")
_RESPONSES: Final = _Direction("responses", "d", "s", "postrouting priority srcnat + 2")


class _Window(NamedTuple):
    """The keys of a service's connections, in the order of the counts in `Traffic`."""

    sets: Sequence[set[bytes]]
    lasting: Sequence[set[bytes]]
    new: set[bytes]


class NftablesTrafficMeter:
    """Implements `TrafficMeter`."""

    def __init__(self, table: NftablesTable, get_return_paths: Callable[[], ReturnPaths]) -> None:
        self._table = table
        self._get_return_paths = get_return_paths
        self._services: Mapping[tuple[object, ...], str] = {}
        """By the protocol, address and port of each frontend."""
        self._previous: Mapping[str, _Window] = {}
        self._retransmissions: dict[tuple[str, _Direction], RetransmissionCounter] = defaultdict(RetransmissionCounter)

    def start(self, plan: Plan, samplings: Mapping[str, int]) -> None:
        plan = {name: service for name, service in plan.items() if name in samplings}
        self._services = {
            make_filter(item)[:3]: name for name, service in plan.items() for item in service.config.frontends
        }
        self._previous = {}
        self._retransmissions.clear()
        self._table.run_script(render_meter(plan, samplings, self._get_return_paths()))

    def stop(self) -> None:
        with closing(NftablesSocket()) as nftables:
            if nftables.has_table(TABLE_NAME):
                self._table.run_script(_DELETION)

    def read(self) -> Mapping[str, Traffic]:
        with closing(NftablesSocket()) as nftables:
            requests, received, opened = (
                self._read_set(nftables, _REQUESTS, name) for name in ("seen", "advanced", "opened")
            )
            responses, delivered, accepted = (
                self._read_set(nftables, _RESPONSES, name) for name in ("seen", "advanced", "opened")
            )
            data = {
                direction: [self._read_set(nftables, direction, name) for name in ("repeating", "sending")]
                for direction in (_REQUESTS, _RESPONSES)
            }
            routed = sum(len(nftables.list_elements(TABLE_NAME, f"routed_{header}")) for header in _HEADERS.values())
            if not nftables.has_table(TABLE_NAME):  # its sets would read as empty
                raise DataPlaneError(f"the table {TABLE_NAME} has been deleted, as by a reload of the firewall")
        current, result = {}, {}
        for name in set(self._services.values()):
            answered = {key for key in responses[name] if _get_protocol(key) == socket.IPPROTO_UDP}
            sets = requests[name], responses[name], received[name] | answered, delivered[name]
            new = opened[name] | accepted[name]
            previous = self._previous.get(name) or _Window([set()] * len(sets), [set()] * len(sets), set())
            lasting = tuple(
                {key for key in keys - new - previous.new if key in earlier or _get_protocol(key) != socket.IPPROTO_UDP}
                for keys, earlier in zip(sets, previous.sets, strict=True)
            )
            current[name] = _Window(sets, lasting, new)
            new_counts = len(opened[name]), len(opened[name] & received[name])
            *counts, variance = _count_keys(sets, previous.sets)
            lasting_counts = _count_keys(lasting, previous.lasting)
            # The other direction may pass another gateway. A response to a request shows that it has arrived too.
            acknowledged = {
                _REQUESTS: received[name] | set(map(_reverse_key, delivered[name])),
                _RESPONSES: set(map(_reverse_key, received[name])),
            }
            stalled = sum(
                self._retransmissions[name, direction].update(repeating[name], acknowledged[direction], sending[name])
                for direction, (repeating, sending) in data.items()
            )
            result[name] = Traffic._make((*counts, *new_counts, routed, variance, *lasting_counts, stalled))
        self._previous = current
        return result

    def _read_set(self, nftables: NftablesSocket, direction: _Direction, name: str) -> Mapping[str, set[bytes]]:
        """Returns the keys of each service."""
        found: dict[str, set[bytes]] = defaultdict(set)
        for size, header in _HEADERS.items():
            address_at, port_at = (size, 2 * size + 2) if direction is _REQUESTS else (0, 2 * size)
            for key in nftables.list_elements(TABLE_NAME, f"{name}_{direction.name}_{header}"):
                address, port = key[address_at : address_at + size], int.from_bytes(key[port_at : port_at + 2])
                found[self._services.get((_get_protocol(key), address, port), "")].add(key)
        return found


def _count_keys(sets: Sequence[set[bytes]], previous: Sequence[set[bytes]]) -> tuple[float, ...]:
    """Returns the sizes, and then their variance. A connection that is active with the probability p differs between
    two windows with 2p(1-p)."""
    return *map(len, sets), max(len(new ^ old) for new, old in zip(sets, previous, strict=True)) / 2


def _get_protocol(key: bytes) -> int:
    return key[-4]


def _reverse_key(key: bytes) -> bytes:
    size = (len(key) - 8) // 2
    return key[size : 2 * size] + key[:size] + key[-6:-4] + key[-8:-6] + key[-4:]


def _declare_retransmissions(suffix: str, connection: str, segment: str) -> Iterator[str]:
    """A healthy connection rarely loses the same segment twice."""
    yield from (_declare_set(f"{name}_{suffix}", connection) for name in ("sending", "repeating"))
    yield from (_declare_set(f"{name}_{suffix}", segment, _SEGMENT_MS) for name in ("sent", "resent"))
    yield _declare_set(f"paced_{suffix}", connection, _PACE_MS)
    yield from _declare_chain(
        f"data_{suffix}",
        f"{segment} @resent_{suffix} update @resent_{suffix} {{ {segment} }} "
        f"update @repeating_{suffix} {{ {connection} }} return",
        f"{segment} @sent_{suffix} update @resent_{suffix} {{ {segment} }} return",
        f"{connection} != @paced_{suffix} add @paced_{suffix} {{ {connection} }} add @sent_{suffix} {{ {segment} }} "
        f"update @sending_{suffix} {{ {connection} }}",
    )


def render_meter(plan: Plan, samplings: Mapping[str, int], paths: ReturnPaths) -> str:
    """Returns the nft script that replaces the table."""
    lines = []
    for size, header in _HEADERS.items():
        ends = f"{header} saddr . {header} daddr . @th,0,32"
        connection, segment = f"{ends} . meta l4proto", f"{ends} . tcp ackseq"
        lines.append(_declare_set(f"routed_{header}", connection))
        for direction in _REQUESTS, _RESPONSES:
            suffix = f"{direction.name}_{header}"
            lines += (_declare_set(f"{name}_{suffix}", connection) for name in ("seen", "marked", "advanced", "opened"))
            # It outlasts the mark, so that its absence means another number.
            lines.append(_declare_set(f"first_{suffix}", segment, 2 * _WINDOW_MS))
            lines += _declare_retransmissions(suffix, connection, f"{ends} . tcp sequence")
            lines += _declare_chain(
                f"record_{suffix}",
                "tcp flags & rst != 0 return",
                f"update @seen_{suffix} {{ {connection} }}",
                f"tcp flags & syn != 0 update @opened_{suffix} {{ {connection} }}",
                f"{connection} @marked_{suffix} {segment} != @first_{suffix} "
                f"update @advanced_{suffix} {{ {connection} }}",
                f"{connection} != @marked_{suffix} update @first_{suffix} {{ {segment} }} "
                f"add @marked_{suffix} {{ {connection} }}",
                f"tcp flags & psh != 0 goto data_{suffix}",
                f"meta l4proto tcp meta length > {EMPTY_SEGMENT_BYTES_MAX} goto data_{suffix}",
            )
            chains, dispatch = _build_service_chains(plan, samplings, direction, size)
            if direction is _RESPONSES and (
                others := [format_address(item) for item in paths.others if len(item) == size]
            ):
                dispatch.append(
                    f"{header} daddr {{ {', '.join(sorted(others))} }} update @routed_{header} {{ {connection} }}"
                )
            lines += [*chains, *_declare_chain(suffix, f"type filter hook {direction.hook}", *dispatch)]
    return "\n".join([f"{_DELETION}table inet {TABLE_NAME} {{", *lines, "}", ""])


def _build_service_chains(
    plan: Plan, samplings: Mapping[str, int], direction: _Direction, size: int
) -> tuple[list[str], list[str]]:
    """Returns the chains that select a sample by the client's address and port, and the rule that leads to them."""
    header = _HEADERS[size]
    suffix = f"{direction.name}_{header}"
    chains = [
        line
        for sampling in sorted(set(samplings.values()))
        for line in _declare_chain(
            f"sample{sampling}_{suffix}",
            f"jhash {header} {direction.client}addr . th {direction.client}port mod {sampling} seed 1 != 0 return"
            * (sampling > 1),
            f"goto record_{suffix}",
        )
    ]
    elements = ", ".join(
        f"{item.address.host} . {item.protocol} . {item.address.port} : goto sample{samplings[name]}_{suffix}"
        for name, service in plan.items()
        for item in service.config.frontends
        if len(item.address.address) == size
    )
    key = f"{header} {direction.service}addr . meta l4proto . th {direction.service}port"
    return chains, [f"{key} vmap {{ {elements} }}"] if elements else []


def _declare_set(name: str, key: str, timeout_ms: int = _WINDOW_MS) -> str:
    return f"set {name} {{ typeof {key}; flags dynamic,timeout; timeout {timeout_ms}ms; size {_SET_SIZE}; }}"


def _declare_chain(name: str, *rules: str) -> Iterator[str]:
    yield from (f"chain {name} {{", *rules, "}")
