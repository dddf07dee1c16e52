"""Hosts that are set up from the manual's own examples, for labs with different networks. The demo and the benchmarks
use them too, so this module does not import pytest."""

import json
import re
import signal
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, Self

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.tools.netns.network import NamespaceHost, NamespaceNetwork
from rocinante.tools.netns.node import LabNode, build_command
from tests.e2e.layer4.surroundings import PLAIN, End, Nat, Surroundings
from tests.support.doc_examples import ROOT, read_example
from tests.support.polling import wait_until

SERVICE: Final = "192.0.2.1"
SERVICE_V6: Final = "2001:db8:80::1"
PORT: Final = 7000
"""The port of the echo service."""
TIMEOUT_S: Final = 120.0
RESET_TIMEOUT_S: Final = 240.0
"""A client of a dead backend is reset at one of its retransmissions, up to two minutes after it began to send."""
_LOG_TAIL_LINES: Final = 25


def read_firewall() -> str:
    """Returns the firewall of a gateway that is its backends' default route on `wan0`."""
    return (ROOT / "ansible/examples/nftables.conf").read_text().replace('# iifname "eth1"', 'iifname "wan0"')


def print_logs(directory: Path) -> None:
    for log in sorted(directory.rglob("[!0-9]*.log")):  # LevelDB's files have numbers
        tail = log.read_text(errors="replace").splitlines()[-_LOG_TAIL_LINES:]
        print(f"--- {log}", *tail, sep="\n", file=sys.stderr)


def enable_forwarding(host: NamespaceHost) -> None:
    settings = ("net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv4.conf.all.rp_filter=2")
    host.run("sysctl", "-qw", *settings)


def drop_packets(host: NamespaceHost, name: str, *, arriving: str = "", leaving: str = "") -> None:
    """Silently drops the packets that match these nftables expressions, until `pass_packets` is called with `name`."""
    chains = "".join(
        f"chain {hook} {{ type filter hook {hook} priority -500; {match} drop; }};"
        for hook, match in (("prerouting", arriving), ("postrouting", leaving))
        if match
    )
    host.run("nft", f"table inet {name} {{ {chains} }}")


def pass_packets(host: NamespaceHost, name: str) -> None:
    host.run("nft", f"delete table inet {name}")


class Node(LabNode):
    """Adds the queries that the tests of the echo service need."""

    def read_health(self, host: str) -> list[str]:
        return [item["health"] for item in self.read_backend(host)]

    def count_connections(self, *, only_open: bool = False) -> int | None:
        """Counts the records of the echo service's TCP connections. That of a cut one stays for an hour."""
        return self.get(f"flows/count?protocol=tcp&port={PORT}{'&state=ESTABLISHED' * only_open}").get("flows")

    @property
    def has_live_links(self) -> bool:
        return {link["state"] for link in self.get("links").get("links", ())} == {"live"}


