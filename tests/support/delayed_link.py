"""A link with a constant delay between two hosts of a lab. It uses tap devices, because not every kernel has netem."""

import fcntl
import json
import os
import select
import struct
import threading
import time
from collections import deque
from typing import Final

from rocinante.tools.netns.network import NamespaceHost, NamespaceNetwork
from tests.support.namespaces import enter_namespace

_TUNSETIFF: Final = 0x400454CA
_TAP_WITHOUT_HEADER: Final = 0x1002


class DelayedLink:
    """Gives both hosts an interface with this name, or the second one with `peer_name`. Each direction has the
    delay."""

    def __init__(
        self, first: NamespaceHost, second: NamespaceHost, name: str, delay_s: float, peer_name: str = ""
    ) -> None:
        one, other = _open_tap(first, name), _open_tap(second, peer_name or name)
        self._peers = {one: other, other: one}
        self._delay_s = delay_s
        self._is_closed = False
        self._thread = threading.Thread(target=self._forward, name="test-link")
        self._thread.start()

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        for descriptor in self._peers:
            os.close(descriptor)

    def _forward(self) -> None:
        frames: deque[tuple[float, int, bytes]] = deque()
        while not self._is_closed:
            wait_s = max(0.0, frames[0][0] - time.monotonic()) if frames else 0.1
            for source in select.select(list(self._peers), [], [], wait_s)[0]:
                frames.append((time.monotonic() + self._delay_s, self._peers[source], os.read(source, 65_536)))
            while frames and frames[0][0] <= time.monotonic():
                try:
                    os.write(*frames.popleft()[1:])
                except OSError:
                    continue  # the interface is down


def delay_host(network: NamespaceNetwork, host: NamespaceHost, delay_s: float) -> DelayedLink:
    """Inserts a delay between a host with one interface and its network."""
    (port,), switch = host.ports, network.switch
    (state,) = json.loads(switch.run("ip", "-json", "link", "show", port))
    link = DelayedLink(switch, switch, f"{port}-near", delay_s, f"{port}-far")
    network.add_bridges(f"{port}-line")
    switch.run_ip_batch(
        f"link set {port} master {port}-line",
        f"link set {port}-near master {port}-line up",
        f"link set {port}-far master {state['master']} up",
    )
    return link


def _open_tap(host: NamespaceHost, name: str) -> int:
    with enter_namespace(host):
        descriptor = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITHOUT_HEADER))
    return descriptor
