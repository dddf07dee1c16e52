"""Renders a plan as the content of the gateway's nftables table. Performs no I/O.

| Chain | Purpose |
| --- | --- |
| balance | passes the first packet of a flow to the chain of its frontend |
| ipv4_NAME, ipv6_NAME | translates the destination by its map, or rejects the flow without a backend |
| extra4_NAME, extra6_NAME | does the same for the extra ports, and keeps the port |
| prerouting | selects the TCP packets for the next three |
| strays | handles the packets that belong to no connection |
| samples | keeps one recent segment of a connection that may have stalled (stalls.py) |
| passed | only without a return address: forgets a backend's stray that was forwarded (lost_connections.py) |
| closes | records the connections that close while no agent runs, because their entries soon expire |
| output | records the connections for which the agent sends a probe (tcp_reset.py) |
| sources, transit, probes, returns, tests | only with a return address (return_rules.py) |
| random4, client4, aliases4, and the same with 6 | choose an address of a return prefix (return_rules.py) |

A stray packet for a frontend is dropped, because a takeover may be about to install its connection, and the host would
respond with a reset. Only the packets of a connection that was cut get a reset."""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.agents.gateway import constants
from rocinante.agents.gateway.buckets import BUCKETS, HASH_SEED, assign_buckets
from rocinante.agents.gateway.nftables_socket import ATTENDED_PRIORITY
from rocinante.agents.gateway.return_rules import NO_RETURN_PATHS, PROBE_SETS, ReturnPaths, build_return_chains
from rocinante.agents.gateway.tcp_reset import PROBE_SEQUENCES, REPEATED_PROBE_ACKS
from rocinante.agents.services.constants import SERVICES_MAX
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import Balance, Frontend, Protocol
from rocinante.flows import Backend

TABLE_NAME: Final = "rocinante_services"
"""Not `rocinante`, which is the firewall table in the manual: the agent replaces all rules of its table."""
_TABLE: Final = f"inet {TABLE_NAME}"
_HOOKS: Final = {
    "balance": "type nat hook prerouting priority dstnat - 1",
    "prerouting": "type filter hook prerouting priority dstnat - 2",
    "output": "type filter hook output priority raw - 1",
    "passed": "type filter hook postrouting priority filter",
    "sources": "type nat hook postrouting priority srcnat - 1",
    "transit": "type filter hook prerouting priority raw - 1",
    "tests": "type filter hook output priority raw - 1",
    "returns": "type filter hook prerouting priority dstnat + 1",
}
_CONNECTION_SETS: Final = {
    "cut": (constants.RESET_RETENTION_S, constants.RESET_CONNECTIONS_MAX),
    "probed": (constants.RESET_RETENTION_S, constants.RESET_CONNECTIONS_MAX),
    "sampled": (constants.STALL_SAMPLE_S, constants.STALL_SAMPLES_MAX),
    "segments": (constants.STALL_SAMPLE_S, constants.STALL_SAMPLES_MAX),
    "closed": (constants.UNATTENDED_CLOSE_RETENTION_S, constants.UNATTENDED_CLOSES_MAX),
}
"""The timeout and the size of each."""


class _Family(NamedTuple):
    version: int
    header: str

    @property
    def connection(self) -> str:
        return f"{self.header} saddr . tcp sport . {self.header} daddr . tcp dport"

    @property
    def segment(self) -> str:
        """Has the ports, and the sequence and acknowledgment numbers. nft 1.0.6 cannot list a key of five parts."""
        return f"{self.header} saddr . {self.header} daddr . @th,0,96"


_FAMILIES: Final = {4: _Family(4, "ip"), 16: _Family(6, "ip6")}
"""By the size of an address."""


