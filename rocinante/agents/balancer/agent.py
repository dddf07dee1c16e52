"""Adds a kernel balancer to an agent that replicates flows."""

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass

from rocinante.agents.balancer.metrics import BalancingMetrics
from rocinante.agents.balancer.runner import BalancerRunner
from rocinante.agents.control_server import ControlResponse
from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics
from rocinante.agents.runner import Agent


@dataclass(frozen=True, slots=True)
class CombinedMetrics(AgentMetrics):
    """The metrics of an agent and of its balancer."""

    host: AgentMetrics
    balancer: BalancingMetrics

    @property
    def rate_counters(self) -> tuple[int, ...]:
        return self.host.rate_counters

    def format_line(self, *rates: float) -> str:
        return f"{self.host.format_line(*rates)} · {self.balancer.format_line()}"

    def health(self) -> AgentHealth:
        return _combine(self.host.health(), self.balancer.health())

    def reported_health(self) -> AgentHealth:
        return _combine(self.host.reported_health(), self.balancer.reported_health())

    def totals(self) -> dict[str, int]:
        return self.host.totals()

    def to_json(self) -> str:
        return json.dumps(json.loads(self.host.to_json()) | {"balancer": asdict(self.balancer)}) + "\n"

    def format_prometheus(self) -> str:
        return self.host.format_prometheus() + self.balancer.format_prometheus()


def _combine(host: AgentHealth, balancer: AgentHealth) -> AgentHealth:
    return host._replace(
        ready=host.ready and balancer.ready,
        problem=balancer.problem if host.ready and not balancer.ready else host.problem,
        summary=f"{host.summary}, {balancer.summary}",
    )


class BalancingAgent[ClusterT](Agent[ClusterT]):
    """Runs `host` unchanged, and gives `balancer` its lifecycle. Both contribute to the readiness and the metrics."""

    def __init__(self, host: Agent[ClusterT], balancer: BalancerRunner) -> None:
        self._host = host
        self._balancer = balancer

    @property
    def is_started(self) -> bool:
        return self._host.is_started and self._balancer.is_started

    @property
    def commands(self) -> Mapping[str, Callable[[], ControlResponse]]:
        return self._host.commands

    async def start(self) -> None:
        await self._host.start()
        self._balancer.start()

    async def run_iteration(self) -> bool:
        self._balancer.raise_if_failed()
        return await self._host.run_iteration()

    async def stop(self, should_abort: Callable[[], bool]) -> None:
        """Stops the balancer first, because its data plane may use the host."""
        try:
            await self._balancer.stop()
        finally:
            await self._host.stop(should_abort)

    def replace_cluster(self, cluster: ClusterT, /) -> None:
        self._host.replace_cluster(cluster)
        self._balancer.replace_client()

    def collect_metrics(self) -> CombinedMetrics:
        host = self._host.collect_metrics()
        balancer = self._balancer.metrics
        if balancer.state.is_fault or (host.health().ready and not balancer.can_serve):
            host = host.with_fault(balancer.fault or balancer.why)
        return CombinedMetrics(host, balancer)
