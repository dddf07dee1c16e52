"""The generated flows. `generator.c` derives the same client, port and backend from the number of a flow.

Clients, ports and session keys are pseudorandom, so that an encoding gains no more than it would with real traffic."""

import socket
from enum import Enum, auto
from typing import Final

from rocinante.flows import Backend, FlowRecord, FlowTuple, session_flow

SERVICE_ADDRESS: Final = "10.99.77.7"
"""Lower than every client's address, so that the keys of all generated flows start with the same eight bytes."""
FIRST_PORT: Final = 443
SESSION_SERVICE: Final = "web-application"
BACKENDS: Final = 100
MULTIPLIER: Final = 0x9E37_79B1
"""Odd, so that a client's address can be converted back to the number of its flow."""
CLIENT_PLACEHOLDER: Final = 0xFEFD_FCFB
BACKEND_PLACEHOLDER: Final = 0x0AFA_FBFC
FIRST_BACKEND_ADDRESS: Final = 0x0A00_0001
_BACKEND_PORT: Final = 8443
_HIGH_BIT: Final = 1 << 31


class Layout(Enum):
    """What follows the client's address in a request."""

    CONNECTION_KEY = auto()
    CONNECTION_TUPLE = auto()
    """A protobuf `Endpoint`."""
    SESSION_HASH = auto()


def _mix(value: int, bits: int = 32) -> int:
    product = value * MULTIPLIER % (1 << bits)
    return product ^ product >> 16


def _make_client(number: int) -> int:
    return _HIGH_BIT | _mix(number, 31)


def _build_connection(client: int, service: str) -> FlowTuple:
    return FlowTuple(0, 6, client.to_bytes(4), 0x8000 | _mix(client) & 0x7FFF, socket.inet_aton(service), FIRST_PORT)


def _build_session(client: int) -> FlowTuple:
    words = [client]
    for _ in range(3):
        words.append(_mix(words[-1]))
    source = b"\xff" + b"".join(word.to_bytes(4) for word in words)[:15]
    return session_flow(SESSION_SERVICE, "key")._replace(source=source)


def make_flow(number: int, service: str = SERVICE_ADDRESS) -> FlowTuple:
    return _build_connection(_make_client(number), service)


def make_session(number: int) -> FlowTuple:
    return _build_session(_make_client(number))


def make_backend(number: int) -> Backend:
    return Backend((FIRST_BACKEND_ADDRESS + _mix(_mix(_make_client(number))) % BACKENDS).to_bytes(4), _BACKEND_PORT)


def make_placeholder(*, is_session: bool = False) -> FlowRecord:
    """Returns the record for request templates, in which the generator replaces the client and the backend."""
    flow = _build_session(CLIENT_PLACEHOLDER) if is_session else _build_connection(CLIENT_PLACEHOLDER, SERVICE_ADDRESS)
    return FlowRecord(flow, backend=Backend(BACKEND_PLACEHOLDER.to_bytes(4), _BACKEND_PORT))


def get_marker(layout: Layout) -> bytes:
    """Returns the eight bytes that precede the client's address in every key."""
    key = make_placeholder(is_session=layout is Layout.SESSION_HASH).key
    return key.partition(CLIENT_PLACEHOLDER.to_bytes(4))[0][-8:]
