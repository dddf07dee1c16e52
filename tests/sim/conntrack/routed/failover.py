"""Checks `failover status --without` against the network that would remain.

An operator in each datacenter polls for every gateway and every datacenter. Whenever the command would succeed, the
flows are traced through the routes and kernels of the other gateways. The run itself is not changed."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final

from rocinante.errors import NotFound
from rocinante.formats.failover import FailoverOutcome, FailoverStatus, StopConfirmation
from tests.sim.conntrack.kernel.packet import TCP
from tests.sim.scheduler import SimulationFailure

from .invariants import COPY_S, UDP_COPY_S
from .traffic import CLIENTS, Flow, Mapping

if TYPE_CHECKING:
    from .host import RoutedGateway
    from .network import Datacenter
    from .world import World

STOPPABLE_S: Final = 60.0
"""Time after the last fault in which the command succeeds for every place, and names no untested path."""


@dataclass
class _Poll:
    confirmation: StopConfirmation = field(default_factory=StopConfirmation)
    safe_since: float = inf
    is_confirmed: bool = False
    is_tested: bool = False
    summary: str = ""


class FailoverOracle:
    def __init__(self, world: World) -> None:
        self._world = world
        self._polls: dict[tuple[Datacenter, str], _Poll] = defaultdict(_Poll)
        self._began: dict[Flow, tuple[Mapping | None, float]] = {}

    def query(self, datacenter: Datacenter, *without: str) -> FailoverStatus:
        return datacenter.status.check_failover(without)

    def _list_places(self) -> dict[str, list[RoutedGateway]]:
        places = {gateway.name: [gateway] for gateway in self._world.gateways}
        for gateway in self._world.gateways:
            places.setdefault(gateway.datacenter.name, []).append(gateway)
        return places

    def check_periodically(self) -> None:
        world, now = self._world, self._world.scheduler.now
        for flow in world.traffic.list_open():
            if self._began.get(flow, (None,))[0] != flow.mapping:
                self._began[flow] = flow.mapping, now
        for place, gateways in self._list_places().items():
            polls = [self._poll(datacenter, place) for datacenter in world.datacenters]
            # No command can know of a fault that begins while it runs.
            if not world.has_hidden_filter and any(
                item.is_confirmed and world.changed_at <= item.safe_since for item in polls
            ):
                world.scheduler.count("stops checked")
                if problem := self.find_harm(gateways, self.list_working()) or self._find_outage(gateways):
                    raise SimulationFailure(f"failover: {place} can be stopped, but then {problem}")

    def _poll(self, datacenter: Datacenter, place: str) -> _Poll:
        """Starts the command again if the world has changed since it began to confirm."""
        world, key = self._world, (datacenter, place)
        if not datacenter.status.up or world.changed_at > self._polls[key].safe_since:
            self._polls[key] = _Poll()
        poll = self._polls[key]
        if datacenter.status.up:
            try:
                status = self.query(datacenter, place)
            except NotFound as error:
                poll = self._polls[key] = _Poll(summary=error.message)
                return poll
            is_safe = status.outcome is FailoverOutcome.SAFE
            poll.safe_since = min(poll.safe_since, world.scheduler.now) if is_safe else inf
            poll.is_confirmed = poll.confirmation.update(status)
            poll.summary = status.summary
            poll.is_tested = not any(item.untested for service in status.services for item in service.scenarios)
        return poll

    def check_liveness(self) -> None:
        """Call it after the recovery. The operator has forgotten the gateways that were replaced, and has run `share`
        on those with `--sync-delay`."""
        world = self._world
        for gateway in world.gateways if world.plan.agent_options.sync_delay_s else ():
            gateway.agent.suspend_sync_delay()
        deadline = world.changed_at + STOPPABLE_S
        records = [item for facts in world.datacenters[0].status.read_facts() for item in facts.move_records]
        interrupted = {item.name for item in records if item.move.has_interrupted and not item.is_progress}
        if records or self._list_retired() or world.plan.agent_options.sync_delay_s:
            deadline = world.scheduler.now + STOPPABLE_S
        while waiting := [
            f"{datacenter} does not allow the stop of {place}: {poll.summary}"
            for datacenter in world.datacenters
            for place in self._list_places()
            if not ((poll := self._polls[datacenter, place]).is_confirmed and poll.is_tested)
            if place not in interrupted
        ]:
            if world.scheduler.now > deadline:
                raise SimulationFailure(f"failover: all faults have ended, but {waiting[0]}")
            self.forget_retired()
            world.run_for(2.0)

    def _list_retired(self) -> set[str]:
        names = {gateway.name for gateway in self._world.gateways}
        return {host for item in self._world.datacenters for host in item.status.list_hosts() - names}

    def forget_retired(self) -> None:
        for host in sorted(self._list_retired()):
            self._world.datacenters[0].status.forget(host)

    def list_working(self) -> list[Flow]:
        """Returns the flows that work now, apart from the newest."""
        world, now = self._world, self._world.scheduler.now
        return [
            flow
            for flow in world.traffic.list_open()
            if flow in self._began
            and max(self._began[flow][1], flow.ended_at) <= now - COPY_S
            and not self._trace(flow)
            if flow.protocol == TCP or flow.answered_at >= now - UDP_COPY_S
            if not world.invariants.is_cut(flow)
        ]

    def find_harm(self, stopped: Sequence[RoutedGateway], flows: Sequence[Flow]) -> str:
        with self._without(stopped):
            return next(filter(None, map(self._trace, flows)), "")

    def _find_outage(self, stopped: Sequence[RoutedGateway]) -> str:
        with self._without(stopped):
            return next(filter(None, map(self._trace_new_flow, CLIENTS[:4], range(4), strict=False)), "")

    @contextmanager
    def _without(self, stopped: Sequence[RoutedGateway]) -> Iterator[None]:
        """Withdraws the routes of the gateways. A VRRP standby that can serve announces those of its master."""
        gateways = self._world.gateways
        saved = [(gateway.has_session, gateway.networks) for gateway in gateways]
        for gateway in stopped:
            for other in gateways if gateway.virtual_addresses else ():
                if other.pair_addresses == gateway.pair_addresses and other.up and other.can_serve:
                    other.networks = [(network, 1 if metric == 2 else metric) for network, metric in other.networks]
            gateway.has_session = False
        self._world.network.invalidate_routes()
        yield
        for gateway, state in zip(gateways, saved, strict=True):
            gateway.has_session, gateway.networks = state
        self._world.network.invalidate_routes()

    def _trace(self, flow: Flow) -> str:
        """Returns why a flow's next request would get no response, or ""."""
        assert flow.mapping is not None
        server, address, port = flow.mapping
        request, response = flow.find_request_gateway(), flow.find_response_gateway(flow.mapping)
        for packets, gateway in ("requests", request), ("responses", response):
            if gateway is None:
                return f"the {packets} of {flow} have no route"
            found = gateway.kernel.find(flow.ct_tuple)
            if found is None or found[0].reply != (flow.protocol, server.address, address, server.backend.port, port):
                return f"the {packets} of {flow} go to {gateway}, which lacks it"
        assert request is not None
        assert response is not None
        if request.loses_requests or response.loses_responses or flow.is_rejected_between(request, response):
            return f"a filter drops the packets of {flow}"
        return "" if self._world.network.can_reach(request, server) else f"{request} cannot reach the backend of {flow}"

    def _trace_new_flow(self, client: bytes, flow_hash: int) -> str:
        network = self._world.network
        if (gateway := network.route_request(client, flow_hash)) is None:
            return "new flows have no route"
        if gateway.kernel.rules is None:
            return f"new flows go to {gateway}, which has no rules"
        return ""
