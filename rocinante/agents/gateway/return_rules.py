"""Renders the rules of a gateway that has a return address. Performs no I/O.

A *return address* is routed to one gateway, and is the source of the flows that begin there. A flow keeps it at every
other gateway, so its responses always reach one that has its entry.

A gateway can also be on the path between another gateway and a backend. Such *transit* packets pass untracked: a
request is already translated and so matches no entry, and a response may precede the copy of its entry."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from rocinante.agents.gateway.constants import RETURN_PORTS
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import Protocol
from rocinante.flows import Backend, format_address

TEST_PRIORITY: Final = 0x526F6369
"""The SO_PRIORITY of the agent's own sockets that get the return address. A mark could match a routing rule."""
_TEST_MATCH: Final = f"meta priority {TEST_PRIORITY >> 16:x}:{TEST_PRIORITY & 0xFFFF:x}"
PROBE_PRIORITY: Final = 0x526F636C
"""The SO_PRIORITY of the packets of wan_probe.py, which are not tracked."""
SOURCE_TEST_PORT: Final = 598
NOTICE_PORT: Final = 599
PROBE_PORTS: Final = range(600, RETURN_PORTS[0])
_RESPONSE_KEY: Final = "{0} saddr . {0} daddr . @th,0,32 . meta l4proto"
_SOURCE_KEY: Final = "{0} saddr . meta l4proto . @th,0,96"
_NOTICE_KEY: Final = "@th,64,32 . @th,96,32 . @th,128,32"
PROBE_SET_TIMEOUTS_S: Final = {"responses": 20, "notices": 10, "sources": 15}
PROBE_SETS: Final = tuple(
    f"set {name}{version} {{ typeof {key}; flags dynamic,timeout; timeout {PROBE_SET_TIMEOUTS_S[name]}s; size 16384; }}"
    for name, version, key in (
        ("responses", "4", _RESPONSE_KEY.format("ip")),
        ("responses", "6", _RESPONSE_KEY.format("ip6")),
        ("notices", "", _NOTICE_KEY),
        ("sources", "4", _SOURCE_KEY.format("ip")),
        ("sources", "6", _SOURCE_KEY.format("ip6")),
    )
)
_HEADERS: Final = {4: "ip", 16: "ip6"}
_ICMP_ERROR_DESTINATIONS: Final = {
    4: "icmp type destination-unreachable @th,192,32",
    16: "icmpv6 type { destination-unreachable, packet-too-big } @th,256,128",
}
"""Selects the destination address of the packet that an ICMP error quotes."""


class ReturnPaths(NamedTuple):
    own: frozenset[bytes] = frozenset()
    """At most one address of each family."""
    others: frozenset[bytes] = frozenset()
    transit_interfaces: frozenset[int] = frozenset()
    """The indexes of the interfaces that lead to other gateways, and not to the clients."""


NO_RETURN_PATHS: Final = ReturnPaths()


def build_return_chains(plan: Plan, paths: ReturnPaths) -> dict[str, tuple[str, ...]]:
    if not paths.own:
        return {}
    transit = [f"meta l4proto {{ tcp, udp }} th dport {SOURCE_TEST_PORT}-{PROBE_PORTS[-1]} jump probes"]
    returns = []
    for size, header in _HEADERS.items():
        if addresses := _format_addresses(paths.own | paths.others, size):
            transit += _build_transit_rules(plan, paths, size)
            transit.append(f"iif != lo {header} saddr {addresses} drop")
            returns.append(f"ct state invalid,new {header} daddr {addresses} drop")  # the router would send it back
    sources = tuple(rule for address in sorted(paths.own) for rule in _build_source_rules(plan, address))
    # Even a stalled agent must not complete a test's handshake, because the clients share its address (half_open.py).
    tests = (
        f"{_TEST_MATCH} tcp flags & (syn | rst) == 0 drop",
        f"meta priority {PROBE_PRIORITY >> 16:x}:{PROBE_PRIORITY & 0xFFFF:x} notrack",
    )
    probes = tuple(rule for address in sorted(paths.own) for rule in _build_probe_rules(plan, address))
    return {"sources": sources, "probes": probes, "transit": tuple(transit), "returns": tuple(returns), "tests": tests}


