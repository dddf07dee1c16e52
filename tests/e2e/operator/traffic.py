"""Test traffic server and client, each run on its own host: `traffic.py serve ADDRESS` and `traffic.py use ADDRESS`.

The server echoes TCP on port 22, streams data continuously on port 81, and echoes UDP on port 54. The client reads one
command per line and responds to each with one line of JSON:

    open NAME chat|load|call     opens a connection and reports whether that succeeded
    port NAME                    reports the connection's local port
    ask SECONDS                  probes all connections and reports the outcome of each within that time
"""

import json
import selectors
import socket
import sys
import time
from contextlib import suppress

PORTS = {"chat": 22, "load": 81, "call": 54}
CHUNK_BYTES = 20_000
POLL_INTERVAL_S = 0.02


def serve(address: str) -> None:
    """Runs the echo and streaming servers until the process is killed."""
    selector = selectors.DefaultSelector()
    for kind, port in PORTS.items():
        if kind == "call":
            listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            listener.bind((address, port))
        else:
            listener = socket.create_server((address, port))
        selector.register(listener, selectors.EVENT_READ, kind)
    streams: list[socket.socket] = []
    while True:
        for key, _ in selector.select(POLL_INTERVAL_S):
            sock = key.fileobj
            assert isinstance(sock, socket.socket)
            if key.data == "call":
                data, peer = sock.recvfrom(100)
                sock.sendto(data, peer)
            elif key.data == "talk":
                try:
                    said = sock.recv(100)
                except OSError:
                    said = b""
                if said:
                    sock.send(said)
                else:
                    selector.unregister(sock)
                    sock.close()
            else:
                connection, _ = sock.accept()
                connection.setblocking(False)
                if key.data == "load":
                    streams.append(connection)
                else:
                    selector.register(connection, selectors.EVENT_READ, "talk")
        for stream in streams:
            with suppress(OSError):
                stream.send(bytes(CHUNK_BYTES))


def run_client(address: str) -> None:
    """Executes client commands from stdin until EOF."""
    connections: dict[str, tuple[str, socket.socket]] = {}
    for line in sys.stdin:
        command, *args = line.split()
        if command == "open":
            name, kind = args
            try:
                if kind == "call":
                    connection = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
                    connection.connect((address, PORTS[kind]))
                else:
                    connection = socket.create_connection((address, PORTS[kind]), 10)
                connection.setblocking(False)
                connections[name] = kind, connection
                print(json.dumps(True), flush=True)
            except OSError:
                print(json.dumps(False), flush=True)
        elif command == "port":
            print(json.dumps(connections[args[0]][1].getsockname()[1]), flush=True)
        else:
            print(json.dumps(probe_connections(connections, float(args[0]))), flush=True)


def probe_connections(connections: dict[str, tuple[str, socket.socket]], seconds: float) -> dict[str, str]:
    """Probes all connections and returns, by name, "answered", "no answer" or the reason why the connection ended."""
    outcomes = dict.fromkeys(connections, "no answer")
    for name, (_, sock) in connections.items():  # Discard data that arrived before the probe.
        with suppress(BlockingIOError):
            try:
                while sock.recv(1 << 20):
                    pass
                outcomes[name] = "closed"
            except ConnectionError as error:
                outcomes[name] = str(error)
    started_s = time.monotonic()
    probed_s = started_s - 1
    while time.monotonic() < started_s + seconds and "no answer" in outcomes.values():
        is_first, is_due = probed_s < started_s, time.monotonic() >= probed_s + 1
        for name, (kind, sock) in connections.items():
            if outcomes[name] != "no answer":
                continue
            if is_due and (kind == "call" or (kind == "chat" and is_first)):  # TCP retransmits by itself.
                with suppress(OSError):
                    sock.send(b"?")
            with suppress(BlockingIOError):
                try:
                    outcomes[name] = "answered" if sock.recv(1 << 20) else "closed"
                except ConnectionError as error:
                    outcomes[name] = str(error)
        probed_s = time.monotonic() if is_due else probed_s
        time.sleep(0.01)
    return outcomes


if __name__ == "__main__":
    {"serve": serve, "use": run_client}[sys.argv[1]](sys.argv[2])
