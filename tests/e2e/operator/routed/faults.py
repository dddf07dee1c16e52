"""The faults and operator actions. Each returns a `Fault` that has not been injected yet."""

import json
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from random import Random
from typing import Final, NamedTuple

from rocinante.tools.netns.network import NamespaceHost
from tests.e2e.layer4.echo import EchoServer, describe_services
from tests.e2e.layer4.routed_lab import GATEWAY_NUMBERS, RoutedLab, read_site_settings
from tests.e2e.layer4.sites import TIMEOUT_S, Gateway, drop_packets, pass_packets

from .guarantees import ENTRY_TIMEOUT_S, FlowGuarantee
from .load import describe_load_service, shorten_time_wait
from .outages import WAN, Component, OutageLog, Part
from .paths import find_site

_DIRECTIONS: Final = {"": (True, True), " for its own packets": (True, False), " for packets to it": (False, True)}
_LAG_CYCLE_S: Final = 2.0
_LAG_RUNNING_S: Final = 0.5


def describe_site(site: int, *, has_load: bool) -> dict[str, object]:
    backends = [f"10.{site}.0.21", f"10.{site}.0.22"]
    return describe_services(backends, **read_site_settings()) | (describe_load_service(backends) if has_load else {})


class Fault(NamedTuple):
    description: str
    components: frozenset[Component]
    """What is out of order while it lasts."""
    inject: Callable[[], object]
    heal: Callable[[], object] | None = None
    """None for an action that takes no time."""


def _combine(description: str, faults: Iterable[Fault], *components: Component) -> Fault:
    parts = list(faults)
    return Fault(
        description,
        frozenset(components).union(*(part.components for part in parts)),
        lambda: [part.inject() for part in parts],
        lambda: [part.heal() for part in parts if part.heal],
    )


