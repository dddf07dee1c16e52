"""Maps a service and a session key, such as a cookie or a user name, to a flow.

    protocol     253, which RFC 3692 reserves for experiments
    source       the byte 0xff, then the first 15 bytes of SHA-256(service, a zero byte, key)
    destination  the service's name in ASCII, padded with zero bytes to 16. A longer name is abbreviated to its first
                 8 characters, `~`, and the first 7 hexadecimal digits of its SHA-256
    ports        0
    zone         64999

No packet has a multicast source (ff00::/8), so a session never collides with a connection. The cluster never sees the
key, which is often a credential. The mapping is a stored format: docs/internals/flow-format.md and
www/js/session-flow.js repeat it.

A *listing* records that some affinity agent has a backend in its file. Its key is the backend, and its source port is
1, so that no session key can produce it.

*Status records* (backends/records.py) have further source ports. The first bit of their destination is set, so
that a mirror of the service's sessions does not receive them. A request selects them only if it names their zone
(`FlowFilter.for_request`). `is_status_key` defines them, and the two functions after it are its forms for many keys."""

import re
from collections.abc import Collection
from enum import IntEnum
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple

import numpy as np

from rocinante.flows.batch import Mask, RawArray
from rocinante.flows.errors import FlowError
from rocinante.flows.key import PROTOCOL_NAMES, FlowTuple, format_address, format_endpoint
from rocinante.flows.layout import FAMILY_V6, KEY_V6, PROTOCOL_OFFSET
from rocinante.flows.record import Backend

SESSION_PROTOCOL: Final = 253
SESSION_ZONE: Final = 64_999
"""One of `GROUP_ZONES`, so that gateways of every release ignore sessions instead of installing them as connections."""
SESSION_KEY_BYTES_MAX: Final = 4096
"""The size of the largest cookie that browsers must support."""
_ADDRESS_BYTES: Final = 16
_HASH_PREFIX: Final = b"\xff"
_DISPLAYED_HASH_BYTES: Final = 6
SESSION_PORT: Final = 0
LISTING_PORT: Final = 1
_STATUS_BIT: Final = 0x80
SESSION_KEY_PREFIX: Final = SESSION_ZONE.to_bytes(2) + bytes((FAMILY_V6, SESSION_PROTOCOL))
_SOURCE_PORT_OFFSET: Final = KEY_V6.size - 2
_OTHER_PORTS: Final = bytes(range(LISTING_PORT + 1))
_PREFIX_AND_PORT: Final = np.dtype(
    {"names": ["prefix", "port"], "formats": ["=u4", ">u2"], "offsets": [0, _SOURCE_PORT_OFFSET]}
)
_NATIVE_PREFIX: Final = np.frombuffer(SESSION_KEY_PREFIX, "=u4")[0]
_SLICED_KEYS_MAX: Final = 512
"""Up to this many keys are checked faster as slices of bytes than as an array."""
_STATUS_KEY_PATTERN: Final = re.compile(
    b"%b.{%d}(?!\0[%b])" % (re.escape(SESSION_KEY_PREFIX), _SOURCE_PORT_OFFSET - 4, _OTHER_PORTS), re.DOTALL
)
_SERVICE_PATTERN: Final = re.compile(r"[A-Za-z][A-Za-z0-9._-]{0,62}")
_STORED_NAME_PATTERN: Final = re.compile(r"[A-Za-z]([A-Za-z0-9._-]{0,15}|[A-Za-z0-9._-]{7}~[0-9a-f]{7})")
_ABBREVIATED_CHARACTERS: Final = 8


class StatusKind(IntEnum):
    """The source port of a status record."""

    INTENT = 2
    VOTES = 3
    REPORT = 4
    VERDICT = 5
    DATACENTER = 6
    RETURN_ADDRESS = 7


LOGOUT_PORT: Final = 255
"""The source port of the status record of a browser's logout, which belongs to no service."""


def session_flow(service: str, key: str | bytes) -> FlowTuple:
    """Returns the flow that stores a session's backend. A string key is encoded as UTF-8. Raises FlowError, whose
    message never contains the key."""
    destination = _pack_service(service)
    return FlowTuple(SESSION_ZONE, SESSION_PROTOCOL, _hash_key(service, key), 0, destination, 0)


def pack_session_id(service: str, key: str | bytes) -> bytes:
    """Returns `session_flow(service, key).key()`, faster. The name always sorts before the hash."""
    return KEY_V6.pack(SESSION_ZONE, FAMILY_V6, SESSION_PROTOCOL, _pack_service(service), _hash_key(service, key), 0, 0)


