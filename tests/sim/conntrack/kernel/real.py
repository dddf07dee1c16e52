"""Uses this host's kernel as a gateway between two TUN devices of this process, in a separate network namespace.

By the time `write` to one device returns, the packet has either left through the other device or been dropped."""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
import time
from pathlib import Path
from typing import Final

from rocinante.agents.conntrack.ctnetlink import Socket, opened
from tests.sim.conntrack.kernel import messages

from .messages import Header
from .packet import Packet, decoded, encoded

OUTSIDE: Final = "10.2.0.1"
MTU: Final = 65_000
_TUNSETIFF: Final = 0x400454CA
_TUN, _NO_INFORMATION = 0x1, 0x1000
_SYSCTL: Final = Path("/proc/sys/net")
_RULES: Final = f"""
flush ruleset
table ip gateway {{
 chain input {{
  type filter hook input priority 0; policy accept;
  ct state invalid drop
  iifname "wan0" ip daddr {OUTSIDE} ct state new drop
 }}
 chain forward {{
  type filter hook forward priority 0; policy drop;
  ct state invalid drop
  ct state established,related accept
  iifname "lan0" ct state new accept
 }}
 chain sources {{
  type nat hook postrouting priority 100;
  oifname "wan0" snat ip to {OUTSIDE}
 }}
}}
"""
_BEGINNING: Final = {"tcp_loose": 0, "tcp_be_liberal": 0, "acct": 1, "events": 1}
_COMMANDS: Final = f"""
link set lo up
link set lan0 up mtu {MTU}
link set wan0 up mtu {MTU}
address add 10.1.0.1/24 dev lan0
address add {OUTSIDE}/24 dev wan0
"""


class RealKernel:
    """This host's kernel, configured as a NAT gateway. The process must have its own network namespace (`unshare
    --net`)."""

    def __init__(self) -> None:
        self._devices = {name: _device(name) for name in ("lan0", "wan0")}
        self.set("ipv6/conf/all/disable_ipv6", 1)
        subprocess.run(["ip", "-batch", "-"], input=_COMMANDS, text=True, check=True)
        subprocess.run(["nft", "-f", "-"], input=_RULES, text=True, check=True)
        self.set("ipv4/ip_forward", 1)
        self._asking = opened()

    def begin(self) -> None:
        """Restores the conntrack settings with which every script starts."""
        for name, value in _BEGINNING.items():
            self.set(f"netfilter/nf_conntrack_{name}", value)

    @staticmethod
    def set(name: str, value: int) -> None:
        """Writes a sysctl under /proc/sys/net."""
        (_SYSCTL / name).write_text(str(value))

    def open(self, groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> Socket:
        return opened(groups, leave_out=leave_out, buffer_bytes=buffer_bytes)

    def forward(self, packet: Packet) -> Packet | None:
        inside = packet.source[:2] == b"\x0a\x01"
        came, goes = ("lan0", "wan0") if inside else ("wan0", "lan0")
        os.write(self._devices[came], encoded(packet))
        try:
            return decoded(os.read(self._devices[goes], MTU))
        except BlockingIOError:
            return None

    def wait(self, seconds: int) -> None:
        """Simulates elapsed time by reducing the timeout of every entry. Waits shorter than 10 s really sleep."""
        if seconds < 10:
            time.sleep(seconds)
            return
        for body in self._entries():
            parts = messages.tree(body[4:])
            left = int.from_bytes(parts[messages.TIMEOUT]) + 1 - seconds
            changed = messages.attribute(messages.TIMEOUT, max(left, 0).to_bytes(4))
            way = messages.attribute(messages.ORIGINAL | 0x8000, parts[messages.ORIGINAL])
            self._asking.send(messages.message(Header(messages.NEW, messages.REQUEST, 0, 0), body[:4] + way + changed))
        time.sleep(0.01)
        self._entries()  # a dump removes expired entries

    @property
    def port(self) -> int:
        """The netlink port ID of the socket that `wait` uses. Events caused by its requests are not part of the
        script."""
        port: int = self._asking.getsockname()[0]
        return port

    def _entries(self) -> list[bytes]:
        return entries(self._asking)

    def close(self) -> None:
        self._asking.close()
        for device in self._devices.values():
            os.close(device)


def entries(socket: Socket) -> list[bytes]:
    """Dumps the conntrack table and returns the message body of each entry."""
    socket.send(messages.message(Header(messages.GET, messages.REQUEST | messages.DUMP, 0, 0), bytes(4)))
    found: list[bytes] = []
    while True:
        for header, body in messages.split(socket.recv(1 << 16)):
            if header.kind in (messages.DONE, messages.ERROR):
                return found
            found.append(body)


def _device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TUN | _NO_INFORMATION))
    return device