class FaultCatalog:
    def __init__(
        self, lab: RoutedLab, random: Random, outages: OutageLog, flows: list[FlowGuarantee], *, has_load: bool
    ) -> None:
        self._lab, self._random, self._outages, self._flows = lab, random, outages, flows
        self._has_load = has_load
        self._servers: dict[str, EchoServer] = {}
        self._lagging: set[Gateway] = set()
        self._unused_numbers = {site: list(GATEWAY_NUMBERS[2:]) for site in (1, 2)}
        self.retired: set[str] = set()
        """The gateways that were retired, and that the operator has yet to forget."""
        for address in lab.backends:
            self._start_server(address)

    def choose(self) -> Fault:
        """Returns a random fault."""
        gateway = self._random.choice(sorted(self._lab.gateways, key=lambda item: item.host.name) or [None])
        backend = self._random.choice(list(self._lab.backends))
        site = self._random.choice((1, 2))
        direction = self._random.choice(["", *_DIRECTIONS])
        node = self._lab.nodes[site]
        faults = [
            partial(self._cut_wan, site, direction),
            partial(self._cut_wan, site, direction),
            partial(self._isolate, node.host, node.address, (Part.CLUSTER, f"dc{site}"), direction),
            partial(self._isolate, self._lab.backends[backend], backend, (Part.HOST, backend), direction),
            partial(self._lose_cluster, site),
            partial(self._lose_backend, backend),
            partial(self._fill_backend, backend),
            partial(self._lose_backends, site),
            partial(self._lose_site, site),
            self._move_route,
            self._move_route,
        ]
        if gateway is not None:
            name = gateway.host.name
            address = f"10.{find_site(name)}.1.1{name[-1]}"
            actions = (self._stop_agent, self._pause_agent, self._slow_agent, self._reboot, self._withdraw)
            actions += (self._flush, self._reload_firewall, self._replace)
            faults.append(partial(self._isolate, gateway.host, address, (Part.HOST, name), direction))
            faults += [partial(action, gateway) for action in actions]
        return self._random.choice(faults)()

    def throttle_agents(self) -> None:
        is_running = time.monotonic() % _LAG_CYCLE_S < _LAG_RUNNING_S
        for gateway in self._lagging:
            gateway.agent.send_signal(signal.SIGCONT if is_running else signal.SIGSTOP)

    # --- The network

    def _drop(self, site: int, name: str, matches: tuple[str, str], direction: str = "") -> Fault:
        router = self._lab.routers[site]
        arriving, leaving = (match * is_cut for match, is_cut in zip(matches, _DIRECTIONS[direction], strict=True))
        inject = partial(drop_packets, router, name, arriving=arriving, leaving=leaving)
        return Fault(name, frozenset(), inject, partial(pass_packets, router, name))

    def _cut_wan(self, site: int, direction: str) -> Fault:
        drop = self._drop(3 - site, "wan", ("iifname wan0", "oifname wan0"), direction)
        return _combine(f"dc{site} loses the WAN{direction}", [drop], WAN)

    def _isolate(self, host: NamespaceHost, address: str, component: Component, direction: str) -> Fault:
        """The rules are on the router, where no firewall reload removes them."""
        (link,) = json.loads(host.run("ip", "-json", "link", "show", "eth0"))
        matches = (f"ether saddr {link['address']}", f"rt ip nexthop {address}")
        drop = self._drop(find_site(address), host.name, matches, direction)
        return _combine(f"{component[1]} ({component[0]}) is cut off{direction}", [drop], component)

    def _move_route(self) -> Fault:
        run = partial(self._lab.run_birdc, self._lab.routers[1])
        components = frozenset({(Part.UPLINK, "dc1")})
        disable, enable = (partial(run, f'{verb} "uplink*"') for verb in ("disable", "enable"))
        return Fault("the route moves to dc2", components, disable, enable)

    # --- Clusters, backends and sites

    def _lose_cluster(self, site: int) -> Fault:
        node = self._lab.nodes[site]
        components = frozenset({(Part.CLUSTER, f"dc{site}")})
        return Fault(f"the cluster of dc{site} is down", components, node.host.kill, node.start)

    def _start_server(self, address: str) -> None:
        self._servers[address] = self._lab.enter_context(closing(EchoServer(self._lab.backend_ends[address], address)))

    def _lose_backend(self, address: str) -> Fault:
        def stop() -> None:
            self._servers[address].close()
            for flow in self._flows:
                if flow.backend == address:
                    flow.exempt("its backend died")

        isolation = self._isolate(self._lab.backends[address], address, (Part.HOST, address), "")
        restart = Fault("", frozenset(), stop, partial(self._start_server, address))
        return _combine(f"the backend {address} is down", [isolation, restart], (Part.CAPACITY, address))

    def _fill_backend(self, address: str) -> Fault:
        def set_full(is_full: bool) -> None:
            self._servers[address].set_full(is_full=is_full)

        components = frozenset({(Part.CAPACITY, address)})
        return Fault(f"the backend {address} is full", components, partial(set_full, True), partial(set_full, False))

    def _lose_backends(self, site: int) -> Fault:
        faults = [self._lose_backend(address) for address in self._lab.backends if find_site(address) == site]
        return _combine(f"all backends of dc{site} are down", faults)

    def _lose_site(self, site: int) -> Fault:
        faults = [self._drop(site, "site", ("iifname != lo", "oifname != lo"))]
        faults += [self._lose_backends(site), self._lose_cluster(site)]
        faults += [self._reboot(gateway) for gateway in self._lab.gateways if gateway.node is self._lab.nodes[site]]
        return _combine(f"dc{site} has no power", faults, (Part.ROUTER, f"dc{site}"))

    # --- Gateways

    def _stop_agent(self, gateway: Gateway) -> Fault:
        def stop() -> None:
            gateway.agent.send_signal(number)
            gateway.agent.wait(TIMEOUT_S)

        number = self._random.choice((signal.SIGTERM, signal.SIGKILL))
        return self._affect_agent(gateway, f"is stopped with {number.name}", stop, gateway.start_agent)

    def _pause_agent(self, gateway: Gateway) -> Fault:
        pause, resume = (partial(gateway.agent.send_signal, number) for number in (signal.SIGSTOP, signal.SIGCONT))
        return self._affect_agent(gateway, "is paused", pause, resume)

    def _slow_agent(self, gateway: Gateway) -> Fault:
        def heal() -> None:
            self._lagging.remove(gateway)
            gateway.agent.send_signal(signal.SIGCONT)

        return self._affect_agent(gateway, "lags", partial(self._lagging.add, gateway), heal)

    def _affect_agent(
        self, gateway: Gateway, state: str, inject: Callable[[], object], heal: Callable[[], object]
    ) -> Fault:
        name = gateway.host.name
        return Fault(f"the agent of {name} {state}", frozenset({(Part.AGENT, name)}), inject, heal)

    def _withdraw(self, gateway: Gateway) -> Fault:
        name = gateway.host.name
        stop, start = (partial(self._lab.set_announcing, gateway, is_announcing=value) for value in (False, True))
        return Fault(f"{name} is withdrawn", frozenset({(Part.BGP, name)}), stop, start)

    def _boot(self, site: int, number: int) -> None:
        gateway = self._lab.add_gateway(site, number)
        gateway.write_services(describe_site(site, has_load=self._has_load))
        gateway.shorten_timeouts(ENTRY_TIMEOUT_S)
        if self._has_load:
            shorten_time_wait(gateway)
        self._lab.start_rocinante(gateway)

    def _reboot(self, gateway: Gateway) -> Fault:
        def power_off() -> None:
            self._lab.power_off(gateway)
            for flow in self._flows:
                flow.forget_holder(name)

        name = gateway.host.name
        components = frozenset((part, name) for part in (Part.HOST, Part.AGENT, Part.BGP))
        return Fault(f"{name} is down", components, power_off, partial(self._boot, find_site(name), int(name[-1])))

    def _replace(self, gateway: Gateway) -> Fault:
        """The successor has another name, address and return address."""
        name = gateway.host.name
        site, reboot = find_site(name), self._reboot(gateway)
        if not self._unused_numbers[site]:
            return reboot
        number = self._unused_numbers[site].pop(0)
        successor = f"gateway{site}{number}"

        def heal() -> None:
            self.retired.add(name)
            self._boot(site, number)

        components = reboot.components | {(Part.HOST, successor), (Part.AGENT, successor)}
        return Fault(f"{name} is down, and then replaced by {successor},", components, reboot.inject, heal)

    def _flush(self, gateway: Gateway) -> Fault:
        def flush() -> None:
            is_withdrawn = self._outages.has_any((Part.BGP, name))
            gateway.host.run("conntrack", "-F")
            for flow in self._flows:
                flow.note_flush(name, is_withdrawn=is_withdrawn)

        name = gateway.host.name
        return Fault(f"conntrack -F on {name}", frozenset(), flush)

    def _reload_firewall(self, gateway: Gateway) -> Fault:
        return Fault(f"{gateway.host.name} reloads its firewall", frozenset(), gateway.reload_firewall)
