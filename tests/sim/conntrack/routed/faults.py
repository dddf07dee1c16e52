"""Injects overlapping faults and operator actions at random."""

from collections.abc import Callable
from functools import partial
from itertools import permutations
from typing import Final

from rocinante.formats.backends import BackendState

from .host import RoutedGateway
from .network import Datacenter, Server
from .world import FILTERS, Fault, World

DURATIONS_S: Final = (1.0, 3.0, 8.0, 15.0, 25.0, 40.0, 40.0, 70.0, 70.0, 200.0)
_RETIREMENT_S: Final = 2.0
"""Time between the stop of a gateway's services and its removal."""


class FaultInjector:
    """Each run has only some kinds of action, so that those few meet often."""

    def __init__(self, world: World, *, has_filters: bool = False) -> None:
        self._world = world
        self._random = random = world.scheduler.random
        self.is_active = True
        self.is_enabled = True
        """A healthy run has its phase of faults without any."""
        actions: list[Callable[[], None]] = [
            self._partition_wan,
            self._partition_wan,
            self._break_wan_one_way,
            self._break_link,
            self._lose_cluster,
            self._lose_site,
            self._restore_site_without_cluster,
            self._power_off_gateway,
            self._partition_gateway,
            self._stop_agent,
            self._stop_agent,
            self._pause_agent,
            self._slow_down_agent,
            self._stop_bird,
            self._stop_bird,
            self._move_route,
            self._move_route,
            self._fail_backend,
            self._fail_all_backends,
            self._flush_table,
            self._reload_firewall,
            self._replace_gateways,
            self._cut_flow,
            self._take_backend_out,
        ]
        self._actions = random.sample(actions, random.choice((3, 5, 8, len(actions))))
        if has_filters:
            self._actions += [self._filter_packets] * random.choice((0, 1, len(self._actions) // 2))

    def inject(self) -> None:
        if not self.is_enabled:
            return
        action = self._random.choice(self._actions)
        self._world.scheduler.count(action.__name__.strip("_").replace("_", " "))
        action()

    def _later(self, delay_s: float, action: Callable[[], object]) -> None:
        self._world.scheduler.schedule(delay_s, None, "fault", lambda: self.is_active and action())

    def _hold(self, fault: Fault, *targets: object, duration_s: float = 0.0) -> None:
        self._world.begin(fault, *targets)
        self._later(duration_s or self._random.choice(DURATIONS_S), lambda: self._world.end(fault, *targets))

    def _pick_gateway(self) -> RoutedGateway:
        return self._random.choice(self._world.gateways)

    def _pick_datacenter(self) -> Datacenter:
        return self._random.choice(self._world.datacenters)

    def _pick_server(self) -> Server:
        return self._random.choice(self._pick_datacenter().servers)

    def _partition_wan(self) -> None:
        isolated = self._pick_datacenter()
        self._hold(Fault.WAN, *(pair for pair in permutations(self._world.datacenters, 2) if isolated in pair))

    def _break_wan_one_way(self) -> None:
        self._hold(Fault.WAN, tuple(self._random.sample(self._world.datacenters, 2)))

    def _break_link(self) -> None:
        self._hold(Fault.LINK, tuple(self._random.sample(self._world.datacenters, 2)))

    def _lose_cluster(self) -> None:
        self._hold(Fault.CLUSTER, self._pick_datacenter())

    def _lose_site(self) -> None:
        self._hold(Fault.SITE, self._pick_datacenter())

    def _restore_site_without_cluster(self) -> None:
        """The power also fails in the later datacenters, so that often no other gateway takes the traffic."""
        datacenters = self._world.datacenters
        affected = datacenters[datacenters.index(self._pick_datacenter()) :]
        self._hold(Fault.CLUSTER, *affected)
        self._hold(Fault.SITE, *affected, duration_s=self._random.choice(DURATIONS_S[:3]))

    def _power_off_gateway(self) -> None:
        self._hold(Fault.POWER, self._pick_gateway())

    def _partition_gateway(self) -> None:
        gateway, duration_s = self._pick_gateway(), self._random.choice(DURATIONS_S)
        for fault in self._random.sample((Fault.SENDING, Fault.RECEIVING), self._random.choice((1, 2))):
            self._hold(fault, gateway, duration_s=duration_s)

    def _filter_packets(self) -> None:
        fault = self._random.choice(FILTERS)
        target = self._pick_gateway() if fault is Fault.FORWARDING_FILTER else self._pick_datacenter()
        self._hold(fault, target, duration_s=self._random.choice(DURATIONS_S[4:]))

    def _stop_agent(self) -> None:
        self._hold(self._random.choice((Fault.AGENT_STOPPED, Fault.AGENT_KILLED)), self._pick_gateway())

    def _pause_agent(self) -> None:
        self._hold(Fault.AGENT_PAUSED, self._pick_gateway())

    def _slow_down_agent(self) -> None:
        self._hold(Fault.AGENT_LAGGING, self._pick_gateway())

    def _stop_bird(self) -> None:
        self._hold(Fault.BIRD_STOPPED, self._pick_gateway())

    def _move_route(self) -> None:
        self._world.move_route(self._random.choice(self._world.network.preference[1:]))

    def _fail_backend(self) -> None:
        fault = self._random.choice((Fault.POWER, Fault.RECEIVING, Fault.NOT_LISTENING, Fault.FULL))
        self._hold(fault, self._pick_server())

    def _fail_all_backends(self) -> None:
        self._hold(self._random.choice((Fault.POWER, Fault.RECEIVING)), *self._pick_datacenter().servers)

    def _flush_table(self) -> None:
        self._world.delete_entries(self._pick_gateway())

    def _reload_firewall(self) -> None:
        self._world.reload_firewall(self._pick_gateway())

    def _replace_gateways(self) -> None:
        """Replaces the gateways of a datacenter in turn."""
        world, datacenter = self._world, self._pick_datacenter()
        pause_s = self._random.choice(DURATIONS_S[2:5])

        def retire(gateway: RoutedGateway) -> None:
            world.begin(Fault.BIRD_STOPPED, gateway)
            world.begin(Fault.AGENT_STOPPED, gateway)
            self._later(_RETIREMENT_S, lambda: gateway in world.gateways and world.replace_gateway(gateway))

        for turn, gateway in enumerate(item for item in world.gateways if item.datacenter is datacenter):
            self._later(turn * pause_s, partial(retire, gateway))

    def _cut_flow(self) -> None:
        if flows := self._world.traffic.list_open():
            flow = self._random.choice(flows)
            if self._random.random() < 0.5:
                self._world.cut_flow(self._pick_datacenter(), flow)
            else:
                self._world.delete_entries(self._pick_gateway(), flow)

    def _take_backend_out(self) -> None:
        """Drains or disables a backend. The other one of its datacenter stays enabled."""
        server = self._pick_server()
        if all(other.is_enabled for other in server.datacenter.servers):
            self._world.set_backend_state(server, self._random.choice((BackendState.DRAINING, BackendState.DISABLED)))
            self._later(
                self._random.choice(DURATIONS_S), lambda: self._world.set_backend_state(server, BackendState.ENABLED)
            )
