"""A standard Linux gateway in a network namespace. nftables performs NAT and accepts established connections, and
keepalived fails over the virtual addresses. Rocinante adds only the conntrack agent.

                     10.1.0.1                     10.2.0.1
    user 10.1.0.2 ---- lan --- gateway ---- wan ---- server 10.2.0.9
                                  |
                            admin 10.9.0.0/24 --- Rocinante's nodes

The server can reach the user only through the gateway that translated the connection. IPv6 uses the same layout with
fd00:1:: and fd00:2::. The gateway also forwards port 8080 of its LAN address to port 80 of the server."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from rocinante.tools.netns.network import Host, Network

SERVER: Final = "10.2.0.9"
SERVER_V6: Final = "fd00:2::9"
FORWARDED_PORT: Final = 8080
VIRTUAL: Final = ("10.1.0.1", "10.2.0.1", "fd00:1::1", "fd00:2::1")
"""The virtual addresses: the users' default gateway on the LAN, and the source address of NATed connections on the
WAN."""
_PID_FILES: Final = ("pid", "vrrp_pid", "checkers_pid")
ADVERT_S: Final = 0.1
_RULES: Final = """
table inet gateway {
 chain input {
  type filter hook input priority 0; policy accept;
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
_SETTINGS: Final = (
    "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.netfilter.nf_conntrack_tcp_loose=0",
)  # fmt: skip
_KEEPALIVED: Final = """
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
_CHECK: Final = """
vrrp_script has_the_flows {{
 script "/usr/bin/curl -fs --unix-socket {control} http://agent/ready"
 interval 1
 fall 3
 weight 100
 init_fail
}}
"""


def user(network: Network) -> Host:
    """Adds the client host on the LAN, whose connections must survive a failover."""
    made = network.host("user", eth0=("lan", "10.1.0.2/24", "fd00:1::2/64"))
    _believe_at_once(made)
    made.ip("route add default via 10.1.0.1", "route add ::/0 via fd00:1::1")
    return made


def server(network: Network) -> Host:
    """Adds the server host on the WAN. It has no route to the LAN."""
    made = network.host("server", eth0=("wan", f"{SERVER}/24", f"{SERVER_V6}/64"))
    _believe_at_once(made)
    return made


def _believe_at_once(host: Host) -> None:
    """Makes a host accept a new owner of an IP address immediately.

    By default, a host that has sent an ARP request within the last second ignores another gateway's announcement, and
    in this lab every host has just sent one."""
    host.run("sysctl", "-qw", "net.ipv4.neigh.eth0.locktime=0")


class Gateway:
    """A NAT gateway in a network namespace that can run keepalived and the conntrack agent.

    `number` is 1 to 9. The running gateway with the lowest number holds the virtual addresses."""

    def __init__(self, network: Network, number: int, directory: Path) -> None:
        self.name = f"gateway{number}"
        self._network, self.number = network, number
        self.directory = directory / self.name
        self.directory.mkdir(exist_ok=True)
        self.control = self.directory / "control"
        self.admin = f"10.9.0.{10 + number}"
        """The gateway's address on the admin network, which it shares with the cluster's nodes."""
        self.agent_pid = 0
        self.alive = True
        self.host = network.host(
            self.name,
            lan0=("lan", f"10.1.0.{10 + number}/24", f"fd00:1::{10 + number}/64"),
            wan0=("wan", f"10.2.0.{10 + number}/24", f"fd00:2::{10 + number}/64"),
            admin0=("admin", f"{self.admin}/24"),
        )
        self.host.run("sysctl", "-qw", *_SETTINGS)
        self.host.run("nft", "-f", "-", text=_RULES)

    @property
    def active(self) -> bool:
        """Whether this gateway holds the virtual address."""
        return f" {VIRTUAL[0]}/" in self.host.run("ip", "-4", "address", "show", "dev", "lan0")

    def start_keepalived(self, *, asks: bool = False) -> None:
        """Starts keepalived. With `track_agent`, it prefers a gateway whose agent has the flows of the other
        gateways."""
        config, priority = self.directory / "keepalived.conf", 150 - 20 * self.number
        check = _CHECK.format(control=self.control) if asks else ""
        track = " track_script {\n  has_the_flows\n }" if asks else ""
        text = _KEEPALIVED.format(name=self.name, priority=priority, advert_s=ADVERT_S, check=check, track=track)
        config.write_text(text)
        files = [f"--{name}={self.directory / name}" for name in _PID_FILES]
        for name in _PID_FILES:  # a freshly booted host has no PID files
            (self.directory / name).unlink(missing_ok=True)
        command = ["keepalived", "--dont-fork", "--log-console", "--vrrp", "--use-file", str(config), *files]
        self.host.start(*command, log=self.directory / "keepalived.log")

    def start_agent(self, cluster: str, *options: str) -> None:
        """Starts the conntrack agent. `cluster` is the HOST:PORT of a node."""
        command = ["-m", "rocinante.cli.main", "-c", cluster, "agent", "conntrack", "--control", str(self.control)]
        command += [part for address in VIRTUAL for part in ("--virtual-address", address)]
        self.agent_pid = self.host.python(*command, *options, log=self.directory / "agent.log").pid

    def log(self) -> str:
        path = self.directory / "agent.log"
        return path.read_text() if path.exists() else ""

    def die(self) -> None:
        """Simulates a power failure: removes the gateway's processes, links and kernel state immediately.
        Idempotent."""
        if self.alive:
            self.alive = False
            self._network.remove(self.host)
