"""The two routed datacenters of docs/tcp-udp.md. BIRD provides all routes between the routers and to the gateways.

    clients --- internet --- router1 --- gateways 10.1.1.11 and .12 (ECMP), backends 10.1.0.0/24, node 10.1.2.10
                   |            | WAN
                   `-------- router2 --- gateway 10.2.1.11, backends 10.2.0.0/24, node 10.2.2.10

The internet prefers dc1, and has no route to a return address. 10.A.B.C also has the address 2001:db8:A:B::C."""

import json
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import yaml

from rocinante.tools.netns.network import NamespaceHost
from rocinante.tools.netns.node import build_command
from tests.e2e.layer4.echo import EchoServer, describe_services
from tests.e2e.layer4.sites import (
    SERVICE,
    SERVICE_V6,
    TIMEOUT_S,
    Gateway,
    Node,
    SiteLab,
    drop_packets,
    enable_forwarding,
    pass_packets,
)
from tests.e2e.layer4.surroundings import PLAIN, Surroundings
from tests.support.delayed_link import DelayedLink
from tests.support.doc_examples import ROOT, read_commands, read_example

CLIENT_PREFIX: Final = "10.100.0."
SOURCES: Final = [f"{CLIENT_PREFIX}{number}" for number in range(20, 44)]
GATEWAYS: Final = ((1, 1), (1, 2), (2, 1))
"""The site of each gateway, and its number there."""
GATEWAY_NUMBERS: Final = range(1, 6)
"""Each router has sessions for these gateways, so that hosts can be replaced."""
_BACKBONE_CONFIG: Final = """
protocol direct { ipv4; ipv6; interface "lan*"; }
function is_return_address() {
    if net.type = NET_IP4 then return net ~ [ 10.255.0.0/16+ ];
    return net ~ [ 2001:db8:255::/48+ ];
}
filter public1 { if is_return_address() then reject; accept; }
filter public2 { if is_return_address() then reject; bgp_path.prepend(65002); bgp_path.prepend(65002); accept; }
"""


def to_ipv6(address: str) -> str:
    return "2001:db8:{}:{}::{}".format(*address.split(".")[1:])


def _attach(bridge: str, address: str) -> tuple[str, ...]:
    return bridge, f"{address}/24", f"{to_ipv6(address)}/64"


def read_router_config(router_id: str, local_as: int) -> str:
    """Returns the manual's configuration of a router, without the sessions to its two gateways."""
    config = re.sub(r"(?m)^protocol bgp .*\n", "", read_example("bird-router.conf"))
    return config.replace("10.1.1.1;", f"{router_id};").replace("65001", str(local_as))


def _format_sessions(name: str, address: str, remote_as: int, export: str) -> str:
    return "".join(
        f"protocol bgp {name}_{version} from site_peer {{ neighbor {neighbor} as {remote_as}; "
        f"ipv{version} {{ import all; export {export}; }}; }}\n"
        for version, neighbor in ((4, address), (6, to_ipv6(address)))
    )


def read_site_settings() -> dict[str, Any]:
    """Returns the settings that the manual adds to a service if there are two datacenters."""
    (service,) = yaml.safe_load(read_example("gateway/services-dc2.yaml"))["services"].values()
    return {name: value for name, value in service.items() if name not in ("protocol", "listen", "backends")}


def describe_echo(site: int) -> dict[str, Any]:
    return describe_services([f"10.{site}.0.21", f"10.{site}.0.22"], **read_site_settings())


def start_echo_servers(lab: RoutedLab) -> dict[str, EchoServer]:
    lab.add_backends()
    ends = {address: end for name, end in lab.backend_ends.items() for address in (name, to_ipv6(name))}
    return {address: lab.enter_context(closing(EchoServer(end, address))) for address, end in ends.items()}


