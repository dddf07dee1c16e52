"""Renders a plan as the chains of the gateway's nftables table. Performs no I/O.

| Chain | Purpose |
| --- | --- |
| balance | passes the first packet of a flow to the chain of its frontend |
| ipv4_NAME, ipv6_NAME | translates the destination to a backend of the service, or rejects the flow if it has none |
| extra4_NAME, extra6_NAME | does the same for the extra ports, and keeps the port |
| prerouting, strays | handles the TCP packets for a frontend that belong to no connection |
| output | records the connections for which the agent sends a probe (tcp_reset.py) |

A stray packet is dropped, because a takeover may be about to install its connection, and the host would respond with a
reset. Only the packets of a connection that was cut get a reset."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.agents.affinity.config import Frontend, Protocol
from rocinante.agents.affinity.constants import SERVICES_MAX
from rocinante.agents.balancer.data_plane import Plan
from rocinante.agents.conntrack.buckets import BUCKETS, HASH_SEED, assign_buckets
from rocinante.agents.conntrack.constants import RESET_CONNECTIONS_MAX, RESET_RETENTION_S
from rocinante.agents.conntrack.tcp_reset import PROBE_SEQUENCE
from rocinante.flows import Backend

TABLE_NAME: Final = "rocinante_services"
"""Not `rocinante`, which is the firewall table in the manual: the agent replaces all rules of its table."""
_TABLE: Final = f"inet {TABLE_NAME}"
_HOOKS: Final = {
    "balance": "type nat hook prerouting priority dstnat - 1",
    "prerouting": "type filter hook prerouting priority dstnat - 2",
    "output": "type filter hook output priority raw - 1",
}
_CHAINS_PER_SERVICE: Final = 4

Chains = Mapping[str, tuple[str, ...]]
"""The rules of each chain, by name."""


class _Family(NamedTuple):
    version: int
    header: str


_FAMILIES: Final = {4: _Family(4, "ip"), 16: _Family(6, "ip6")}
"""By the size of an address."""


def build_chains(plan: Plan) -> Chains:
    chains: dict[str, tuple[str, ...]] = {}
    chain_names: dict[Frontend, str] = {}
    for name, service in plan.items():
        for frontend in service.config.frontends:
            family = _FAMILIES[len(frontend.address.address)]
            chain_names[frontend] = chain = f"{'extra' if frontend.is_extra else 'ipv'}{family.version}_{name}"
            targets = frozenset(service.select_targets(frontend).items())
            chains[chain] = _build_service_rules(family, frontend.protocol, targets, is_extra=frontend.is_extra)
    return {
        **chains,
        "balance": tuple(_build_dispatch_rules(chain_names)),
        "strays": tuple(_build_stray_rules(chain_names)),
        "prerouting": ("ct state invalid,new tcp flags & (syn | ack) != syn jump strays",),
        "output": tuple(
            f"tcp sequence {PROBE_SEQUENCE} tcp window 0 tcp flags == ack "
            f"update @cut{version} {{ {header} daddr . tcp dport . {header} saddr . tcp sport }} notrack"
            for version, header in _FAMILIES.values()
        ),
    }


def render_table(chains: Chains) -> str:
    """Returns the nft script that replaces the table, whether or not it exists."""
    lines = [f"add table {_TABLE}", f"delete table {_TABLE}", f"table {_TABLE} {{"]
    for version, _ in _FAMILIES.values():
        lines.append(
            f"set cut{version} {{ type ipv{version}_addr . inet_service . ipv{version}_addr . inet_service; "
            f"flags dynamic,timeout; timeout {RESET_RETENTION_S}s; size {RESET_CONNECTIONS_MAX}; }}"
        )
    for name, rules in chains.items():
        lines += [f"chain {name} {{", *([_HOOKS[name]] if name in _HOOKS else []), *rules, "}"]
    return "\n".join([*lines, "}", ""])


def render_changes(chains: Chains, previous: Chains) -> str:
    """Returns the nft script that changes a table with the `previous` chains, or "" if they are equal."""
    changed = {name: rules for name, rules in chains.items() if rules != previous.get(name)}
    removed = [name for name in previous if name not in chains]
    lines = [f"add chain {_TABLE} {name}" for name in changed if name not in previous]
    lines += [f"flush chain {_TABLE} {name}" for name in (*changed, *removed)]
    lines += [f"add rule {_TABLE} {name} {rule}" for name, rules in changed.items() for rule in rules]
    lines += [f"delete chain {_TABLE} {name}" for name in removed]
    return "".join(f"{line}\n" for line in lines)


@lru_cache(maxsize=_CHAINS_PER_SERVICE * SERVICES_MAX)
def _build_service_rules(
    family: _Family, protocol: Protocol, targets: frozenset[tuple[Backend, int]], *, is_extra: bool
) -> tuple[str, ...]:
    if not targets:  # a rejected packet leaves no conntrack entry
        return ("meta l4proto tcp reject with tcp reset" if protocol is Protocol.TCP else "reject",)
    values = {backend: backend.host if is_extra else f"{backend.host} . {backend.port}" for backend, _ in targets}
    elements = ", ".join(f"{bucket} : {values[owner]}" for bucket, owner in enumerate(assign_buckets(dict(targets))))
    bucket = f"jhash {family.header} saddr mod {BUCKETS} seed {HASH_SEED:#x}"
    # Some kernels find no element at the instant of an update. The packet must not get an entry without a backend.
    return f"meta l4proto {protocol} dnat {family.header} to {bucket} map {{ {elements} }}", "drop"


def _build_dispatch_rules(chain_names: Mapping[Frontend, str]) -> Iterable[str]:
    for size, (_, header) in _FAMILIES.items():
        elements = [
            f"{address.host} . {protocol} . {address.port} : goto {chain}"
            for (protocol, address, _), chain in chain_names.items()
            if len(address.address) == size
        ]
        if elements:
            yield f"{header} daddr . meta l4proto . th dport vmap {{ {', '.join(elements)} }}"


def _build_stray_rules(frontends: Iterable[Frontend]) -> Iterable[str]:
    addresses = [frontend.address for frontend in frontends if frontend.protocol is Protocol.TCP]
    for size, (version, header) in _FAMILIES.items():
        yield f"{header} saddr . tcp sport . {header} daddr . tcp dport @cut{version} reject with tcp reset"
        if elements := [f"{address.host} . {address.port}" for address in addresses if len(address.address) == size]:
            yield f"{header} daddr . tcp dport {{ {', '.join(elements)} }} drop"
