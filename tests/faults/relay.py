"""A user-space relay that delays packets. Run it in the bridge's namespace: `python -m tests.faults.relay LOW_MS
HIGH_MS SEED`.

It replaces netem, which the test kernel lacks, with two TAP devices. An nftables rule (see network.py) forwards the
selected packets to `delay-in`. The relay holds each frame for its delay and writes it to `delay-out`, which is a bridge
port. The delay therefore applies to packets, below the kernel's TCP. Each direction between two hosts has its own delay
between LOW_MS and HIGH_MS, derived from SEED. Each packet deviates from it by up to `JITTER`, so packets are
occasionally reordered, as on a real network path.

Prints `ready` on stdout once both devices exist, and on SIGTERM prints the number of delayed packets as JSON."""

import fcntl
import heapq
import json
import os
import random
import selectors
import signal
import struct
import sys
import time
from typing import Final

DELAY_IN: Final = "delay-in"
DELAY_OUT: Final = "delay-out"
JITTER: Final = 0.1
FRAME_BYTES_MAX: Final = 65_536
QUEUED_FRAMES_MAX: Final = 100_000
"""Maximum number of queued frames. Further frames are dropped, as by a router with a full queue."""
_IPV4: Final = b"\x08\x00"
_TUNSETIFF: Final = 0x400454CA
_IFF_TAP_NO_PI: Final = 0x1002


def open_tap(name: str) -> int:
    """Creates a TAP device in the current network namespace and returns its descriptor. Closing the descriptor removes
    the device."""
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP_NO_PI))
    return descriptor


class DelayRelay:
    """Forwards frames from one TAP device to another after a delay. `low_s` and `high_s` bound the base delay of each
    direction."""

    def __init__(self, source: int, target: int, low_s: float, high_s: float, rng: random.Random) -> None:
        self._source = source
        self._target = target
        self._bounds_s = (low_s, high_s)
        self._rng = rng
        self._delays_s: dict[bytes, float] = {}
        """Base delay of each direction, keyed by the frame's two MAC addresses."""
        self._queue: list[tuple[float, int, bytes]] = []
        self.packets = 0
        self.dropped = 0
        self.running = True

    def run(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._source, selectors.EVENT_READ)
            while self.running:
                timeout_s = max(0.0, self._queue[0][0] - time.monotonic()) if self._queue else 0.2
                if selector.select(timeout_s):
                    self._receive_frames()
                self._send_due_frames(time.monotonic())

    def _receive_frames(self) -> None:
        """Reads all available frames and queues them with their due times."""
        while True:
            try:
                frame = os.read(self._source, FRAME_BYTES_MAX)
            except BlockingIOError:
                return
            if frame[12:14] != _IPV4:
                continue  # traffic that this host itself sends on a new interface
            if len(self._queue) >= QUEUED_FRAMES_MAX:
                self.dropped += 1
                continue
            direction = frame[:12]
            delay_s = self._delays_s.get(direction)
            if delay_s is None:
                delay_s = self._delays_s[direction] = self._rng.uniform(*self._bounds_s)
            self.packets += 1
            due = time.monotonic() + delay_s * self._rng.uniform(1 - JITTER, 1 + JITTER)
            heapq.heappush(self._queue, (due, self.packets, frame))

    def _send_due_frames(self, now: float) -> None:
        while self._queue and self._queue[0][0] <= now:
            frame = heapq.heappop(self._queue)[2]
            try:
                os.write(self._target, frame)
            except BlockingIOError:
                self.dropped += 1

    def format_status(self) -> dict[str, object]:
        delays_ms = sorted(round(delay_s * 1000, 1) for delay_s in self._delays_s.values())
        return {"packets": self.packets, "dropped": self.dropped, "delays_ms": delays_ms}


def main() -> int:
    low_ms, high_ms, seed = float(sys.argv[1]), float(sys.argv[2]), sys.argv[3]
    source, target = open_tap(DELAY_IN), open_tap(DELAY_OUT)
    relay = DelayRelay(source, target, low_ms / 1000, high_ms / 1000, random.Random(seed))

    def stop(*_: object) -> None:
        relay.running = False

    signal.signal(signal.SIGTERM, stop)
    print("ready", flush=True)
    relay.run()
    print(json.dumps(relay.format_status()), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
