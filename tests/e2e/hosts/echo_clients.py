"""TCP and UDP clients of the scenarios' echo.py. They create a marker file once they are connected, and run until it is
deleted. The exit status is 1 if a flow was refused, was cut, or reached another backend."""

import argparse
import json
import math
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

PORT = 7000
PAUSE_S_MAX = 30.0
RETRANSMIT_S = 0.5
REQUEST_INTERVAL_S = 0.2
VISIT_S = 5.0


class Clients:
    def __init__(self, address: str, port: int) -> None:
        self._endpoint = address, port
        self.stopping = threading.Event()
        self.backends: list[str] = []
        """The backend of each flow."""
        self.errors: list[str] = []
        self.longest_pause_s = 0.0

    def run_flows(self, kind: socket.SocketKind, lifetime_s: float) -> None:
        try:
            while not self.stopping.is_set():
                with socket.socket(type=kind) as sock:
                    self._run_flow(sock, time.monotonic() + lifetime_s)
        except OSError as error:
            self.errors.append(f"{time.strftime('%T')} {kind.name}, lifetime {lifetime_s} s: {error}")

    def _run_flow(self, sock: socket.socket, end_s: float) -> None:
        sock.settimeout(PAUSE_S_MAX if sock.type == socket.SOCK_STREAM else RETRANSMIT_S)
        sock.connect(self._endpoint)
        first = self._request(sock)
        self.backends.append(first.split()[0])
        is_last = False
        while not is_last:
            is_last = self.stopping.wait(REQUEST_INTERVAL_S) or time.monotonic() > end_s
            if (response := self._request(sock)) != first:
                raise ConnectionError(f"moved from {first} to {response}")

    def _request(self, sock: socket.socket) -> str:
        started_s = time.monotonic()
        while time.monotonic() - started_s < PAUSE_S_MAX:
            sock.send(b"?\n")
            with suppress(TimeoutError):
                if not (response := sock.recv(100)):
                    raise ConnectionError("closed")
                self.longest_pause_s = max(self.longest_pause_s, time.monotonic() - started_s)
                return response.decode().strip()
        raise TimeoutError("no response")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("marker", type=Path)
    parser.add_argument("address")
    parser.add_argument("--staying", type=int, default=8, help="clients of each protocol that never reconnect")
    parser.add_argument("--visiting", type=int, default=0, help="clients of each protocol that keep opening new flows")
    parser.add_argument("--port", type=int, default=PORT)
    parser.add_argument("--tcp-only", action="store_true")
    arguments = parser.parse_args()
    kinds = [socket.SOCK_STREAM] if arguments.tcp_only else [socket.SOCK_STREAM, socket.SOCK_DGRAM]
    lifetimes = [math.inf] * arguments.staying + [VISIT_S] * arguments.visiting
    flows = [(kind, lifetime_s) for kind in kinds for lifetime_s in lifetimes]
    clients = Clients(arguments.address, arguments.port)
    with ThreadPoolExecutor(len(flows)) as pool:
        results = [pool.submit(clients.run_flows, *flow) for flow in flows]
        while len(clients.backends) + len(clients.errors) < len(flows):
            time.sleep(REQUEST_INTERVAL_S)
        arguments.marker.touch()
        while arguments.marker.exists():
            time.sleep(REQUEST_INTERVAL_S)
        clients.stopping.set()
        for result in results:
            result.result()
    report = {"flows": len(clients.backends), "backends": sorted(set(clients.backends)), "errors": clients.errors}
    print(json.dumps(report | {"longest_pause_s": round(clients.longest_pause_s, 2)}))
    return bool(clients.errors)


if __name__ == "__main__":
    sys.exit(main())
