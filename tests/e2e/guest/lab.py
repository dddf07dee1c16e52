"""The lab in the guest, whose methods the tests call through `machine.py`. Hosts are network namespaces.

                      192.0.2.1                         10.1.0.1
    client 192.0.2.2 --- front --- director1 to 3 --- back --- server1 10.1.0.21, server2 10.1.0.22

keepalived moves both addresses and configures IPVS, with the configuration of docs/ipvs.md and more services. A reboot
is a new namespace. The gateways for the flowtable test are those of `rocinante.tools.netns`."""

import importlib
import json
import multiprocessing
import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.net.tokens import TOKEN_ENV_VAR
from rocinante.tools.netns import gateway
from rocinante.tools.netns import network as netns
from rocinante.tools.netns.network import NETNS_DIR, NamespaceHost, NamespaceNetwork, run_command
from tests.e2e.guest import traffic
from tests.e2e.guest.users import Users
from tests.support.doc_examples import read_example

VIP, VIP6, CLIENT, CLIENT6 = "192.0.2.1", "2001:db8:f::1", "192.0.2.2", "2001:db8:f::2"
OTHER_CLIENTS: Final = [f"192.0.2.{number}" for number in range(100, 116)]
PROMISE_CLIENTS: Final = "10.101.0.0/16"
"""The addresses of `Users`."""
AGENT_USER: Final = "nobody"
PERSISTENCE_S: Final = 600
_ROOT: Final = Path(__file__).resolve().parents[3]
_PREFIXES: Final = (Path(sys.prefix), Path(sys.base_prefix))
_PROGRAM_DIRECTORIES: Final = sorted({_ROOT, *_PREFIXES, *(prefix.resolve() for prefix in _PREFIXES)})
"""What the agent's user must be able to read. Any of them, or a symbolic link to it, can be in a home directory."""
_COMMAND_TIMEOUT_S: Final = 300.0
_REQUEST_INTERVAL_S: Final = 0.5
_PAUSE_S_MAX: Final = 60.0
"""Time for which a busy client waits for a response."""
_GIL_SWITCH_INTERVAL_S: Final = 0.1
"""A thread that waits for the GIL wakes up at this interval. A busy guest has dozens of them, and each wakeup is
slow there, so Python's 5 ms are scaled to its speed."""
_HOST_ADDRESS: Final = "10.0.2.100"
_STATE: Final = Path("/run/lab")
_START_MARK: Final = "--- keepalived starts\n"
_PRELOADED: Final = [
    "__main__",
    "rocinante.cli.main",
    "rocinante.cli.agent.commands",
    "rocinante.cli.agent.conntrack_run",
    "rocinante.agents.ipvs.agent",
    "rocinante.agents.ipvs.data_plane",
    "rocinante.agents.ipvs.host_setup",
    "rocinante.agents.balancer.agent",
    "rocinante.client.flows",
    "rocinante.client.cluster",
]
"""Modules of the process from which commands are forked. Importing them takes the guest half a minute."""


class Service(NamedTuple):
    protocol: str
    address: str
    port: int
    method: str
    server_port: int
    is_persistent: bool = False
    fwmark: int = 0


SERVICES: Final = {
    "nat": Service("TCP", VIP, 80, "NAT", 8080),
    "direct": Service("TCP", VIP, 81, "DR", 81),
    "tunnel": Service("TCP", VIP, 82, "TUN", 82),
    "persistent": Service("TCP", VIP, 83, "NAT", 8080, is_persistent=True),
    "fwmark": Service("TCP", VIP, 84, "DR", 84, is_persistent=True, fwmark=7),
    "ipv6": Service("TCP", VIP6, 80, "NAT", 8080),
    "ipv6-persistent": Service("TCP", VIP6, 83, "NAT", 8080, is_persistent=True),
    "udp": Service("UDP", VIP, 53, "NAT", 5353),
    "sctp": Service("SCTP", VIP, 85, "NAT", 8085),
}
DISCARD: Final = Service("UDP", VIP, 9, "NAT", 9)
_DEAD_SERVER_RULES: Final = """table inet dead {
  chain input {
    type filter hook input priority filter
    meta l4proto tcp reject with tcp reset
    meta l4proto udp reject
  }
}"""
_STOPPING_SERVER_RULES: Final = """table inet stopping {
  chain input { type filter hook input priority filter; tcp flags syn reject with tcp reset; }
}"""
_FWMARK_RULES: Final = """table ip lab {
  chain marks { type filter hook prerouting priority mangle; tcp dport 84 meta mark set 7; }
}"""
_DROP_IN: Final = """[Service]
ProtectHome=tmpfs
BindReadOnlyPaths={programs}
StandardOutput=append:{directory}/agent.log
TimeoutStartSec=300
"""
"""Lets the unit run this checkout instead of the package, and slowly."""
_HTTP_CHECK_PATH: Final = Path("/usr/bin/lab-http-check")
"""Where the initrd installs `http_check.c`."""
_FLOWTABLE_RULES: Final = """
add flowtable inet gateway fast { hook ingress priority 0; devices = { lan0, wan0 }; }
insert rule inet gateway forward ct state established flow add @fast
insert rule inet gateway sources oifname wan0 meta nfproto ipv4 snat ip to 10.2.0.1 random
"""


