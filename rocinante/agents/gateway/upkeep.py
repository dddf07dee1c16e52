"""The periodic work of a balancing gateway that waits for the cluster or for backends: learning the return addresses,
testing its paths, and finding stalled connections. Performs no I/O of its own, and takes the time as an argument."""

import math
from collections.abc import Callable
from contextlib import suppress

from rocinante.agents.balancer.constants import COUNT_PAUSE_S_MAX
from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.balancer.serving import PASSED, UNKNOWN, Finding
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.gateway.constants import LINK_LAG_MS_MAX, UNLINKED_QUERY_INTERVAL_S
from rocinante.agents.gateway.data_plane import NftablesDataPlane
from rocinante.agents.gateway.forward_probe import ForwardProbe, Injector
from rocinante.agents.gateway.host import GatewayHost
from rocinante.agents.gateway.lost_connections import ConnectionRecovery
from rocinante.agents.gateway.return_addresses import KnownReturnAddresses, select_used
from rocinante.agents.gateway.return_check import ReturnPathCheck
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.agents.gateway.stalls import StallTracker
from rocinante.agents.gateway.system_queries import SystemQueries
from rocinante.agents.gateway.wan_probe import WanProbe
from rocinante.backends.flow_planner import Plan
from rocinante.errors import RocinanteError
from rocinante.flows import format_address
from rocinante.formats.backends import ServiceStatus
from rocinante.formats.datacenter_links import LinkState