class Gateway:
    """A freshly booted host with the manual's firewall and kernel settings. Only its state directory outlives it."""

    def __init__(
        self, host: NamespaceHost, directory: Path, node: Node, options: Iterable[str], software: Path = ROOT
    ) -> None:
        self.host = host
        self.software = software
        self.directory = directory / host.name
        self.directory.mkdir(exist_ok=True)
        for path in (*self.directory.glob("control*"), *self.directory.glob("*.pid")):
            path.unlink()
        self.control = self.directory / "control"
        self.services_file = self.directory / "services.yaml"
        self.node = node
        self.options = list(options)
        self.reload_firewall()
        enable_forwarding(host)
        self.set_sysctls(read_example("gateway/sysctl.conf"))

    def reload_firewall(self) -> None:
        self.host.run("nft", "-f", "-", text="flush ruleset\n" + read_firewall())

    def set_sysctls(self, text: str) -> None:
        self.host.run("sysctl", "-qp", "-", text=re.sub(" *#.*", "", text))

    def shorten_timeouts(self, seconds: int) -> None:
        """Shortens the time for which an ended flow counts for a drain, which is up to two minutes."""
        names = (
            "udp_timeout",
            "udp_timeout_stream",
            "tcp_timeout_fin_wait",
            "tcp_timeout_close_wait",
            "tcp_timeout_last_ack",
        )
        self.set_sysctls("".join(f"net.netfilter.nf_conntrack_{name} = {seconds}\n" for name in names))

    def write_services(self, services: Mapping[str, Any]) -> None:
        (self.directory / "new").write_text(json.dumps({"services": services}))
        (self.directory / "new").replace(self.services_file)

    def start_agent(self) -> None:
        files = [f"--control={self.control}", f"--services={self.services_file}"]
        options = ["--quiet", f"--state-dir={self.directory}/state", *files, *self.options]
        self.agent = self.host.start(
            *("unshare", "--uts", "sh", "-c", f'echo {self.host.name} >/proc/sys/kernel/hostname && exec "$@"', "-"),
            *("setpriv", "--bounding-set=-all,+net_admin,+net_raw"),
            *build_command(self.software, "-c", self.node.endpoint, "agent", "conntrack", *options),
            log=self.directory / "agent.log",
        )

    def stop_agent(self) -> None:
        self.agent.send_signal(signal.SIGTERM)
        assert self.agent.wait(TIMEOUT_S) == 0

    def upgrade_agent(self) -> None:
        """Replaces the agent with the current one. The existing entries get no packet counters."""
        self.stop_agent()
        self.software = ROOT
        self.set_sysctls(read_example("gateway/sysctl.conf"))
        self.start_agent()

    def start_keepalived(self, priority: int, *, is_tracking: bool = True) -> None:
        text = read_example("gateway/keepalived.conf").replace("/run/rocinante-conntrack/control", str(self.control))
        if not is_tracking:
            text = re.sub(r"track_script \{[^}]*\}", "", text)
        # On a busy machine, a shorter interval would cause takeovers of its own.
        text = text.replace("priority 110", f"priority {priority}").replace("advert_int 0.1", "advert_int 0.5")
        (self.directory / "keepalived.conf").write_text(text)
        files = [f"--{name}={self.directory}/{name}.pid" for name in ("pid", "vrrp_pid")]
        command = ["keepalived", "-nlP", f"--use-file={self.directory}/keepalived.conf", *files]
        self.host.start(*command, log=self.directory / "keepalived.log")

    @property
    def status(self) -> Any:
        with suppress(AgentError):
            return send_control_request(self.control, "GET", "/status", TIMEOUT_S)[1]
        return {"healthy": False, "problem": "the agent is not running", "balancer": {}}

    @property
    def is_ready(self) -> bool:
        with suppress(AgentError):
            return send_control_request(self.control, "GET", "/ready", TIMEOUT_S)[0] == 200
        return False

    @property
    def is_healthy(self) -> bool:
        status = self.status
        return bool(status["healthy"] and status["balancer"]["ready"] and not status["balancer"]["down"])

    @property
    def holds_address(self) -> bool:
        return bool(self.host.run("ip", "-o", "address", "show", "to", SERVICE))

    def list_entries(self, *conditions: str) -> list[str]:
        commands = (("conntrack", "-L", "--orig-dst", address, *conditions) for address in (SERVICE, SERVICE_V6))
        return [line for command in commands for line in self.host.run(*command).splitlines()]

    def list_flows(self) -> set[tuple[str, ...]]:
        """Returns the addresses and ports of the established flows of the services."""
        return {
            tuple(word for word in line.split() if word.startswith(("src=", "sport=", "dport=")))
            for line in self.list_entries()
            if "ESTABLISHED" in line or (line.startswith("udp") and "UNREPLIED" not in line)
        }


class SiteLab(ExitStack):
    """A subclass creates its hosts in `build`. After an error, the logs are printed."""

    def __init__(self, directory: Path, surroundings: Surroundings = PLAIN) -> None:
        super().__init__()
        self.directory = directory
        self.surroundings = surroundings
        self.client_ends: list[End] = []
        self.backend_ends: dict[str, End] = {}
        """By the address that the gateways use."""
        self.gateways: list[Gateway] = []
        """Those that are running."""

    def __enter__(self) -> Self:
        self.push(lambda kind, *_: print_logs(self.directory) if kind and issubclass(kind, Exception) else None)
        try:
            self.network = self.enter_context(NamespaceNetwork())
            self.build()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise
        return self

    def build(self) -> None:
        raise NotImplementedError

    def surround_clients(self, plain: NamespaceHost, nat: NamespaceHost, firewall: NamespaceHost) -> None:
        surroundings = self.surroundings
        surroundings.add_delay(self, self.network, plain, nat, firewall)
        self.client_ends = [plain, surroundings.add_nat(self.network, nat), surroundings.add_firewall(firewall)]

    def surround_backends(self, hosts: Mapping[str, NamespaceHost]) -> None:
        """Puts the first of two backends behind a published port, and the second one behind a firewall."""
        surroundings = self.surroundings
        surroundings.add_delay(self, self.network, *hosts.values())
        published, guarded = hosts
        self.backend_ends[published] = end = surroundings.add_nat(self.network, hosts[published], [PORT])
        if isinstance(end, Nat):
            end.translate([published])
        self.backend_ends[guarded] = surroundings.add_firewall(hosts[guarded])

    def find_client_end(self, source: str) -> End:
        return self.client_ends[ip_address(source).packed[-1] % len(self.client_ends)]

    def power_off(self, gateway: Gateway) -> None:
        self.gateways.remove(gateway)
        self.network.remove_host(gateway.host)

    def wait_for(self, description: str, condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> None:
        def describe() -> str:
            return f"{description}; the gateways report {[gateway.status for gateway in self.gateways]}"

        wait_until(condition, describe, timeout_s=timeout_s, poll_s=0.2)

    def wait_until_healthy(self) -> None:
        self.wait_for("the gateways are healthy", lambda: all(gateway.is_healthy for gateway in self.gateways))

    def wait_for_replication(self) -> None:
        """Waits for the newest connections, which a failover may lose."""
        self.wait_for(
            "all gateways have the same flows",
            lambda: len({frozenset(gateway.list_flows()) for gateway in self.gateways}) == 1,
        )
