"""Clients of the echo servers that never block, so that one thread can drive all of them."""

import socket
import time
from contextlib import suppress
from enum import StrEnum
from typing import Final, NamedTuple

from tests.e2e.layer4.echo import IDENTIFY, PORT, TCP, UDP
from tests.e2e.layer4.sites import SERVICE
from tests.e2e.layer4.surroundings import End, open_socket

_UDP_SOURCE_PORT: Final = 5060
"""All clients use it, so a gateway that translates a flow again usually chooses another port."""


class ClientKind(StrEnum):
    BUSY = "busy TCP"
    IDLE = "idle TCP"
    UDP = "UDP"


class Identity(NamedTuple):
    backend: str
    return_address: str
    port: str


class Client:
    """One flow, which never reconnects."""

    def __init__(self, end: End, kind: ClientKind, source: str) -> None:
        self.kind, self.source = kind, source
        self.is_udp = kind is ClientKind.UDP
        self._socket = open_socket(end, UDP if self.is_udp else TCP, source, _UDP_SOURCE_PORT * self.is_udp)
        self.port: int = self._socket.getsockname()[1]
        self._socket.setblocking(False)
        self._socket.connect_ex((SERVICE, PORT))
        self.created_s = time.monotonic()
        self.identity: Identity | None = None
        """What the backend reported in its first response."""
        self.responded_s = self.created_s
        self.waiting_since_s: float | None = None
        """The time of the oldest request without a response."""
        self.error = ""
        """How the flow broke."""

    def __str__(self) -> str:
        return f"{self.kind} {self.source}:{self.port}"

    def send(self) -> None:
        if self.is_udp or self.waiting_since_s is None:  # TCP retransmits by itself
            try:
                self._socket.send(IDENTIFY)
            except BlockingIOError:  # still connecting
                return
            except OSError as error:
                self._record_error(error)
            self.waiting_since_s = self.waiting_since_s or time.monotonic()

    def receive(self) -> None:
        try:
            while data := self._socket.recv(100):
                self.responded_s, self.waiting_since_s = time.monotonic(), None
                identity = Identity(*data.decode().split())
                self.identity = self.identity or identity
                if identity != self.identity:
                    self.error = self.error or f"it continued as another flow: {' '.join(identity)}"
            self.error = self.error or "it was closed"
        except BlockingIOError:
            pass
        except OSError as error:
            self._record_error(error)

    def _record_error(self, error: OSError) -> None:
        if not self.is_udp:  # like most UDP clients, this one ignores ICMP errors
            self.error = self.error or str(error.strerror).lower()

    def close(self) -> None:
        self.error = self.error or "its client closed it"
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
