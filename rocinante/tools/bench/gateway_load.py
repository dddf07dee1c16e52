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

import select
import sys
import time
from collections.abc import Iterator
from typing import Final

from rocinante.agents.conntrack.constants import REQUESTS_PER_SEND
from rocinante.agents.conntrack.ctnetlink import ConntrackEventReader, CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.request_encoder import encode_create, encode_update
from rocinante.flows import TcpState

_SERVER_ADDRESS: Final = bytes((10, 2, 0, 9))
_NAT_ADDRESS: Final = bytes((10, 2, 0, 1))
_PORTS_PER_ADDRESS: Final = 32_768
_FIRST_PORT: Final = 1_024
ARRIVAL_TIMEOUT_S: Final = 10.0
"""If no new connection arrives for this long, the remaining ones are considered lost."""
_HANDSHAKE_STEPS: Final = (
    (TcpState.SYN_SENT, 0, 120),
    (TcpState.SYN_RECV, 2, 60),
    (TcpState.ESTABLISHED, 6, 432_000),
)
"""TCP state, conntrack status and kernel timeout in seconds for each step of the handshake."""


def build_entry(number: int) -> ConntrackEntry:
    """Returns the conntrack entry of the NATed test connection with the given sequence number."""
    client_address = bytes((10, 1, 1, 2 + number // _PORTS_PER_ADDRESS))
    port = _FIRST_PORT + number % _PORTS_PER_ADDRESS
    server_port = 443 + number // _PORTS_PER_ADDRESS
    tuple_fields = (
        client_address,
        _SERVER_ADDRESS,
        port,
        server_port,
        _SERVER_ADDRESS,
        _NAT_ADDRESS,
        server_port,
        port,
    )
    return ConntrackEntry(*tuple_fields, 6, status=8, timeout_s=3_600, tcp_state=1)


def handshake_messages(number: int) -> Iterator[bytes]:
    """Yields the netlink messages for the TCP handshake of the connection with the given sequence number."""
    entry = build_entry(number)
    for state, status, timeout_s in _HANDSHAKE_STEPS:
        updated = entry._replace(tcp_state=int(state), status=status, timeout_s=timeout_s)
        yield encode_create(updated, 0) if state is TcpState.SYN_SENT else encode_update(updated, 0)


def connection_sequence_number(entry: ConntrackEntry) -> int:
    return (entry.source[3] - 2) * _PORTS_PER_ADDRESS + entry.source_port - _FIRST_PORT


def flood_connections(count: int) -> None:
    messages = [message for number in range(count) for message in handshake_messages(number)]
    kernel = CtnetlinkClient()
    print("ready", flush=True)
    sys.stdin.readline()
    for offset in range(0, len(messages), REQUESTS_PER_SEND):
        kernel.send(messages[offset : offset + REQUESTS_PER_SEND])
    print("done", flush=True)


def create_paced_connections(count: int, pause_s: float) -> None:
    kernel = CtnetlinkClient()
    for number in range(count):
        messages = list(handshake_messages(number))
        print(number, time.monotonic_ns(), flush=True)
        kernel.send(messages)
        time.sleep(pause_s)


def watch_connections(count: int) -> None:
    events = ConntrackEventReader(0)
    seen = set[int]()
    last_arrival_s = time.monotonic()
    print("ready", flush=True)

    def print_new_connection(entry: ConntrackEntry) -> None:
        nonlocal last_arrival_s
        if entry.destination == _SERVER_ADDRESS and (number := connection_sequence_number(entry)) not in seen:
            seen.add(number)
            last_arrival_s = time.monotonic()
            print(number, time.monotonic_ns(), flush=True)

    poller = select.poll()  # Block until the kernel has events: busy polling would slow down the agents.
    poller.register(events, select.POLLIN)
    # Unrelated events do not extend the timeout.
    while len(seen) < count and (remaining_s := last_arrival_s + ARRIVAL_TIMEOUT_S - time.monotonic()) > 0:
        poller.poll(1000 * remaining_s)
        events.read(print_new_connection, lambda _entry, _by: None)


def main() -> None:
    if sys.argv[1] == "pulse":
        create_paced_connections(int(sys.argv[2]), float(sys.argv[3]))
    else:
        {"flood": flood_connections, "watch": watch_connections}[sys.argv[1]](int(sys.argv[2]))


if __name__ == "__main__":
    main()
