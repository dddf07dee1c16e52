"""Measures the shared status of backends in a fleet: `python -m tests.benchmarks.backends`.

Each simulated agent has its own client, affinity, pool and `SharedStatus`, as a real one does. Only the checks are
replaced: their results come from the clock. The agents share a few processes, and with them a cache of decoded reports.

    baseline   node CPU with the agents' affinities alone, as in 0.6.0
    idle       node CPU once the agents also share the status, while nothing changes
    drain      time from the start of a request until the last agent applies the state
    flapping   node CPU while half of the backends fail and recover"""

from __future__ import annotations

import asyncio
import json
import logging
import multiprocessing
import random
import resource
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import islice
from multiprocessing.connection import Connection
from pathlib import Path

from rocinante.agents.affinity.backends import BackendPool
from rocinante.agents.affinity.config import TCP_CHECK, BackendConfig, ServiceConfig
from rocinante.agents.affinity.shared_status import SharedStatus
from rocinante.client import Client
from rocinante.flows import Backend, service_address
from rocinante.formats.backend_records import parse_backend_address
from rocinante.tools.bench.stats import describe_host
from tests.benchmarks.harness import create_parser
from tests.benchmarks.systems import RocinanteCluster
from tests.support.polling import wait_until

SERVICE = "web"
PROCESSES = 2
"""More would starve the nodes on a small host."""
JOIN_INTERVAL_S = 0.2
"""Average time between two agents' joins. Each join reaches all others, and here they share two cores."""
FLAP_S = 4.5
"""Time for which the flapping backends are down, and then up."""


