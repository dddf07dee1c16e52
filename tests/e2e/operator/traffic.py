"""Test traffic server and client, each run on its own host: `traffic.py serve ADDRESS` and `traffic.py use ADDRESS`.

The server echoes TCP on port 22, streams data continuously on port 81, and echoes UDP on port 54. The client reads one
command per line and responds to each with one line of JSON:

    open NAME chat|load|call     opens a connection and reports whether that succeeded
    port NAME                    reports the connection's local port
    ask SECONDS                  probes all connections and reports the outcome of each within that time
"""

from __future__ import annotations

import json
import selectors
import socket
import sys
import time
from contextlib import suppress

PORTS = {"chat": 22, "load": 81, "call": 54}
PIECE = 20_000
REST_S = 0.02


def serve(address: str) -> None:
    """Runs the echo and streaming servers until the process is killed."""
    selector = selectors.DefaultSelector()
    for kind, port in PORTS.items():
        if kind == "call":
            listening = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            listening.bind((address, port))
        else:
            listening = socket.create_server((address, port))
        selector.register(listening, selectors.EVENT_READ, kind)
    loads: list[socket.socket] = []
    while True:
        for key, _ in selector.select(REST_S):
            one = key.fileobj
            assert isinstance(one, socket.socket)
            if key.data == "call":
                data, user = one.recvfrom(100)
                one.sendto(data, user)
            elif key.data == "talk":
                try:
                    said = one.recv(100)
                except OSError:
                    said = b""
                if said:
                    one.send(said)
                else:
                    selector.unregister(one)
                    one.close()
            else:
                made, _ = one.accept()
                made.setblocking(False)
                if key.data == "load":
                    loads.append(made)
                else:
                    selector.register(made, selectors.EVENT_READ, "talk")
        for each in loads:
            with suppress(OSError):
                each.send(bytes(PIECE))


def use(address: str) -> None:
    """Executes client commands from stdin until EOF."""
    talks: dict[str, tuple[str, socket.socket]] = {}
    for line in sys.stdin:
        command, *words = line.split()
        if command == "open":
            name, kind = words
            try:
                if kind == "call":
                    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
                    made.connect((address, PORTS[kind]))
                else:
                    made = socket.create_connection((address, PORTS[kind]), 10)
                made.setblocking(False)
                talks[name] = kind, made
                print(json.dumps(True), flush=True)
            except OSError:
                print(json.dumps(False), flush=True)
        elif command == "port":
            print(json.dumps(talks[words[0]][1].getsockname()[1]), flush=True)
        else:
            print(json.dumps(ask(talks, float(words[0]))), flush=True)


def ask(talks: dict[str, tuple[str, socket.socket]], seconds: float) -> dict[str, str]:
    """Probes all connections and returns, by name, "answered", "no answer" or the reason why the connection ended."""
    found = dict.fromkeys(talks, "no answer")
    for name, (_, one) in talks.items():  # Discard data that arrived before the probe.
        with suppress(BlockingIOError):
            try:
                while one.recv(1 << 20):
                    pass
                found[name] = "closed"
            except ConnectionError as error:
                found[name] = str(error)
    begun = time.monotonic()
    asked = begun - 1
    while time.monotonic() < begun + seconds and "no answer" in found.values():
        is_first, is_due = asked < begun, time.monotonic() >= asked + 1
        for name, (kind, one) in talks.items():
            if found[name] != "no answer":
                continue
            if is_due and (kind == "call" or (kind == "chat" and is_first)):  # TCP retransmits by itself.
                with suppress(OSError):
                    one.send(b"?")
            with suppress(BlockingIOError):
                try:
                    found[name] = "answered" if one.recv(1 << 20) else "closed"
                except ConnectionError as error:
                    found[name] = str(error)
        asked = time.monotonic() if is_due else asked
        time.sleep(0.01)
    return found


if __name__ == "__main__":
    {"serve": serve, "use": use}[sys.argv[1]](sys.argv[2])
