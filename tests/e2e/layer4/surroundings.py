"""What lies between a gateway and the two ends of its connections in a real network.

An *end* is the place of a client's or a backend's sockets. The kinds differ for a packet outside the TCP window:

| End | Example | Such a packet |
| --- | --- | --- |
| a plain host | a server | gets an acknowledgment |
| behind Linux NAT | a home router, or a container with a published port | gets a reset from the NAT host |
| behind a firewall | a host with `ct state invalid drop` | is dropped |"""

import socket
from collections.abc import Collection, Iterable
from contextlib import ExitStack, closing
from typing import Final, NamedTuple

from rocinante.tools.netns.network import NamespaceHost, NamespaceNetwork
from tests.support.delayed_link import delay_host
from tests.support.namespaces import enter_namespace

_PRIVATE_PREFIX: Final = "172.30.0."
_NAT_ROUTER: Final = f"{_PRIVATE_PREFIX}254"
_NAT_RULES: Final = """
table ip nat {
  map public { type ipv4_addr : ipv4_addr; }
  map private { type ipv4_addr : ipv4_addr; }
  set published { type inet_service; }
  chain destinations {
    type nat hook prerouting priority dstnat;
    iifname eth0 meta l4proto { tcp, udp } th dport @published dnat to ip daddr map @private
  }
  chain sources { type nat hook postrouting priority srcnat; oifname eth0 snat to ip saddr map @public; }
}
"""
_FIREWALL: Final = "table inet firewall { chain input { type filter hook input priority 0; ct state invalid drop; }; }"


class Nat:
    """Makes a host the NAT router of a new inner host. Each of its IPv4 addresses stands for a private one, so that a
    gateway can still tell the clients apart."""

    def __init__(self, network: NamespaceNetwork, router: NamespaceHost, published_ports: Iterable[int] = ()) -> None:
        self.router = router
        self.inner = network.add_host(f"{router.name}-inner")
        router.run_ip_batch(
            f"link add inside0 up type veth peer name eth0 netns {self.inner.namespace}",
            f"address add {_NAT_ROUTER}/24 dev inside0",
        )
        self.inner.run_ip_batch("link set eth0 up", f"route add default via {_NAT_ROUTER} dev eth0 onlink")
        router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        ports = "".join(f"add element ip nat published {{ {port} }}\n" for port in published_ports)
        router.run("nft", "-f", "-", text=_NAT_RULES + ports)

    @staticmethod
    def to_private(address: str) -> str:
        return _PRIVATE_PREFIX + address.rpartition(".")[2]

    def translate(self, addresses: Iterable[str]) -> None:
        """Gives the inner host a private address for each of these addresses of the router."""
        pairs = [(address, self.to_private(address)) for address in addresses]
        self.inner.run_ip_batch(*(f"address replace {private} dev eth0" for _, private in pairs))
        elements = [f"add element ip nat public {{ {private} : {public} }}\n" for public, private in pairs]
        elements += [f"add element ip nat private {{ {public} : {private} }}\n" for public, private in pairs]
        self.router.run("nft", "-f", "-", text="".join(elements))


End = NamespaceHost | Nat


def add_addresses(end: End, addresses: Collection[str]) -> None:
    host = end.router if isinstance(end, Nat) else end
    host.run_ip_batch(*(f"address replace {item} dev eth0{' nodad' * (':' in item)}" for item in addresses))
    if isinstance(end, Nat):
        end.translate(address for address in addresses if ":" not in address)


def locate(end: End, address: str) -> tuple[NamespaceHost, str]:
    """Returns the host and the local address of a socket that the network sees as `address`. IPv6 is not translated."""
    if not isinstance(end, Nat):
        return end, address
    return (end.router, address) if ":" in address else (end.inner, end.to_private(address))


def open_socket(end: End, kind: int, address: str, port: int = 0) -> socket.socket:
    host, address = locate(end, address)
    with enter_namespace(host):
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, bool(port))
    sock.bind((address, port))
    return sock


def drop_invalid_packets(host: NamespaceHost) -> None:
    host.run("nft", _FIREWALL)
    host.run("sysctl", "-qw", "net.netfilter.nf_conntrack_tcp_loose=0")


class Surroundings(NamedTuple):
    """The kinds of ends that a lab has. A plain host takes the place of a kind that is left out."""

    has_nat: bool = True
    has_firewalls: bool = True
    delay_s: float = 0.005
    """Applies to each direction, at each end."""

    def add_delay(self, stack: ExitStack, network: NamespaceNetwork, *hosts: NamespaceHost) -> None:
        if self.delay_s:
            for host in hosts:
                stack.enter_context(closing(delay_host(network, host, self.delay_s)))

    def add_nat(self, network: NamespaceNetwork, host: NamespaceHost, published_ports: Iterable[int] = ()) -> End:
        return Nat(network, host, published_ports) if self.has_nat else host

    def add_firewall(self, host: NamespaceHost) -> End:
        if self.has_firewalls:
            drop_invalid_packets(host)
        return host


REALISTIC: Final = Surroundings()
PLAIN: Final = Surroundings(has_nat=False, has_firewalls=False, delay_s=0.0)
"""For measurements. The delay comes from a Python thread, which limits the packet rate."""