class BucketMap(NamedTuple):
    """Maps each bucket to a backend, or for the extra ports to its host.

    No script has its elements. `nft` needs seconds for those of many services, and version 1.1.7 stores their keys in
    network byte order, in which the kernel's hash does not find them."""

    header: str
    protocol: Protocol
    targets: frozenset[tuple[Backend, int]]
    is_extra: bool

    def render_type(self) -> str:
        # The key is a plain integer. nft 1.0.6 crashes when it lists a map that declares it with `typeof jhash`.
        port = "" if self.is_extra else f" . {self.protocol} dport"
        return f"typeof numgen inc mod {BUCKETS} : {self.header} daddr{port}; size {BUCKETS};"

    def encode_values(self) -> list[bytes]:
        """Returns the value of each bucket as the kernel stores it, with a port padded to four bytes."""
        values = {
            item: item.address if self.is_extra else item.address + item.port.to_bytes(2) + bytes(2)
            for item, _ in self.targets
        }
        return [values[owner] for owner in _list_owners(self.targets)]


class Ruleset(NamedTuple):
    chains: Mapping[str, tuple[str, ...]]
    """The rules of each chain."""
    maps: Mapping[str, BucketMap]
    """The name of each determines its type, because a map outlasts the rules that use it."""


def build_ruleset(plan: Plan, paths: ReturnPaths = NO_RETURN_PATHS) -> Ruleset:
    chains: dict[str, tuple[str, ...]] = {}
    maps = {}
    chain_names: dict[Frontend, str] = {}
    for name, service in plan.items():
        for frontend in service.config.frontends:
            version, header = _FAMILIES[len(frontend.address.address)]
            chain_names[frontend] = chain = f"{'extra' if frontend.is_extra else 'ipv'}{version}_{name}"
            if targets := frozenset(service.select_targets(frontend).items()):
                map_name = f"{frontend.protocol}_{chain}"
                maps[map_name] = BucketMap(header, frontend.protocol, targets, frontend.is_extra)
                chains[chain] = _build_service_rules(map_name, header, frontend.protocol, service.config.balance)
            elif frontend.protocol is Protocol.TCP:  # a rejected packet leaves no conntrack entry
                chains[chain] = ("meta l4proto tcp reject with tcp reset",)
            else:
                chains[chain] = ("reject",)
    chains |= {
        "balance": tuple(_build_dispatch_rules(chain_names)),
        "strays": tuple(_build_stray_rules(chain_names, passes_guesses=not paths.own)),
        "samples": tuple(_build_sample_rules()),
        "closes": tuple(_build_close_rules()),
        "prerouting": tuple(_build_selection_rules(plan)),
        "output": tuple(_build_probe_rules()),
    }
    if not paths.own:
        chains |= _add_recovery_rules(plan, chains)
    return Ruleset(chains | build_return_chains(plan, paths), maps)


def render_table(ruleset: Ruleset) -> str:
    """Returns the nft script that replaces the table, whether or not it exists. The maps are empty afterwards."""
    return f"add table {_TABLE}\ndelete table {_TABLE}\n{_render_content(ruleset)}"


def render_replacement(ruleset: Ruleset, chains: Iterable[str], sets: Iterable[str]) -> str:
    """Returns the nft script that replaces a table with these chains and sets, but keeps the ruleset's maps."""
    lines = [f"flush table {_TABLE}"]
    lines += [f"delete set {_TABLE} {name}" for name in sets if name not in ruleset.maps]
    lines += [f"delete chain {_TABLE} {name}" for name in chains]
    return "\n".join([*lines, _render_content(ruleset)])


def render_maps(maps: Mapping[str, BucketMap]) -> str:
    """Returns the nft script that adds empty maps."""
    return "".join(f"add map {_TABLE} {name} {{ {item.render_type()} }}\n" for name, item in maps.items())


