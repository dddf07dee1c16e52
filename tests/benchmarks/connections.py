"""Measures what it costs the affinity agent to count a proxy's connections during a drain.

Nine in ten of the open connections go to one backend, and each has a session. The backends run on this host too, so the
kernel walks twice as many sockets as on a real proxy. These cases receive wrk's load through nginx in turn:

    no scans     a second agent that never reads the socket table
    no drain     the agent only matches the connections to their sessions
    drain most   it also counts the connections to the backend that has most of them
    drain few    the same for the other backend

Each case runs with two loads: a steady one that leaves CPU time to spare, as in production, and the most that the
machine can serve. The agent's whole CPU time is then measured in each case, with one request per second."""

from __future__ import annotations

import argparse
import itertools
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from rocinante.client import Client
from tests.benchmarks.session_stores import LOAD_SCRIPT, measure, store_sessions, use_all_sessions
from tests.integration.agents.affinity.generated import start_generated
from tests.integration.agents.affinity.harness import Agent, Proxy, Site, web_service
from tests.support.cluster import Cluster
from tests.support.polling import wait_until
from tests.support.ports import free_port

CONNECTIONS_PER_PROCESS = 10_000
DESCRIPTORS = CONNECTIONS_PER_PROCESS + 2000
LOAD_SESSIONS = 5000
LOADS = {"steady": "function delay() return math.random(20) end", "peak": ""}
"""Additions to wrk's script. The delay is in milliseconds."""
HOLD_CONNECTIONS = f"""
import resource, socket, sys
resource.setrlimit(resource.RLIMIT_NOFILE, ({DESCRIPTORS}, {DESCRIPTORS}))
source, port, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
connections = [socket.create_connection(("127.0.0.1", port), source_address=(source, 0)) for _ in range(count)]
print(flush=True)
sys.stdin.read()
"""
AGENT_WITHOUT_SCANS = """
import runpy
from rocinante.agents.affinity.connection_scanner import ConnectionScanner
ConnectionScanner.start = lambda self: None
runpy.run_module("rocinante", run_name="__main__")
"""


class Case(NamedTuple):
    agent: Agent
    proxy: Proxy
    drained: str = ""


def start_backends(site: Site, connections: int) -> list[int]:
    directory, port = site.allocate()
    ports = [port, free_port()]
    servers = "".join(
        f"server {{ listen 127.0.0.1:{port} reuseport backlog=4096; client_header_timeout 1h; return 200 ok; }}"
        for port in ports
    )
    site.start_nginx(
        directory,
        port,
        http=servers,
        main=f"worker_rlimit_nofile {DESCRIPTORS};",
        events=f"worker_connections {DESCRIPTORS};",
        workers=1 + connections // CONNECTIONS_PER_PROCESS,
    )
    return ports


def open_connections(site: Site, port: int, count: int) -> None:
    """Opens connections in several processes, each with its own source address, to stay below the usual limits."""
    for number, start in enumerate(range(0, count, CONNECTIONS_PER_PROCESS)):
        arguments = [f"127.0.1.{number + 1}", str(port), str(min(CONNECTIONS_PER_PROCESS, count - start))]
        command = [sys.executable, "-c", HOLD_CONNECTIONS, *arguments]
        holder = site.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout is not None
        assert holder.stdout.readline(), "cannot open the connections"


def start_agent_without_scans(site: Site, endpoints: Sequence[str], services: Mapping[str, object]) -> Agent:
    directory, port = site.allocate()
    command = ["-c", AGENT_WITHOUT_SCANS, "agent", "affinity", "-c", ",".join(endpoints), f"--listen=127.0.0.1:{port}"]
    command += [f"--services={directory}/services.yaml", f"--control={directory}/control"]
    agent = Agent(directory, port, sys.executable, [*command, f"--state-dir={directory}/state"])
    agent.write_services(services)
    site.run(agent)
    return agent


@contextmanager
def drain(client: Client, drained: str, connections: Mapping[str, int]) -> Iterator[None]:
    """Drains only this backend, if any. The context includes the first scan, so that no measurement falls between
    two."""
    for address in connections:
        client.backends.change_states([address], "draining" if address == drained else "enabled", force=True)

    def is_counted() -> bool:
        (service,) = client.backends.list("web", drained)
        return sum(usage.connections for usage in service.backends[0].remaining) >= connections[drained]

    yield
    if drained:
        wait_until(is_counted, "the connections are counted", poll_s=0.2)


def measure_cpu_percent(agent: Agent, sessions: Mapping[str, str], seconds: int) -> float:
    started_s, cpu_s = time.monotonic(), agent.process.cpu_s
    for key in list(sessions)[:seconds]:
        use_all_sessions(agent, {key: sessions[key]})
        time.sleep(1)
    return 100 * (agent.process.cpu_s - cpu_s) / (time.monotonic() - started_s)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--connections", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10, help="duration of each run of wrk")
    parser.add_argument("--cpu-seconds", type=int, default=15, help="duration of each measurement of the CPU time")
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    with tempfile.TemporaryDirectory() as root, Cluster(Path(root, "cluster"), 1) as cluster, Site(Path(root)) as site:
        cluster.start()
        client = site.enter_context(Client(cluster.endpoints()))
        ports = start_backends(site, arguments.connections)
        most, few = (f"127.0.0.1:{port}" for port in ports)
        connections = {most: arguments.connections - arguments.connections // 10, few: arguments.connections // 10}
        sessions = store_sessions(client, ports, arguments.connections)
        services = web_service([], backends=[most, few], issued=True)
        agent = site.start_agent(cluster.endpoints(), services, "--timeout=0.25", is_managed=True)
        baseline = start_agent_without_scans(site, cluster.endpoints(), services)
        use_all_sessions(baseline, sessions)
        use_all_sessions(agent, sessions)
        for port, count in zip(ports, connections.values(), strict=True):
            open_connections(site, port, count)
        Path(root, "keys").write_text("\n".join(list(sessions)[:LOAD_SESSIONS]))
        for load, addition in LOADS.items():
            Path(root, f"{load}.lua").write_text(LOAD_SCRIPT % Path(root, "keys") + addition)
        proxy = start_generated(site, "nginx", agent)
        cases = {
            "no scans": Case(baseline, start_generated(site, "nginx", baseline)),
            "no drain": Case(agent, proxy),
            "drain most": Case(agent, proxy, most),
            "drain few": Case(agent, proxy, few),
        }
        p99s_ms = defaultdict(list)
        for number in range(1, arguments.rounds + 1):
            for load, (name, case) in itertools.product(LOADS, cases.items()):
                with drain(client, case.drained, connections):
                    sample = measure(case.proxy, case.agent, Path(root, f"{load}.lua"), arguments.seconds)
                p99s_ms[name, load].append(sample.p99_ms)
                result = f"{sample.rate:7,.0f} requests/s, p99 {sample.p99_ms:.2f} ms"
                print(f"round {number}  {load:6} {name:10} {result}", flush=True)
        for name, case in cases.items():
            with drain(client, case.drained, connections):
                percent = measure_cpu_percent(case.agent, sessions, arguments.cpu_seconds)
            medians = ", ".join(f"{statistics.median(p99s_ms[name, load]):.2f} ms {load}" for load in LOADS)
            print(f"{name:10} median p99 {medians}, agent CPU {percent:.1f} % of a core")


if __name__ == "__main__":
    main()