class GatewayUpkeep:
    """The constructor gives `plane` the return paths that are known."""

    def __init__(
        self,
        gateway: Gateway,
        host: GatewayHost,
        plane: NftablesDataPlane,
        addresses: KnownReturnAddresses,
        return_check: ReturnPathCheck,
        queries: SystemQueries,
        injector: Injector,
    ) -> None:
        self._gateway = gateway
        self._host = host
        self._plane = plane
        self._addresses = addresses
        self._return_check = return_check
        self._queries = queries
        self._forward_probes = {version: ForwardProbe(version, injector) for version in (4, 6)}
        self._wan_probe = WanProbe(queries)
        self._reported: dict[str, ServiceStatus] = {}
        """The last status of each service. The one whose turn is next comes first."""
        self._listed: set[str] = set()
        """The return addresses in those reports."""
        self._counted_by_s = -math.inf
        self._unlinked_s = -math.inf
        """The time of the last query of the links, if it has found none."""
        self._stalls = StallTracker()
        self._recovery = ConnectionRecovery(gateway, queries)
        self._differing_routes: object = None
        """The announced and the decided routes, if the former did not follow the latter in the last round."""
        self.lacks_announcer = False
        """Whether nothing would change its routes. While they are the right ones, it can still take over."""
        self.problem = ""
        self.on_change: Callable[[], None] = lambda: None
        """Called when the facts for the balancer's decision or reports have changed."""
        self._facts: object = None
        host.passage = UNKNOWN
        if addresses.own:
            self._update_return_paths()  # the first rules must not lack what the previous ones had

    def run_round(self, now_s: float) -> None:
        if self._addresses.own or not self._host.is_vrrp_member:  # otherwise BGP does not decide who gets the traffic
            self._return_check.bgp = self._queries.read_bgp_state()
        try:
            self._check_forwarding(now_s)
            if self._host.is_vrrp_member:
                self._host.has_vrrp_daemon = self._queries.has_vrrp_daemon()
                self._host.down_interface = self._queries.find_down_interface(self._host.virtual_addresses)
            self._check_announced_routes()
            self._publish_changes()  # the following steps can wait for the cluster or the backends
            if self._addresses.own and (plan := self._plane.plan) is not None:
                self._learn_addresses(plan, now_s)
                self._update_return_paths()
                self._return_check.duplicates = self._find_duplicates()
                # The responses for a standby go to the gateway with which it shares its address, and those for an
                # evacuated gateway to any other.
                self._return_check.run_round({} if self._gateway.is_standby or self._host.is_evacuated else plan)
                self._probe_wan(plan, now_s)
                self._publish_changes()
            self._reset_stalled_connections(now_s)
            self.problem = ""
        except (DataPlaneError, OSError) as error:
            self.problem = f"cannot maintain the return paths or reset stalled connections: {error}"
        self._publish_changes()

    def _publish_changes(self) -> None:
        host, check = self._host, self._return_check
        findings = [(finding, finding.families) for finding in (host.passage, check.finding)]
        facts = (
            (findings, self._plane.return_paths, check.has_just_failed, check.bgp),
            (host.has_vrrp_daemon, host.down_interface, host.has_stale_routes, host.paths, host.lagging_links),
        )
        if facts != self._facts:
            self._facts = facts
            self.on_change()

    def list_used_addresses(self) -> tuple[str, ...]:
        """Returns the other return addresses that flows have, for this gateway's reports. A new gateway thus learns
        the address of one that has retired. Thread-safe."""
        return self._addresses.list_used(self._plane.used_return_addresses or frozenset())

    def _check_forwarding(self, now_s: float) -> None:
        if (plan := self._plane.plan) is not None:
            generation = self._queries.read_firewall_generation()
            self._host.passage = Finding.combine(
                {version: probe.run_round(plan, generation, now_s) for version, probe in self._forward_probes.items()}
            )

    def _probe_wan(self, plan: Plan, now_s: float) -> None:
        """The active gateway of a pair tests for both, because they have the same return address."""
        tested = {} if self._gateway.is_standby else plan
        is_moving = self._host.take_move_notice()
        paths = self._plane.return_paths.without_aliases()
        self._wan_probe.run_round(tested, paths, self._plane.carried_counts, now_s, is_urgent=is_moving)
        self._host.paths = self._wan_probe.results
        self._host.probe_rounds = self._host.probe_rounds + 1 if is_moving else 0

    def _check_announced_routes(self) -> None:
        """Finds routes that no longer follow the decision. A host without any does not use `announce`."""
        announced, decided = self._queries.list_announced_routes(), set(self._host.serving.routes.items())
        self.lacks_announcer = bool(announced) and not self._queries.has_announcer()
        differing = (announced, decided) if announced and announced != decided else None
        self._host.has_stale_routes = differing is not None and differing == self._differing_routes
        self._differing_routes = differing

    def _learn_addresses(self, plan: Plan, now_s: float) -> None:
        """Reads one service per round, because gateways normally have the same services."""
        reported = self._reported = {name: found for name, found in self._reported.items() if name in plan}
        if (name := next(iter(sorted(plan.keys() - reported.keys()) or reported), None)) is None:
            return
        reported[name] = reported.pop(name, ServiceStatus(name, 0, (), ()))
        with suppress(RocinanteError):  # the services report an outage or a missing permission
            for service in self._queries.read_service(name):
                reported[name] = service
                listed = {address for found in reported.values() for address in found.return_addresses}
                if self._listed - listed:  # the last count may predate a retired gateway's newest flows
                    self._counted_by_s = now_s + COUNT_PAUSE_S_MAX
                self._listed = listed
                is_counted = len(reported) == len(plan) and now_s >= self._counted_by_s
                used = self._plane.used_return_addresses
                retired = {address for found in reported.values() for address in found.retired_return_addresses}
                # A host may have a retired address by now, so it counts only if flows use it.
                needed = select_used(retired, used or ())
                if statuses := [found for found in reported.values() if found.return_addresses]:
                    self._addresses.uses_aliases = all(found.allows_return_prefixes for found in statuses)
                self._addresses.update(listed | needed, used if is_counted else None)

    def _find_duplicates(self) -> list[str]:
        """Returns the own return addresses that another gateway also has. Only a VRRP pair may share one."""
        shared = {address for service in self._reported.values() for address in service.shared_return_addresses}
        return (
            [] if self._host.is_vrrp_member else sorted(shared.intersection(map(format_address, self._addresses.own)))
        )

    def _update_return_paths(self) -> None:
        known = self._addresses
        interfaces = self._queries.find_transit_interfaces(known.others - known.aliases)
        avoided = self._return_check.avoided
        self._plane.set_return_paths(
            ReturnPaths(known.own, known.others, interfaces, known.aliases, known.uses_aliases, avoided)
        )
        self._return_check.tests_aliases = known.uses_aliases

    def _reset_stalled_connections(self, now_s: float) -> None:
        is_unlinked = now_s < self._unlinked_s + UNLINKED_QUERY_INTERVAL_S
        is_synchronized = self._host.may_reset(PASSED if is_unlinked else self._check_links(now_s))
        samples = self._queries.list_segments()
        if not self._addresses.own and (plan := self._plane.plan) is not None:
            self._recovery.run_round(plan, samples, now_s)
        stalls = self._stalls.select_stalled(samples, now_s, is_synchronized=is_synchronized)
        if not stalls:
            return
        if is_unlinked:  # it may have got its first link since
            is_synchronized = self._host.may_reset(self._check_links(now_s))
        found = self._queries.look_up([stall.connection for stall in stalls])
        entries = {index: entry for index, entry in found.items() if not self._recovery.is_guess(entry)}
        self._plane.cut_stalled(entries.values())
        if is_synchronized:
            lost = (stall for index, stall in enumerate(stalls) if stall.was_synchronized and index not in entries)
            self._plane.reset_connections([stall.connection for stall in lost])

    def _check_links(self, now_s: float) -> Finding:
        """Finds the other datacenters that can have entries that are still to arrive."""
        self._unlinked_s = -math.inf
        with suppress(RocinanteError):
            if not self._gateway.facts.find_takeover_problem():  # otherwise the request would probably time out
                links = list(self._queries.list_links())
                if not links:
                    self._unlinked_s = now_s
                self._host.lagging_links = tuple(
                    link.datacenter
                    for link in links
                    if link.state is not LinkState.LIVE or link.lag_ms > LINK_LAG_MS_MAX
                )
                return Finding.failed("a link is down or lags") if self._host.lagging_links else PASSED
        return UNKNOWN