def render_changes(ruleset: Ruleset, previous: Ruleset) -> str:
    """Returns the nft script that changes the `previous` rules, which have the same hooks. The new maps must exist."""
    changed = {name: rules for name, rules in ruleset.chains.items() if rules != previous.chains.get(name)}
    removed = [name for name in previous.chains if name not in ruleset.chains]
    lines = [f"add chain {_TABLE} {name}" for name in changed if name not in previous.chains]
    lines += [f"flush chain {_TABLE} {name}" for name in (*changed, *removed)]
    lines += [f"delete map {_TABLE} {name}" for name in previous.maps if name not in ruleset.maps]
    lines += [f"add rule {_TABLE} {name} {rule}" for name, rules in changed.items() for rule in rules]
    lines += [f"delete chain {_TABLE} {name}" for name in removed]
    return "".join(f"{line}\n" for line in lines)


def _render_content(ruleset: Ruleset) -> str:
    lines = [f"table {_TABLE} {{", *PROBE_SETS]
    for family in _FAMILIES.values():
        lines += (
            f"set {name}{family.version} {{ typeof {family.segment if name == 'segments' else family.connection}; "
            f"flags dynamic,timeout; timeout {timeout_s}s; size {size}; }}"
            for name, (timeout_s, size) in _CONNECTION_SETS.items()
        )
    for name, buckets in ruleset.maps.items():
        lines.append(f"map {name} {{ {buckets.render_type()} }}")
    for name, rules in ruleset.chains.items():
        lines += [f"chain {name} {{", *([_HOOKS[name]] if name in _HOOKS else []), *rules, "}"]
    return "\n".join([*lines, "}", ""])


@lru_cache(maxsize=2 * len(_FAMILIES) * SERVICES_MAX)
def _list_owners(targets: frozenset[tuple[Backend, int]]) -> list[Backend]:
    return assign_buckets(dict(targets))


def _build_service_rules(name: str, header: str, protocol: Protocol, balance: Balance) -> tuple[str, ...]:
    port = f" . {protocol} sport" if balance is Balance.CONNECTION else ""
    bucket = f"jhash {header} saddr{port} mod {BUCKETS} seed {HASH_SEED:#x}"
    # The maps of a new table are empty for a moment. The packet must not get an entry without a backend.
    return f"meta l4proto {protocol} dnat {header} to {bucket} map @{name}", "drop"


def _build_dispatch_rules(chain_names: Mapping[Frontend, str]) -> Iterable[str]:
    for size, (_, header) in _FAMILIES.items():
        elements = [
            f"{address.host} . {protocol} . {address.port} : goto {chain}"
            for (protocol, address, _), chain in chain_names.items()
            if len(address.address) == size
        ]
        if elements:
            yield f"{header} daddr . meta l4proto . th dport vmap {{ {', '.join(elements)} }}"


def _build_selection_rules(plan: Plan) -> Iterable[str]:
    yield "ct state invalid,new meta l4proto tcp jump strays"
    yield "tcp flags & (fin | rst) != 0 jump closes"
    dead = {backend for service in plan.values() if service.config.protocol is Protocol.TCP for backend in service.dead}
    for size, (_, header) in _FAMILIES.items():
        if hosts := ", ".join(sorted({backend.host for backend in dead if len(backend.address) == size})):
            # A healthy client repeats its keepalives, so only a segment with data or a FIN counts.
            match = f"ct direction original ct reply {header} saddr {{ {hosts} }}"
            yield f"{match} tcp flags & (fin | psh) != 0 jump samples"
            yield f"{match} meta l4proto tcp meta length > {constants.EMPTY_SEGMENT_BYTES_MAX} jump samples"


