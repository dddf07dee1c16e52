"""Compares a gateway that runs `agent conntrack --services` with the same static nftables rules and conntrackd.

Each run builds a new lab with an active and a standby gateway, and both systems install the active one's connections
in the standby's kernel at once. The systems take turns. A run measures:

    disable    the time until the active gateway, and then the standby, have no flow to a backend that had all of them.
               The agent gets a REST request through the cluster. Its peer runs `conntrack -D`, and changes no rule
    churn      new TCP connections per second through the gateway, from one client process, and the CPU time per
               connection of the processes that replicate them, until they have caught up"""

from __future__ import annotations

import json
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import psutil
import yaml

from rocinante.tools.bench.gateways import ConntrackdGatewayPair
from rocinante.tools.netns.gateway import VIRTUAL_ADDRESSES, LabGateway
from rocinante.tools.netns.network import run_command
from tests.benchmarks import gateway_traffic
from tests.benchmarks.gateway_traffic import CHURN_PORT, FILL_PORT, SOURCE_PREFIX
from tests.benchmarks.harness import create_parser
from tests.support.balancer_lab import BalancerLab

BACKENDS: Final = ("10.2.0.21", "10.2.0.22")
SOURCES: Final = [f"{SOURCE_PREFIX}{number}" for number in range(100, 132)]
_SCRIPT: Final = ("-I", "-S", gateway_traffic.__file__)
_DATACENTER: Final = "dc1"
_TIMEOUT_S: Final = 60.0
_SETTLE_S: Final = 0.5
_IDLE_CORES: Final = 0.1
_FILL_FILTER: Final = ("-p", "tcp", "--orig-dst", VIRTUAL_ADDRESSES[0], "--dport", str(FILL_PORT))


class Sample(NamedTuple):
    per_second: float
    cpu_us: float
    disable_s: float
    standby_s: float

    def __str__(self) -> str:
        return (
            f"{self.per_second:7,.0f} connections/s, {self.cpu_us:4.0f} µs CPU each; flows gone after "
            f"{self.disable_s:.2f} s, at the standby after {self.standby_s:.2f} s"
        )


class BenchLab(BalancerLab, ABC):
    """Two backends, and a pair of gateways that a subclass starts."""

    processes: Sequence[psutil.Process] = ()
    """The processes that replicate connections."""

    @abstractmethod
    def start_gateways(self) -> Sequence[LabGateway]: ...

    @abstractmethod
    def disable(self, backend: str) -> None: ...

    def add_gateways(self, *datacenters: str, **options: Any) -> list[LabGateway]:
        """Starts gateways without the lab's source NAT, so that the backends see the clients' addresses."""
        gateways = super().add_gateways(*datacenters, **options)
        for gateway in gateways:
            gateway.host.run("nft", "flush", "chain", "inet", "gateway", "sources")
        return gateways

    def measure(self, flows: int, seconds: float) -> Sample:
        self._user.run_ip_batch(*(f"address add {source}/24 dev eth0" for source in SOURCES))
        for address in BACKENDS:
            host = self.add_backend_host(address)
            host.run_ip_batch(f"route add default via {VIRTUAL_ADDRESSES[1]}")
            host.start_python(*_SCRIPT, "serve", address, log=self.directory / "server.log")
        active, _ = self.start_gateways()
        active.host.run_ip_batch(
            f"address add {VIRTUAL_ADDRESSES[0]}/24 dev lan0", f"address add {VIRTUAL_ADDRESSES[1]}/24 dev wan0"
        )
        disable_s, standby_s = self._measure_disable(flows)
        cpu_s = self._wait_until_idle()
        connections = int(self._run_client("churn", [str(seconds), *SOURCES]))
        cpu_s = self._wait_until_idle() - cpu_s
        return Sample(connections / seconds, 1e6 * cpu_s / connections, disable_s, standby_s)

    def _measure_disable(self, flows: int) -> tuple[float, float]:
        active, standby = self.gateways
        self._run_client("probe", SOURCES)  # finds the addresses that hash to the first backend
        sources = [line.partition("src=")[2].split()[0] for line in list_flows(active)]
        self._run_client("fill", [str(flows - len(sources)), *sources])
        self._wait_until_idle()
        counts = [len(list_flows(gateway)) for gateway in self.gateways]
        if counts[0] != flows or counts[1] < 0.99 * flows:
            raise SystemExit(f"the gateways have {counts} of {flows} flows")
        watchers = [self._start_watcher(gateway, count) for gateway, count in zip(self.gateways, counts, strict=True)]
        started_s, durations_s = time.monotonic(), []
        self.disable(BACKENDS[0])
        for gateway, watcher in zip((active, standby), watchers, strict=True):
            watcher.communicate(timeout=_TIMEOUT_S)
            self.wait_until(f"{gateway.name} has no flow", lambda gateway=gateway: not list_flows(gateway))
            durations_s.append(time.monotonic() - started_s)
        return durations_s[0], durations_s[1]

    def _start_watcher(self, gateway: LabGateway, flows: int) -> subprocess.Popen[bytes]:
        """Starts a process that exits when few of the flows are left. Listing all of them would slow their removal."""
        remaining = int(gateway.host.run("conntrack", "-C")) - int(0.98 * flows)
        log = gateway.directory / "watcher.log"
        watcher = gateway.host.start_python(*_SCRIPT, "await-count", str(remaining), log=log, pipe=True)
        assert watcher.stdout is not None
        watcher.stdout.readline()
        return watcher

    def _run_client(self, mode: str, arguments: Sequence[str]) -> bytes:
        log = self.directory / "client.log"
        client = self._user.start_python(*_SCRIPT, mode, VIRTUAL_ADDRESSES[0], *arguments, log=log, pipe=True)
        output, _ = client.communicate(timeout=10 * _TIMEOUT_S)
        if client.returncode:
            raise SystemExit(log.read_text())
        return output

    def _wait_until_idle(self) -> float:
        """Waits until the replication has caught up, and returns the CPU time of its processes."""
        times_s: list[float] = []

        def is_idle() -> bool:
            time.sleep(_SETTLE_S)
            times_s.append(sum(sum(process.cpu_times()[:2]) for process in self.processes))
            return len(times_s) > 1 and times_s[-1] - times_s[-2] <= _IDLE_CORES * _SETTLE_S

        self.wait_until("the replication is idle", is_idle)
        return times_s[-1]