class RoutedLab(SiteLab):
    """Starts the routers and the clusters. `wan_delay_s` applies to each direction. `software` has the directory of
    another release for each site that runs one. Without `has_prefixes`, a gateway has the single return address
    10.255.SITE.NUMBER, by which a test recognizes its flows."""

    def __init__(
        self,
        directory: Path,
        surroundings: Surroundings = PLAIN,
        *,
        wan_delay_s: float = 0.0,
        wan_mtu: int = 1500,
        software: Mapping[int, Path] | None = None,
        has_prefixes: bool = False,
    ) -> None:
        super().__init__(directory, surroundings)
        self._software = {1: ROOT, 2: ROOT, **(software or {})}
        self._wan_delay_s = wan_delay_s
        self._wan_mtu = wan_mtu
        self._has_prefixes = has_prefixes
        self.backends: dict[str, NamespaceHost] = {}
        self.announcers: dict[str, subprocess.Popen[bytes]] = {}
        self._birds: dict[str, subprocess.Popen[bytes]] = {}

    def build(self) -> None:
        bridges = (f"{name}{site}" for site in (1, 2) for name in ("up", "back", "gate", "node"))
        self.network.add_bridges("users", "wan", *bridges)
        self.clients = self.add_host("clients", "users", f"{CLIENT_PREFIX}2")
        others = (self.add_host(name, "users", f"{CLIENT_PREFIX}{n}") for n, name in enumerate(("home", "office"), 251))
        self.surround_clients(self.clients, *others)
        uplinks = {f"up{site}": _attach(f"up{site}", f"10.{site}.8.1") for site in (1, 2)}
        self.internet = self.network.add_host("internet", lan0=_attach("users", f"{CLIENT_PREFIX}1"), **uplinks)
        self.routers = {site: self._add_router(site) for site in (1, 2)}
        if self._wan_delay_s:
            self.enter_context(closing(DelayedLink(self.routers[1], self.routers[2], "wan0", self._wan_delay_s)))
        sessions = (
            _format_sessions(f"dc{site}", f"10.{site}.8.2", 65000 + site, "where source = RTS_DEVICE")
            for site in (1, 2)
        )
        self._start_router(self.internet, f"{CLIENT_PREFIX}1", 64500, "".join(sessions))
        for site in (1, 2):
            self._configure_router(site)
        self.add_nodes()

    def add_nodes(self) -> None:
        addresses = {f"dc{site}": f"10.{site}.2.10" for site in (1, 2)}
        self.nodes = {
            site: Node(self.add_host(name, f"node{site}", address), self.directory, addresses, self._software[site])
            for site, (name, address) in enumerate(addresses.items(), 1)
        }

    def add_host(self, name: str, bridge: str, address: str) -> NamespaceHost:
        host = self.network.add_host(name, eth0=_attach(bridge, address))
        router = f"{address.rpartition('.')[0]}.1"
        host.run_ip_batch(f"route add default via {router}", f"route add ::/0 via {to_ipv6(router)}")
        return host

    def _add_router(self, site: int) -> NamespaceHost:
        names = enumerate(("back", "gate", "node"))
        interfaces = {f"lan{number}": _attach(f"{name}{site}", f"10.{site}.{number}.1") for number, name in names}
        if not self._wan_delay_s:
            interfaces["wan0"] = ("wan",)
        return self.network.add_host(f"router{site}", up0=_attach(f"up{site}", f"10.{site}.8.2"), **interfaces)

    def _configure_router(self, site: int) -> None:
        address = f"10.9.9.{site}"
        self.routers[site].run_ip_batch(
            f"link set wan0 mtu {self._wan_mtu} up",
            f"address add {address}/24 dev wan0",
            f"address add {to_ipv6(address)}/64 dev wan0 nodad",
        )
        sessions = _format_sessions("uplink", f"10.{site}.8.1", 64500, f"filter public{site}")
        sessions += _format_sessions("wan", f"10.9.9.{3 - site}", 65003 - site, "all")
        for number in GATEWAY_NUMBERS:
            sessions += _format_sessions(f"gateway{number}", f"10.{site}.1.1{number}", 65010, "none")
        self._start_router(self.routers[site], address, 65000 + site, sessions)

    def _start_router(self, host: NamespaceHost, router_id: str, local_as: int, sessions: str) -> None:
        enable_forwarding(host)
        host.run("sysctl", "-qp", "-", text=read_example("router-sysctl.conf"))
        self.start_bird(host, read_router_config(router_id, local_as) + _BACKBONE_CONFIG + sessions)

    def start_bird(self, host: NamespaceHost, config: str) -> subprocess.Popen[bytes]:
        (self.directory / f"{host.name}-bird.conf").write_text(config)
        return self.restart_bird(host)

    def read_bird_config(self, host: NamespaceHost) -> str:
        return (self.directory / f"{host.name}-bird.conf").read_text()

    def reconfigure_bird(self, host: NamespaceHost, config: str) -> None:
        (self.directory / f"{host.name}-bird.conf").write_text(config)
        assert "Reconfigur" in self.run_birdc(host, "configure")

    def stop_bird(self, host: NamespaceHost) -> None:
        self._birds[host.name].terminate()
        self._birds[host.name].wait(TIMEOUT_S)

    def restart_bird(self, host: NamespaceHost) -> subprocess.Popen[bytes]:
        base = self.directory / f"{host.name}-bird"
        command = ["nice", "-n", "-10", "bird", "-f", "-c", f"{base}.conf", "-s", f"{base}.ctl"]  # BFD must be on time
        self._birds[host.name] = host.start(*command, log=base.with_suffix(".log"))
        return self._birds[host.name]

    def add_backends(self) -> None:
        for site in (1, 2):
            hosts = {
                f"10.{site}.0.{n}": self.add_host(f"backend{site}{n}", f"back{site}", f"10.{site}.0.{n}")
                for n in (21, 22)
            }
            self.surround_backends(hosts)
            self.backends |= hosts

    def add_gateway(self, site: int, number: int) -> Gateway:
        """Boots a gateway with BIRD, but without Rocinante's processes."""
        address = f"10.{site}.1.1{number}"
        host = self.add_host(f"gateway{site}{number}", f"gate{site}", address)
        options = self._list_return_options(site, number)
        gateway = Gateway(host, self.directory, self.nodes[site], options, self._software[site])
        config = read_example("bird.conf").replace("65001", str(65000 + site))
        config = config.replace("10.1.1.11;", f"{address};").replace("10.1.1.1;", f"10.{site}.1.1;")
        self.start_bird(host, config.replace(to_ipv6("10.1.1.1"), to_ipv6(f"10.{site}.1.1")))
        self.gateways.append(gateway)
        return gateway

    def _list_return_options(self, site: int, number: int) -> list[str]:
        *_, option, prefix = shlex.split(read_commands("/etc/default/rocinante-conntrack on a routed gateway"))
        if self._has_prefixes and self._software[site] == ROOT:
            ipv6 = f"2001:db8:255:{site}::{number}0/124"
            return [option, prefix.replace(".1.16/", f".{site}.{16 * number}/"), option, ipv6]
        address = f"10.255.{site}.{number}"
        return [option, address, option, to_ipv6(address)]

    def start_rocinante(self, gateway: Gateway) -> None:
        gateway.start_agent()
        self.start_announcer(gateway)

    def start_announcer(self, gateway: Gateway) -> None:
        command = build_command(gateway.software, "agent", "conntrack", "announce", f"--control={gateway.control}")
        self.announcers[gateway.host.name] = gateway.host.start(*command, log=gateway.directory / "announce.log")

    def upgrade(self, gateway: Gateway) -> None:
        gateway.upgrade_agent()
        self.announcers[gateway.host.name].terminate()
        self.announcers[gateway.host.name].wait(TIMEOUT_S)
        self.start_announcer(gateway)

    def start_gateways(
        self, describe_services: Callable[[int], Mapping[str, Any]], *, timeouts_s: int = 0, options: Sequence[str] = ()
    ) -> None:
        """Starts all gateways with the services of their site, and waits until the traffic goes to dc1."""
        for site, number in GATEWAYS:
            gateway = self.add_gateway(site, number)
            gateway.options += options
            gateway.write_services(describe_services(site))
            if timeouts_s:
                gateway.shorten_timeouts(timeouts_s)
            self.start_rocinante(gateway)
        self.wait_until_healthy()
        self.wait_for("the links are live", lambda: all(node.has_live_links for node in self.nodes.values()))
        self.wait_for_route(self.routers[1], SERVICE, "10.1.1.11", "10.1.1.12")
        self.wait_for_route(self.routers[2], SERVICE, "10.2.1.11")
        self.wait_for_route(self.internet, SERVICE, "10.1.8.2")
        owns = [next(word for word in item.options if word.startswith("10.255.")) for item in self.gateways]
        routes = [f"{own.partition('/')[0]}/32" for own in owns]
        self.wait_for(
            "the gateways announce all return addresses",
            lambda: all(route in text for text in map(self.list_announced, self.gateways) for route in routes),
        )

    def list_announced(self, gateway: Gateway) -> str:
        return self.run_birdc(gateway.host, "show route export router4")

    def run_birdc(self, host: NamespaceHost, command: str) -> str:
        return host.run("birdc", "-s", f"{self.directory}/{host.name}-bird.ctl", command)

    def list_next_hops(self, router: NamespaceHost, address: str) -> set[str]:
        routes = json.loads(router.run("ip", "-6" if ":" in address else "-4", "-json", "route", "show", address))
        return {hop["gateway"] for route in routes for hop in route.get("nexthops", [route])}

    def wait_for_route(self, router: NamespaceHost, address: str, *next_hops: str) -> None:
        self.wait_for(
            f"{router.name} routes {address} to {next_hops}",
            lambda: self.list_next_hops(router, address) == {*next_hops},
        )

    def route_to(self, site: int) -> None:
        """Takes dc1's uplink out of service, or returns it."""
        self.run_birdc(self.routers[1], f'{"enable" if site == 1 else "disable"} "uplink*"')
        self.wait_for_route(self.internet, SERVICE, f"10.{site}.8.2")
        if self.list_next_hops(self.routers[site], SERVICE_V6):
            self.wait_for_route(self.internet, SERVICE_V6, to_ipv6(f"10.{site}.8.2"))

    def set_announcing(self, gateway: Gateway, *, is_announcing: bool) -> None:
        """Ends a gateway's BGP sessions, as before maintenance, or starts them again."""
        self.run_birdc(gateway.host, f'{"enable" if is_announcing else "disable"} "router*"')

    @contextmanager
    def interrupt_wan(self) -> Iterator[None]:
        """Drops all packets on the WAN. The block begins once both sites have noticed that."""
        drop_packets(self.routers[1], "outage", arriving="iifname wan0", leaving="oifname wan0")
        self.wait_for("the links are down", lambda: not any(node.has_live_links for node in self.nodes.values()))
        yield
        pass_packets(self.routers[1], "outage")
        self.wait_for("the links are live", lambda: all(node.has_live_links for node in self.nodes.values()))
        self.wait_until_healthy()

    def lose_dc1(self) -> None:
        """Stops all its hosts without a packet to anybody."""
        self.routers[1].run_ip_batch("link set wan0 down", "link set up0 down")
        self.routers[1].kill()
        for gateway in [gateway for gateway in self.gateways if gateway.node is self.nodes[1]]:
            self.power_off(gateway)
        for host in (self.nodes[1].host, self.backends["10.1.0.21"], self.backends["10.1.0.22"]):
            self.network.remove_host(host)
