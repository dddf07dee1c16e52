"""Tests the agent's wait for input on its real event loop."""

import socket
from contextlib import closing

import uvloop

from rocinante.agents.conntrack.poll_set import PollSet
from tests.support.polling import TIMEOUT_S


def test_socket_is_still_read_after_an_error():
    """A refused datagram sets a socket's error, as lost netlink messages do."""
    received = []

    def read():
        try:
            received.append(sock.recv(9))
        except ConnectionRefusedError:
            received.append(None)

    async def run():
        with closing(PollSet([(sock, read)])) as sources:
            sock.send(b"refused")
            await sources.read(TIMEOUT_S)
            peer.connect(sock.getsockname())
            peer.send(b"later")
            await sources.read(TIMEOUT_S)

    with socket.socket(type=socket.SOCK_DGRAM) as sock, socket.socket(type=socket.SOCK_DGRAM) as peer:
        peer.bind(("127.0.0.1", 0))
        peer.connect(peer.getsockname())  # so that it refuses all others
        sock.connect(peer.getsockname())
        uvloop.run(run())
    assert received == [None, b"later"]


def test_muted_source_is_read_first_whenever_another_one_is():
    order = []

    async def run():
        with closing(PollSet([(first, lambda: order.append(1)), (second, lambda: order.append(2))])) as sources:
            first.send(b"for the second")
            for is_muted in (True, False):
                sources.mute([first] * is_muted)
                await sources.read(TIMEOUT_S)

    first, second = socket.socketpair()
    with first, second:
        uvloop.run(run())
    assert order == [1, 2, 2]