def _build_probe_rules(plan: Plan, address: bytes) -> Iterator[str]:
    """Records what arrives for wan_probe.py. The later rules drop it, like any packet without a flow."""
    header = _HEADERS[len(address)]
    version = 4 if len(address) == 4 else 6
    own = f"{header} daddr {format_address(address)}"
    yield f"{own} th dport {SOURCE_TEST_PORT} update @sources{version} {{ {_SOURCE_KEY.format(header)} }}"
    yield f"{own} udp dport {NOTICE_PORT} update @notices {{ {_NOTICE_KEY} }}"
    if backends := _format_endpoints(_list_backend_ports(plan), len(address)):
        yield f"{header} saddr . th sport {backends} update @responses{version} {{ {_RESPONSE_KEY.format(header)} }}"


def _build_source_rules(plan: Plan, address: bytes) -> Iterator[str]:
    header = _HEADERS[len(address)]
    # By default, the kernel keeps the client's port or tries those after it, and so fails while many are free.
    translation = f"snat {header} to {Backend(address, RETURN_PORTS[0])}-{RETURN_PORTS[-1]} fully-random"
    frontends = [frontend for service in plan.values() for frontend in service.config.frontends]
    for protocol in (Protocol.TCP, Protocol.UDP):
        match = f"meta nfproto ipv{4 if len(address) == 4 else 6} meta l4proto {protocol}"
        yield f"{match} {_TEST_MATCH} {translation}"
        for item in frontends:  # nft 1.0.6 lists a set of original ports in a form that it cannot load
            if item.protocol is protocol and len(item.address.address) == len(address):
                original = f"ct original {header} daddr {item.address.host} ct original proto-dst {item.address.port}"
                yield f"{match} ct status dnat {original} {translation}"


def _build_transit_rules(plan: Plan, paths: ReturnPaths, size: int) -> Iterator[str]:
    header = _HEADERS[size]
    interfaces = _format_set(map(str, paths.transit_interfaces))
    backends = _format_endpoints(_list_backend_ports(plan), size)
    others = _format_addresses(paths.others, size)
    if not (interfaces and backends and others):
        return
    addresses = [address for address in paths.own | paths.others if len(address) == size]
    yield (
        f"iif {interfaces} {header} saddr {_format_addresses(addresses, size)} "
        f"meta l4proto {{ tcp, udp }} {header} daddr . th dport {backends} notrack accept"
    )
    quoted = _format_set(f"0x{address.hex()}" for address in addresses)
    yield f"iif {interfaces} {_ICMP_ERROR_DESTINATIONS[size]} {quoted} notrack accept"
    # The routes decide who holds an address. This gateway has inherited one that it has no route to, or only a route
    # back to where the response came from.
    yield (
        f"{header} daddr {others} meta l4proto {{ tcp, udp }} {header} saddr . th sport {backends} "
        f"fib saddr . iif oif exists fib daddr oif {interfaces} fib daddr . iif oif missing notrack"
    )


def _list_backend_ports(plan: Plan) -> Iterator[Backend]:
    for service in plan.values():
        for backend in (*service.targets, *service.kept, *service.ending):
            yield from (Backend(backend.address, port) for port in (backend.port, *service.config.extra_ports))


def _format_addresses(addresses: Iterable[bytes], size: int) -> str:
    return _format_set(format_address(address) for address in addresses if len(address) == size)


def _format_endpoints(endpoints: Iterable[Backend], size: int) -> str:
    return _format_set(f"{item.host} . {item.port}" for item in endpoints if len(item.address) == size)


def _format_set(elements: Iterable[str]) -> str:
    """Returns "" for an empty set, which nft does not accept."""
    text = ", ".join(sorted(set(elements)))
    return text and f"{{ {text} }}"
