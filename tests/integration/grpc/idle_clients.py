"""Passive HTTP clients that hold streams open on every node of a cluster: web UI event streams, as browsers do, and
watches through etcd's JSON gateway."""

from __future__ import annotations

import json
import selectors
import socket
import threading
from typing import Final, Self

from tests.support.cluster import Cluster, NodeProcess

PAGES: Final = 20
WATCHES: Final = 50
_HEAD: Final = "Host: localhost\r\nContent-Type: application/json\r\n"


def _page() -> bytes:
    return f"GET /v1/events?types=status,kv HTTP/1.1\r\n{_HEAD}\r\n".encode()


def _watch() -> bytes:
    body = json.dumps({"create_request": {"key": "AA==", "range_end": "AA=="}})
    return f"POST /v3/watch HTTP/1.1\r\n{_HEAD}Content-Length: {len(body)}\r\n\r\n{body}".encode()


class Visitors:
    """Opens the streams and drains them until the `with` block exits."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._selector = selectors.DefaultSelector()
        self._answered: dict[int, list[str]] = {number: [] for number in cluster.nodes}
        """The status line of each response, by node number."""
        self._gone: dict[int, int] = dict.fromkeys(cluster.nodes, 0)
        self._ending = False
        self._thread = threading.Thread(target=self._read, name="visitors", daemon=True)

    def __enter__(self) -> Self:
        for number, node in self._cluster.nodes.items():
            for request in (*[_page()] * PAGES, *[_watch()] * WATCHES):
                self._open(number, node, request)
        self._thread.start()
        every = PAGES + WATCHES
        self._cluster.wait_until(
            lambda: all(len(lines) == every for lines in self._answered.values()), "every idle client has received a response"
        )
        return self

    def __exit__(self, *_: object) -> None:
        self._ending = True
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()  # type: ignore[union-attr]
        self._selector.close()

    def _open(self, number: int, node: NodeProcess, request: bytes) -> None:
        connection = socket.create_connection((node.address, node.rest), timeout=30)
        connection.sendall(request)
        connection.setblocking(False)
        self._selector.register(connection, selectors.EVENT_READ, [number, True])

    def _read(self) -> None:
        while not self._ending:
            for key, _ in self._selector.select(0.2):
                connection, place = key.fileobj, key.data
                assert isinstance(connection, socket.socket)
                try:
                    told = connection.recv(65_536)
                except OSError:
                    told = b""
                if place[1] and told:
                    place[1] = False
                    self._answered[place[0]].append(told.partition(b"\r\n")[0].decode())
                if not told:
                    self._gone[place[0]] += 1
                    self._selector.unregister(connection)
                    connection.close()

    def watching(self, number: int) -> int:
        """Returns the number of watches and web UI sessions that are open on a node. A web UI session that was denied a
        stream still counts, because it falls back to polling."""
        return self._answered[number].count("HTTP/1.1 200 OK") - self._gone[number] + self._refused(number)

    def _refused(self, number: int) -> int:
        return self._answered[number].count("HTTP/1.1 429 Too Many Requests")