class AgentLab(BenchLab):
    rules = ""
    """The table that the agent has created."""

    def start_gateways(self) -> Sequence[LabGateway]:
        services = {
            name: {
                "protocol": "tcp",
                "listen": f"{VIRTUAL_ADDRESSES[0]}:{port}",
                "backends": [f"{address}:{port}" for address in BACKENDS],
            }
            for name, port in (("churn", CHURN_PORT), ("fill", FILL_PORT))
        }
        (path := self.directory / "services.yaml").write_text(yaml.safe_dump({"services": services}))
        self.add_datacenters(_DATACENTER)
        options = ("--quiet", "--services", str(path))
        gateways = self.add_gateways(_DATACENTER, _DATACENTER, keepalived=False, options=options)
        self.wait_until("the backends are in service", self._are_backends_in_service)
        pids = run_command("ip", "netns", "pids", self._nodes[_DATACENTER].namespace).split()
        pids += [gateway.agent_pid for gateway in gateways]
        self.processes = [psutil.Process(int(pid)) for pid in pids]
        self.rules = gateways[0].host.run("nft", "list", "table", "inet", "rocinante_services")
        return gateways

    def _are_backends_in_service(self) -> bool:
        backends = [backend for service in self.read_services(_DATACENTER) for backend in service["backends"]]
        return sum(backend["gets_new_sessions"] and backend["observers"] == 2 for backend in backends) == 4

    def disable(self, backend: str) -> None:
        self.set_backend_state(_DATACENTER, f"{backend}:{FILL_PORT}", "disabled")


class ConntrackdLab(BenchLab):
    def __init__(self, directory: Path, rules: str) -> None:
        super().__init__(directory)
        self._rules = rules

    def start_gateways(self) -> Sequence[LabGateway]:
        pair = ConntrackdGatewayPair(self)
        gateways = pair.start(direct=True)
        for gateway in gateways:
            gateway.host.run("nft", "-f", "-", text=self._rules)
        self.processes = [psutil.Process(pair.publisher_pid(gateway)) for gateway in gateways]
        return gateways

    def disable(self, backend: str) -> None:
        command = self.gateways[0].host.wrap_command("conntrack", "-D", *_FILL_FILTER, "--reply-src", backend)
        subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)


def list_flows(gateway: LabGateway) -> list[str]:
    """Returns the entries of the first backend in the service that `fill` uses."""
    return gateway.host.run("conntrack", "-L", *_FILL_FILTER, "--reply-src", BACKENDS[0]).splitlines()


def main() -> None:
    parser = create_parser(__doc__, rounds=3)
    parser.add_argument("--flows", type=int, default=100_000, help="number of flows of the disabled backend")
    parser.add_argument("--seconds", type=float, default=4, help="duration of the churn")
    options = parser.parse_args()
    is_json_only = str(options.json) == "-"
    samples: dict[str, list[Sample]] = {"agent": [], "conntrackd": []}
    rules = ""
    for number in range(1, options.rounds + 1):
        for name in sorted(samples, reverse=number % 2 == 0):
            with tempfile.TemporaryDirectory() as directory:
                with AgentLab(Path(directory)) if name == "agent" else ConntrackdLab(Path(directory), rules) as lab:
                    samples[name].append(lab.measure(options.flows, options.seconds))
                rules = lab.rules if isinstance(lab, AgentLab) else rules
            if not is_json_only:
                print(f"round {number}  {name:10} {samples[name][-1]}", flush=True)
    text = json.dumps({name: [sample._asdict() for sample in runs] for name, runs in samples.items()}, indent=2)
    if is_json_only:
        print(text)
        return
    if options.json:
        options.json.write_text(text + "\n")
    for name, runs in samples.items():
        print(f"median   {name:10} {Sample(*map(median, zip(*runs, strict=True)))}")
    ratio = median(ours.per_second / theirs.per_second for ours, theirs in zip(*samples.values(), strict=True))
    print(f"The agent's gateway accepts {ratio:.2f} × as many connections per second.")


if __name__ == "__main__":
    main()
