"""Renders the rules of a gateway that has a return address. Performs no I/O.

A *return address* is routed to one gateway, and is the source of the flows that begin there. A flow keeps it at every
other gateway, so its responses always reach one that has its entry.

A gateway can also be on the path between another gateway and a backend. Such *transit* packets pass untracked: a
request is already translated and so matches no entry, and a response may precede the copy of its entry."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from rocinante.agents.balancer.serving import get_ip_version
from rocinante.agents.gateway.constants import RETURN_PORTS
from rocinante.agents.gateway.return_addresses import Prefix, split_prefixes
from rocinante.backends.constants import RETURN_PREFIX_ADDRESSES_MAX
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import Protocol
from rocinante.flows import Backend, format_address

TEST_PRIORITY: Final = 0x526F6369
"""The SO_PRIORITY of the agent's own sockets that get the return address. A mark could match a routing rule."""
ALIAS_TEST_PRIORITIES: Final = range(0x526F7401, 0x526F7400 + RETURN_PREFIX_ADDRESSES_MAX)
"""The same for each alias of a prefix."""
_CLIENT_SEED: Final = 0x526F6372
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
    """The addresses of at most one prefix of each family."""
    others: frozenset[bytes] = frozenset()
    transit_interfaces: frozenset[int] = frozenset()
    """The indexes of the interfaces that lead to other gateways, and not to the clients."""
    aliases: frozenset[bytes] = frozenset()
    """Those of `own` and `others` that are not the first address of their prefix."""
    uses_aliases: bool = False
    """Whether new flows get the own aliases too."""
    avoided: frozenset[bytes] = frozenset()
    """The own aliases that only their tests get, because responses may not reach them."""

    @property
    def allowed(self) -> frozenset[bytes]:
        """The own addresses whose flows every gateway would continue."""
        return self.own if self.uses_aliases else self.own - self.aliases

    @property
    def sources(self) -> frozenset[bytes]:
        """The addresses that new flows get."""
        return self.allowed - self.avoided

    def without_aliases(self) -> ReturnPaths:
        """Returns one address for each gateway and family."""
        return ReturnPaths(self.own - self.aliases, self.others - self.aliases, self.transit_interfaces)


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
    prefixes = split_prefixes(paths.allowed)
    sources = tuple(rule for prefix in prefixes for rule in _build_source_rules(plan, prefix))
    # Even a stalled agent must not complete a test's handshake, because the clients share its address (half_open.py).
    priorities = TEST_PRIORITY, *ALIAS_TEST_PRIORITIES[: max(map(len, prefixes)) - 1]
    tests = (
        *(f"{_match_priority(priority)} tcp flags & (syn | rst) == 0 drop" for priority in priorities),
        f"{_match_priority(PROBE_PRIORITY)} notrack",
    )
    probes = tuple(rule for prefix in prefixes for rule in _build_probe_rules(plan, prefix[0]))
    chains = {"sources": sources, "probes": probes, "transit": tuple(transit), "returns": tuple(returns)}
    for prefix in prefixes:
        chains |= _build_prefix_chains(prefix, paths.avoided)
    return chains | {"tests": tests}


def _match_priority(priority: int) -> str:
    return f"meta priority {priority >> 16:x}:{priority & 0xFFFF:x}"


def _build_probe_rules(plan: Plan, address: bytes) -> Iterator[str]:
    """Records what arrives for wan_probe.py. The later rules drop it, like any packet without a flow."""
    header = _HEADERS[len(address)]
    version = get_ip_version(address)
    own = f"{header} daddr {format_address(address)}"
    yield f"{own} th dport {SOURCE_TEST_PORT} update @sources{version} {{ {_SOURCE_KEY.format(header)} }}"
    yield f"{own} udp dport {NOTICE_PORT} update @notices {{ {_NOTICE_KEY} }}"
    if backends := _format_endpoints(_list_backend_ports(plan), len(address)):
        yield f"{header} saddr . th sport {backends} update @responses{version} {{ {_RESPONSE_KEY.format(header)} }}"


def _build_source_rules(plan: Plan, prefix: Prefix) -> Iterator[str]:
    first = prefix[0]
    header = _HEADERS[len(first)]
    version = get_ip_version(first)
    if len(prefix) > 1:
        yield f"meta nfproto ipv{version} meta priority != none jump aliases{version}"
    for protocol in (Protocol.TCP, Protocol.UDP):
        match = f"meta nfproto ipv{version} meta l4proto {protocol}"
        yield f"{match} {_match_priority(TEST_PRIORITY)} {_translate(first)}"
        for service in plan.values():
            # A server with extra ports, as for FTP, expects all flows of a client from one address.
            chain = f"{'client' if service.config.extra_ports else 'random'}{version}"
            action = f"goto {chain}" if len(prefix) > 1 else _translate(first)
            # nft 1.0.6 lists a set of original ports in a form that it cannot load.
            for item in service.config.frontends:
                if item.protocol is protocol and len(item.address.address) == len(first):
                    listen = item.address
                    original = f"ct original {header} daddr {listen.host} ct original proto-dst {listen.port}"
                    yield f"{match} ct status dnat {original} {action}"


def _build_prefix_chains(prefix: Prefix, avoided: frozenset[bytes]) -> dict[str, tuple[str, ...]]:
    """Returns the chains that choose an address. From a range, the kernel would choose by the client's address, and so
    leave all clients behind one NAT the ports of one address."""
    if len(prefix) == 1:
        return {}
    rules = {address: f"meta l4proto {{ tcp, udp }} {_translate(address)}" for address in prefix}
    *translations, last = (rule for address, rule in rules.items() if address not in avoided)
    size = len(translations) + 1
    version = get_ip_version(prefix[0])
    header = _HEADERS[len(prefix[0])]
    by_chance = (f"numgen random mod {size - index} == 0 {rule}" for index, rule in enumerate(translations))
    client_hash = f"jhash {header} saddr mod {size} seed {_CLIENT_SEED:#x}"
    by_client = (f"{client_hash} == {index} {rule}" for index, rule in enumerate(translations))
    tests = zip(ALIAS_TEST_PRIORITIES, map(rules.get, prefix[1:]), strict=False)
    return {
        f"random{version}": (*by_chance, last),
        f"client{version}": (*by_client, last),
        f"aliases{version}": tuple(f"{_match_priority(priority)} {rule}" for priority, rule in tests),
    }


def _translate(address: bytes) -> str:
    # By default, the kernel keeps the client's port or tries those after it, and so fails while many are free.
    return f"snat {_HEADERS[len(address)]} to {Backend(address, RETURN_PORTS[0])}-{RETURN_PORTS[-1]} fully-random"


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
