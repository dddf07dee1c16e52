"""Compares the costs of several systems at one load. All of them keep running, and they take short turns."""

import json
import os
import subprocess
import sys
import tempfile
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from rocinante.tools.dev.process import process_cpu_s
from tests.benchmarks.fleet.balancers import CpuMeter, Fleet, FleetShape, Watches
from tests.benchmarks.fleet.generator import FleetFailure
from tests.benchmarks.fleet.results import Comparison, Metrics, format_metrics, order_turns
from tests.benchmarks.fleet.setups import Setup
from tests.benchmarks.fleet.targets import RocinanteTarget, Target
from tests.support.tools import ROOT

CLOSED_LOOP: Final = 0
"""Instead of a rate: each balancer always has one claim in flight."""
_WARM_UP_S: Final = 0.3
_HELD_FLOWS: Final = 1_000
"""The flows that a bystander uses itself."""
_TURN_ATTEMPTS_MAX: Final = 5
_IDLE_INTERVAL_S: Final = 1.0
_IDLE_RUN_S: Final = 0.02


class ClientProcess:
    """A program of this package that responds to each line of JSON with another. It imports `rocinante` from `path`."""

    def __init__(self, stack: ExitStack, script: str, path: Path, *arguments: str) -> None:
        self._script = script
        command = [sys.executable, "-P", str(Path(__file__).with_name(script)), *arguments]
        environment = {**os.environ, "PYTHONPATH": str(path.resolve())}
        self._process = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, bufsize=0)
        )
        stack.callback(self._process.kill)
        self.pid = self._process.pid

    def call(self, *command: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write(json.dumps(command).encode() + b"\n")
        if not (line := self._process.stdout.readline()):
            raise FleetFailure(f"{self._script} exited with status {self._process.wait()}")
        return json.loads(line)


def _start_affinity(stack: ExitStack, target: Target, *, has_mirror: bool) -> ClientProcess:
    assert isinstance(target, RocinanteTarget)
    options = json.dumps({"mirror": has_mirror, **target.client_options}, default=str)
    return ClientProcess(stack, "real_affinity.py", target.tree or ROOT, ",".join(target.system.endpoints()), options)


class Workload(ABC):
    """The clients of one system."""

    @abstractmethod
    def take_turn(self, rate: int, seconds: float) -> Metrics: ...

    @abstractmethod
    def verify(self) -> None:
        """Raises SystemExit unless the system has stored every confirmed write."""


class SimulatedBalancers(Workload):
    """Measures the CPU time per flow."""

    def __init__(self, stack: ExitStack, target: Target, shape: FleetShape) -> None:
        self._fleet = Fleet(stack, target, shape)
        self._fleet.start()
        self._lock = threading.Lock()
        stack.enter_context(self._serving_between_turns())

    @contextmanager
    def _serving_between_turns(self) -> Iterator[None]:
        """Serves the connections in the background, because a node closes them if a ping gets no response."""
        stopped = threading.Event()

        def serve() -> None:
            while not stopped.wait(_IDLE_INTERVAL_S):
                with self._lock, suppress(FleetFailure):  # the next turn raises it again
                    self._fleet.generator.run(_IDLE_RUN_S)

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def take_turn(self, rate: int, seconds: float) -> Metrics:
        with self._lock:
            probe = self._fleet.saturate(seconds) if rate == CLOSED_LOOP else self._fleet.probe(rate, seconds)
        return {"leader_us/flow": probe["leader_us/flow"], **probe}

    def verify(self) -> None:
        with self._lock:
            self._fleet.verify()


class Bystander(SimulatedBalancers):
    """Measures what the flows of the simulated balancers cost a real affinity that never uses them."""

    def __init__(self, stack: ExitStack, target: Target, shape: FleetShape) -> None:
        self._affinity = _start_affinity(stack, target, has_mirror=shape.watches is Watches.ALL_FLOWS)
        self._affinity.call("hold", _HELD_FLOWS)
        super().__init__(stack, target, shape)

    def take_turn(self, rate: int, seconds: float) -> Metrics:
        """Repeats a turn in which the bystander closed a connection, as it does when its mirror changes nodes."""
        for _ in range(_TURN_ATTEMPTS_MAX):
            if (metrics := self._try_turn(rate, seconds)) is not None:
                return metrics
        raise FleetFailure("the bystander keeps closing connections, so its received bytes are unknown")

    def _try_turn(self, rate: int, seconds: float) -> Metrics | None:
        bytes_before = self._affinity.call("bytes")
        cpu_before_s = process_cpu_s(self._affinity.pid)
        arrived = self._fleet.counters.arrived
        metrics = super().take_turn(rate, seconds)
        flows = self._fleet.counters.arrived - arrived
        cpu_s = process_cpu_s(self._affinity.pid) - cpu_before_s
        bytes_after = self._affinity.call("bytes")
        if not bytes_after or not bytes_before.keys() <= bytes_after.keys():
            return None
        received = sum(bytes_after.values()) - sum(bytes_before.values())
        return {"bystander_bytes/flow": received / flows, "bystander_us/flow": 1e6 * cpu_s / flows, **metrics}


class StockClients(Workload):
    """Measures the CPU time per claim from grpcio, with stubs that are generated as the manual describes."""

    def __init__(self, stack: ExitStack, target: RocinanteTarget, shape: FleetShape) -> None:
        self._target = target
        self._confirmed = 0
        stubs = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-stubs-")))
        (stubs / "rocinante").mkdir()
        (stubs / "rocinante" / "__init__.py").touch()
        files = [f"proto/rocinante/v1/{name}.proto" for name in ("flow", "cluster", "monitoring")]
        options = ["-I", "proto", f"--python_out={stubs}", f"--grpc_python_out={stubs}"]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, *files], cwd=ROOT, check=True)
        form = "flows" if "flows" in target.options else "batch"
        self._client = ClientProcess(stack, "stock_client.py", stubs, target.leader, str(shape.balancers), form)

    def take_turn(self, rate: int, seconds: float) -> Metrics:
        meter = CpuMeter(self._target)
        client_before_s = process_cpu_s(self._client.pid)
        flows = self._client.call(seconds, rate)
        self._confirmed += flows
        client_us = 1e6 * (process_cpu_s(self._client.pid) - client_before_s) / flows
        return {**meter.read_per_flow(flows), "client_us/flow": client_us, "flows/s": flows / meter.elapsed_s}

    def verify(self) -> None:
        if (stored := self._target.count_flows()) != self._confirmed:
            raise SystemExit(f"{self._confirmed} flows were confirmed, but {stored} are stored")


