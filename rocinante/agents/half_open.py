"""Tests whether a TCP port listens, without letting its server see a connection.

Servers treat a connection that ends before their protocol's handshake as an error. MySQL blocks a client's address
after 100 of them without a login in between, however slowly they come, and a balancer's clients may share that
address."""

import socket
import struct


def prepare_half_open(sock: socket.socket) -> None:
    """Delays the last segment of the handshake by 200 ms, and makes `close` send a reset instead. Raises OSError."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
