"""Overloads a pair of gateways, and checks that its long flows stay protected. Exits with 1 if one does not.

    flood   one process opens UDP flows as fast as it can. They get no response, so the full table evicts them
    table   the active gateway has --entries idle connections. net.netfilter.nf_conntrack_max must allow them

The long flows are 25 TCP connections, and 50 UDP flows with a datagram every 5 s and a timeout of 30 s. The standby
must have them every second. Each run ends with a failover, after the agents have caught up."""

import json
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.control_client import send_control_request
from rocinante.limits import MIB
from rocinante.tools.bench.gateway_load import build_entry
from rocinante.tools.netns.topology import GatewayLab
from tests.benchmarks.command_line import create_parser, write_json
from tests.benchmarks.earlier_commit import build_commit
from tests.benchmarks.gateway_deployment import Deployment, count_entries
from tests.benchmarks.gateway_long_flows import LongFlows
from tests.benchmarks.gateway_pair import BACKENDS, deploy_agents
from tests.e2e.layer4.echo import TCP, UDP
from tests.support.namespaces import enter_namespace
from tests.support.tools import ROOT

_LONG_FLOWS: Final = [TCP] * 25 + [UDP] * 50
_KEEPALIVE_INTERVAL_S: Final = 5.0
_CATCH_UP_TIMEOUT_S: Final = 300.0
_STATUS_TIMEOUT_S: Final = 30.0
_ENTRIES_PER_STEP: Final = 10_000
_FLOOD: Final = """
import itertools, socket, sys
for source_port in itertools.cycle(range(2000, 60000)):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((sys.argv[1], source_port))
        for port in range(20000, 60000):
            sock.sendto(b"", (sys.argv[2], port))
"""


@dataclass
class Observer:
    lab: GatewayLab
    deployment: Deployment
    long_flows: LongFlows
    standby_table: CtnetlinkClient
    entries: Sequence[ConntrackEntry]
    missing_max: int = 0
    lag_s_max: float = 0.0
    memory_mib_max: dict[str, int] = field(default_factory=dict)
    is_healthy: bool = False
    _keepalive_s: float = 0.0

    def sample(self) -> None:
        if time.monotonic() >= self._keepalive_s:
            self._keepalive_s = time.monotonic() + _KEEPALIVE_INTERVAL_S
            self.long_flows.send_keepalives()
        self.missing_max = max(self.missing_max, len(self.entries) - len(self.standby_table.look_up(self.entries)))
        statuses = [
            send_control_request(gateway.control_socket, "GET", "/status", _STATUS_TIMEOUT_S)[1]
            for gateway in self.lab.gateways
        ]
        self.lag_s_max = max(self.lag_s_max, *(status["lag_s"] for status in statuses))
        self.is_healthy = all(status["healthy"] and status["replicated"] for status in statuses)
        for name, process in self.deployment.processes.items():
            self.memory_mib_max[name] = max(self.memory_mib_max.get(name, 0), process.memory_info().rss // MIB)

    def watch(self, seconds: float, is_done: Callable[[], bool] = lambda: False) -> float:
        """Takes a sample every second, and returns the duration."""
        started_s = time.monotonic()
        while time.monotonic() < started_s + seconds and not is_done():
            time.sleep(1.0)
            self.sample()
        return time.monotonic() - started_s


def describe(sock: socket.socket) -> ConntrackEntry:
    (source, source_port), (target, target_port) = sock.getsockname(), sock.getpeername()
    protocol = socket.IPPROTO_TCP if sock.type == TCP else socket.IPPROTO_UDP
    return ConntrackEntry(
        socket.inet_aton(source), socket.inet_aton(target), source_port, target_port, protocol=protocol
    )


def flood(observer: Observer, seconds: float) -> int:
    """Returns the number of new flows per second."""
    deployment = observer.deployment

    def count_packets() -> int:
        (link,) = json.loads(deployment.gateways[0].run("ip", "-j", "-s", "link", "show", "wan0"))
        return link["stats64"]["tx"]["packets"]

    before = count_packets()
    arguments = "-I", "-S", "-c", _FLOOD, deployment.sources[1], BACKENDS[0]
    process = deployment.clients.start_python(*arguments, log=deployment.directory / "flood.log")
    elapsed_s = observer.watch(seconds)
    process.kill()
    return round((count_packets() - before) / elapsed_s)


def fill_table(observer: Observer, count: int) -> None:
    active, standby = observer.deployment.gateways
    with enter_namespace(active):
        table = CtnetlinkClient()
    with closing(table):
        for start in range(0, count, _ENTRIES_PER_STEP):
            numbers = range(start, min(start + _ENTRIES_PER_STEP, count))
            if table.create([build_entry(n)._replace(tcp_state=3, status=14, timeout_s=432_000) for n in numbers]):
                raise SystemExit(f"the table is full after {start} entries: raise net.netfilter.nf_conntrack_max")
            observer.sample()
    observer.watch(_CATCH_UP_TIMEOUT_S, lambda: count_entries(standby) >= count)


def measure(tree: Path, load: str, entries: int, seconds: float) -> dict[str, object]:
    with deploy_agents(tree) as pair:
        deployment = pair.deployment
        for gateway in deployment.gateways:
            gateway.run("sysctl", "-qw", "net.netfilter.nf_conntrack_udp_timeout_stream=30")
        with enter_namespace(deployment.gateways[-1]):
            table = CtnetlinkClient()
        with closing(table), LongFlows(deployment) as long_flows:
            tuples = [describe(long_flows.open(kind)) for kind in _LONG_FLOWS]
            observer = Observer(pair.lab, deployment, long_flows, table, tuples)
            observer.watch(_KEEPALIVE_INTERVAL_S + 2)  # the second datagram makes a UDP flow assured
            observer.missing_max = 0
            result: dict[str, object] = {}
            if load == "flood":
                result["new_flows_per_s"] = flood(observer, seconds)
            else:
                fill_table(observer, entries)
                observer.watch(seconds)
            catch_up_s = observer.watch(_CATCH_UP_TIMEOUT_S, lambda: observer.is_healthy)
            deployment.fail_over()
            return result | {
                "missing_copies_max": observer.missing_max,
                "lag_s_max": observer.lag_s_max,
                "memory_mib_max": observer.memory_mib_max,
                "catch_up_s": round(catch_up_s) if observer.is_healthy else None,
                "lost_flows": len(long_flows) - long_flows.count_survivors(),
            }


def main() -> None:
    parser = create_parser(__doc__, rounds=None)
    parser.add_argument("--load", choices=("flood", "table"), default="flood")
    parser.add_argument("--commit", help="measure this commit instead of the working tree")
    parser.add_argument("--entries", type=int, default=1_000_000, help="size of the table (default: 1000000)")
    parser.add_argument("--seconds", type=float, default=90, help="duration of the load (default: 90)")
    options = parser.parse_args()
    tree = build_commit(options.commit) if options.commit else ROOT
    result = measure(tree, options.load, options.entries, options.seconds)
    if not write_json(options, result):
        print(json.dumps(result))
    raise SystemExit(int(bool(result["missing_copies_max"] or result["lost_flows"] or result["catch_up_s"] is None)))


if __name__ == "__main__":
    main()