def _render_service(service: Service) -> str:
    prefix = "2001:db8:1::" if ":" in service.address else "10.1.0."
    name = f"fwmark {service.fwmark}" if service.fwmark else f"{service.address} {service.port}"
    return "\n".join(
        [
            f"virtual_server {name} {{",
            f"protocol {service.protocol}\nlvs_sched rr\nlvs_method {service.method}",
            f"persistence_timeout {PERSISTENCE_S}" * service.is_persistent,
            *(f"real_server {prefix}{number} {service.server_port} {{\n}}" for number in (21, 22)),
            "}\n",
        ]
    )


def _replace_all(text: str, replacements: dict[str, str]) -> str:
    for old, new in replacements.items():
        assert old in text, old
        text = text.replace(old, new)
    return text


def _adapt_keepalived_example(name: str) -> str:
    addresses6 = f"{VIP6}/64 dev wan0\n2001:db8:1::1/64 dev lan0"
    replacements = {
        "priority 110": f"priority {120 - 10 * int(name[-1])}",
        "/run/rocinante-ipvs/control": str(_STATE / name / "control"),
        # Track scripts use only static programs. Otherwise they can take all of the guest's CPU and starve the agents.
        "/usr/bin/curl": str(_HTTP_CHECK_PATH),
        "/usr/bin/sh": "/usr/bin/busybox sh",
        "interval 1": "interval 1\ntimeout 60",  # processes start slowly in the guest
        # In a busy guest, late advertisements would make a director without the table take over.
        "vrrp_version 3": "vrrp_version 3\nvrrp_rt_priority 1\nvrrp_rlimit_rttime 600000000",
        "track_script": f"virtual_ipaddress_excluded {{\n{addresses6}\n}}\ntrack_script",
    }
    return _replace_all(read_example("director/keepalived.conf"), replacements)


def _render_vrrp_config(name: str) -> str:
    """Only the first script, which times an evacuation, keeps its interval. The guest is too slow for all three."""
    first, script, others = _adapt_keepalived_example(name).partition("vrrp_script must_keep_address")
    others = _replace_all(others.partition("virtual_server")[0], {"interval 1": "interval 6", "fall 3": "fall 1"})
    return first + script + others


def _render_keepalived_config(name: str, *, swap_servers: bool) -> str:
    text = _replace_all(_adapt_keepalived_example(name), {"interval 1": "interval 4", "fall 3": "fall 2"})  # saves CPU
    text += "".join(_render_service(service) for name, service in SERVICES.items() if name != "nat")
    text += _render_service(DISCARD)
    if swap_servers:
        text = re.sub(r"(real_server \S+2)([12]) ", lambda found: f"{found[1]}{3 - int(found[2])} ", text)
    return text


def _run_cli(namespace: Path, arguments: list[str], log: Path, user: str, token: str) -> None:
    """Runs the `rocinante` command in a forked process."""
    if token:
        os.environ[TOKEN_ENV_VAR] = token
    traffic.enter_namespace(namespace)
    traffic.set_own_host_name(log.parent.name)
    descriptor = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    os.setuid(pwd.getpwnam(user).pw_uid)
    sys.setswitchinterval(_GIL_SWITCH_INTERVAL_S)
    sys.argv[:] = ["rocinante", *arguments]
    importlib.import_module("rocinante.cli.main").main()


