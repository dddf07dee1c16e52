"""An active and a standby gateway on one segment, which replicate with the agent or with conntrackd.

The lab moves the virtual addresses itself, because keepalived could also move them when the load delays it."""

from __future__ import annotations

import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import chdir
from functools import cache
from pathlib import Path
from typing import Any, Final

import psutil
import yaml

from rocinante.tools.bench.gateways import ConntrackdGatewayPair
from rocinante.tools.netns.gateway import VIRTUAL_ADDRESSES, LabGateway
from tests.benchmarks import gateway_traffic
from tests.benchmarks.gateway_deployment import (
    LOAD_SCRIPT,
    Deployment,
    describe_load_services,
    find_node_process,
    read_cpu_s,
)
from tests.benchmarks.gateway_traffic import FILL_PORT, SOURCE_PREFIX
from tests.support.balancer_lab import BalancerLab
from tests.support.tools import ROOT

SERVICE: Final = VIRTUAL_ADDRESSES[0]
BACKENDS: Final = ("10.2.0.21", "10.2.0.22")
SOURCES: Final = [f"{SOURCE_PREFIX}{number}" for number in range(100, 132)]
FILL_SCRIPT: Final = ("-I", "-S", gateway_traffic.__file__)
FILL_FILTER: Final = ("-p", "tcp", "--orig-dst", SERVICE, "--dport", str(FILL_PORT))
_DATACENTER: Final = "dc1"
_CLIENT_TIMEOUT_S: Final = 600.0
_SETTLE_S: Final = 0.5
_IDLE_CORES: Final = 0.1
_EVENT_RULES: Final = """
table inet events {
 chain prerouting {
  type filter hook prerouting priority mangle;
  ct state new ct event set assured,destroy
 }
}
"""
"""The equivalent of `-j CT --ctevents assured,destroy` in the conntrack-tools manual."""


class PairLab(BalancerLab, ABC):
    """Two backends, and a pair of gateways that a subclass starts."""

    has_kernel_copies = True

    @abstractmethod
    def start_gateways(self) -> Mapping[str, psutil.Process]:
        """Starts the gateways, and returns the processes that replicate their connections."""

    @abstractmethod
    def disable(self, backend: str) -> None: ...

    def add_gateways(self, *datacenters: str, **options: Any) -> list[LabGateway]:
        """Starts gateways without the lab's source NAT, so that the backends see the clients' addresses."""
        gateways = super().add_gateways(*datacenters, **options)
        for gateway in gateways:
            gateway.host.run("nft", "flush", "chain", "inet", "gateway", "sources")
        return gateways

    def deploy(self) -> Deployment:
        self._user.run_ip_batch(*(f"address add {source}/24 dev eth0" for source in SOURCES))
        self._backends = [self.add_backend_host(address) for address in BACKENDS]
        for host, address in zip(self._backends, BACKENDS, strict=True):
            host.run_ip_batch(f"route add default via {VIRTUAL_ADDRESSES[1]}")
            for script in (LOAD_SCRIPT, FILL_SCRIPT):
                host.start_python(*script, "serve", address, log=self.directory / "server.log")
        self._processes = self.start_gateways()
        self.activate(self.gateways[0])
        return Deployment(
            directory=self.directory,
            clients=self._user,
            sources=SOURCES,
            service=SERVICE,
            gateways=[gateway.host for gateway in self.gateways],
            processes=self._processes,
            fail_over=self.fail_over,
            has_kernel_copies=self.has_kernel_copies,
        )

    def activate(self, gateway: LabGateway) -> None:
        gateway.host.run_ip_batch(
            f"address add {SERVICE}/24 dev lan0",
            f"address add {VIRTUAL_ADDRESSES[1]}/24 dev wan0",
            f"address add {VIRTUAL_ADDRESSES[2]}/64 dev lan0 nodad",
            f"address add {VIRTUAL_ADDRESSES[3]}/64 dev wan0 nodad",
        )
        for host in (self._user, *self._backends):
            host.run_ip_batch("neighbour flush all")

    def fail_over(self) -> None:
        active, standby = self.gateways
        active.power_off()
        self.activate(standby)

    def run_client(self, mode: str, *arguments: str) -> None:
        """Runs a mode of gateway_traffic.py to its end."""
        log = self.directory / "client.log"
        if self._user.start_python(*FILL_SCRIPT, mode, SERVICE, *arguments, log=log).wait(_CLIENT_TIMEOUT_S):
            raise SystemExit(log.read_text())

    def wait_until_idle(self) -> None:
        """Waits until the replication has caught up."""

        def is_idle() -> bool:
            before_s = sum(map(read_cpu_s, self._processes.values()))
            time.sleep(_SETTLE_S)
            return sum(map(read_cpu_s, self._processes.values())) - before_s <= _IDLE_CORES * _SETTLE_S

        self.wait_until("the replication is idle", is_idle)


