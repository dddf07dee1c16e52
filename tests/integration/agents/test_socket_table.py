"""Tests the queries of the socket table against the kernel."""

import errno
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from rocinante.agents import socket_table
from rocinante.agents.socket_table import IDLE_UNKNOWN_MS, KernelSocketTable, describe_query_error, exclude_socket
from rocinante.flows import Backend
from tests.support.polling import wait_until

TABLE = KernelSocketTable()
SO_COOKIE = 57


class Sockets(ExitStack):
    def listen(self, host: str = "127.0.0.1", port: int = 0) -> Backend:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = self.enter_context(socket.create_server((host, port), family=family, backlog=1024))
        return Backend(host, listener.getsockname()[1])

    def connect(self, backend: Backend, host: str = "", kind: int = socket.SOCK_STREAM) -> socket.socket:
        host = host or backend.host
        connection = self.enter_context(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind))
        connection.connect((host, backend.port))
        return connection


@pytest.fixture
def sockets() -> Iterator[Sockets]:
    with Sockets() as stack:
        yield stack


def get_cookie(connection: socket.socket) -> int:
    return int(struct.unpack("=Q", connection.getsockopt(socket.SOL_SOCKET, SO_COOKIE, 8))[0])


def list_cookies(backend: Backend, protocol: int = socket.IPPROTO_TCP) -> set[int]:
    return set(TABLE.list_connections([backend], protocol)[backend])


@pytest.mark.parametrize(
    "others",
    [
        [],
        [Backend(f"192.0.2.{number}", 80) for number in range(100)],
        [Backend("192.0.2.1", 1 + number) for number in range(100)],
    ],
    ids=["address-filter", "port-filter", "no-filter"],
)
def test_connections_are_listed_by_address_and_port(sockets: Sockets, others: list[Backend]) -> None:
    first, ipv6, unused = sockets.listen(), sockets.listen("::1"), sockets.listen()
    sockets.connect(sockets.listen("127.0.0.2", first.port))
    sockets.connect(sockets.listen())
    expected = {
        first: {get_cookie(sockets.connect(first)), get_cookie(sockets.connect(first, "::ffff:127.0.0.1"))},
        ipv6: {get_cookie(sockets.connect(ipv6))},
    }
    found = TABLE.list_connections([first, unused, ipv6, *others])
    assert found.keys() == {first, unused, ipv6, *others}
    assert {backend: set(cookies) for backend, cookies in found.items() if cookies} == expected


@pytest.mark.parametrize("with_idle_times", [False, True])
def test_response_of_several_datagrams_is_complete(sockets: Sockets, with_idle_times: bool) -> None:
    backend = sockets.listen()
    expected = set()
    for number in range(600):
        connection = sockets.connect(backend)
        if number % 7:
            expected.add(get_cookie(connection))
        else:
            connection.close()  # the kernel keeps it, and describes it in a shorter message
    assert TABLE.list_connections([backend], with_idle_times=with_idle_times)[backend].keys() == expected


def test_connected_udp_socket_is_listed(sockets: Sockets) -> None:
    backend = sockets.listen()
    cookie = get_cookie(sockets.connect(backend, kind=socket.SOCK_DGRAM))
    found = TABLE.list_connections([backend], socket.IPPROTO_UDP, with_idle_times=True)
    assert found == {backend: {cookie: IDLE_UNKNOWN_MS}}
    assert list_cookies(backend) == set()


def test_half_closed_connection_is_listed_until_backend_closes() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        backend = Backend(*listener.getsockname())
        with listener.accept()[0]:
            client.shutdown(socket.SHUT_WR)
            assert list_cookies(backend) == {get_cookie(client)}
        wait_until(lambda: not list_cookies(backend))


def test_idle_time_counts_from_last_data_sent(sockets: Sockets) -> None:
    backend = sockets.listen()
    quiet, busy = sockets.connect(backend), sockets.connect(backend)

    def get_idle_ms(connection: socket.socket) -> int:
        return TABLE.list_connections([backend], with_idle_times=True)[backend][get_cookie(connection)]

    wait_until(lambda: 100 <= get_idle_ms(busy) < IDLE_UNKNOWN_MS)
    busy.sendall(b"x")
    assert get_idle_ms(busy) + 50 < get_idle_ms(quiet)


def test_excluded_socket_is_not_listed(sockets: Sockets) -> None:
    backend = sockets.listen()
    with exclude_socket(sockets.connect(backend)):
        assert list_cookies(backend) == set()


def test_socket_excluded_only_during_query_is_not_listed(sockets: Sockets, monkeypatch: pytest.MonkeyPatch) -> None:
    backend = sockets.listen()
    dump = socket_table._dump

    def dump_during_check(request: bytes, by_peer: dict[tuple[bytes, bytes], dict[int, int]]) -> None:
        with socket.socket() as check, exclude_socket(check):
            check.connect((backend.host, backend.port))
            dump(request, by_peer)

    monkeypatch.setattr(socket_table, "_dump", dump_during_check)
    assert list_cookies(backend) == set()


def test_destinations_are_found_by_their_port(sockets: Sockets) -> None:
    used, other, unused = (sockets.listen() for _ in range(3))
    sockets.connect(used)
    sockets.connect(other)
    assert TABLE.list_destinations({used.port, unused.port}) == [used]


def test_protocol_without_kernel_support_raises_error(sockets: Sockets) -> None:
    with pytest.raises(OSError, match="No such file") as raised:
        list_cookies(sockets.listen(), socket.IPPROTO_EGP)
    assert "udp_diag" in describe_query_error(raised.value)
    assert "AF_NETLINK" in describe_query_error(OSError(errno.EAFNOSUPPORT, ""))


def test_peers_are_counted_by_address(sockets: Sockets) -> None:
    backend = sockets.listen("127.0.9.77")
    sockets.connect(backend)
    sockets.connect(backend, "::ffff:127.0.9.77")
    assert TABLE.count_peers()[bytes([127, 0, 9, 77])] == 2
