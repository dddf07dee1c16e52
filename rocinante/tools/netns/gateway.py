"""A standard Linux gateway in a network namespace. nftables performs NAT and accepts established connections, and
keepalived fails over the virtual addresses. Rocinante adds only the conntrack agent.

                     10.1.0.1                     10.2.0.1
    user 10.1.0.2 ---- lan --- gateway ---- wan ---- server 10.2.0.9
                                  |
                            admin 10.9.0.0/24 --- Rocinante's nodes

The server can reach the user only through the gateway that translated the connection. IPv6 uses the same layout with
fd00:1:: and fd00:2::. The gateway also forwards port 8080 of its LAN address to port 80 of the server."""

from http import HTTPStatus
from pathlib import Path
from typing import Final

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.tools.netns.network import NamespaceHost, NamespaceNetwork

SERVER: Final = "10.2.0.9"
SERVER_V6: Final = "fd00:2::9"
FORWARDED_PORT: Final = 8080
VIRTUAL_ADDRESSES: Final = ("10.1.0.1", "10.2.0.1", "fd00:1::1", "fd00:2::1")
"""The virtual addresses: the users' default gateway on the LAN, and the source address of NATed connections on the
WAN."""
_REQUEST_TIMEOUT_S: Final = 2.0
_PID_FILES: Final = ("pid", "vrrp_pid", "checkers_pid")
VRRP_ADVERT_INTERVAL_S: Final = 0.1
_NFTABLES_RULES: Final = """
table inet gateway {
 chain input {
  type filter hook input priority 0; policy accept;
  ct state invalid socket wildcard 0 accept
  ct state invalid drop
  iifname "wan0" ip daddr 10.2.0.1 ct state new drop
  iifname "wan0" ip6 daddr fd00:2::1 ct state new drop
 }
 chain forward {
  type filter hook forward priority 0; policy drop;
  ct state invalid drop
  ct state established,related accept
  iifname "lan0" ct state new tcp flags & (syn | ack | rst | fin) == syn accept
  iifname "lan0" ct state new meta l4proto { udp, icmp, ipv6-icmp } accept
 }
 chain destinations {
  type nat hook prerouting priority -100;
  iifname "lan0" ip daddr 10.1.0.1 tcp dport 8080 dnat ip to 10.2.0.9:80
 }
 chain sources {
  type nat hook postrouting priority 100;
  oifname "wan0" meta nfproto ipv4 snat ip to 10.2.0.1
  oifname "wan0" meta nfproto ipv6 snat ip6 to fd00:2::1
 }
}
"""
_SYSCTLS: Final = (
    "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.netfilter.nf_conntrack_tcp_loose=0",
    "net.netfilter.nf_conntrack_acct=1",
)  # fmt: skip
_KEEPALIVED_CONFIG: Final = """
global_defs {{
 router_id {name}
 vrrp_version 3
 vrrp_garp_master_repeat 2
 vrrp_garp_master_delay 1
 script_user root
}}
{check}
vrrp_instance gateway {{
 state BACKUP
 interface lan0
 virtual_router_id 51
 priority {priority}
 advert_int {advert_s}
 virtual_ipaddress {{
  10.1.0.1/24 dev lan0
  10.2.0.1/24 dev wan0
 }}
 virtual_ipaddress_excluded {{
  fd00:1::1/64 dev lan0
  fd00:2::1/64 dev wan0
 }}
{track}
}}
"""
_AGENT_CHECK_CONFIG: Final = """
vrrp_script has_the_flows {{
 script "/usr/bin/curl -fs --unix-socket {control} http://agent/ready"
 interval 1
 fall 3
 weight 100
 init_fail
}}
vrrp_script must_keep_address {{
 script "/usr/bin/sh -c 'ip -o address show to {address} | grep -q . && \
! /usr/bin/curl -fs -m 2 --unix-socket {control} http://agent/replicated'"
 interval 1
 timeout 3
 fall 3
 weight 154
 init_fail
}}
"""


def add_client_host(network: NamespaceNetwork) -> NamespaceHost:
    """Adds the client host on the LAN, whose connections must survive a failover."""
    host = network.add_host("user", eth0=("lan", "10.1.0.2/24", "fd00:1::2/64"))
    _disable_arp_locktime(host)
    host.run_ip_batch("route add default via 10.1.0.1", "route add ::/0 via fd00:1::1")
    return host


def add_server_host(network: NamespaceNetwork) -> NamespaceHost:
    """Adds the server host on the WAN. It has no route to the LAN."""
    host = network.add_host("server", eth0=("wan", f"{SERVER}/24", f"{SERVER_V6}/64"))
    _disable_arp_locktime(host)
    return host


