"""Collects a gateway's facts for `decide_serving` and `decide_readiness`, and publishes the resulting routes.
Performs no I/O of its own, and takes the time as an argument."""

from collections.abc import Callable, Collection
from typing import Final

from rocinante.agents.balancer.data_plane import ConnectionCounts
from rocinante.agents.balancer.forwarding import check_forwarding
from rocinante.agents.balancer.readiness import BgpState, Replication, TakeoverFacts
from rocinante.agents.balancer.serving import (
    AFTER_BOOT,
    PASSED,
    UNKNOWN,
    Finding,
    FlowCopies,
    HostFacts,
    Serving,
    ServingState,
    decide_serving,
)
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.gateway.announcements import Announcements, UnattendedRoutes, was_absent
from rocinante.agents.gateway.constants import MOVE_PROBE_ROUNDS
from rocinante.agents.gateway.data_plane import NftablesDataPlane
from rocinante.agents.gateway.return_check import ReturnPathCheck
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.agents.state_file import AgentStateStorage
from rocinante.backends.readiness import PathResults

_FAILED_TEST: Final = "the backends' responses to its return address do not arrive: check its routes"


class GatewayHost:
    """Implements `BalancerHost`. The replication loop calls `observe`, and the balancer's thread `decide`."""

    def __init__(
        self,
        gateway: Gateway,
        rules: NftablesDataPlane,
        return_check: ReturnPathCheck,
        route_file: AgentStateStorage,
        is_forwarding_enabled: Callable[[int], bool],
        *,
        virtual_addresses: frozenset[bytes],
        zone: int | None = None,
    ) -> None:
        self._gateway = gateway
        self._rules = rules
        self._return_check = return_check
        self._announcements = Announcements(route_file)
        self._is_forwarding_enabled = is_forwarding_enabled
        self._forwarding = UNKNOWN
        self._copies = self._announcements.copies
        self._observed_s = self._announcements.observed_s
        self._takeovers = 0
        self.virtual_addresses = virtual_addresses
        self._zone = zone
        self.down_interface = ""
        self.is_vrrp_member = bool(virtual_addresses)
        self._had_bgp_session = self._must_share = self._has_move = False
        self.passage = PASSED
        self.paths = PathResults()
        self.probe_rounds = 0
        """The rounds of probes since the current move began."""
        self.path_problem = ""
        """Why some responses may not reach this gateway."""
        self.warning = ""
        self.has_stale_routes = self.has_vrrp_daemon = False
        self.lagging_links: tuple[str, ...] = ()
        self._facts = HostFacts(False, UNKNOWN, UNKNOWN, is_vrrp_member=self.is_vrrp_member)
        self.serving = AFTER_BOOT
        """The last decision."""

    def observe(self, configured_addresses: Collection[bytes], now_s: float) -> None:
        """Reads the host's settings for the listen addresses of the file, and the progress of the replication."""
        self._forwarding = check_forwarding(configured_addresses, self._is_forwarding_enabled)
        if self._must_share:
            self._must_share = False
            self._gateway.suspend_sync_delay()
            self._gateway.hasten_scan()
        takeovers = self._gateway.finished_takeovers
        if was_absent(self._observed_s, now_s):
            self._copies = _outdate(self._copies)
        elif takeovers != self._takeovers or self._gateway.facts.has_all_flows:
            self._copies = FlowCopies.RECEIVED
            self._takeovers = takeovers
        self._observed_s = now_s

    def resume(self, previous: Serving) -> Serving:
        self.serving = self._announcements.resume(previous)
        return self.serving

    def decide(self, previous: Serving, backend_path: Finding, *, has_rules: bool, is_evacuated: bool) -> Serving:
        observed_s = self._observed_s  # read first, so that a new time never accompanies old facts
        paths = self._rules.return_paths
        facts = self._facts = self._facts._replace(
            has_rules=has_rules,
            forwarding=self._forwarding,
            backend_path=backend_path,
            return_path=self._return_check.finding,
            passage=self.passage,
            is_standby=self._gateway.is_standby,
            copies=self._copies,
            listen_addresses=self._list_listen_addresses(paths),
            own_return_addresses=paths.own,
            other_return_addresses=paths.others,
            is_evacuated=is_evacuated,
        )
        self.serving = decide_serving(facts, previous)
        has_routes = self.serving.state.attracts_clients and not (self._return_check.has_just_failed or is_evacuated)
        self._gateway.is_withdrawn = not (has_routes or (facts.is_vrrp_member and not paths.own))
        self._announcements.write(self.serving, self._decide_unattended(previous), facts.copies, observed_s)
        return self.serving

    def _decide_unattended(self, previous: Serving) -> UnattendedRoutes:
        facts = self._facts._replace(copies=_outdate(self._facts.copies))
        if not facts.is_vrrp_member:  # only a command to the agent changes its role
            return UnattendedRoutes(decide_serving(facts, previous).routes, {}, frozenset())
        # keepalived keeps a master that has rules and no fault, even if its agent has ended before the first tests.
        is_untested = self.serving.state is ServingState.STARTING
        serving = Serving(ServingState.PREFERRED, "") if is_untested else previous
        active = decide_serving(facts._replace(is_standby=False), serving)
        standby = decide_serving(facts._replace(is_standby=True), previous)
        return UnattendedRoutes(active.routes, standby.routes, self.virtual_addresses)

    @property
    def is_evacuated(self) -> bool:
        return self._facts.is_evacuated

    def share_flows(self) -> None:
        self._must_share = self._has_move = True

    def take_move_notice(self) -> bool:
        """Returns whether the balancer has followed a move since the last call."""
        has_move, self._has_move = self._has_move, False
        return has_move

    def collect_takeover_facts(self) -> TakeoverFacts:
        """Without a return address, the responses reach only a gateway that shares its other addresses or its site."""
        check = self._return_check
        self._had_bgp_session |= check.bgp is BgpState.ESTABLISHED
        facts = self._gateway.facts
        return TakeoverFacts(
            Replication(facts.find_takeover_problem() or "", facts.is_replicated),
            self._gateway.is_standby,
            self.path_problem or (_FAILED_TEST if check.has_just_failed else ""),
            check.bgp,
            self._had_bgp_session,
            self.lagging_links,
            frozenset() if self._rules.return_paths.own else self.virtual_addresses or None,
            self.has_stale_routes,
            self.has_vrrp_daemon,
            self.down_interface,
            self._zone,
            self._gateway.sync_delay_ms,
            self._rules.left_out,
            self.paths,
            has_stale_probes=bool(self._rules.return_paths.others) and self.probe_rounds < MOVE_PROBE_ROUNDS,
            passage=self.passage,
            warning=self.warning,
        )

    def select_carried(self, _counts: ConnectionCounts) -> ConnectionCounts:
        return {} if self._gateway.is_withdrawn else self._rules.carried_counts

    def may_reset(self, links: Finding) -> bool:
        """Decides again with the facts that can change at any moment, because a reset cannot be undone."""
        facts = self._facts._replace(links=links, has_all_flows=self._gateway.facts.has_all_flows)
        return decide_serving(facts, self.serving).may_reset

    def _list_listen_addresses(self, paths: ReturnPaths) -> frozenset[bytes]:
        if (plan := self._rules.plan) is None:  # the previous process' rules are still in effect
            return self._announcements.addresses - paths.own - paths.others
        return frozenset(item.address for service in plan.values() for item in service.config.listen)


def _outdate(copies: FlowCopies) -> FlowCopies:
    return FlowCopies.OUTDATED if copies is FlowCopies.RECEIVED else copies
