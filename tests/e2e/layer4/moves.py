"""An operator who evacuates hosts in a lab, and the clients whose traffic verifies those moves."""

import json
import re
import subprocess
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

from rocinante.errors import EXIT_CONDITION, EXIT_FAILED
from tests.e2e.layer4.echo import IDENTIFY, TCP, Flow, assert_all_work, open_flows
from tests.e2e.layer4.planted_faults import format_inside_filter
from tests.e2e.layer4.routed_lab import RoutedLab, to_ipv6
from tests.e2e.layer4.sites import PORT, SERVICE, TIMEOUT_S, Gateway, Node, SiteLab
from tests.e2e.layer4.surroundings import End, open_socket
from tests.support.polling import wait_until

_PAUSE_S: Final = 0.25
_CONNECT_TIMEOUT_S: Final = 0.5


class BusyClients(ExitStack):
    """Each source has a TCP connection and a UDP flow that exchange data all the time, and an idle TCP connection.
    Short connections come and go."""

    def __init__(self, end: End, sources: Sequence[str]) -> None:
        super().__init__()
        self._end, self._sources = end, sources
        self._closed = threading.Event()
        self._exchanges = Counter[Flow]()
        self._errors: dict[Flow, Exception] = {}
        self.idle = open_flows(self, end, sources, [TCP])
        self.busy = open_flows(self, end, sources)
        threads = [threading.Thread(target=self._talk, args=(flow,), daemon=True) for flow in self.busy]
        for thread in (*threads, threading.Thread(target=self._connect, daemon=True)):
            thread.start()
            self.callback(thread.join)
        self.callback(self._closed.set)

    def _talk(self, flow: Flow) -> None:
        try:
            while not self._closed.wait(_PAUSE_S) and flow in self.busy:
                flow.assert_works()
                self._exchanges[flow] += 1
        except (AssertionError, OSError) as error:
            self._errors[flow] = error

    def _connect(self) -> None:
        while not self._closed.wait(_PAUSE_S):
            with open_socket(self._end, TCP, self._sources[0]) as sock, suppress(OSError):
                sock.settimeout(_CONNECT_TIMEOUT_S)
                sock.connect((SERVICE, PORT))
                sock.send(IDENTIFY)
                sock.recv(100)

    def close_datagram_flows(self) -> None:
        self.busy = [flow for flow in self.busy if flow.kind == TCP]
        self.assert_all_work()

    def assert_all_work(self) -> None:
        """Asserts that every flow continues with its backend and source address, and that new ones work."""
        before = self._exchanges.copy()

        def list_stalled() -> list[Flow]:
            return [flow for flow in self.busy if self._exchanges[flow] < before[flow] + 2]

        wait_until(lambda: self._errors or not list_stalled(), lambda: f"{list_stalled()} continue", poll_s=0.1)
        assert not self._errors, self._errors
        assert_all_work(self.idle)
        with ExitStack() as stack:
            open_flows(stack, self._end, self._sources)


def restrict_wan(lab: RoutedLab) -> None:
    """Lets the WAN carry only the routes that the manual lists, so that the clients must move to the other uplink."""
    for site, router in lab.routers.items():
        config = re.sub(r"(protocol bgp wan_.*)export all", r"\1export filter inside", lab.read_bird_config(router))
        inside = format_inside_filter(1, 2)
        lab.reconfigure_bird(router, config.replace("filter public1 {", f"{inside}\nfilter public1 {{"))
        other = f"10.9.9.{3 - site}"
        router.run_ip_batch(f"route add default via {other}", f"route add ::/0 via {to_ipv6(other)}")


def start_move(node: Node, *arguments: str) -> subprocess.Popen[bytes]:
    command = ("-m", "rocinante", "-c", node.endpoint, "-o", "json", "failover", *arguments)
    return node.host.start_python(*command, log=node.command_log, pipe=True)


def finish_move(command: subprocess.Popen[bytes]) -> Any:
    """Returns the move, or nothing if it could not begin."""
    move = json.loads(command.communicate(timeout=TIMEOUT_S)[0] or "{}")
    print(move.get("action"), move.get("place"), move.get("message"))
    assert command.returncode == (EXIT_FAILED if not move else 0 if move["has_succeeded"] else EXIT_CONDITION)
    return move


def run_move(node: Node, *arguments: str) -> Any:
    return finish_move(start_move(node, *arguments))


def assert_moves(node: Node, *arguments: str) -> None:
    move = run_move(node, *arguments)
    assert move["outcome"] == "moved", move["message"]


def read_service(node: Node) -> Any:
    """Returns the failover status of the TCP service."""
    services = node.get("failover/status?service=stream").get("services")
    return services[0] if services else {"balancers": (), "scenarios": (), "outcome": "unknown"}


def wait_until_tested(node: Node) -> None:
    """Waits until the probes have passed on every path that a takeover needs."""

    def list_untested() -> list[str]:
        return [path for item in read_service(node)["scenarios"] for path in item["untested"]]

    wait_until(lambda: not list_untested(), lambda: f"not tested: {list_untested()}", timeout_s=TIMEOUT_S, poll_s=0.5)


def wait_for_states(node: Node, *states: str) -> None:
    wait_until(
        lambda: [item["state"] for item in read_service(node)["balancers"]] == [*states],
        lambda: f"{states} in {read_service(node)}",
        timeout_s=TIMEOUT_S,
        poll_s=0.5,
    )


def wait_for_end_of_moves(node: Node) -> None:
    """A move whose node has died prevents the next one for a few seconds."""

    def list_phases() -> set[str]:
        return {move["phase"] for move in node.get("failover/status").get("moves", [{"phase": "unknown"}])}

    wait_until(lambda: list_phases() <= {"finished"}, "all moves have finished", poll_s=0.5)


def wait_for_cause(node: Node, place: str, text: str, timeout_s: float = TIMEOUT_S) -> None:
    def is_named() -> bool:
        results = (item for item in read_service(node)["scenarios"] if item["place"] == place)
        return any(item["outcome"] != "safe" and text in item["result"] for item in results)

    wait_until(is_named, lambda: f"{text!r} in {read_service(node)}", timeout_s=timeout_s, poll_s=0.5)


@contextmanager
def unplug(lab: SiteLab, gateways: Iterable[Gateway]) -> Iterator[None]:
    """To the network, this is the same as powering them off."""
    ports = [port for gateway in gateways for port in gateway.host.ports]
    lab.network.switch.run_ip_batch(*(f"link set {port} down" for port in ports))
    try:
        yield
    finally:
        lab.network.switch.run_ip_batch(*(f"link set {port} up" for port in ports))
