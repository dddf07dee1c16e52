"""Download client and server for the demo. Runs as a script in a network namespace and uses only the standard library.

    transfer.py serve ADDRESS PORT
    transfer.py load ADDRESS PORT BYTES IDLE-TIMEOUT-S

`serve` streams data to every client that connects, until it is killed. It uses TCP, or UDP if PORT has a `u` prefix.
`load` downloads and prints the total bytes received every `TICK_S`; its last line is the result as JSON. The content is
deterministic, so the client detects corruption. Lost datagrams are tolerated."""

from __future__ import annotations

import json
import select
import socket
import sys
import time
from typing import NoReturn

PIECE_BYTES = 4_096
DATAGRAM_BYTES = 1_024
TICK_S = 0.05
PAUSE_S = 0.01
"""Pause between two chunks, short enough to make an interruption visible."""


def piece(number: int) -> bytes:
    return number.to_bytes(4, "big") * (PIECE_BYTES // 4)


def opened(address: str, port: str) -> tuple[socket.socket, tuple[str, int]]:
    """Returns a TCP or UDP socket, depending on the `u` prefix of `port`, and the socket address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    kind = socket.SOCK_DGRAM if port.startswith("u") else socket.SOCK_STREAM
    return socket.socket(family, kind), (address, int(port.lstrip("u")))


def serve(address: str, port: str) -> NoReturn:
    listening, where = opened(address, port)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listening.bind(where)
    if port.startswith("u"):
        push(listening)
    stream(listening)


def push(listening: socket.socket) -> NoReturn:
    """Streams datagrams to every client that has sent one."""
    clients: dict[tuple[str, int], int] = {}
    listening.settimeout(PAUSE_S)
    while True:
        try:
            clients[listening.recvfrom(64)[1]] = 0
        except OSError:  # No request arrived, or a client has exited.
            pass
        for client, number in clients.items():
            try:
                listening.sendto(piece(number)[:DATAGRAM_BYTES], client)
            except OSError:
                continue
            clients[client] = number + 1


def stream(listening: socket.socket) -> NoReturn:
    listening.listen()
    sending: dict[socket.socket, tuple[int, bytes]] = {}
    while True:
        if select.select([listening], [], [], PAUSE_S)[0]:
            connection, _ = listening.accept()
            connection.setblocking(False)
            sending[connection] = (0, b"")
        for connection, (number, waiting) in list(sending.items()):
            text = waiting or piece(number)
            try:
                rest = text[connection.send(text) :]
                sending[connection] = (number + (not rest), rest)
            except BlockingIOError:
                pass
            except OSError:
                connection.close()
                del sending[connection]


class Received:
    """Verifies received data and tracks the byte count and the longest gap."""

    def __init__(self, datagrams: bool) -> None:
        self.datagrams = datagrams
        self.bytes, self.gap_s, self.why = 0, 0.0, ""
        self.last = self.told = time.monotonic()
        self.number, self.rest = 0, b""

    def add(self, got: bytes) -> None:
        now = time.monotonic()
        self.gap_s, self.last = max(self.gap_s, now - self.last), now
        self.bytes += len(got)
        if self.datagrams:
            if got != piece(int.from_bytes(got[:4], "big"))[:DATAGRAM_BYTES]:
                self.why = "received corrupt data"
            return
        self.rest += got
        while len(self.rest) >= PIECE_BYTES:
            if self.rest[:PIECE_BYTES] != piece(self.number):
                self.why = "received corrupt data"
            self.number, self.rest = self.number + 1, self.rest[PIECE_BYTES:]

    def tell(self) -> None:
        while time.monotonic() - self.told >= TICK_S:
            self.told += TICK_S
            print(self.bytes, flush=True)


def load(address: str, port: str, wanted: int, patience_s: float) -> None:
    made, where = opened(address, port)
    made.settimeout(patience_s)
    made.connect(where)
    received = Received(port.startswith("u"))
    if received.datagrams:
        made.send(b"please")
    made.settimeout(PAUSE_S)
    while received.bytes < wanted and not received.why:
        try:
            if got := made.recv(65_536):
                received.add(got)
            else:
                received.why = "the server closed the connection"
        except TimeoutError:
            if time.monotonic() - received.last > patience_s:
                received.why = f"no data received for {patience_s:g} s"
        except OSError as error:
            received.why = str(error.strerror)
        received.tell()
    end = {"why": received.why, "bytes": received.bytes, "gap_s": round(received.gap_s, 3)}
    print(json.dumps(end), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2], sys.argv[3])
    else:
        load(sys.argv[2], sys.argv[3], int(sys.argv[4]), float(sys.argv[5]))