def add_backend_host(network: NamespaceNetwork, address: str) -> NamespaceHost:
    """Adds a host on the WAN whose default route is the active gateway."""
    host = network.add_host(f"backend{address.rpartition('.')[2]}", eth0=("wan", f"{address}/24"))
    _disable_arp_locktime(host)
    host.run_ip_batch(f"route add default via {VIRTUAL_ADDRESSES[1]}")
    return host


def _disable_arp_locktime(host: NamespaceHost) -> None:
    """Makes a host accept a new owner of an IP address immediately.

    By default, a host that has sent an ARP request within the last second ignores another gateway's announcement, and
    in this lab every host has just sent one."""
    host.run("sysctl", "-qw", "net.ipv4.neigh.eth0.locktime=0")


class LabGateway:
    """A NAT gateway in a network namespace that can run keepalived and the conntrack agent.

    `number` is 1 to 9. The running gateway with the lowest number holds the virtual addresses."""

    def __init__(self, network: NamespaceNetwork, number: int, directory: Path) -> None:
        self.name = f"gateway{number}"
        self._network, self.number = network, number
        self.directory = directory / self.name
        self.directory.mkdir(exist_ok=True)
        self.control_socket = self.directory / "control"
        self.admin_address = f"10.9.0.{10 + number}"
        """The gateway's address on the admin network, which it shares with the cluster's nodes."""
        self.agent_pid = 0
        self.alive = True
        self.host = network.add_host(
            self.name,
            lan0=("lan", f"10.1.0.{10 + number}/24", f"fd00:1::{10 + number}/64"),
            wan0=("wan", f"10.2.0.{10 + number}/24", f"fd00:2::{10 + number}/64"),
            admin0=("admin", f"{self.admin_address}/24"),
        )
        self.host.run("sysctl", "-qw", *_SYSCTLS)
        self.host.run("nft", "-f", "-", text=_NFTABLES_RULES)

    @property
    def active(self) -> bool:
        """Whether this gateway holds the virtual address."""
        return f" {VIRTUAL_ADDRESSES[0]}/" in self.host.run("ip", "-4", "address", "show", "dev", "lan0")

    @property
    def is_agent_ready(self) -> bool:
        try:
            return send_control_request(self.control_socket, "GET", "/ready", _REQUEST_TIMEOUT_S)[0] == HTTPStatus.OK
        except AgentError:
            return False

    def hold_addresses(self, *, is_holding: bool) -> None:
        """Adds or removes the virtual addresses, as keepalived would."""
        self.host.run_ip_batch(
            *(
                f"address replace {address}/{'64 nodad' if ':' in address else 24} dev {device}"
                if is_holding
                else f"address flush dev {device} to {address}"
                for address, device in zip(VIRTUAL_ADDRESSES, ("lan0", "wan0") * 2, strict=True)
            )
        )

    def disable_source_nat(self) -> None:
        """Lets backends see the clients' addresses."""
        self.host.run("nft", "flush", "chain", "inet", "gateway", "sources")

    def start_keepalived(self, *, track_agent: bool = False) -> None:
        """Starts keepalived. With `track_agent`, VRRP prefers a gateway whose conntrack agent has replicated the other
        gateways' connections, and the active gateway keeps the addresses until its own are replicated."""
        config, priority = self.directory / "keepalived.conf", 150 - 20 * self.number
        check = (
            _AGENT_CHECK_CONFIG.format(control=self.control_socket, address=VIRTUAL_ADDRESSES[0]) if track_agent else ""
        )
        track = " track_script {\n  has_the_flows\n  must_keep_address\n }" if track_agent else ""
        text = _KEEPALIVED_CONFIG.format(
            name=self.name, priority=priority, advert_s=VRRP_ADVERT_INTERVAL_S, check=check, track=track
        )
        config.write_text(text)
        pid_options = [f"--{name}={self.directory / name}" for name in _PID_FILES]
        for name in _PID_FILES:  # a freshly booted host has no PID files
            (self.directory / name).unlink(missing_ok=True)
        command = ["keepalived", "--dont-fork", "--log-console", "--vrrp", "--use-file", str(config), *pid_options]
        self.host.start(*command, log=self.directory / "keepalived.log")

    def start_agent(self, cluster: str, *options: str) -> None:
        """Starts the conntrack agent. `cluster` is the HOST:PORT of a node."""
        command = [
            "-m",
            "rocinante.cli.main",
            "-c",
            cluster,
            "agent",
            "conntrack",
            "--control",
            str(self.control_socket),
        ]
        command += [part for address in VIRTUAL_ADDRESSES for part in ("--virtual-address", address)]
        self.agent_pid = self.host.start_python(*command, *options, log=self.directory / "agent.log").pid

    def read_agent_log(self) -> str:
        path = self.directory / "agent.log"
        return path.read_text() if path.exists() else ""

    def power_off(self) -> None:
        """Simulates a power failure: removes the gateway's processes, links and kernel state immediately.
        Idempotent."""
        if self.alive:
            self.alive = False
            self._network.remove_host(self.host)
