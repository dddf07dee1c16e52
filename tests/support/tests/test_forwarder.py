"""Tests the latency simulation of the TCP forwarder. Partitions and stalls are covered by the datacenter tests."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from tests.support.cluster import ADDRESS
from tests.support.forwarder import Network


def test_delay_affects_both_directions_and_preserves_order() -> None:
    data = bytes(range(256)) * 4000

    def echo() -> None:
        connection, _ = server.accept()
        with connection:
            while chunk := connection.recv(65536):
                connection.sendall(chunk)

    with ThreadPoolExecutor() as pool, closing(Network()) as network, socket.create_server((ADDRESS, 0)) as server:
        pool.submit(echo)
        forwarder = network.forward(server.getsockname()[1])
        network.delay([forwarder], 0.05)
        with socket.create_connection((ADDRESS, forwarder.port), timeout=10) as connection:
            start = time.monotonic()
            connection.sendall(data)
            with connection.makefile("rb") as response:
                assert response.read(len(data)) == data
            assert time.monotonic() - start >= 0.1
