"""Passive HTTP clients that hold streams open on every node of a cluster: web UI event streams, as browsers do, and
watches through etcd's JSON gateway."""

import json
import selectors
import socket
import threading
from typing import Final, Self

from tests.support.cluster import Cluster, NodeProcess

UI_STREAMS: Final = 20
WATCHES: Final = 50
_HEADERS: Final = "Host: localhost\r\nContent-Type: application/json\r\n"


def _build_ui_request() -> bytes:
    return f"GET /v1/events?types=status,kv HTTP/1.1\r\n{_HEADERS}\r\n".encode()


def _build_watch_request() -> bytes:
    body = json.dumps({"create_request": {"key": "AA==", "range_end": "AA=="}})
    return f"POST /v3/watch HTTP/1.1\r\n{_HEADERS}Content-Length: {len(body)}\r\n\r\n{body}".encode()


class IdleClients:
    """Opens the streams and drains them until the `with` block exits."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._selector = selectors.DefaultSelector()
        self._status_lines: dict[int, list[str]] = {number: [] for number in cluster.nodes}
        """The status line of each response, by node number."""
        self._closed_counts: dict[int, int] = dict.fromkeys(cluster.nodes, 0)
        self._stopping = False
        self._thread = threading.Thread(target=self._drain_streams, name="visitors", daemon=True)

    def __enter__(self) -> Self:
        for number, node in self._cluster.nodes.items():
            for request in (*[_build_ui_request()] * UI_STREAMS, *[_build_watch_request()] * WATCHES):
                self._open_stream(number, node, request)
        self._thread.start()
        streams_per_node = UI_STREAMS + WATCHES
        self._cluster.wait_until(
            lambda: all(len(lines) == streams_per_node for lines in self._status_lines.values()),
            "every idle client has received a response",
        )
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping = True
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()  # type: ignore[union-attr]
        self._selector.close()

    def _open_stream(self, number: int, node: NodeProcess, request: bytes) -> None:
        connection = socket.create_connection((node.address, node.rest), timeout=30)
        connection.sendall(request)
        connection.setblocking(False)
        self._selector.register(connection, selectors.EVENT_READ, [number, True])

    def _drain_streams(self) -> None:
        while not self._stopping:
            for key, _ in self._selector.select(0.2):
                connection, stream_state = key.fileobj, key.data
                assert isinstance(connection, socket.socket)
                try:
                    data = connection.recv(65_536)
                except OSError:
                    data = b""
                if stream_state[1] and data:
                    stream_state[1] = False
                    self._status_lines[stream_state[0]].append(data.partition(b"\r\n")[0].decode())
                if not data:
                    self._closed_counts[stream_state[0]] += 1
                    self._selector.unregister(connection)
                    connection.close()

    def count_open_streams(self, number: int) -> int:
        """Returns the number of watches and web UI sessions that are open on a node. A web UI session that was denied a
        stream still counts, because it falls back to polling."""
        return (
            self._status_lines[number].count("HTTP/1.1 200 OK")
            - self._closed_counts[number]
            + self._count_rejected(number)
        )

    def _count_rejected(self, number: int) -> int:
        return self._status_lines[number].count("HTTP/1.1 429 Too Many Requests")
