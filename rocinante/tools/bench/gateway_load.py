"""Creates and observes conntrack entries in a gateway's kernel over netlink. Must run in the gateway's network
namespace:

    python -m rocinante.tools.bench.gateway_load flood COUNT
    python -m rocinante.tools.bench.gateway_load pulse COUNT PAUSE
    python -m rocinante.tools.bench.gateway_load watch COUNT

- `flood` creates COUNT connections as fast as the kernel accepts them. It prepares its messages, prints `ready`, and
  starts after reading a line from standard input.
- `pulse` creates one connection every PAUSE seconds and prints its sequence number and a timestamp.
- `watch` prints the sequence number and a timestamp of each connection that appears in this kernel.

Each connection produces the three conntrack events of a TCP handshake."""

from __future__ import annotations

import select
import sys
import time
from collections.abc import Iterator
from typing import Final

from rocinante.agents.conntrack.bounds import INSTALL_TOGETHER
from rocinante.agents.conntrack.ctnetlink import Events, Installer
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.netlink_requests import changing, creating
from rocinante.flows import TcpState

_SERVER: Final = bytes((10, 2, 0, 9))
_OUTSIDE: Final = bytes((10, 2, 0, 1))
_PORTS: Final = 32_768
_FIRST_PORT: Final = 1_024
PATIENCE_S: Final = 10.0
"""If no new connection arrives for this long, the remaining ones are considered lost."""
_HANDSHAKE: Final = (
    (TcpState.SYN_SENT, 0, 120),
    (TcpState.SYN_RECV, 2, 60),
    (TcpState.ESTABLISHED, 6, 432_000),
)
"""TCP state, conntrack status and kernel timeout in seconds for each step of the handshake."""


def connection(number: int) -> Entry:
    """Returns the conntrack entry of the NATed test connection with the given sequence number."""
    user, port = bytes((10, 1, 1, 2 + number // _PORTS)), _FIRST_PORT + number % _PORTS
    server_port = 443 + number // _PORTS
    ends = (user, _SERVER, port, server_port, _SERVER, _OUTSIDE, server_port, port)
    return Entry(*ends, 6, status=8, timeout_s=3_600, tcp_state=1)


def handshake(number: int) -> Iterator[bytes]:
    """Yields the netlink messages for the TCP handshake of the connection with the given sequence number."""
    entry = connection(number)
    for state, status, timeout_s in _HANDSHAKE:
        seen = entry._replace(tcp_state=int(state), status=status, timeout_s=timeout_s)
        yield creating(seen, 0) if state is TcpState.SYN_SENT else changing(seen, 0)


def number_of(entry: Entry) -> int:
    return (entry.source[3] - 2) * _PORTS + entry.source_port - _FIRST_PORT


def flood(count: int) -> None:
    made = [order for number in range(count) for order in handshake(number)]
    kernel = Installer()
    print("ready", flush=True)
    sys.stdin.readline()
    for at in range(0, len(made), INSTALL_TOGETHER):
        kernel.send(made[at : at + INSTALL_TOGETHER])
    print("done", flush=True)


def pulse(count: int, pause_s: float) -> None:
    kernel = Installer()
    for number in range(count):
        orders = list(handshake(number))
        print(number, time.monotonic_ns(), flush=True)
        kernel.send(orders)
        time.sleep(pause_s)


def watch(count: int) -> None:
    events, seen, came_s = Events(0), set[int](), time.monotonic()
    print("ready", flush=True)

    def note(entry: Entry) -> None:
        nonlocal came_s
        if entry.destination == _SERVER and (number := number_of(entry)) not in seen:
            seen.add(number)
            came_s = time.monotonic()
            print(number, time.monotonic_ns(), flush=True)

    waiting = select.poll()  # Block until the kernel has events: busy polling would slow down the agents.
    waiting.register(events, select.POLLIN)
    while len(seen) < count and (left_s := came_s + PATIENCE_S - time.monotonic()) > 0:  # unrelated events do not extend the timeout
        waiting.poll(1000 * left_s)
        events.read(note, lambda _entry, _by: None)


def main() -> None:
    if sys.argv[1] == "pulse":
        pulse(int(sys.argv[2]), float(sys.argv[3]))
    else:
        {"flood": flood, "watch": watch}[sys.argv[1]](int(sys.argv[2]))


if __name__ == "__main__":
    main()
