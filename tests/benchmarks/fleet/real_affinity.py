"""A real affinity in its own process: `real_affinity.py ENDPOINTS OPTIONS`, where OPTIONS is a JSON object.

It reads one JSON command per line, and prints the result. It uses only the public client API, so that it also runs with
the client of an older source tree."""

import json
import os
import random
import socket
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from rocinante.client import Client, FlowAffinity
from rocinante.flows import FlowTuple

_PAUSE_S: Final = 0.005
"""Lets the cluster finish replicating a claim before the next one starts."""
_TIMEOUT_S: Final = 60.0
_TCP_INFO: Final = struct.Struct("128xQ")
"""Linux's `struct tcp_info`, up to `tcpi_bytes_received`."""


def _claim(affinity: FlowAffinity) -> None:
    flow = FlowTuple(0, 6, random.randbytes(4), random.randrange(1 << 16), bytes((198, 51, 100, 7)), 443)
    affinity.get_or_assign(flow, lambda: "10.0.0.5:8443")


def hold_flows(affinity: FlowAffinity, count: int) -> None:
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(_claim, [affinity] * count))


def time_claims(affinity: FlowAffinity, seconds: float) -> list[float]:
    """Claims one flow at a time, and returns the latencies in microseconds."""
    times_us: list[float] = []
    end_s = time.monotonic() + seconds
    while not times_us or time.monotonic() < end_s:
        time.sleep(_PAUSE_S)
        started_s = time.perf_counter()
        _claim(affinity)
        times_us.append(1e6 * (time.perf_counter() - started_s))
    return times_us


def count_received_bytes(_: FlowAffinity) -> dict[str, int]:
    """Returns the kernel's count for each TCP connection of this process."""
    counts = {}
    for path in Path("/proc/self/fd").iterdir():
        with suppress(OSError), socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            counts[str(os.fstat(connection.fileno()).st_ino)] = _TCP_INFO.unpack(info)[0]
    return counts


def main() -> None:
    endpoints, options = sys.argv[1].split(","), json.loads(sys.argv[2])
    commands: dict[str, Any] = {"hold": hold_flows, "time": time_claims, "bytes": count_received_bytes}
    has_mirror = options.pop("mirror")
    with (
        Client(endpoints, **options) as client,
        client.flows.affinity(timeout_s=_TIMEOUT_S, mirror=has_mirror) as affinity,
    ):
        if not affinity.wait(_TIMEOUT_S):
            raise SystemExit(f"the affinity did not become ready: {affinity.problem}")
        for line in sys.stdin:
            name, *arguments = json.loads(line)
            result = commands[name](affinity, *arguments)
            if affinity.stats.fallbacks:
                raise SystemExit("the affinity chose a backend without the cluster")
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
