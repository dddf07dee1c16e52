"""Load balancer scenarios of `make demo`: two example balancers in two datacenters, without and with Rocinante."""

import random
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from rich.rule import Rule
from rich.text import Text

from tests.e2e.demo.loopback import BalancerProcess, Datacenter, EchoBackend, EchoClient, start_datacenters, wait_until
from tests.e2e.demo.screen import DemoScreen
from tests.support.ports import HOST, free_port

CLIENTS: Final = 36
_SERVICE: Final = "192.0.2.80:80"
"""Destination address in the flow records. No traffic is sent to it."""
_LABEL_WIDTH: Final = 26
_INTRODUCTION: Final = f"""\
Two instances of docs/examples/balancer.py, lb1 in dc1 and lb2 in dc2, send {CLIENTS // 2} TCP and {CLIENTS // 2} UDP \
clients round-robin to the backends a, b and c. Each column is a client, and shows the backend that responded. \
A capital letter is a wrong backend; · is an idle client.
"""

Assignments = Mapping[EchoClient, str]


def run_balancer_scenarios(directory: Path, screen: DemoScreen) -> bool:
    """Runs the scenario twice. Returns whether clients lost their backend without Rocinante and none did with it."""
    screen.print_line(_INTRODUCTION)
    with ExitStack() as stack:
        datacenters = start_datacenters(stack, directory)
        backends = [stack.enter_context(closing(EchoBackend(name))).endpoint for name in "abc"]
        clients = [
            stack.enter_context(closing(EchoClient("tcp" if number < CLIENTS // 2 else "udp", 1 + number)))
            for number in range(CLIENTS)
        ]
        screen.console.print(Rule(Text("1  Without Rocinante: each balancer has its own table", "bold"), align="left"))
        moved_without = _run_scenario(directory, screen, backends, clients, ())
        screen.console.print(Rule(Text("2  With Rocinante: three nodes in each datacenter", "bold"), align="left"))
        moved_with = _run_scenario(directory, screen, backends, clients, datacenters)
    return moved_without > 0 and moved_with == 0


def _run_scenario(
    directory: Path,
    screen: DemoScreen,
    backends: list[str],
    clients: list[EchoClient],
    datacenters: Sequence[Datacenter],
) -> int:
    """Runs the scenario once and returns the number of clients that reached a different backend.

    Without `datacenters`, the balancers get the address of a nonexistent cluster and fall back to their local
    choice."""
    for datacenter in datacenters:
        datacenter.wait_for_live_link()
    clusters = [datacenter.endpoints for datacenter in datacenters] or [f"{HOST}:{free_port()}"] * 2
    with ExitStack() as stack:
        lb1, lb2 = (
            BalancerProcess(stack, directory, cluster, *backends, "--service", _SERVICE) for cluster in clusters
        )
        lb1.wait_ready()
        lb2.wait_ready()
        initial = {client: client.request(lb1.port) for client in clients}
        assigned_at = time.monotonic()
        if datacenters:
            wait_until("dc2 has all flows", lambda: datacenters[1].client.flows.count().flows >= len(clients))
        replication_ms = 1000 * (time.monotonic() - assigned_at)
        _print_assignments(screen, "all connect to lb1", initial, initial)
        connection = stack.enter_context(clients[0].connect(lb1.port))
        connection.recv(2, socket.MSG_WAITALL)

        # Clients reconnect in a different order. Half of them stay idle until dc1 is down, so that lb2 cannot learn
        # their backends from its own traffic.
        returning = random.Random(1).sample(clients, len(clients))
        lb1.child.kill()
        after_lb1_kill = {client: client.request(lb2.port) for client in returning[: len(clients) // 2]}
        _print_assignments(screen, "lb1 killed, half use lb2", initial, after_lb1_kill)
        if datacenters:
            datacenters[0].kill()
        after_dc1_kill = {client: client.request(lb2.port) for client in returning}
        _print_assignments(screen, "dc1 killed, all use lb2", initial, after_dc1_kill)
        is_closed = connection.recv(1) == b""

    moved = sum(
        after_dc1_kill[client] != name or after_lb1_kill.get(client, name) != name or not name
        for client, name in initial.items()
    )
    if moved:
        screen.print_line(f"{moved} of {len(clients)} clients lost their backend.\n", "bold red")
    else:
        screen.print_line(f"All {len(clients)} clients kept their backend.", "bold green")
        screen.print_line(f"Before the kills, dc2 had all flows within {replication_ms:.0f} ms of the last claim.")
        screen.print_line(
            f"A TCP connection that was open through lb1 {'died with it' if is_closed else 'stayed open'}.\n"
        )
    return moved


def _print_assignments(screen: DemoScreen, label: str, initial: Assignments, current: Assignments) -> None:
    line = Text(f" {label:<{_LABEL_WIDTH}}")
    for client, name in initial.items():
        if client not in current:
            line.append("·", "dim")
        elif current[client] == name:
            line.append(name or "✗", "green")
        else:
            line.append(current[client].upper() or "✗", "bold red")
    if current is not initial:
        line.append(f"  {sum(initial[client] == name for client, name in current.items()):>2} of {len(current)} kept")
    screen.console.print(line)
