"""Download client and server for the demo. Runs as a script in a network namespace and uses only the standard library.

    transfer.py serve ADDRESS PORT
    transfer.py load ADDRESS PORT BYTES IDLE-TIMEOUT-S

`serve` streams data to every client that connects, until it is killed. It uses TCP, or UDP if PORT has a `u` prefix.
`load` downloads and prints the total bytes received every `TICK_S`; its last line is the result as JSON. The content is
deterministic, so the client detects corruption. Lost datagrams are tolerated."""

import json
import select
import socket
import sys
import time
from typing import NoReturn

CHUNK_BYTES = 4_096
DATAGRAM_BYTES = 1_024
TICK_S = 0.05
PAUSE_S = 0.01
"""Pause between two chunks, short enough to make an interruption visible."""


def build_chunk(number: int) -> bytes:
    return number.to_bytes(4, "big") * (CHUNK_BYTES // 4)


def open_socket(address: str, port: str) -> tuple[socket.socket, tuple[str, int]]:
    """Returns a TCP or UDP socket, depending on the `u` prefix of `port`, and the socket address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    kind = socket.SOCK_DGRAM if port.startswith("u") else socket.SOCK_STREAM
    return socket.socket(family, kind), (address, int(port.lstrip("u")))


def serve(address: str, port: str) -> NoReturn:
    listener, socket_address = open_socket(address, port)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind(socket_address)
    if port.startswith("u"):
        serve_udp(listener)
    serve_tcp(listener)


def serve_udp(listener: socket.socket) -> NoReturn:
    """Streams datagrams to every client that has sent one."""
    clients: dict[tuple[str, int], int] = {}
    listener.settimeout(PAUSE_S)
    while True:
        try:
            clients[listener.recvfrom(64)[1]] = 0
        except OSError:  # No request arrived, or a client has exited.
            pass
        for client, number in clients.items():
            try:
                listener.sendto(build_chunk(number)[:DATAGRAM_BYTES], client)
            except OSError:
                continue
            clients[client] = number + 1


def serve_tcp(listener: socket.socket) -> NoReturn:
    listener.listen()
    sending: dict[socket.socket, tuple[int, bytes]] = {}
    while True:
        if select.select([listener], [], [], PAUSE_S)[0]:
            connection, peer = listener.accept()
            print(f"{listener.getsockname()[0]} accepted {peer[0]}", flush=True)
            connection.setblocking(False)
            sending[connection] = (0, b"")
        for connection, (number, unsent) in list(sending.items()):
            data = unsent or build_chunk(number)
            try:
                remainder = data[connection.send(data) :]
                sending[connection] = (number + (not remainder), remainder)
            except BlockingIOError:
                pass
            except OSError:
                connection.close()
                del sending[connection]


class DownloadProgress:
    """Verifies received data and tracks the byte count and the longest gap."""

    def __init__(self, is_udp: bool) -> None:
        self.is_udp = is_udp
        self.bytes, self.gap_s, self.error = 0, 0.0, ""
        self.last_data_s = self.reported_s = time.monotonic()
        self.chunk_number, self.buffer = 0, b""

    def add(self, data: bytes) -> None:
        now = time.monotonic()
        self.gap_s, self.last_data_s = max(self.gap_s, now - self.last_data_s), now
        self.bytes += len(data)
        if self.is_udp:
            if data != build_chunk(int.from_bytes(data[:4], "big"))[:DATAGRAM_BYTES]:
                self.error = "received corrupt data"
            return
        self.buffer += data
        while len(self.buffer) >= CHUNK_BYTES:
            if self.buffer[:CHUNK_BYTES] != build_chunk(self.chunk_number):
                self.error = "received corrupt data"
            self.chunk_number, self.buffer = self.chunk_number + 1, self.buffer[CHUNK_BYTES:]

    def report_progress(self) -> None:
        while time.monotonic() - self.reported_s >= TICK_S:
            self.reported_s += TICK_S
            print(self.bytes, flush=True)


def download(address: str, port: str, size_bytes: int, idle_timeout_s: float) -> None:
    sock, socket_address = open_socket(address, port)
    sock.settimeout(idle_timeout_s)
    sock.connect(socket_address)
    progress = DownloadProgress(port.startswith("u"))
    if progress.is_udp:
        sock.send(b"please")
    sock.settimeout(PAUSE_S)
    while progress.bytes < size_bytes and not progress.error:
        try:
            if data := sock.recv(65_536):
                progress.add(data)
            else:
                progress.error = "the server closed the connection"
        except TimeoutError:
            if time.monotonic() - progress.last_data_s > idle_timeout_s:
                progress.error = f"no data received for {idle_timeout_s:g} s"
        except OSError as error:
            progress.error = str(error.strerror)
        progress.report_progress()
    result = {"why": progress.error, "bytes": progress.bytes, "gap_s": round(progress.gap_s, 3)}
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2], sys.argv[3])
    else:
        download(sys.argv[2], sys.argv[3], int(sys.argv[4]), float(sys.argv[5]))
