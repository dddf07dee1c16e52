"""The fleets whose balancers forward packets. A user's session is one TCP connection, which a route can move to the
other datacenter. The nodes run on the loopback interface, and a relay brings each one into its balancer's namespace."""

import json
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from rocinante.net.tokens import TOKEN_ENV_VAR
from tests.differential.proxies.fleet import CHECK, TTL_S, Fleet
from tests.e2e.guest.lab import AGENT_USER, PROMISE_CLIENTS, VIP
from tests.e2e.guest.machine import WAIT_TIMEOUT_S, boot_guest
from tests.e2e.guest.traffic import relay_port
from tests.e2e.guest.users import PORT, Users
from tests.e2e.layer4.routed_lab import RoutedLab
from tests.e2e.layer4.sites import SERVICE
from tests.support.datacenters import Datacenters


class Backend:
    def __init__(self, call, host: str) -> None:
        self.address = f"{host}:{PORT}"
        self.start = partial(call, "start_backend", self.address)
        self.stop = partial(call, "stop_backend", self.address)
        self._call = call

    def __setattr__(self, name, value) -> None:
        if name == "status":
            self._call("set_status", self.address, value)
        super().__setattr__(name, value)


class Connection:
    def __init__(self, call, address: str) -> None:
        self._call = call
        self._address = address

    def visit(self, balancer) -> str:
        return self._call("visit", self._address, balancer.site)

    def leave(self) -> None:
        self._call("leave", self._address)


class PacketFleet(Fleet):
    """`call` runs a method of `Users`."""

    retries_requests = False
    fails_over = True

    def add_backends(self, call, clients: str, hosts: dict[str, list[str]]) -> None:
        self._call = call
        self._addresses = (str(IPv4Address(clients) + number) for number in count(1))
        self.apps = {name: [Backend(call, host) for host in own] for name, own in hosts.items()}
        self._start_backends()

    def _start_backends(self) -> None:
        for app in (app for apps in self.apps.values() for app in apps):
            app.status = 200
            app.start()

    def describe_service(self, datacenter: str, address: str, check: dict[str, object]) -> dict[str, object]:
        backends = [app.address for app in self.apps[datacenter]]
        service = {"protocol": "tcp", "listen": f"{address}:{PORT}", "ttl": f"{TTL_S}s", "check": check}
        return {"web": service | {"backends": backends}}

    def add_user(self) -> Connection:
        return Connection(self._call, next(self._addresses))

    def wait_replicated(self, _app) -> None:
        def is_replicated() -> bool:
            expected = {tuple(item) for item in self._call("list_connections")}
            return all(expected <= balancer.list_connections() for balancer in self.balancers.values())

        self.wait(is_replicated, "both balancers have the connections")

    def reset(self) -> None:
        """Undoes what a test that has passed leaves behind."""
        self._call("leave_all")
        self._start_backends()
        for app in (app for apps in self.apps.values() for app in apps):
            self.set_state(app, "enabled")
        self.wait_healthy()


class _GatewayLab(RoutedLab):
    def add_nodes(self) -> None:
        self.nodes = {}


class GatewayBalancer:
    def __init__(self, fleet: PacketFleet, lab: RoutedLab, site: int) -> None:
        name = f"dc{site}"
        self.site = site
        self._fleet = fleet
        self._lab = lab
        self._token = fleet.tokens[name]["balancer"]
        lab.nodes[site] = SimpleNamespace(endpoint=fleet.datacenters[name].endpoint(1))
        self._gateway = gateway = lab.add_gateway(site, 1)
        relay = relay_port(gateway.host, fleet.datacenters[name].nodes[1].grpc, "127.0.0.1")
        lab.callback(relay.shutdown, socket.SHUT_RDWR)
        gateway.write_services(fleet.describe_service(name, SERVICE, CHECK))
        self.start_agent()
        lab.start_announcer(gateway)

    def start_agent(self) -> None:
        with mock.patch.dict(os.environ, {TOKEN_ENV_VAR: self._token}):
            self._gateway.start_agent()
        self._fleet.wait(lambda: self._gateway.is_ready, lambda: str(self._gateway.status))

    def kill_agent(self) -> None:
        self._gateway.agent.kill()
        self._gateway.agent.wait()

    def reload(self) -> None:
        """Replaces the agent's process, and then flushes the rules, as a reload of the firewall does."""
        self._gateway.stop_agent()
        self.start_agent()
        self._gateway.reload_firewall()
        self._fleet.wait(lambda: "rocinante_services" in self._gateway.host.run("nft", "list", "tables"), "the rules")
        self.wait_for_route()

    def wait_for_route(self) -> None:
        """A gateway that does not announce the service leaves its new users to the other datacenter."""
        self._lab.wait_for("the gateway serves", lambda: self._gateway.status["balancer"]["ready"])
        self._lab.wait_for_route(self._lab.routers[self.site], SERVICE, f"10.{self.site}.1.11")

    def list_connections(self) -> set[tuple[str, int]]:
        sources = ((words[0], words[1]) for words in self._gateway.list_flows())
        return {(source.removeprefix("src="), int(port.removeprefix("sport="))) for source, port in sources}


