"""What a gateway or director reports once a second during a move.

A gateway reports *sightings*: for each connection of the sample, how long ago each kind of packet last passed. It draws
no conclusion, because the two directions of a connection can pass different gateways. A director sees no connections,
and only counts its packets."""

import hashlib
import struct
from collections.abc import Iterator, Mapping
from enum import IntEnum, IntFlag
from typing import Final, NamedTuple

WINDOW_S: Final = 1.0
MEMORY_S: Final = 3.0
"""Time for which a packet is reported. The node thus misses nothing if it skips a report."""
SIGHTINGS_MAX: Final = 2_048
"""Maximum number of connections of one service in a report."""
_AGE_UNIT_S: Final = 0.02
_NEVER: Final = 255
_ID_BYTES: Final = 6


class Event(IntEnum):
    """A kind of packet. The numbers are positions in a sighting. UDP has only the first two."""

    REQUEST = 0
    """Any packet from the client, apart from a SYN or a reset."""
    RESPONSE = 1
    """Any packet to the client, apart from a reset."""
    SYN = 2
    CLIENT_ACK = 3
    BACKEND_ACK = 4
    """An acknowledgment number that this gateway has not seen from that end before."""
    PROGRESS = 5
    """The same, after it has seen another one. That end has received new data in between."""
    CLIENT_RETRANSMISSION = 6
    BACKEND_RETRANSMISSION = 7
    """The third or a later transmission of a data segment. A healthy path rarely loses one twice."""
    CLOSE = 8
    """A FIN, or a reset with the flag ACK, which is how an application aborts its connection."""
    REJECTION = 9
    """A reset without that flag, which is how a host or firewall responds to a segment of an unknown connection."""


class ConnectionKind(IntFlag):
    UDP = 1
    IPV6 = 2


_SIGHTING: Final = struct.Struct(f"{_ID_BYTES}sB{len(Event)}s")
SIGHTING_BYTES: Final = _SIGHTING.size


class Sighting(NamedTuple):
    id: bytes
    """A hash of the addresses and ports on the clients' side, which is equal at all gateways."""
    kind: ConnectionKind
    ages_s: Mapping[Event, float]


class TrafficWindow(NamedTuple):
    """A balancer's last measurement of one service."""

    time_ms: int = 0
    """By the host's monotonic clock. It is 0 before the first measurement."""
    sampling: int = 1
    """The balancer measures one of this many connections."""
    requests: int = 0
    responses: int = 0
    """The connections with such a packet in the last `WINDOW_S`. A director counts the packets instead."""
    routed: int = 0
    """The same for other gateways' connections that pass this one as a router."""
    sightings: bytes | None = None
    """None if the balancer cannot follow connections."""
    connections: int = 0
    """The number of sightings, including those beyond `SIGHTINGS_MAX`."""
    is_offloaded: bool = False
    """Whether some connections are in a flowtable, whose packets no rule sees."""

    @property
    def has_traffic(self) -> bool:
        return bool(self.requests or self.responses or self.routed)


def encode_sighting(key: bytes, kind: ConnectionKind, ages_s: Mapping[Event, float]) -> bytes:
    """`key` identifies the connection among those of its kind."""
    ages = bytearray([_NEVER] * len(Event))
    for event, age_s in ages_s.items():
        ages[event] = min(max(0, round(age_s / _AGE_UNIT_S)), _NEVER)
    return _SIGHTING.pack(hashlib.blake2b(key, digest_size=_ID_BYTES).digest(), kind, ages)


def decode_sightings(data: bytes) -> Iterator[Sighting]:
    """Ignores an incomplete sighting at the end."""
    for connection_id, kind, ages in _SIGHTING.iter_unpack(data[: len(data) - len(data) % SIGHTING_BYTES]):
        ages_s = {event: age * _AGE_UNIT_S for event, age in zip(Event, ages, strict=True) if age != _NEVER}
        yield Sighting(connection_id, ConnectionKind(kind), ages_s)
