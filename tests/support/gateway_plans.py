"""Plans for the data plane of a gateway, and stand-ins for its failover state and its host."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from rocinante.agents.balancer.readiness import Replication, TakeoverFacts
from rocinante.agents.balancer.serving import PASSED, Finding, HostFacts, Serving, decide_serving
from rocinante.agents.conntrack.idle_time import IdleTime
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.omissions import OmissionFinder
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.backends.flow_planner import ServicePlan
from rocinante.backends.settings import BackendConfig, Protocol, ServiceConfig
from rocinante.flows import Backend, parse_address


@dataclass
class FakeGateway:
    is_active: bool = True
    is_taking_over: bool = False
    remote_responses: int = 0
    reports: int = 0
    cut_ports: tuple[int, ...] = ()
    omissions: OmissionFinder = field(
        default_factory=lambda: OmissionFinder(LocalFlows(ReplicationScope(), RemoteFlows()).table)
    )

    def carries_traffic(self, _address: bytes) -> bool:
        return self.is_active

    def was_cut(self, entry) -> bool:
        return entry.source_port in self.cut_ports

    def carries_entry(self, _entry):
        return self.is_active

    def measure_idle_time(self, entry):
        return IdleTime(entry.source_port, is_witnessed=True)

    def count_remote_responses(self, _entry):
        return self.remote_responses

    def report_responses(self, _entry):
        self.reports += 1


class FakeHost:
    """A balancer's host that can always forward."""

    def resume(self, previous: Serving) -> Serving:
        return previous

    def decide(self, previous: Serving, backend_path: Finding, *, has_rules: bool, is_evacuated: bool) -> Serving:
        return decide_serving(HostFacts(has_rules, PASSED, backend_path, is_evacuated=is_evacuated), previous)

    def share_flows(self):
        """It delays none."""

    def collect_takeover_facts(self):
        return TakeoverFacts(Replication(), is_standby=False)

    def select_carried(self, counts):
        return counts


def parse_backend(text: str) -> Backend:
    host, _, port = text.rpartition(":")
    return Backend(parse_address(host.strip("[]"), "host"), int(port))


def plan_service(
    protocol: str,
    listen: Iterable[str],
    targets: Mapping[str, int],
    *,
    kept: Iterable[str] = (),
    ending: Iterable[str] = (),
    extra_ports: tuple[int, ...] = (),
) -> ServicePlan:
    weights = {parse_backend(text): weight for text, weight in targets.items()}
    kept_backends = frozenset(map(parse_backend, kept))
    ending_backends = frozenset(map(parse_backend, ending))
    config = ServiceConfig(
        name="service",
        backends=tuple(map(BackendConfig, (*weights, *kept_backends, *ending_backends))),
        protocol=Protocol(protocol),
        listen=tuple(map(parse_backend, listen)),
        extra_ports=extra_ports,
    )
    return ServicePlan(config, weights, kept_backends, ending_backends)
