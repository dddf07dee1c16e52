"""Allocates free TCP and UDP ports for tests.

A test run claims each of its last `CLAIMS_MAX` ports by binding an abstract Unix socket named after it, so that
concurrent runs on the same host do not get the same port. The sockets disappear with the process. The number of claims
is limited because `select` does not support file descriptors above 1023.

Ports are below the kernel's ephemeral range (`net.ipv4.ip_local_port_range`, from 32768 by default), so an outgoing
connection cannot take one between the probe and its use."""

import itertools
import os
import select
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

FIRST_PORT: Final = 20_000
LAST_PORT: Final = 32_000
CLAIMS_MAX: Final = 400
HOST: Final = "127.0.0.1"

_claims: dict[int, socket.socket] = {}
_candidates = itertools.cycle(range(FIRST_PORT, LAST_PORT))
# Concurrent runs start at different offsets in the port range.
for _ in range(os.getpid() * 37 % (LAST_PORT - FIRST_PORT)):
    next(_candidates)


def free_port(host: str = HOST) -> int:
    """Returns a port that is free on `host` for TCP and UDP, and claims it for the caller. Raises `OSError` if there is
    none."""
    for port in itertools.islice(_candidates, LAST_PORT - FIRST_PORT):
        if port not in _claims and (claim := _claim_port(port)) is not None:
            if _can_bind(host, port):
                _claims[port] = claim
                if len(_claims) > CLAIMS_MAX:
                    _claims.pop(next(iter(_claims))).close()
                return port
            claim.close()
    raise OSError(f"no free port between {FIRST_PORT} and {LAST_PORT}")


def free_ports(count: int, host: str = HOST) -> list[int]:
    """Returns `count` distinct free ports, each claimed as by `free_port`."""
    return [free_port(host) for _ in range(count)]


def free_port_range(count: int, host: str = HOST) -> int:
    """Claims `count` consecutive free ports and returns the first one."""
    block: list[int] = []
    while len(block) < count:
        port = free_port(host)
        block = [*block, port] if block and port == block[-1] + 1 else [port]
    return block[0]


def _claim_port(port: int) -> socket.socket | None:
    claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        claim.bind(f"\0rocinante-test-port-{port}")
    except OSError:
        claim.close()
        return None
    return claim


def _can_bind(host: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(family, kind) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a port in TIME_WAIT is still usable
            try:
                probe.bind((host, port))
            except OSError:
                return False
    return True


@contextmanager
def refused_endpoint() -> Iterator[str]:
    """Yields an IP:PORT endpoint that refuses connections. The port is bound, so no other process can listen on it."""
    with socket.socket() as bound_socket:
        bound_socket.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound_socket.getsockname()[1]}"


def count_waiting_connections(listener: socket.socket) -> int:
    """Accepts and closes the connections in a listener's queue, and returns their number."""
    count = 0
    while select.select([listener], [], [], 0)[0]:
        listener.accept()[0].close()
        count += 1
    return count
