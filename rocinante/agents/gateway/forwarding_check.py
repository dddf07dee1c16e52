"""Finds out from the clients' own packets whether this gateway drops them, as under the FORWARD policy of Docker or
ufw, or with forwarding disabled on one interface. Performs no I/O of its own, and takes the time as an argument.

A test packet cannot tell, because a firewall may judge it by its interface and source. Rules therefore watch three
*kinds* of balanced packets. When one leaves the host, its kind enters the set `passed`. While its kind is not in that
set, an arriving packet adds its client to `arrived`. An element of `arrived` expires sooner, so one whose kind is not
in `passed` stands for a packet that was dropped.

A working firewall drops packets too. It is a fault only if no packet of a kind passes, and if that affects clients
whose connections have been answered, here or at another gateway. A scanner is not among those.

A gateway with this fault gets no packets that could show its repair. It therefore tries again when the firewall or the
forwarding settings have changed."""

import struct
from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from rocinante.agents.balancer.serving import PASSED, Finding, get_ip_version
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import Frontend
from rocinante.backoff import Backoff

if TYPE_CHECKING:
    from rocinante.agents.gateway.upkeep_thread import SystemQueries

CLIENTS_MAX: Final = 4_096
"""Maximum number of dropped clients that are remembered, and of entries in which they are looked up."""
_CLIENTS_MIN: Final = 3
"""Number of clients that must be affected, unless there are fewer. A firewall may have banned one or two."""
_ARRIVED_S: Final = 1
_PASSED_S: Final = 2
_RETRY_PAUSE_S_MIN: Final = 5.0
_RETRY_PAUSE_S_MAX: Final = 120.0
"""The time from a fault to the next attempt, which doubles with each failed one, because that stalls some clients."""
_UNCHANGED_RETRY_S: Final = 3_600.0
"""The same without a change, because a repair of routes or of iptables-legacy is not noticed."""
_HEADERS: Final = {4: "ip", 6: "ip6"}
_KIND: Final = "ct state . ct direction"
_KIND_KEY: Final = struct.Struct("=IB3x")
_NEW: Final = _KIND_KEY.pack(8, 0)
_KINDS: Final = {
    _KIND_KEY.pack(2, 0): ("requests", 3),
    _KIND_KEY.pack(2, 1): ("responses", 3),
    _NEW: ("new connections", 10),
}
"""The name of each kind, and the number of rounds with drops that make a fault. A rate limit passes one in between."""

FORWARDING_HOOKS: Final = {
    "arrivals": "type filter hook prerouting priority dstnat + 2",
    "departures": "type filter hook postrouting priority srcnat + 1",
}
FORWARDING_SETS: Final = tuple(
    f"set {name}{version} {{ type {key}; flags dynamic,timeout; timeout {timeout_s}s; size {CLIENTS_MAX}; }}"
    for version in _HEADERS
    for name, key, timeout_s in (
        ("arrived", f"ct_state . ct_dir . ipv{version}_addr", _ARRIVED_S),
        ("passed", "ct_state . ct_dir", _PASSED_S),
    )
)


def build_forwarding_chains(plan: Plan) -> dict[str, tuple[str, ...]]:
    """`add` does not renew an element, so nearly all packets only read the sets."""
    arrivals, departures = [], []
    for version, header in _HEADERS.items():
        if hosts := ", ".join(sorted({item.address.host for item in _list_frontends(plan, version)})):
            match = f"ct status dnat ct state established,new ct original {header} daddr {{ {hosts} }}"
            record = f"add @arrived{version} {{ {_KIND} . ct original {header} saddr }}"
            arrivals.append(f"{match} {_KIND} != @passed{version} fib daddr type != local {record}")
            departures.append(f"{match} add @passed{version} {{ {_KIND} }}")
    return {"arrivals": tuple(arrivals), "departures": tuple(departures)}


def _list_frontends(plan: Plan, version: int) -> list[Frontend]:
    frontends = (item for service in plan.values() for item in service.config.frontends)
    return [item for item in frontends if get_ip_version(item.address.address) == version]


class ForwardingSettings(NamedTuple):
    generation: int = 0
    """It changes with any nftables table, which includes those of iptables."""
    disabled_sysctls: tuple[str, ...] = ()


class ForwardingCheck:
    """Watches one address family."""

    def __init__(self, version: int, queries: SystemQueries) -> None:
        self._version = version
        self._queries = queries
        self._clients: dict[bytes, set[bytes]] = {}
        self._rounds = Counter[bytes]()
        """For each kind, the clients and the rounds with drops since its last packet passed."""
        self._settings: ForwardingSettings | None = None
        self._changed_s = self._failed_s = 0.0
        self._admits_clients = False
        """Whether a new connection has passed with these settings. Any other is then refused on purpose."""
        self._failed_kind = b""
        self._backoff = Backoff(_RETRY_PAUSE_S_MIN, _RETRY_PAUSE_S_MAX)
        self._finding = PASSED

    def run_round(self, plan: Plan, settings: ForwardingSettings, now_s: float) -> Finding:
        arrived = self._queries.list_set(f"arrived{self._version}")
        passed = self._queries.list_set(f"passed{self._version}")  # read last, so that it covers the arrivals
        if settings != self._settings:
            self._settings, self._changed_s = settings, now_s
            self._admits_clients = False
        self._admits_clients |= _NEW in passed and now_s - self._changed_s > _PASSED_S + 1
        if self._failed_kind in passed:
            self._finding, self._failed_kind = PASSED, b""
            self._backoff.reset()
        if self._finding is not PASSED:
            # The last drops may be older than a change just before the fault.
            has_changed = self._changed_s > self._failed_s - _ARRIVED_S
            if now_s - self._failed_s >= (self._backoff.interval_s if has_changed else _UNCHANGED_RETRY_S):
                self._finding = PASSED
                self._backoff.increase()
            return self._finding
        for kind in _KINDS:
            if kind in passed or (kind == _NEW and self._admits_clients):
                self._clients.pop(kind, None)
                del self._rounds[kind]
            elif self._add_drops(kind, {key[len(kind) :] for key in arrived if key.startswith(kind)}, plan):
                self._finding = self._describe(kind, settings)
                self._failed_kind, self._failed_s = kind, now_s
                self._clients.clear()
                self._rounds.clear()
                break
        return self._finding

    def _add_drops(self, kind: bytes, clients: set[bytes], plan: Plan) -> bool:
        """Returns whether the drops have become a fault."""
        if not clients:
            return False
        dropped = self._clients.setdefault(kind, set())
        dropped.update(islice(clients - dropped, CLIENTS_MAX - len(dropped)))
        self._rounds[kind] += 1
        if self._rounds[kind] % _KINDS[kind][1]:
            return False
        answered = self._queries.list_answered_clients(_list_frontends(plan, self._version))
        return bool(answered) and len(answered & (dropped | clients)) >= min(_CLIENTS_MIN, len(answered))

    def _describe(self, kind: bytes, settings: ForwardingSettings) -> Finding:
        sysctls = [f"{name}=1" for name in settings.disabled_sysctls if name.startswith(f"net.ipv{self._version}.")]
        remedy = "accept `ct status dnat` in every forward chain, including those of Docker and ufw"
        return Finding.failed(
            f"this host does not forward the IPv{self._version} {_KINDS[kind][0]} of its services: "
            + (f"set {' '.join(sysctls[:2])}, or {remedy}" if sysctls else remedy)
        )
