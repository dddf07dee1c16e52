"""Creates and observes the TCP connections that fill a gateway's table. Runs as a script in the lab's namespaces.

    gateway_traffic.py serve ADDRESS [SOURCE-PREFIX]
    gateway_traffic.py churn SERVICE-ADDRESS COUNT SOURCE-ADDRESS...
    gateway_traffic.py fill SERVICE-ADDRESS COUNT SOURCE-ADDRESS...
    gateway_traffic.py probe SERVICE-ADDRESS SOURCE-ADDRESS...
    gateway_traffic.py await-count COUNT

`churn` opens connections one after the other, and waits until the server of gateway_load.py closes each.
`fill` abandons its connections without a packet, so that they stay established in the gateway and need no sockets.
`probe` does the same once for each address, from a port that `fill` does not use.
`await-count` exits when the connection table has at most this many entries."""

import itertools
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NoReturn

CHURN_PORT: Final = 8000
FILL_PORT: Final = 8001
SOURCE_PREFIX: Final = "10.1.0."
_TCP_REPAIR: Final = 19
_PROBE_PORTS: Final = range(1024, 1025)
_SOURCE_PORTS: Final = range(1025, 65536)
_POLL_S: Final = 0.005


def serve(address: str, source_prefix: str = SOURCE_PREFIX) -> NoReturn:
    listener = socket.create_server((address, FILL_PORT), backlog=4096)
    while True:
        connection, (peer, _) = listener.accept()
        with connection:
            if peer.startswith(source_prefix):  # not a health check
                connection.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)


def connect(service: tuple[str, int], sources: Sequence[str], ports: range = _SOURCE_PORTS) -> Iterator[socket.socket]:
    """Yields new connections. None repeats the address and port of an earlier one."""
    for port, source in itertools.product(ports, sources):
        with socket.socket() as sock:
            sock.bind((source, port))
            sock.connect(service)
            yield sock
    raise SystemExit("the source ports are exhausted")


def churn(address: str, count: int, sources: Sequence[str]) -> None:
    for sock in itertools.islice(connect((address, CHURN_PORT), sources), count):
        sock.recv(1)


def fill(address: str, count: int, sources: Sequence[str], ports: range = _SOURCE_PORTS) -> None:
    for sock in itertools.islice(connect((address, FILL_PORT), sources, ports), count):
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)


def await_count(count: int) -> None:
    print("ready", flush=True)
    while int(Path("/proc/sys/net/netfilter/nf_conntrack_count").read_text()) > count:
        time.sleep(_POLL_S)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["serve", address, *prefix]:
            serve(address, *prefix)
        case ["churn", address, count, *sources]:
            churn(address, int(count), sources)
        case ["fill", address, count, *sources]:
            fill(address, int(count), sources)
        case ["probe", address, *sources]:
            fill(address, len(sources), sources, _PROBE_PORTS)
        case ["await-count", count]:
            await_count(int(count))