@contextmanager
def start_gateways(directory: Path) -> Iterator[PacketFleet]:
    """Starts the manual's routed datacenters, with one gateway in each."""

    def route(user: str, site: int) -> None:
        lab.internet.run("ip", "rule", "add" if site == 2 else "delete", "from", user, "to", SERVICE, "lookup", "102")

    (directory / "lab").mkdir()
    with Datacenters(directory, nodes=1) as datacenters, ExitStack() as stack:
        fleet = PacketFleet(datacenters, stack, "gateway")
        lab = stack.enter_context(_GatewayLab(directory / "lab", has_prefixes=True))
        lab.add_backends()
        lab.clients.run_ip_batch("route add local 10.101.0.0/16 dev lo")
        lab.internet.run_ip_batch("route add 10.101.0.0/16 via 10.100.0.2", "route add default via 10.2.8.2 table 102")
        for site, router in lab.routers.items():
            router.run_ip_batch(f"route add 10.101.0.0/16 via 10.{site}.8.1")
        users = stack.enter_context(closing(Users(lab.clients, SERVICE, lab.backends, route)))
        hosts = {f"dc{site}": [f"10.{site}.0.21", f"10.{site}.0.22"] for site in (1, 2)}
        fleet.add_backends(lambda method, *arguments: getattr(users, method)(*arguments), "10.101.0.0", hosts)
        fleet.balancers = {f"dc{site}": GatewayBalancer(fleet, lab, site) for site in (1, 2)}
        for balancer in fleet.balancers.values():
            balancer.wait_for_route()
        lab.wait_for_route(lab.internet, SERVICE, "10.1.8.2")
        fleet.wait_healthy()
        yield fleet


class DirectorBalancer:
    """One of two directors that both have the service's address, as with anycast."""

    def __init__(self, fleet: PacketFleet, lab, site: int, directory: Path, cli) -> None:
        datacenter = f"dc{site}"
        self.site = site
        self._fleet = fleet
        self._lab = lab
        self._name = name = f"director{site}"
        self._token = fleet.tokens[datacenter]["balancer"]
        check = CHECK | {"interval": "3s"}  # the guest is slow
        text = json.dumps({"services": fleet.describe_service(datacenter, VIP, check)})
        (directory / "services.yaml").write_text(text)
        lab.boot_director(name, fleet.datacenters[datacenter].nodes[1].grpc)
        lab.prepare_anycast(name)
        self._services = lab.write_file(name, "services.yaml", text)
        self._state = str(Path(self._services).with_name("state"))
        status, output = lab.rocinante(
            name, "agent", "ipvs", "setup", "--user", AGENT_USER, "--services", self._services
        )
        assert status == 0, output
        self._fork_agent()
        config = cli("agent", "ipvs", "config", "--services", directory / "services.yaml", "--state-dir", self._state)
        fleet.wait(lambda: lab.status(name), "the agent has created the directory of the track files")
        lab.start_keepalived(name, include=lab.write_file(name, "rocinante.conf", config))

    def _fork_agent(self) -> None:
        options = "--services", self._services, "--state-dir", self._state
        self._lab.start_agent(self._name, AGENT_USER, "ipvs", *options, token=self._token)

    def start_agent(self) -> None:
        self._fork_agent()
        self._fleet.wait(lambda: self._lab.status(self._name).get("ready"), self._describe_agent, poll_s=2)

    def _describe_agent(self) -> str:
        log = self._lab.read_file(self._name, str(Path(self._services).with_name("agent.log")))
        threads = self._lab.run(self._name, "ps", "-eLo", "pid,stat,time,wchan,comm")
        return f"{self._lab.status(self._name)}\n{log[-3000:]}\n{threads}"

    def kill_agent(self) -> None:
        self._lab.stop_agent(self._name, is_graceful=False)

    def reload(self) -> None:
        """Replaces the agent's process, and then reloads keepalived."""
        assert self._lab.stop_agent(self._name) == 0
        self.start_agent()
        self._lab.reload_keepalived(self._name)

    def list_connections(self) -> set[tuple[str, int]]:
        lines = self._lab.read_file(self._name, "/proc/thread-self/net/ip_vs_conn").splitlines()[1:]
        return {(str(IPv4Address(int(line.split()[1], 16))), int(line.split()[2], 16)) for line in lines}


@contextmanager
def start_directors(directory: Path, cli) -> Iterator[PacketFleet]:
    """`cli` returns the output of a `rocinante` command."""
    with Datacenters(directory, nodes=1) as datacenters, ExitStack() as stack:
        fleet = PacketFleet(datacenters, stack, "director", timeout_s=WAIT_TIMEOUT_S)
        lab = stack.enter_context(boot_guest(directory, [datacenters[name].nodes[1].grpc for name in datacenters]))
        hosts = {"dc1": ["10.1.0.21", "10.1.0.22"], "dc2": ["10.1.0.31", "10.1.0.32"]}
        lab.add_users([host for own in hosts.values() for host in own])
        fleet.add_backends(lab.call_users, PROMISE_CLIENTS.partition("/")[0], hosts)
        fleet.balancers = {f"dc{site}": DirectorBalancer(fleet, lab, site, directory, cli) for site in (1, 2)}
        fleet.wait_healthy()
        yield fleet