class Lab:
    """The hosts of the guest. Tests refer to directors and gateways by name."""

    def __init__(self, network: NamespaceNetwork) -> None:
        self._network = network
        self._forks = multiprocessing.get_context("forkserver")
        self._forks.set_forkserver_preload(_PRELOADED)
        self._hosts: dict[str, NamespaceHost] = {}
        self._servers: dict[str, NamespaceHost] = {}
        self._agents: dict[str, Any] = {}
        self._keepalived: dict[str, subprocess.Popen[bytes]] = {}
        self._relays: dict[str, socket.socket] = {}
        self._connections: dict[str, traffic.ClientConnection] = {}
        self._discard_sockets: list[socket.socket] = []
        run_command("modprobe", "--all", "ipip", "sctp", "nf_conntrack")
        network.add_bridges("front", "back", "lan", "wan", "admin")
        self._client = network.add_host("client", eth0=("front", f"{CLIENT}/24", f"{CLIENT6}/64"))
        # Responses of direct routing and tunnels bypass the directors.
        self._client.run_ip_batch("link add direct up type bridge", "address add 10.3.0.2/24 dev direct")
        self._client.run_ip_batch(*(f"address add {address}/24 dev eth0" for address in OTHER_CLIENTS))
        for number in (1, 2):
            self._add_server(number)

    def _add_server(self, number: int) -> None:
        address, address6 = f"10.1.0.2{number}", f"2001:db8:1::2{number}"
        host = self._network.add_host(f"server{number}", eth0=("back", f"{address}/24", f"{address6}/64"))
        self._servers[host.name] = host
        host.run_ip_batch(
            f"link add direct up type veth peer server{number} netns {self._client.namespace}",
            f"address add 10.3.0.2{number}/24 dev direct",
            "link set tunl0 up",
            f"address add {VIP} dev tunl0",
            f"rule add from {VIP} lookup 100",
            "route add default via 10.3.0.2 table 100",
            "route add default via 10.1.0.1",
            "route add ::/0 via 2001:db8:1::1",
        )
        self._client.run_ip_batch(f"link set server{number} up master direct")
        host.run("sysctl", "-qw", "net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.arp_announce=2")
        for protocol, listen_address, port in {
            (service.protocol, VIP if service.method != "NAT" else address6 if ":" in service.address else address,
             service.server_port)
            for service in SERVICES.values()
        }:  # fmt: skip
            traffic.serve_name(host, protocol, listen_address, port)
        self._discard_sockets.append(traffic.open_socket(host, "UDP", address))
        self._discard_sockets[-1].bind((address, DISCARD.server_port))

    # --- hosts

    def _add_host(self, name: str, host: NamespaceHost, node_port: int) -> None:
        self._hosts[name], self._relays[name] = host, traffic.relay_port(host, node_port, _HOST_ADDRESS)
        (_STATE / name).mkdir(parents=True, exist_ok=True)
        (_STATE / name).chmod(0o777)

    def boot_director(self, name: str, node_port: int) -> None:
        number = int(name[-1])
        host = self._network.add_host(
            name,
            wan0=("front", f"192.0.2.1{number}/24", f"2001:db8:f::1{number}/64"),
            lan0=("back", f"10.1.0.1{number}/24", f"2001:db8:1::1{number}/64"),
        )
        self._add_host(name, host, node_port)
        host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        host.run("nft", "-f", "-", text=_FWMARK_RULES)

    def write_file(self, name: str, file_name: str, text: str) -> str:
        """Replaces a file in a director's directory, and returns its path."""
        (_STATE / name / "new").write_text(text)
        return str((_STATE / name / "new").replace(_STATE / name / file_name))

    def start_keepalived(self, name: str, *, swap_servers: bool = False, include: str = "", vrrp: bool = False) -> None:
        """Starts keepalived on a director. With `swap_servers`, its schedulers begin with the other server. `include`
        is a file that replaces the whole configuration. With `vrrp`, it replaces only the virtual servers."""
        host, directory, config = self._hosts[name], _STATE / name, _STATE / f"{name}.conf"
        if include:
            config.write_text(f"{_render_vrrp_config(name) if vrrp else ''}include {include}\n")
        else:
            config.write_text(_render_keepalived_config(name, swap_servers=swap_servers))
        with (directory / "keepalived.log").open("a") as log:
            log.write(_START_MARK)
        pid_options = []
        for option in ("pid", "vrrp_pid", "checkers_pid"):
            (directory / option).unlink(missing_ok=True)
            pid_options.append(f"--{option}={directory / option}")
        # Without a daemon, syslog writes to the slow serial console, and does so at keepalived's real-time priority.
        command = ["keepalived", "--dont-fork", "--log-console", "--no-syslog", "--use-file", str(config), *pid_options]
        self._keepalived[name] = host.start(*command, log=directory / "keepalived.log")

    def reload_keepalived(self, name: str) -> None:
        os.kill(int((_STATE / name / "pid").read_text()), signal.SIGHUP)

    def stop_keepalived(self, name: str) -> None:
        process = self._keepalived.pop(name)
        process.terminate()
        process.wait()

    def read_keepalived_log(self, name: str) -> str:
        """Returns what keepalived has logged since its latest start."""
        return (_STATE / name / "keepalived.log").read_text().rpartition(_START_MARK)[2]

    def power_off(self, name: str) -> None:
        self._network.remove_host(self._hosts.pop(name))
        self._relays.pop(name).shutdown(socket.SHUT_RDWR)
        self._agents.pop(name, None)

    def reaches_server_directly(self) -> bool:
        """Returns whether the active director routes the client to a real server's own address."""
        self._client.run_ip_batch(f"route replace 10.1.0.21 via {VIP}")
        with traffic.open_socket(self._client, "TCP", "10.1.0.21") as connection:
            connection.settimeout(5)
            return connection.connect_ex(("10.1.0.21", SERVICES["nat"].server_port)) == 0

    def kill_server(self, name: str) -> None:
        """Makes a real server refuse all connections and datagrams until the next reset."""
        self._servers[name].run("nft", "-f", "-", text=_DEAD_SERVER_RULES)

    def reject_new_connections(self, name: str) -> None:
        """Makes a real server refuse new TCP connections and serve its open ones, as during a graceful stop."""
        self._servers[name].run("nft", "-f", "-", text=_STOPPING_SERVER_RULES)

    def revive_server(self, name: str) -> None:
        self._servers[name].run("nft", "flush", "ruleset")

    def reset(self) -> str:
        """Removes the directors, gateways and connections, and returns their logs."""
        for connection in self._connections.values():
            connection.socket.close()
        self._connections.clear()
        for name in list(self._hosts):
            self.power_off(name)
        for name in self._servers:
            self.revive_server(name)
        for host in (self._client, *self._servers.values()):
            host.run_ip_batch("neighbor flush all")  # the next director has another MAC address, and may lack VRRP
        logs = ""
        for path in sorted(_STATE.glob("*/*.log")):
            logs += f"--- {path}\n{path.read_text()[-2000:]}"
        shutil.rmtree(_STATE, ignore_errors=True)
        return logs

    def run(self, name: str, *command: str, text: str = "") -> str:
        return self._hosts[name].run(*command, text=text)

    def read_file(self, name: str, path: str) -> str:
        """Reads a file, with `/proc/thread-self/net` and `/proc/sys/net` as the host sees them."""
        with traffic.inside(self._hosts[name]):
            return Path(path).read_text()

    def has_address(self, name: str, address: str) -> bool:
        with suppress(OSError), traffic.open_socket(self._hosts[name], "UDP", address) as sock:
            sock.bind((address, 0))
            return True
        return False

    def can_send(self, name: str, user: str, address: str, port: int, datagram_hex: str) -> bool:
        """Returns whether the firewall lets a user send a multicast datagram on the loopback interface."""
        with traffic.inside(self._hosts[name]):
            os.seteuid(pwd.getpwnam(user).pw_uid)
            try:
                sock = socket.socket(type=socket.SOCK_DGRAM)
            finally:
                os.seteuid(0)
        with suppress(PermissionError), sock:
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
            sock.sendto(bytes.fromhex(datagram_hex), (address, port))
            return True
        return False

    # --- agents

    def _fork_cli(self, name: str, arguments: list[str], log: Path, user: str, token: str = "") -> Any:
        process = self._forks.Process(
            target=_run_cli, args=(NETNS_DIR / self._hosts[name].namespace, arguments, log, user, token)
        )
        process.start()
        return process

    def rocinante(self, name: str, *arguments: str) -> tuple[int, str]:
        """Runs the `rocinante` command as root, and returns its exit status and output."""
        log = _STATE / name / "command.out"
        log.unlink(missing_ok=True)
        process = self._fork_cli(name, list(arguments), log, "root")
        process.join()
        return process.exitcode, log.read_text()

    def start_agent(self, name: str, user: str, *arguments: str, token: str = "") -> None:
        node = f"127.0.0.1:{self._relays[name].getsockname()[1]}"
        options = ["--quiet", "--control", str(_STATE / name / "control")]
        command = ["-c", node, "agent", *arguments, *options]
        self._agents[name] = self._fork_cli(name, command, _STATE / name / "agent.log", user, token)

    def start_service(self, name: str) -> None:
        """Runs systemd on a director, with only the packaged unit of the agent and the targets that it requires."""
        units, directory = _STATE / "units", _STATE / name
        (units / "rocinante-ipvs.service.d").mkdir(parents=True, exist_ok=True)
        shutil.copy(_ROOT / "systemd/rocinante-ipvs.service", units)
        programs = " ".join(map(str, _PROGRAM_DIRECTORIES))
        (units / "rocinante-ipvs.service.d/lab.conf").write_text(
            _DROP_IN.format(programs=programs, directory=directory)
        )
        for target in ("sysinit", "basic"):
            (units / f"{target}.target").write_text("[Unit]\nDefaultDependencies=no\n")
        run_command("systemd-sysusers", str(_ROOT / "systemd/rocinante.sysusers"))
        run_command("ln", "-sf", str(Path(sys.executable).with_name("rocinante")), "/usr/bin/rocinante")
        run_command("ln", "-sf", "/run/rocinante-ipvs/control", str(directory / "control"))
        controller = {"address": "127.0.0.1", "port": self._relays[name].getsockname()[1], "rest": 8001}
        Path("/etc/rocinante").mkdir(exist_ok=True)
        config = {"artifact": {"cluster": {"name": "test", "controllers": [controller]}}}
        Path("/etc/rocinante/rocinante.yaml").write_text(json.dumps(config))
        self._hosts[name].start(
            *("unshare", "--pid", "--fork", "--mount-proc", "env", "container=lab", f"SYSTEMD_UNIT_PATH={units}"),
            *("SYSTEMD_GENERATOR_PATH=/nonexistent", "/lib/systemd/systemd", "--unit=rocinante-ipvs.service"),
            log=directory / "systemd.log",
        )

    def stop_agent(self, name: str, *, is_graceful: bool = True) -> int:
        process = self._agents.pop(name)
        os.kill(process.pid, signal.SIGTERM if is_graceful else signal.SIGKILL)
        process.join()
        return int(process.exitcode)

    def status(self, name: str) -> Any:
        """Returns the status of an agent, or an empty dict if it does not respond."""
        with suppress(AgentError):
            return send_control_request(_STATE / name / "control", "GET", "/status", 30.0)[1]
        assert name not in self._agents or self._agents[name].is_alive(), "the agent has exited"
        return {}

    # --- traffic

    def _connect(self, service: str, source: str = CLIENT) -> traffic.ClientConnection:
        protocol, address, port, *_ = SERVICES[service]
        return traffic.ClientConnection(self._client, protocol, CLIENT6 if ":" in address else source, address, port)

    def connect_clients(self, service: str, sources: list[str], label: str) -> dict[str, str]:
        """Opens a connection named "LABEL SOURCE" from each address, and returns their servers by name."""
        opened = {f"{label} {source}": self._connect(service, source) for source in sources}
        self._connections.update(opened)
        return {name: connection.server for name, connection in opened.items()}

    def close_connections(self, *names: str) -> None:
        for name in names:
            self._connections.pop(name).socket.close()

    def connect(self, *services: str) -> dict[str, tuple[int, str]]:
        """Opens a connection to each service, and returns their client ports and servers."""
        opened = {service: self._connect(service) for service in services}
        self._connections.update(opened)
        return {name: (each.socket.getsockname()[1], each.server) for name, each in opened.items()}

    def check_connections(self, *names: str) -> dict[str, str]:
        return {name: self._connections[name].check() for name in names or self._connections}

    def keep_busy(self, *names: str) -> None:
        """Sends requests on connections until `finish_busy`, at a rate that does not depend on the guest's speed."""

        def run(connection: traffic.ClientConnection) -> str:
            while (result := connection.check(_PAUSE_S_MAX)) == "alive":
                if stopped.wait(-time.monotonic() % _REQUEST_INTERVAL_S):
                    return connection.check(_PAUSE_S_MAX)
            return result

        stopped, executor = threading.Event(), ThreadPoolExecutor(len(names))
        self._busy = stopped, {name: executor.submit(run, self._connections[name]) for name in names}
        executor.shutdown(wait=False)

    def finish_busy(self) -> dict[str, str]:
        """Returns each connection's first result that was not "alive", or else its last."""
        self._busy[0].set()
        return {name: future.result() for name, future in self._busy[1].items()}

    def check_templates(self) -> dict[str, str]:
        """Opens another connection to each persistent service, and returns whether it has the same server."""
        results = {}
        for name, first in self._connections.items():
            if SERVICES[name].is_persistent:
                connection = self._connect(name)
                connection.socket.close()
                results[name] = "alive" if connection.server == first.server else "moved"
        return results

    def open_udp_flows(self, first_port: int, count: int) -> None:
        traffic.send_from_ports(self._client, range(first_port, first_port + count), VIP, DISCARD.port)

    # --- users whose packets pass either of two directors

    def prepare_anycast(self, name: str) -> None:
        self._hosts[name].run_ip_batch(f"address add {VIP} dev lo", f"route add {PROMISE_CLIENTS} via {CLIENT}")

    def add_users(self, backends: list[str]) -> None:
        """Adds a host with these backends. Packets pass director1 in both directions, unless their user has moved."""

        def route(user: str, site: int) -> None:
            self._client.run_ip_batch(f"rule {'add' if site == 2 else 'delete'} from {user} lookup 102")
            host.run_ip_batch(f"route replace {user} via 10.1.0.1{site}")

        host = self._network.add_host("backends", eth0=("back", *(f"{address}/24" for address in backends)))
        host.run_ip_batch("route add default via 10.1.0.11")
        self._client.run_ip_batch(
            f"route add local {PROMISE_CLIENTS} dev lo",
            f"route add {VIP} via 192.0.2.11",
            f"route add {VIP} via 192.0.2.12 table 102",
        )
        self._users = Users(self._client, VIP, dict.fromkeys(backends, host), route)

    def call_users(self, method: str, *arguments: object) -> Any:
        return getattr(self._users, method)(*arguments)

    # --- conntrack gateways

    def boot_gateways(self, node_port: int) -> None:
        """Starts two NAT gateways that offload established connections to a flowtable."""
        self._user, server = gateway.add_client_host(self._network), gateway.add_server_host(self._network)
        self._gateway_peers = self._user, server
        for protocol in ("TCP", "UDP"):
            traffic.serve_name(server, protocol, gateway.SERVER, 7)
        _STATE.mkdir(exist_ok=True)
        for number in (1, 2):
            lab_gateway = gateway.LabGateway(self._network, number, _STATE)
            self._add_host(lab_gateway.name, lab_gateway.host, node_port)
            lab_gateway.host.run("nft", "-f", "-", text=_FLOWTABLE_RULES)
            settings = ("nf_conntrack_events=1", "nf_conntrack_tcp_be_liberal=1")
            lab_gateway.host.run("sysctl", "-qw", *(f"net.netfilter.{setting}" for setting in settings))

    def move_gateway_addresses(self, source: str, target: str) -> None:
        for name, verb in ((source, "delete"), (target, "add")):
            if name:
                self._hosts[name].run_ip_batch(
                    f"address {verb} 10.1.0.1/24 dev lan0", f"address {verb} 10.2.0.1/24 dev wan0"
                )
        for host in self._gateway_peers:
            host.run_ip_batch("neighbor flush all")

    def connect_through_gateway(self) -> None:
        for protocol in ("TCP", "UDP"):
            self._connections[protocol] = traffic.ClientConnection(self._user, protocol, "10.1.0.2", gateway.SERVER, 7)


def main(port: int) -> None:
    for program_directory in _PROGRAM_DIRECTORIES:  # changes only the guest's overlay
        for directory in (program_directory, *program_directory.parents):
            directory.chmod(directory.stat().st_mode | 0o055)
    sys.setswitchinterval(_GIL_SWITCH_INTERVAL_S)
    netns.COMMAND_TIMEOUT_S = _COMMAND_TIMEOUT_S
    subprocess.run(["sysctl", "-qw", "net.core.rmem_max=16777216"], check=True)
    with NamespaceNetwork() as network:
        lab = Lab(network)
        with socket.create_connection((_HOST_ADDRESS, port)) as connection:
            for line in connection.makefile():
                call_id, method, arguments, options = json.loads(line)
                try:
                    response = call_id, getattr(lab, method)(*arguments, **options), ""
                except Exception:  # noqa: BLE001  # raised again on the host
                    response = call_id, None, traceback.format_exc()
                connection.sendall(json.dumps(response).encode() + b"\n")


if __name__ == "__main__":
    if sys.argv[1] == "--import-only":  # on the host, which caches the bytecode of the libraries
        for module in _PRELOADED[1:]:
            importlib.import_module(module)
    else:
        main(int(sys.argv[1]))
