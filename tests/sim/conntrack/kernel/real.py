"""Uses this host's kernel as a gateway between two TUN devices of this process, in a separate network namespace.

By the time `write` to one device returns, the packet has either left through the other device or been dropped."""

import fcntl
import os
import struct
import subprocess
import time
from pathlib import Path
from typing import Final

from rocinante.agents.conntrack.ctnetlink import NetlinkSocket, open_netfilter_socket
from tests.sim.conntrack.kernel import messages

from .messages import NetlinkHeader
from .packet import Packet, decode_packet, encode_packet

WAN_ADDRESS: Final = "10.2.0.1"
MTU: Final = 65_000
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x1, 0x1000
_SYSCTL: Final = Path("/proc/sys/net")
_NFT_RULES: Final = f"""
flush ruleset
table ip gateway {{
 chain input {{
  type filter hook input priority 0; policy accept;
  ct state invalid drop
  iifname "wan0" ip daddr {WAN_ADDRESS} ct state new drop
 }}
 chain forward {{
  type filter hook forward priority 0; policy drop;
  ct state invalid drop
  ct state established,related accept
  iifname "lan0" ct state new accept
 }}
 chain sources {{
  type nat hook postrouting priority 100;
  oifname "wan0" snat ip to {WAN_ADDRESS}
 }}
}}
"""
_INITIAL_SETTINGS: Final = {"tcp_loose": 0, "tcp_be_liberal": 0, "acct": 1, "events": 1}
_IP_COMMANDS: Final = f"""
link set lo up
link set lan0 up mtu {MTU}
link set wan0 up mtu {MTU}
address add 10.1.0.1/24 dev lan0
address add {WAN_ADDRESS}/24 dev wan0
"""


class RealKernel:
    """This host's kernel, configured as a NAT gateway. The process must have its own network namespace (`unshare
    --net`)."""

    def __init__(self) -> None:
        self._devices = {name: _open_tun_device(name) for name in ("lan0", "wan0")}
        self.set_sysctl("ipv6/conf/all/disable_ipv6", 1)
        subprocess.run(["ip", "-batch", "-"], input=_IP_COMMANDS, text=True, check=True)
        subprocess.run(["nft", "-f", "-"], input=_NFT_RULES, text=True, check=True)
        self.set_sysctl("ipv4/ip_forward", 1)
        self._request_socket = open_netfilter_socket()

    def reset_settings(self) -> None:
        """Restores the conntrack settings with which every script starts."""
        for name, value in _INITIAL_SETTINGS.items():
            self.set_sysctl(f"netfilter/nf_conntrack_{name}", value)

    @staticmethod
    def set_sysctl(name: str, value: int) -> None:
        """Writes a sysctl under /proc/sys/net."""
        (_SYSCTL / name).write_text(str(value))

    def open(self, groups: int = 0, *, bpf_filter: bytes = b"", buffer_bytes: int = 0) -> NetlinkSocket:
        return open_netfilter_socket(groups, bpf_filter=bpf_filter, buffer_bytes=buffer_bytes)

    def forward(self, packet: Packet) -> Packet | None:
        from_lan = packet.source[:2] == b"\x0a\x01"
        ingress, egress = ("lan0", "wan0") if from_lan else ("wan0", "lan0")
        os.write(self._devices[ingress], encode_packet(packet))
        try:
            return decode_packet(os.read(self._devices[egress], MTU))
        except BlockingIOError:
            return None

    def wait(self, seconds: int) -> None:
        """Simulates elapsed time by reducing the timeout of every entry. Waits shorter than 10 s really sleep."""
        if seconds < 10:
            time.sleep(seconds)
            return
        for body in self._dump_entries():
            attributes = messages.parse_attributes(body[4:])
            remaining_s = int.from_bytes(attributes[messages.TIMEOUT]) + 1 - seconds
            timeout_attribute = messages.encode_attribute(messages.TIMEOUT, max(remaining_s, 0).to_bytes(4))
            tuple_attribute = messages.encode_attribute(messages.ORIGINAL | 0x8000, attributes[messages.ORIGINAL])
            self._request_socket.send(
                messages.encode_message(
                    NetlinkHeader(messages.NEW, messages.REQUEST, 0, 0), body[:4] + tuple_attribute + timeout_attribute
                )
            )
        time.sleep(0.01)
        self._dump_entries()  # a dump removes expired entries

    @property
    def port(self) -> int:
        """The netlink port ID of the socket that `wait` uses. Events caused by its requests are not part of the
        script."""
        port: int = self._request_socket.getsockname()[0]
        return port

    def _dump_entries(self) -> list[bytes]:
        return dump_entries(self._request_socket)

    def close(self) -> None:
        self._request_socket.close()
        for device in self._devices.values():
            os.close(device)


def dump_entries(socket: NetlinkSocket) -> list[bytes]:
    """Dumps the conntrack table and returns the message body of each entry."""
    socket.send(messages.encode_message(NetlinkHeader(messages.GET, messages.REQUEST | messages.DUMP, 0, 0), bytes(4)))
    bodies: list[bytes] = []
    while True:
        for header, body in messages.split_messages(socket.recv(1 << 16)):
            if header.kind in (messages.DONE, messages.ERROR):
                return bodies
            bodies.append(body)


def _open_tun_device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI))
    return device