class AgentLab(PairLab):
    """Runs the node and the agents from the source tree `tree`."""

    def __init__(self, directory: Path, tree: Path = ROOT, options: Sequence[str] = ()) -> None:
        super().__init__(directory)
        self._tree = tree
        self._options = options

    def start_gateways(self) -> Mapping[str, psutil.Process]:
        listen, *backends = (f"{host}:{FILL_PORT}" for host in (SERVICE, *BACKENDS))
        services = describe_load_services(SERVICE, BACKENDS)
        services["fill"] = {"protocol": "tcp", "listen": listen, "backends": backends}
        (path := self.directory / "services.yaml").write_text(yaml.safe_dump({"services": services}))
        options = ("--quiet", "--services", str(path), *self._options)
        with chdir(self._tree):
            self.add_datacenters(_DATACENTER)
            active, standby = self.add_gateways(_DATACENTER, _DATACENTER, keepalived=False, options=options)
        self.wait_until("the backends are in service", lambda: self._count_usable() == len(services) * len(BACKENDS))
        return {
            "node": find_node_process(self._nodes[_DATACENTER]),
            "active": psutil.Process(active.agent_pid),
            "standby": psutil.Process(standby.agent_pid),
        }

    def _count_usable(self) -> int:
        backends = [backend for service in self.read_services(_DATACENTER) for backend in service["backends"]]
        return sum(backend["gets_new_sessions"] and backend["observers"] == 2 for backend in backends)

    def disable(self, backend: str) -> None:
        self.set_backend_state(_DATACENTER, f"{backend}:{FILL_PORT}", "disabled")


@cache
def read_agent_rules() -> str:
    """Returns the nftables table that the agent creates for the lab's services."""
    with tempfile.TemporaryDirectory() as directory, AgentLab(Path(directory)) as lab:
        return lab.deploy().gateways[0].run("nft", "list", "table", "inet", "rocinante_services")


class ConntrackdLab(PairLab):
    """Balances with a static copy of the agent's rules. `is_tuned` limits the kernel's events, and replicates UDP too.
    Without `has_kernel_copies`, the standby keeps the connections in its external cache until the failover."""

    def __init__(self, directory: Path, *, is_tuned: bool, has_kernel_copies: bool = True) -> None:
        super().__init__(directory)
        self._rules = read_agent_rules() + (_EVENT_RULES if is_tuned else "")
        self._pair = ConntrackdGatewayPair(self, protocols=("TCP", "UDP") if is_tuned else ("TCP",))
        self.has_kernel_copies = has_kernel_copies

    def start_gateways(self) -> Mapping[str, psutil.Process]:
        gateways = self._pair.start(direct=self.has_kernel_copies)
        for gateway in gateways:
            gateway.host.run("nft", "-f", "-", text=self._rules)
        active, standby = (psutil.Process(self._pair.publisher_pid(gateway)) for gateway in gateways)
        return {"active": active, "standby": standby}

    def fail_over(self) -> None:
        super().fail_over()
        if not self.has_kernel_copies:
            self._pair.take_over(self.gateways[1])

    def disable(self, backend: str) -> None:
        self.gateways[0].host.run("sh", "-c", 'conntrack -D "$@" >/dev/null', "-", *FILL_FILTER, "--reply-src", backend)