def _hash_key(service: str, key: str | bytes) -> bytes:
    if isinstance(key, str):
        try:
            key = key.encode(errors="surrogateescape")
        except UnicodeEncodeError:
            raise FlowError("key", "is not valid Unicode") from None
    elif not isinstance(key, bytes):
        raise FlowError("key", f"must be a string or bytes, not {type(key).__name__}")
    if not 0 < len(key) <= SESSION_KEY_BYTES_MAX:
        raise FlowError("key", f"has {len(key)} bytes, must have 1 to {SESSION_KEY_BYTES_MAX}")
    digest = sha256(service.encode() + b"\0" + key).digest()
    return _HASH_PREFIX + digest[: _ADDRESS_BYTES - 1]


def listing_flow(service: str, backend: Backend) -> FlowTuple:
    """Returns the flow that exists while an affinity agent lists the backend for the service."""
    return listing_flow_by_hash(service, _hash_key(service, str(backend)))


def listing_flow_by_hash(service: str, source: bytes) -> FlowTuple:
    """Returns the listing with this source address."""
    return FlowTuple(SESSION_ZONE, SESSION_PROTOCOL, source, LISTING_PORT, _pack_service(service), 0)


def status_flow(service: str, kind: int, name: str) -> FlowTuple:
    """Returns the flow of a status record. A long service name may be abbreviated. Raises FlowError."""
    stored = abbreviate_service(service)
    destination = bytes([ord(stored[0]) | _STATUS_BIT]) + stored[1:].encode().ljust(_ADDRESS_BYTES - 1, b"\0")
    return FlowTuple(SESSION_ZONE, SESSION_PROTOCOL, _hash_key(stored, name), int(kind), destination, 0)


def is_status_key(key: bytes, *, with_listings: bool = False) -> bool:
    """Returns whether a binary flow key is that of a status record, or optionally of a listing."""
    return key.startswith(SESSION_KEY_PREFIX) and int.from_bytes(key[-2:]) > LISTING_PORT - with_listings


def mask_status_keys(keys: RawArray, *, with_listings: bool = False) -> Mask:
    """Returns a mask of the keys of status records, and optionally of listings. All keys must have the same width."""
    if keys.dtype.itemsize != KEY_V6.size:
        return np.zeros(len(keys), np.bool_)
    fields = keys.view(_PREFIX_AND_PORT)
    mask: Mask = fields["prefix"] == _NATIVE_PREFIX
    if mask.any():
        mask &= fields["port"] > LISTING_PORT - with_listings
    return mask