class LoneClaims(Workload):
    """Measures the latency of `get_or_assign` on an idle cluster, with the client of the nodes' source tree."""

    def __init__(self, stack: ExitStack, target: Target, shape: FleetShape) -> None:
        assert isinstance(target, RocinanteTarget)
        self._target = target
        self._affinity = _start_affinity(stack, target, has_mirror=shape.watches is Watches.ALL_FLOWS)
        self._confirmed = 0

    def take_turn(self, rate: int, seconds: float) -> Metrics:
        meter = CpuMeter(self._target)
        times_us = self._affinity.call("time", seconds)
        self._confirmed += len(times_us)
        return {
            "claim_p50_us": median(times_us),
            "claim_max_us": max(times_us),
            "claims": len(times_us),
            **meter.read_per_flow(len(times_us)),
        }

    def verify(self) -> None:
        if (stored := self._target.client.flows.count().flows) != self._confirmed:
            raise SystemExit(f"{self._confirmed} flows were claimed, but {stored} are stored")


def start_balancers(stack: ExitStack, target: Target, shape: FleetShape) -> Workload:
    if isinstance(target, RocinanteTarget) and "grpcio" in target.options:
        return StockClients(stack, target, shape)
    return SimulatedBalancers(stack, target, shape)


class CostPlan(NamedTuple):
    start_workload: Callable[[ExitStack, Target, FleetShape], Workload]
    shape: FleetShape
    rates: Sequence[int]
    seconds: float
    rounds: int


def compare_costs(plan: CostPlan, setups: Sequence[Setup], runs: int) -> dict[int, Comparison]:
    """Returns the comparison at each rate."""
    comparisons: dict[int, Comparison] = {
        rate: {setup.name: [[] for _ in range(runs)] for setup in setups} for rate in plan.rates
    }
    with ExitStack() as stack:
        targets = {setup.name: setup.start(stack) for setup in setups}
        workloads = {name: plan.start_workload(stack, target, plan.shape) for name, target in targets.items()}
        for workload in workloads.values():
            workload.take_turn(plan.rates[0], _WARM_UP_S)
        for round_number in range(runs * plan.rounds):
            for rate in plan.rates:
                for name in order_turns(list(workloads), round_number):
                    metrics = workloads[name].take_turn(rate, plan.seconds)
                    comparisons[rate][name][round_number // plan.rounds].append(metrics)
                    print(f"    {name}: {format_metrics(metrics)}", file=sys.stderr, flush=True)
        for name, workload in workloads.items():
            workload.verify()
            targets[name].verify()
    return comparisons