def _build_stray_rules(frontends: Iterable[Frontend], *, passes_guesses: bool) -> Iterable[str]:
    addresses = [frontend.address for frontend in frontends if frontend.protocol is Protocol.TCP]
    confirmation = f"tcp flags & rst != 0 tcp sequence {REPEATED_PROBE_ACKS[-1]}"
    for family in _FAMILIES.values():
        stop_probing = f"delete @probed{family.version} {{ {family.connection} }}"
        yield f"{confirmation} {stop_probing}"
        yield f"tcp flags & syn != 0 {stop_probing} delete @cut{family.version} {{ {family.connection} }}"
    yield "tcp flags & (syn | ack) == syn return"
    for size, family in _FAMILIES.items():
        yield f"{family.connection} @cut{family.version} reject with tcp reset"
        if elements := [f"{address.host} . {address.port}" for address in addresses if len(address.address) == size]:
            match = f"{family.header} daddr . tcp dport {{ {', '.join(elements)} }}"
            yield f"{match} tcp flags & (syn | rst) == 0 jump samples"
            if passes_guesses:  # their state is `new` until the backend responds
                yield f"{match} ct status dnat return"
            yield f"{match} drop"


def _add_recovery_rules(plan: Plan, chains: Mapping[str, tuple[str, ...]]) -> dict[str, tuple[str, ...]]:
    """Returns the chains that lost_connections.py needs, with their other rules. They name all backends, so that a
    change of a backend's state changes only the maps."""
    backends = {
        backend
        for service in plan.values()
        for frontend in service.config.frontends
        if frontend.protocol is Protocol.TCP
        for backend in list_destinations((*service.targets, *service.kept, *service.ending), frontend)
    }
    sampling, passing = [], []
    for size, family in _FAMILIES.items():
        if elements := sorted(f"{item.host} . {item.port}" for item in backends if len(item.address) == size):
            match = f"ct state invalid {family.header} saddr . tcp sport {{ {', '.join(elements)} }}"
            # A forged segment from the clients' side must not open a connection.
            is_forwarded_response = "fib saddr . iif oif exists fib daddr type unicast"
            sampling.append(f"{match} tcp flags & rst == 0 {is_forwarded_response} jump samples")
            passing.append(f"{match} delete @segments{family.version} {{ {family.segment} }}")
    # The kernel deletes an entry whose first response is a reset. The refusal of a SYN also has the flag ACK.
    wrong_guess = "tcp flags & (rst | ack) == rst ct direction reply ct status dnat ct status dying drop"
    return {
        "prerouting": (wrong_guess, *chains["prerouting"]),
        "strays": (*chains["strays"], *sampling),
        "passed": tuple(passing),
    }


def list_destinations(backends: Iterable[Backend], frontend: Frontend) -> set[Backend]:
    """Returns the addresses and ports at which these backends get the flows of a frontend."""
    size = len(frontend.address.address)
    return {get_destination(backend, frontend) for backend in backends if len(backend.address) == size}


def get_destination(backend: Backend, frontend: Frontend) -> Backend:
    return Backend(backend.address, frontend.address.port) if frontend.is_extra else backend


def _build_sample_rules() -> Iterable[str]:
    for family in _FAMILIES.values():
        sampled = f"@sampled{family.version}"
        yield (
            f"{family.connection} != {sampled} add {sampled} {{ {family.connection} }} "
            f"add @segments{family.version} {{ {family.segment} }}"
        )


def _build_close_rules() -> Iterable[str]:
    yield f"meta priority {ATTENDED_PRIORITY >> 16:x}:{ATTENDED_PRIORITY & 0xFFFF:x} meta priority set none return"
    for family in _FAMILIES.values():
        yield f"ct status dnat update @closed{family.version} {{ {family.connection} }}"


def _build_probe_rules() -> Iterable[str]:
    """A repeated probe is dropped once its receiver has closed."""
    sequences, acks = (", ".join(map(str, numbers)) for numbers in (PROBE_SEQUENCES, REPEATED_PROBE_ACKS))
    probe = f"tcp window 0 tcp flags == ack tcp sequence {{ {sequences} }}"
    for version, header in _FAMILIES.values():
        response = f"{header} daddr . tcp dport . {header} saddr . tcp sport"
        yield f"{probe} tcp ackseq 0 update @cut{version} {{ {response} }} update @probed{version} {{ {response} }}"
        yield f"{probe} {response} @probed{version} notrack accept"
    yield f"{probe} tcp ackseq {{ 0, {acks} }} drop"
