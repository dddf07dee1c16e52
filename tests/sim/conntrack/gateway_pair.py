"""Sets up two simulated gateways for scripted scenarios."""

from rocinante.agents.conntrack.metrics import ConntrackMetrics
from rocinante.agents.conntrack.roles import InstallMode
from tests.sim.scheduler import Scheduler

from .actions import FaultInjector
from .fake_cluster import FakeFlowCluster
from .gateway import AgentOptions, GatewayHost
from .invariants import InvariantChecker
from .kernel.table import KernelSettings
from .scenario import SNAT_ADDRESS
from .traffic import UserTraffic

FAST_OPTIONS = AgentOptions(InstallMode.ON_TAKEOVER, 0.0, 0.002, (0,))


def start_gateway_pair(
    settings: KernelSettings, options: AgentOptions = FAST_OPTIONS
) -> tuple[Scheduler, FaultInjector, UserTraffic]:
    """Starts two gateways with their agents, and routes the traffic through the first one."""
    scheduler = Scheduler(1)
    site, invariants = FakeFlowCluster(scheduler, "dc1", 0), InvariantChecker(scheduler)
    hosts = [GatewayHost(scheduler, name, site, SNAT_ADDRESS, settings, options) for name in ("one", "two")]
    traffic = UserTraffic(scheduler, invariants)
    injector = FaultInjector(scheduler, hosts, [site], traffic, invariants)
    invariants.hosts, invariants.get_sessions = hosts, lambda: traffic.sessions
    for host in hosts:
        host.boot()
        host.agent.start()
    injector.move_addresses(hosts[0])
    return scheduler, injector, traffic


def get_metrics(host: GatewayHost) -> ConntrackMetrics:
    assert host.agent.gateway is not None
    return host.agent.gateway.collect_metrics()
