"""Puts two backends behind a pair of gateways, which balance with the agent or with a static copy of its rules."""

import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import chdir, contextmanager
from functools import cache
from pathlib import Path
from typing import Final

import yaml

from rocinante.tools.bench.gateway_pairs import AgentPair, ConntrackdPair
from rocinante.tools.netns.gateway import VIRTUAL_ADDRESSES
from rocinante.tools.netns.topology import GatewayLab
from tests.benchmarks import gateway_traffic
from tests.benchmarks.gateway_default_node import DefaultNodeLab
from tests.benchmarks.gateway_deployment import (
    LOAD_SCRIPT,
    Deployment,
    describe_load_services,
    read_cpu_s,
)
from tests.benchmarks.gateway_traffic import FILL_PORT, SOURCE_PREFIX
from tests.support.tools import ROOT

SERVICE: Final = VIRTUAL_ADDRESSES[0]
BACKENDS: Final = ("10.2.0.21", "10.2.0.22")
SOURCES: Final = [f"{SOURCE_PREFIX}{number}" for number in range(100, 132)]
FILL_SCRIPT: Final = ("-I", "-S", gateway_traffic.__file__)
FILL_FILTER: Final = ("-p", "tcp", "--orig-dst", SERVICE, "--dport", str(FILL_PORT))
_CLIENT_TIMEOUT_S: Final = 600.0
_SETTLE_S: Final = 0.5
_IDLE_CORES: Final = 0.1


class BalancingPair:
    """Starts the backends, and the gateways of `system`. The first gateway is active."""

    def __init__(self, system: AgentPair | ConntrackdPair) -> None:
        self._system = system
        self.lab = lab = system.lab
        lab.client.run_ip_batch(*(f"address add {source}/24 dev eth0" for source in SOURCES))
        for address in BACKENDS:
            host = lab.add_backend(address)
            for script in (LOAD_SCRIPT, FILL_SCRIPT):
                host.start_python(*script, "serve", address, log=lab.directory / "server.log")
        for gateway in system.start(direct=True):
            gateway.disable_source_nat()
            gateway.host.run("sysctl", "-qw", "net.netfilter.nf_conntrack_tcp_be_liberal=1")  # as the package does
        lab.move_addresses(lab.gateways[0])
        self.deployment = Deployment(
            directory=lab.directory,
            clients=lab.client,
            sources=SOURCES,
            service=SERVICE,
            gateways=[gateway.host for gateway in lab.gateways],
            processes=system.processes,
            fail_over=self.fail_over,
        )

    def fail_over(self) -> None:
        active, standby = self.lab.gateways
        active.power_off()
        self.lab.move_addresses(standby)

    def disable(self, backend: str) -> None:
        if isinstance(self._system, AgentPair):
            self._system.node.set_backend_state(f"{backend}:{FILL_PORT}", "disabled")
        else:
            script = 'conntrack -D "$@" >/dev/null'
            self.lab.gateways[0].host.run("sh", "-c", script, "-", *FILL_FILTER, "--reply-src", backend)

    def run_client(self, mode: str, *arguments: str) -> None:
        """Runs a mode of gateway_traffic.py to its end."""
        log = self.lab.directory / "client.log"
        if self.lab.client.start_python(*FILL_SCRIPT, mode, SERVICE, *arguments, log=log).wait(_CLIENT_TIMEOUT_S):
            raise SystemExit(log.read_text())

    def wait_until_idle(self) -> None:
        """Waits until the replication has caught up."""

        def is_idle() -> bool:
            before_s = sum(map(read_cpu_s, self._system.processes.values()))
            time.sleep(_SETTLE_S)
            return sum(map(read_cpu_s, self._system.processes.values())) - before_s <= _IDLE_CORES * _SETTLE_S

        self.lab.wait_until("the replication is idle", is_idle)


@contextmanager
def _open_lab(*, has_default_node: bool = False) -> Iterator[GatewayLab]:
    lab_type = DefaultNodeLab if has_default_node else GatewayLab
    with tempfile.TemporaryDirectory() as directory, lab_type(Path(directory)) as lab:
        yield lab


@contextmanager
def deploy_agents(
    tree: Path = ROOT, options: Sequence[str] = (), *, has_default_node: bool = False
) -> Iterator[BalancingPair]:
    """Runs the node and the agents from the source tree `tree`."""
    listen, *backends = (f"{host}:{FILL_PORT}" for host in (SERVICE, *BACKENDS))
    services = describe_load_services(SERVICE, BACKENDS)
    services["fill"] = {"protocol": "tcp", "listen": listen, "backends": backends}

    def count_usable() -> int:
        statuses = [status for address in BACKENDS for status in system.node.read_backend(address)]
        return sum(status["gets_new_sessions"] and status["observers"] == 2 for status in statuses)

    with _open_lab(has_default_node=has_default_node) as lab:
        (path := lab.directory / "services.yaml").write_text(yaml.safe_dump({"services": services}))
        with chdir(tree):
            system = AgentPair(lab, ("--services", str(path), *options))
            pair = BalancingPair(system)
        lab.wait_until("the backends are in service", lambda: count_usable() == len(services) * len(BACKENDS))
        yield pair


@cache
def _read_agent_rules() -> str:
    """Returns the nftables table that the agent creates for the services."""
    with deploy_agents() as pair:
        return pair.lab.gateways[0].host.run("nft", "list", "table", "inet", "rocinante_services")


@contextmanager
def deploy_static_rules(
    pair_type: type[AgentPair | ConntrackdPair], *, has_default_node: bool = False
) -> Iterator[BalancingPair]:
    """Runs a system on gateways that have a copy of the agent's rules."""
    rules = _read_agent_rules()
    with _open_lab(has_default_node=has_default_node) as lab:
        pair = BalancingPair(pair_type(lab))
        for gateway in lab.gateways:
            gateway.host.run("nft", "-f", "-", text=rules)
        yield pair