def may_contain_status_key(data: bytes, start: int = 0, stride: int = 0) -> bool:
    """Returns False if it is certain that `data` contains no key of a status record. For the few records of a typical
    write, this is much faster than a mask.

    The IPv6 keys begin at `start`, `stride` bytes apart. Without a stride, a key can begin anywhere."""
    if not stride:
        first = data.find(SESSION_KEY_PREFIX, start)  # much faster than the pattern
        return first >= 0 and _STATUS_KEY_PATTERN.search(data, first) is not None
    if len(data) > _SLICED_KEYS_MAX * stride:
        keys: RawArray = np.ndarray(((len(data) - start) // stride,), f"V{KEY_V6.size}", data, start, (stride,))
        return bool(mask_status_keys(keys).any())
    if SESSION_PROTOCOL not in data[start + PROTOCOL_OFFSET :: stride]:
        return False
    port = start + _SOURCE_PORT_OFFSET
    return bool(data[port::stride].strip(b"\0") or data[port + 1 :: stride].strip(_OTHER_PORTS))


def abbreviate_service(service: str) -> str:
    """Returns the name under which a service is stored. Raises FlowError."""
    if isinstance(service, str) and _STORED_NAME_PATTERN.fullmatch(service):
        return service
    return _pack_service(service).rstrip(b"\0").decode()


def try_abbreviate(name: str) -> str:
    """Returns the stored form of a name, or "" if it cannot be a service."""
    try:
        return abbreviate_service(name)
    except FlowError:
        return ""


def service_address(service: str) -> str:
    """Returns the `address` filter that selects the sessions of a service. A long name may be abbreviated as in
    flow listings. Raises FlowError."""
    return format_address(abbreviate_service(service).encode().ljust(_ADDRESS_BYTES, b"\0"))


@lru_cache(maxsize=256)
def _pack_service(service: str) -> bytes:
    if not (isinstance(service, str) and _SERVICE_PATTERN.fullmatch(service)):
        # The value is omitted, because it is the key if the arguments were swapped.
        raise FlowError("service", "must be at most 63 letters, digits, '.', '_' and '-', starting with a letter")
    if len(service) > _ADDRESS_BYTES:
        service = f"{service[:_ABBREVIATED_CHARACTERS]}~{sha256(service.encode()).hexdigest()}"[:_ADDRESS_BYTES]
    return service.encode().ljust(_ADDRESS_BYTES, b"\0")


class ServiceAddress(NamedTuple):
    service: str
    """The stored name."""
    is_status: bool
    """Whether the address is that of the service's status records, and not that of its sessions and listings."""


class ServiceKey(NamedTuple):
    service: str
    """The stored name."""
    kind: int
    """`SESSION_PORT`, `LISTING_PORT`, or the kind of a status record."""


def parse_service_address(address: bytes) -> ServiceAddress | None:
    """Returns the service for which a packed IPv6 address stands, or None."""
    name = (bytes((address[0] & ~_STATUS_BIT,)) + address[1:]).rstrip(b"\0").decode("latin-1")
    return ServiceAddress(name, address[0] >= _STATUS_BIT) if _STORED_NAME_PATTERN.fullmatch(name) else None


def parse_service_key(key: bytes) -> ServiceKey | None:
    """Returns the service and kind of a binary flow key, or None unless it has exactly the form that this module
    produces. Any other key could also match the filter of a second service."""
    if len(key) != KEY_V6.size or not key.startswith(SESSION_KEY_PREFIX):
        return None
    destination, source, destination_port, kind = KEY_V6.unpack(key)[3:]
    address = parse_service_address(destination)
    if address is None or destination_port or not source.startswith(_HASH_PREFIX):
        return None
    return ServiceKey(address.service, kind) if address.is_status == (kind > LISTING_PORT) else None


def build_session_key_pattern(services: Collection[str] | None) -> bytes:
    """Returns a regular expression for the keys of the sessions of these stored names. It needs `re.DOTALL`. For None,
    which is all services, it matches only the names that are not abbreviated."""
    if services is None:
        names = [b"[A-Za-z][-.\\w]{%d}\0{%d}" % (rest, _ADDRESS_BYTES - 1 - rest) for rest in range(_ADDRESS_BYTES)]
    else:
        names = [re.escape(name.encode().ljust(_ADDRESS_BYTES, b"\0")) for name in sorted(services)] or [b"(?!)"]
    prefix = re.escape(SESSION_KEY_PREFIX)
    return b"%b(?:%b)%b.{%d}\0\0\0\0" % (prefix, b"|".join(names), _HASH_PREFIX, _ADDRESS_BYTES - 1)


class FlowLabels(NamedTuple):
    """How a flow is displayed to people."""

    protocol: str
    source: str
    destination: str


def label_session(flow: FlowTuple) -> FlowLabels | None:
    """Returns the labels of a session, listing or status record in either direction, or None for any other flow."""
    if flow.protocol != SESSION_PROTOCOL or len(flow.source) != _ADDRESS_BYTES:
        return None
    if not flow.source.startswith(_HASH_PREFIX):
        flow = flow.turned()
    service = flow.destination.rstrip(b"\0").decode("latin-1")
    kind = "listing" if flow.source_port == LISTING_PORT else "session"
    if service and flow.source_port and is_status_key(flow.key()):
        service = chr(ord(service[0]) & ~_STATUS_BIT) + service[1:]
        kind = "status"
    if not (flow.source.startswith(_HASH_PREFIX) and _STORED_NAME_PATTERN.fullmatch(service)):
        return None
    return FlowLabels(kind, f"#{flow.source[1 : 1 + _DISPLAYED_HASH_BYTES].hex()}", service)


def label_flow(flow: FlowTuple) -> FlowLabels:
    """Returns the labels of any flow."""
    return label_session(flow) or FlowLabels(
        PROTOCOL_NAMES.get(flow.protocol, str(flow.protocol)),
        format_endpoint(flow.source, flow.source_port),
        format_endpoint(flow.destination, flow.destination_port),
    )


def describe_flow(flow: FlowTuple) -> str:
    """Formats a flow for a message. Unlike `str(flow)`, the result for a session cannot be parsed."""
    labels = label_session(flow)
    return str(flow) if labels is None else f"{labels.protocol} {labels.source} of {labels.destination}"
