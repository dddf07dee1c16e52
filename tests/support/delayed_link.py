"""A link with a constant delay between two hosts of a lab. It uses tap devices, because not every kernel has netem."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from typing import Final

from rocinante.tools.netns.network import NamespaceHost
from tests.support.namespaces import enter_namespace

_TUNSETIFF: Final = 0x400454CA
_TAP_WITHOUT_HEADER: Final = 0x1002


class DelayedLink:
    """Gives both hosts an interface with this name. Each direction has the delay."""

    def __init__(self, first: NamespaceHost, second: NamespaceHost, name: str, delay_s: float) -> None:
        one, other = _open_tap(first, name), _open_tap(second, name)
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


def _open_tap(host: NamespaceHost, name: str) -> int:
    with enter_namespace(host):
        descriptor = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITHOUT_HEADER))
    return descriptor
