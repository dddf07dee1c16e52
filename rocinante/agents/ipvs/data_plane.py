"""The data plane of a director. It asks keepalived for each change, and reads the result from the kernel."""

import time
from collections.abc import Iterator, Mapping, Set
from functools import partial
from itertools import filterfalse
from pathlib import Path
from typing import Final

from rocinante.agents.balancer.data_plane import ConnectionCounts, DataPlaneError
from rocinante.agents.balancer.forwarding import check_forwarding
from rocinante.agents.balancer.serving import UNKNOWN, Outcome
from rocinante.agents.conntrack.sysctl import is_forwarding_enabled
from rocinante.agents.errors import AgentError
from rocinante.agents.ipvs import constants, server_plan
from rocinante.agents.ipvs.kernel_state import IpvsKernel, is_local_address
from rocinante.agents.ipvs.server_counts import ServerCounter, count_open
from rocinante.agents.ipvs.server_plan import ServerSetting
from rocinante.agents.ipvs.services import BalancerLink, RealServer, Services
from rocinante.agents.ipvs.sync_protocol import METHOD_NAT
from rocinante.agents.ipvs.track_files import TrackFiles
from rocinante.backends.flow_planner import Plan
from rocinante.backends.other_sites import explain_handover, list_serving_sites
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import EXIT_USAGE

_KEEPALIVED_HINT: Final = "include the output of `rocinante agent ipvs config` in its configuration, and reload it"
_NO_HOLDING_SERVICE: Final = (
    f"keepalived lacks a holding service, so a failed backend would lose its TCP connections: {_KEEPALIVED_HINT}"
)


class IpvsDataPlane:
    """Implements `DataPlane`. The constructor raises `AgentError`."""

    def __init__(self, kernel: IpvsKernel, state_directory: Path, link: BalancerLink) -> None:
        self._kernel = kernel
        self._files = TrackFiles(state_directory)
        self.link = link
        self._plan: Plan = {}
        self._settings: dict[RealServer, ServerSetting] = {}
        self._counter = ServerCounter()
        self._cut_count = 0
        self.forwarding = UNKNOWN
        """Whether the kernel can forward to its real servers, as of its last inspection. Any thread may read it."""
        self.handover = ""
        """Why the director leaves its clients to another datacenter, or "". Any thread may read it."""
        self.serving_sites: frozenset[str] = frozenset()
        """The other datacenters that can serve all of its services. Any thread may read it."""
        try:  # keepalived ignores the track files of a directory that is missing when it starts
            self._files.directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise AgentError(f"--state-dir: cannot create {error.filename}: {error.strerror}", EXIT_USAGE) from None

    def explain_unsupported(self, config: ServiceConfig) -> str:
        return server_plan.explain_unsupported(config)

    def has_rules(self) -> bool:
        self._inspect_services()
        return bool(self._files.list_stems())

    def apply(self, plan: Plan) -> None:
        self._plan = plan
        other_sites = {name: service.other_sites for name, service in plan.items()}
        self.handover, self.serving_sites = explain_handover(other_sites), list_serving_sites(other_sites)
        removed = {server for server, setting in self._settings.items() if setting.is_removed}
        self._settings = server_plan.build_settings(plan)
        self._counter = ServerCounter()
        self._update_link()
        self._wait_until_held(self.link.dead - removed)
        has_changed = self._write_files(self._settings)
        deadline_s = time.monotonic() + (constants.KEEPALIVED_WAIT_S if has_changed else 0)
        while problem := next(self._list_problems(), ""):
            if time.monotonic() >= deadline_s:
                raise DataPlaneError(problem)
            time.sleep(constants.KEEPALIVED_POLL_S)

    def _update_link(self) -> None:
        """Tells the agent's loop which connections it must end, and which it must hold."""
        removed = frozenset(server for server, setting in self._settings.items() if setting.is_removed)
        commanded = frozenset(server for server in removed if self._settings[server].is_ending)
        dead = frozenset(server for server in removed - commanded if server_plan.has_holding_service(server.service))
        ending = removed - dead
        loads = self._kernel.read_services().sum_loads()
        self._cut_count += sum(count_open(server, loads[server]) for server in loads.keys() & ending - self.link.ending)
        self.link.commanded = commanded
        self.link.ending = ending
        self.link.dead = dead

    def _wait_until_held(self, servers: Set[RealServer]) -> None:
        """Applies the settings, but leaves dead servers in their frontends until no connection is bound to them there.
        The kernel's counter includes the connections that it has not reported yet."""
        deadline_s = time.monotonic() + constants.HOLD_WAIT_S
        while servers:
            kernel = self._kernel.read_services()
            servers = {
                server
                for server in servers
                if server in kernel.holding_loads and (load := kernel.loads.get(server))
                if load.active or (load.inactive and server not in self.link.held)
            }
            if not servers or time.monotonic() >= deadline_s:
                return
            self._write_files(self._settings | {key: self._settings[key]._replace(is_removed=False) for key in servers})
            time.sleep(constants.KEEPALIVED_POLL_S)

    def _write_files(self, settings: Mapping[RealServer, ServerSetting]) -> bool:
        try:
            return self._files.write(settings)
        except OSError as error:
            raise DataPlaneError(f"cannot write the track files in {self._files.directory}: {error.strerror}") from None

    def is_intact(self) -> bool:
        return not any(self._list_problems())

    def _inspect_services(self) -> Services:
        """Reads the services, and updates `forwarding`. Only NAT needs it, because the responses pass the director."""
        services = self._kernel.read_services()
        nat_servers = {
            address
            for servers in services.methods.values()
            for (address, _), method in servers.items()
            if method == METHOD_NAT
        }
        is_enabled = partial(is_forwarding_enabled, net=self._kernel.proc / "sys/net")
        finding = check_forwarding(nat_servers, is_enabled)
        if finding.outcome is Outcome.FAILED:  # the lookups are too slow for every inspection of a large table
            finding = check_forwarding(filterfalse(is_local_address, nat_servers), is_enabled)
        self.forwarding = finding
        return services

    def _list_problems(self) -> Iterator[str]:
        services = self._inspect_services()
        self.link.problem = _NO_HOLDING_SERVICE if server_plan.lacks_holding_service(self._settings, services) else ""
        for difference in server_plan.list_differences(self._plan, self._settings, services):
            yield f"keepalived does not follow the services ({difference}): {_KEEPALIVED_HINT}"
        for name, value, effect in self._kernel.find_wrong_balancing_sysctls():
            yield f"{effect}: run `sysctl net.ipv4.vs.{name}={value}`"

    def count_connections(self, plan: Plan) -> ConnectionCounts:
        if not self.link.has_shared_templates:
            raise DataPlaneError("the cluster may lack some of this director's persistence entries")
        return self._counter.count(plan, self._kernel.read_services(), time.monotonic())

    def cut(self, plan: Plan) -> int:  # noqa: ARG002
        """Returns the number of connections that `apply` has ended: IPVS drops them together with their server."""
        count = self._cut_count
        self._cut_count = 0
        return count
