"""Users' connections and their server, each on a host of its own: `traffic.py serve ADDRESS`, `traffic.py use ADDRESS`.

The server repeats what it gets at port 22, sends without end from port 81, and repeats datagrams at port 54. The
users' program takes commands, one a line, and answers each with a line of JSON:

    open NAME chat|load|call     a connection, whether it is there
    port NAME                    its own
    ask SECONDS                  all of them: what has come of a question, or of the load, within that time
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
    """Until it is killed."""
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
    """Until its input ends."""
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
    """By name: "answered", "no answer", or why it has ended."""
    found = dict.fromkeys(talks, "no answer")
    for name, (_, one) in talks.items():  # what has come before is no answer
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
            if is_due and (kind == "call" or (kind == "chat" and is_first)):  # TCP repeats by itself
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
