"""The metrics of a kernel balancer."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from rocinante.agents.balancer.serving import ServingState
from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics, Counter, Gauge


@dataclass(frozen=True, slots=True)
class BalancingMetrics(AgentMetrics):
    agent: ClassVar[str] = "balancing"

    ready: Annotated[
        bool, Gauge("1 if the file is valid and applied, flows are counted, and each service has a backend that is up.")
    ] = False
    why: str = "the backends have not been checked yet"
    forwarding: Annotated[bool, Gauge("1 if rules are in effect, even if they are not current.")] = False
    can_serve: Annotated[
        bool, Gauge("1 if rules are in effect, and no fault of this host keeps clients from them.")
    ] = False
    evacuated: Annotated[bool, Gauge("1 if this host is evacuated, and so is only the last resort.")] = False
    fault: str = ""
    state: ServingState = ServingState.STARTING
    services: tuple[str, ...] = ()
    targets: tuple[str, ...] = ()
    """The backends that get new flows by the applied rules, as SERVICE/IP:PORT."""
    down: tuple[str, ...] = ()
    """The backends that have not passed their last check, in the same form."""
    out_of_service: tuple[str, ...] = ()
    """The backends that this agent treats as drained or disabled, in the same form."""
    backends: Annotated[int, Gauge("Backends of the TCP and UDP services in the file.")] = 0
    backends_up: Annotated[int, Gauge("Those of them that passed their last check.")] = 0
    reloads: Annotated[int, Counter("Successful reloads of the file.")] = 0
    applies: Annotated[int, Counter("Updates of the kernel's rules.")] = 0
    restores: Annotated[int, Counter("Times that the rules were found missing or changed.")] = 0
    cuts: Annotated[int, Counter("Flows ended because their backend was disabled, removed or dead.")] = 0
    errors: Annotated[int, Counter("Failed attempts to update the rules, or to count or end flows.")] = 0

    @property
    def rate_counters(self) -> tuple[int, ...]:
        return ()

    @property
    def summary(self) -> str:
        text = f"{self.backends_up} of {self.backends} backends up" if self.services else "no TCP or UDP service"
        return text + ", evacuated" * self.evacuated

    def format_line(self, *_rates: float) -> str:
        return self.summary

    def health(self) -> AgentHealth:
        """Fails only if this host cannot serve or is evacuated, because keepalived then moves the address. Any other
        problem may be the next host's too."""
        problem = "this host is evacuated" * self.evacuated if self.can_serve else self.why
        return AgentHealth(self.can_serve and not self.evacuated, problem, self.summary, 0, 0.0)

    def reported_health(self) -> AgentHealth:
        return AgentHealth(self.ready, self.why, self.summary, 0, 0.0)
