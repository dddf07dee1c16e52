"""The topology and the settings of a run."""

from dataclasses import dataclass, field
from enum import Enum
from random import Random

from rocinante.agents.conntrack.roles import InstallMode
from tests.sim.conntrack.gateway import AgentOptions
from tests.sim.conntrack.kernel.packet import TCP, UDP
from tests.sim.conntrack.kernel.table import KernelSettings


class Layout(Enum):
    """The gateways of one datacenter."""

    SINGLE = "one gateway"
    ECMP = "two ECMP gateways"
    VRRP = "a VRRP pair"


@dataclass(frozen=True)
class Plan:
    """The defaults are the example in docs/tcp-udp.md."""

    layouts: tuple[Layout, ...] = (Layout.ECMP, Layout.SINGLE)
    protocols: tuple[int, ...] = (TCP, UDP)
    has_failover: bool = False
    is_anycast: bool = False
    polling_s: float = 2.0
    """The interval of the balancer's polling and of its health checks. In the product, most are a second or less."""
    link_latency_s: float = 0.05
    agent_options: AgentOptions = field(default_factory=lambda: AgentOptions(InstallMode.ALWAYS, 0.0, 0.002, (0,)))
    kernel_settings: KernelSettings = field(default_factory=lambda: KernelSettings(liberal=True, events=1))

    def __str__(self) -> str:
        flags = (
            "failover" * self.has_failover,
            "anycast" * self.is_anycast,
            "--sync-delay" * bool(self.agent_options.sync_delay_s),
        )
        return ", ".join([*(layout.value for layout in self.layouts), *filter(None, flags)])


def draw_plan(random: Random, sync_delay_s: float = 0.0) -> Plan:
    choice = random.choice
    others = [choice((Layout.SINGLE,) * 6 + (Layout.ECMP, Layout.VRRP))] + [Layout.SINGLE] * (random.random() < 0.1)
    return Plan(
        layouts=(choice((Layout.ECMP, Layout.ECMP, Layout.ECMP, Layout.VRRP, Layout.SINGLE)), *others),
        protocols=choice(((TCP,),) * 7 + ((UDP,),) * 2 + ((TCP, UDP),)),
        has_failover=random.random() < 0.3,
        is_anycast=random.random() < 0.3,
        polling_s=0.5 if random.random() < 0.04 else 2.0,
        link_latency_s=choice((0.02, 0.05, 0.5)),
        agent_options=AgentOptions(
            InstallMode.ALWAYS,
            choice((0.0, 0.005, 0.1)),
            choice((0.002, 0.02)),
            (0,),
            random.random() < 0.5,
            sync_delay_s=sync_delay_s,
        ),
        kernel_settings=KernelSettings(liberal=True, events=1),
    )
