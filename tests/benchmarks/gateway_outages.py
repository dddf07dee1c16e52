"""Measures what the clients of two routed datacenters notice (tests/e2e/layer4/routed_lab.py).

move      the longest pause of 40 busy TCP and UDP clients while BGP moves the service to the other datacenter.
          Each gateway has --flows idle connections. Each round moves it there and back. The same clients' longest
          pause without a move is the control
failure   the same when a gateway that carries half of the clients is powered off
reload    the time from `flush ruleset` until each of 64 services accepts a connection. For comparison, `nft -f`
          loads the same table from a file"""

import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

from rocinante.agents.services.constants import SERVICES_MAX
from tests.benchmarks import gateway_traffic
from tests.benchmarks.command_line import create_parser, write_json
from tests.e2e.layer4.echo import TCP, UDP, EchoServer, Flow, describe_services, open_flows, open_socket
from tests.e2e.layer4.routed_lab import CLIENT_PREFIX, RoutedLab
from tests.e2e.layer4.sites import SERVICE
from tests.support.polling import wait_until

SOURCES: Final = [f"{CLIENT_PREFIX}{number}" for number in range(100, 120)]
_SCRIPT: Final = ("-I", "-S", gateway_traffic.__file__)
_REQUEST_INTERVAL_S: Final = 0.02
_OBSERVATION_S: Final = 4.0
Samples = dict[str, list[float]]


def list_backends(site: int) -> list[str]:
    return [f"10.{site}.0.21", f"10.{site}.0.22"]


def start_backends(lab: RoutedLab) -> None:
    lab.add_backends()
    for address, host in lab.backends.items():
        lab.enter_context(closing(EchoServer(host, address)))
        host.start_python(*_SCRIPT, "serve", address, "10.255.", log=lab.directory / "server.log")


def measure_pause(flows: Sequence[Flow], event: Callable[[], object]) -> float:
    """Returns the longest time between two responses of one flow. Raises if one breaks or changes its backend."""
    stopped = threading.Event()

    def use(flow: Flow) -> float:
        longest_s, previous_s = 0.0, time.monotonic()
        while not stopped.wait(_REQUEST_INTERVAL_S):
            flow.assert_works()
            longest_s, previous_s = max(longest_s, time.monotonic() - previous_s), time.monotonic()
        return longest_s

    with ThreadPoolExecutor(len(flows)) as pool:
        pauses = pool.map(use, flows)
        try:
            event()
            time.sleep(_OBSERVATION_S)
        finally:
            stopped.set()
        return max(pauses)


def measure_moves(lab: RoutedLab, idle_flows: int, rounds: int) -> Samples:
    def describe(site: int) -> dict[str, Any]:
        listen, *backends = (f"{host}:{gateway_traffic.FILL_PORT}" for host in (SERVICE, *list_backends(site)))
        fill = {"protocol": "tcp", "listen": listen, "backends": backends, "balance": "connection"}
        return describe_services(list_backends(site)) | {"fill": fill}

    def wait_for_flows() -> None:
        lab.wait_for(
            "all gateways have the flows",
            lambda: all(item.status.get("flows", 0) >= idle_flows + 40 for item in lab.gateways),
        )

    start_backends(lab)
    lab.start_gateways(describe)
    flows = open_flows(lab, lab.clients, SOURCES, [TCP])
    log = lab.directory / "client.log"
    if lab.clients.start_python(*_SCRIPT, "fill", SERVICE, str(idle_flows), *SOURCES, log=log).wait():
        raise SystemExit(log.read_text())
    flows += open_flows(lab, lab.clients, SOURCES, [UDP])
    wait_for_flows()
    samples: Samples = {"no move": [], "move": [], "failure": []}
    for _ in range(rounds):
        samples["no move"].append(measure_pause(flows, list))
        samples["move"] += [measure_pause(flows, partial(lab.route_to, site)) for site in (2, 1)]
        first = next(gateway for gateway in lab.gateways if gateway.host.name == "gateway11")
        samples["failure"].append(measure_pause(flows, partial(lab.power_off, first)))
        lab.start_rocinante(lab.add_gateway(1, 1))
        lab.wait_for_route(lab.routers[1], SERVICE, "10.1.1.11", "10.1.1.12")
        wait_for_flows()
    return samples


def measure_reloads(lab: RoutedLab, rounds: int) -> Samples:
    start_backends(lab)
    ports = range(9000, 9000 + SERVICES_MAX)
    first, second = describe_services(list_backends(1))["stream"]["backends"]
    gateway = lab.add_gateway(1, 1)
    gateway.write_services(  # the weights give each service a different map
        {
            f"s{port}": {
                "protocol": "tcp",
                "listen": f"{SERVICE}:{port}",
                "backends": [first, {"address": second, "weight": weight}],
            }
            for weight, port in enumerate(ports, 1)
        }
    )
    lab.start_rocinante(gateway)
    lab.wait_until_healthy()
    lab.route_to(1)
    table = gateway.host.run("nft", "list table inet rocinante_services")
    peer = lab.network.add_host("static")

    def connects(port: int) -> bool:
        with open_socket(lab.clients, TCP, f"{CLIENT_PREFIX}2") as sock:
            sock.settimeout(_REQUEST_INTERVAL_S)
            return not sock.connect_ex((SERVICE, port))

    samples: Samples = {"reload": [], "nft -f": []}
    for _ in range(2 * rounds):
        started_s = time.monotonic()
        gateway.reload_firewall()
        for port in ports:
            wait_until(partial(connects, port))
        samples["reload"].append(time.monotonic() - started_s)
        lab.wait_until_healthy()
        started_s = time.monotonic()
        peer.run("nft", "-f", "-", text=f"flush ruleset\n{table}")
        samples["nft -f"].append(time.monotonic() - started_s)
    return samples


def main() -> None:
    parser = create_parser(__doc__, rounds=3)
    parser.add_argument("--flows", type=int, default=100_000, help="number of idle connections")
    options = parser.parse_args()
    samples: Samples = {}
    for measure in (measure_reloads, partial(measure_moves, idle_flows=options.flows)):
        with tempfile.TemporaryDirectory() as directory, RoutedLab(Path(directory)) as lab:
            samples |= measure(lab, rounds=options.rounds)
    if write_json(options, samples):
        return
    for name, values in samples.items():
        print(f"{name:8} median {median(values):.2f} s, {min(values):.2f} to {max(values):.2f} s in {len(values)} runs")


if __name__ == "__main__":
    main()