class SimulatedAgent:
    def __init__(self, endpoints: Sequence[str], backends: Sequence[Backend]) -> None:
        self.client = Client(endpoints, timeout_s=60)
        self.affinity = self.client.flows.affinity(name=SERVICE, address=service_address(SERVICE))
        self.affinity.wait()
        self.pool = BackendPool(SERVICE)
        self.pool.configure({backend: BackendConfig(backend) for backend in backends}, TCP_CHECK)
        self.flapping: frozenset[Backend] = frozenset()
        self.applied_s = 0.0
        instance = random.getrandbits(63) + 1
        self.status = SharedStatus(ServiceConfig(SERVICE, ()), self.pool, instance, self._respond, self._record_states)

    def _check(self, backend: Backend) -> str:
        return "connection refused" if backend in self.flapping and time.monotonic() // FLAP_S % 2 else ""

    def _respond(self, backend: Backend) -> None:
        if cause := self._check(backend):
            self.pool.record_failure(backend, cause)
        else:
            self.status.passed.add(backend)

    def _record_states(self) -> None:
        self.applied_s = time.monotonic()

    async def run(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        self.status.connect(self.client)
        recent: deque[bool | None] = deque([None], maxlen=TCP_CHECK.fall + 1)
        while True:
            recent.append(any(map(self._check, islice(self.flapping, 1))))
            if len(set(recent)) > 1:  # other rounds change nothing, and would only overload this process
                results = {backend: self._check(backend) for backend in self.pool.listed}
                self.pool.record_checks(results)
                self.status.passed.update(backend for backend, cause in results.items() if not cause)
                self.status.publish()
            await asyncio.sleep(TCP_CHECK.interval_s)


async def serve_commands(pipe: Connection, endpoints: Sequence[str], count: int, backends: Sequence[Backend]) -> None:
    agents = [SimulatedAgent(endpoints, backends) for _ in range(count)]
    tasks: list[asyncio.Task[None]] = []
    while True:
        command = await asyncio.to_thread(pipe.recv)
        if command == "share":
            tasks += [
                asyncio.create_task(agent.run(number * PROCESSES * JOIN_INTERVAL_S))
                for number, agent in enumerate(agents)
            ]
        elif command == "flap":
            for agent in agents:
                agent.flapping = frozenset(backends[::2])
        pipe.send([(agent.affinity.ready, agent.applied_s) for agent in agents])


def run_agents(pipe: Connection, count: int, addresses: Sequence[str]) -> None:
    logging.disable(logging.WARNING)
    asyncio.run(serve_commands(pipe, pipe.recv(), count, list(map(parse_backend_address, addresses))))


def measure_cpu(cluster: RocinanteCluster, seconds: float) -> float:
    """Returns the CPU usage of all nodes, in percent of a core."""
    before_s = cluster.total_cpu_s()
    time.sleep(seconds)
    return round(100 * (cluster.total_cpu_s() - before_s) / seconds, 1)


def measure_drain(client: Client, ask: Callable[[str], list[tuple[bool, float]]], address: str) -> float:
    """Returns the milliseconds until the last agent applied a drain. Returns once all have confirmed it."""
    started_s = time.monotonic()
    client.backends.set_state(address, "draining")
    wait_until(lambda: all(applied_s > started_s for _, applied_s in ask("report")), poll_s=0.25)
    wait_until(lambda: not client.backends.list(SERVICE, address, sessions=False)[0].unconfirmed, poll_s=0.25)
    return 1000 * (max(applied_s for _, applied_s in ask("report")) - started_s)


def run_round(agents: int, backends: int, seconds: float, drains: int) -> Iterator[tuple[str, float]]:
    addresses = [f"10.0.{number // 250}.{number % 250 + 1}:8000" for number in range(backends)]
    context = multiprocessing.get_context("fork")  # before any client exists
    with ExitStack() as stack, ExitStack() as workers:  # the agents end before the nodes
        pipes = []
        for number in range(PROCESSES):
            pipe, remote = context.Pipe()
            count = len(range(number, agents, PROCESSES))
            process = context.Process(target=run_agents, args=(remote, count, addresses))
            process.start()
            remote.close()
            workers.callback(process.join)
            workers.callback(process.kill)
            pipes.append(pipe)
        cluster = stack.enter_context(RocinanteCluster(Path(stack.enter_context(tempfile.TemporaryDirectory()))))
        client = stack.enter_context(Client(cluster.endpoints(), timeout_s=60))
        for pipe in pipes:
            pipe.send(cluster.endpoints())

        def ask(command: str) -> list[tuple[bool, float]]:
            for pipe in pipes:
                pipe.send(command)
            return [item for pipe in pipes for item in pipe.recv()]

        def count_ready() -> int:
            return sum(is_ready for is_ready, _ in ask("report"))

        wait_until(
            lambda: count_ready() == agents, lambda: f"all agents, of which {count_ready()} are ready", poll_s=0.5
        )
        time.sleep(2)  # the first reports
        yield "baseline_cpu", measure_cpu(cluster, seconds)
        ask("share")
        time.sleep(agents * JOIN_INTERVAL_S)
        wait_until(lambda: [item.balancers for item in client.backends.list(sessions=False)] == [agents], poll_s=0.5)
        yield "idle_cpu", measure_cpu(cluster, seconds)
        slowest_ms = sorted(measure_drain(client, ask, address) for address in addresses[:drains])
        yield "drain_median_ms", round(slowest_ms[len(slowest_ms) // 2])
        yield "drain_p99_ms", round(slowest_ms[int(0.99 * len(slowest_ms))])
        ask("flap")
        yield "flapping_cpu", measure_cpu(cluster, seconds)


def main() -> None:
    parser = create_parser(__doc__, 3)
    parser.add_argument("--agents", type=int, default=200)
    parser.add_argument("--backends", type=int, default=100)
    parser.add_argument("--drains", type=int, default=20, help="number of backends to drain in each round")
    parser.add_argument("--seconds", type=float, default=18.0, help="duration of each CPU measurement")
    options = parser.parse_args()
    if min(options.agents, options.drains, options.seconds, options.backends - options.drains) <= 0:
        parser.error("all numbers must be positive, and --drains must be below --backends")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    runs: list[dict[str, float]] = [{} for _ in range(options.rounds)]
    for number, run in enumerate(runs, 1):
        for name, value in run_round(options.agents, options.backends, options.seconds, options.drains):
            run[name] = value
            print(f"run {number}: {name} {value}", file=sys.stderr if str(options.json) == "-" else None, flush=True)
    document = json.dumps({**describe_host(), "runs": runs}, indent=2)
    if str(options.json) == "-":
        print(document)
    elif options.json:
        options.json.write_text(document + "\n")


if __name__ == "__main__":
    main()
