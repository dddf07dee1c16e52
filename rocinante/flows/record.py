"""The object representation of a flow, and its validation. `value.py` and `batch.py` define the binary encoding.

Timestamps are Unix milliseconds, where 0 means unset. Counters are u64 totals of packets and bytes since the flow
started."""

import operator
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from enum import IntEnum, IntFlag
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from rocinante.enums import NamedIntEnum
from rocinante.flows import layout
from rocinante.flows.errors import FlowError, check_range
from rocinante.flows.key import (
    ADDRESS_BYTES,
    IPV4_MAPPED_PREFIX,
    FlowTuple,
    format_address,
    format_endpoint,
    parse_address,
    parse_endpoint,
    unmap_address,
)
from rocinante.flows.layout import KNOWN_FLAGS, U64_MAX

U16_MAX: Final = 0xFFFF
U32_MAX: Final = 0xFFFF_FFFF
BACKEND_NAME_BYTES_MAX: Final = 255
"""Maximum length of a backend name in the binary format (u8). The API may enforce a lower limit."""
APPLICATION_DATA_BYTES_MAX: Final = 0xFFFF - 4096
"""Maximum size of application data in the binary format, where the length of the entire value is a u16. The API
enforces a lower limit."""


class TcpState(NamedIntEnum):
    """TCP connection states, with the names and values that conntrack uses (linux/netfilter/nf_conntrack_tcp.h)."""

    NONE = 0
    SYN_SENT = 1
    SYN_RECV = 2
    ESTABLISHED = 3
    FIN_WAIT = 4
    CLOSE_WAIT = 5
    LAST_ACK = 6
    TIME_WAIT = 7
    CLOSE = 8
    SYN_SENT2 = 9


CLOSED_STATES: Final = frozenset({int(TcpState.TIME_WAIT), int(TcpState.CLOSE)})
"""TCP states in which a connection carries no more data. They are stored as ints, which compare much faster than
`TcpState` members."""


def parse_u16(number: int | str, field: str) -> int:
    """Converts an integer or a numeric string to an integer from 0 to 65535. Raises FlowError."""
    if isinstance(number, str):
        if not (number.isascii() and number.isdigit()) or len(number) > 5:
            raise FlowError(field, f"{number!r} is not an integer from 0 to 65535")
        number = int(number)
    check_range(field, number, 0xFFFF)
    return number


def parse_tcp_state(state: int | str, field: str) -> int:
    """Converts a TCP state name or number to its numeric value. Raises FlowError."""
    if isinstance(state, str) and not state.isdigit():
        name = state.upper()
        if name not in TcpState.__members__:
            raise FlowError(field, f"{state!r} is not one of {', '.join(TcpState.__members__)}")
        return TcpState[name]
    number = parse_u16(state, field)
    check_range(field, number, max(TcpState))
    return number


class FlowFlag(IntFlag):
    """The flag bits (u16) of a flow value.

    The flags in `LAYOUT_FLAGS` describe the encoding. The encoder computes them and ignores their values in the
    record."""

    REVERSED = layout.REVERSED
    """The source of the original direction is the second endpoint of the key."""
    SEEN_REPLY = layout.SEEN_REPLY
    """Packets were seen in both directions (conntrack's IPS_SEEN_REPLY)."""
    ASSURED = layout.ASSURED
    """The kernel does not evict the flow when the conntrack table is full (IPS_ASSURED)."""
    NAT_SRC = layout.NAT_SRC
    """Source NAT applies to the flow (IPS_SRC_NAT)."""
    NAT_DST = layout.NAT_DST
    """Destination NAT applies to the flow (IPS_DST_NAT)."""
    HAS_BACKEND = layout.HAS_BACKEND
    HAS_REPLY = layout.HAS_REPLY
    BACKEND_V4 = layout.BACKEND_V4
    """The backend address in a wide value is IPv4 and occupies the first 4 of its 16 bytes."""
    REPLY_V4 = layout.REPLY_V4
    """The reply tuple's addresses in a wide value are IPv4, and each occupies the first 4 of its 16 bytes."""

    def __str__(self) -> str:
        return self.name or "0"


LAYOUT_FLAGS: Final = (
    FlowFlag.REVERSED | FlowFlag.HAS_BACKEND | FlowFlag.HAS_REPLY | FlowFlag.BACKEND_V4 | FlowFlag.REPLY_V4
)
_STATE_MAX: Final = int(max(TcpState))
NO_FLAGS: Final = FlowFlag(0)


class _BackendFields(NamedTuple):
    address: bytes
    port: int


class Backend(_BackendFields):
    """The server to which a load balancer sent a flow. It is formatted like `10.0.0.5:8443`, and is interchangeable
    with that string in comparisons, sets and dictionary keys.

    The address may be passed as a string. The tuple keeps that string, so such a backend can be passed to
    `socket.connect` and `json.dumps`. An invalid address causes an error when it is written."""

    __slots__ = ()

    def __new__(cls, address: bytes | str, port: int) -> Self:
        return tuple.__new__(cls, (address, port))

    if not TYPE_CHECKING:  # type checkers do not allow overriding a field

        @property
        def address(self) -> bytes:
            """The packed address, of 4 or 16 bytes."""
            address = self[0]
            return _pack_address(address) if isinstance(address, str) else address

    @property
    def host(self) -> str:
        """The address as a string, for example to connect to `(backend.host, backend.port)`."""
        return format_address(self.address)

    def __str__(self) -> str:
        return _format_backend(self.address, self.port)

    def __eq__(self, other: object) -> bool:
        if (is_equal := tuple.__eq__(self, other)) is True:
            return True
        if isinstance(other, Backend):
            return self.port == other.port and self.address == other.address
        if isinstance(other, str):
            try:
                other = parse_endpoint(other, "backend")
            except FlowError:
                return False
        return (self.address, self.port) == other if isinstance(other, tuple) else is_equal

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __lt__(self, other: tuple[Any, ...]) -> bool:
        return self._compare(tuple.__lt__, other)

    def __le__(self, other: tuple[Any, ...]) -> bool:
        return self._compare(tuple.__le__, other)

    def __gt__(self, other: tuple[Any, ...]) -> bool:
        return self._compare(tuple.__gt__, other)

    def __ge__(self, other: tuple[Any, ...]) -> bool:
        return self._compare(tuple.__ge__, other)

    def _compare(self, compare: Callable[[Any, Any], bool], other: object) -> bool:
        """Orders backends by their packed addresses, in whichever form those were passed."""
        if isinstance(other, Backend):
            return compare((self.address, self.port), (other.address, other.port))
        return compare(self, other)

    def __hash__(self) -> int:
        return _hash_endpoint(*self)


@lru_cache(maxsize=4096)
def _pack_address(text: str) -> bytes | str:
    """Returns a backend's packed address, or the string itself if it is invalid."""
    try:
        return parse_address(text, "backend")
    except FlowError:
        return text


_format_backend: Final = lru_cache(maxsize=4096, typed=True)(format_endpoint)


@lru_cache(maxsize=4096)  # formatting an address takes over a microsecond
def _hash_endpoint(address: bytes | str, port: int) -> int:
    packed = _pack_address(address) if isinstance(address, str) else address
    if isinstance(packed, bytes) and len(packed) in ADDRESS_BYTES:
        return hash(format_endpoint(packed, port))
    return hash((address, port))


@dataclass(slots=True, repr=False)
class FlowRecord:
    """The state of one network flow.

    `original` is the tuple in the initiator's direction. `reply` is None if there is no NAT, in which case the reply
    tuple is the reverse of the original.

    The tuples, backend and TCP state may be passed as strings (`tcp 192.0.2.1:41234 > 198.51.100.7:443`,
    `10.0.0.5:8443`, `ESTABLISHED`), which are parsed. An invalid string is kept as is, and causes an error that names
    its field when the record is written.

    - `backend`, or `backend_name`: the assigned server. Connect to `(backend.host, backend.port)`; the port is 0 if
      none was given.
    - `tcp_state`, `flags`, `mark`, and the packet and byte counters of both directions: as in conntrack.
    - `updated_ms`: the Unix time of the update. The node sets it if it is omitted.
    - `deadline_ms`: the Unix time at which the flow expires, or `2**64 - 1` for never. The node derives it from
      `flows.timeouts` if it is omitted.
    - `application_data`: up to 1,024 bytes that belong to the writer."""

    original: FlowTuple
    tcp_state: TcpState = TcpState.NONE
    flags: FlowFlag = NO_FLAGS
    deadline_ms: int = 0
    """Unix time of expiry. 0 lets the node apply `flows.timeouts`."""
    updated_ms: int = 0
    """Unix time of the update. 0 lets the node set it."""
    mark: int = 0
    backend: Backend | None = None
    backend_name: str = ""
    reply: FlowTuple | None = None
    packets_original: int = 0
    bytes_original: int = 0
    packets_reply: int = 0
    bytes_reply: int = 0
    application_data: bytes = b""

    if TYPE_CHECKING:  # the generated dataclass constructor, with types that also accept strings

        def __init__(
            self,
            original: FlowTuple | str,
            tcp_state: TcpState | str = TcpState.NONE,
            flags: FlowFlag = NO_FLAGS,
            deadline_ms: int = 0,
            updated_ms: int = 0,
            mark: int = 0,
            backend: Backend | str | None = None,
            backend_name: str = "",
            reply: FlowTuple | str | None = None,
            packets_original: int = 0,
            bytes_original: int = 0,
            packets_reply: int = 0,
            bytes_reply: int = 0,
            application_data: bytes = b"",
        ) -> None: ...

    def __post_init__(self) -> None:
        original = self.original
        state = self.tcp_state
        backend = self.backend
        reply = self.reply
        if (
            type(original) is _STR_TYPE
            or type(backend) is _STR_TYPE
            or type(state) is _STR_TYPE
            or type(reply) is _STR_TYPE
        ):
            for name, parse in _FIELD_PARSERS.items():
                if isinstance(value := getattr(self, name), str):
                    with suppress(FlowError):
                        setattr(self, name, parse(value))

    @property
    def key(self) -> bytes:
        original = self.original
        return original.key() if type(original) is FlowTuple else coerce_tuple(original).key()

    def __repr__(self) -> str:
        """Formats the flow tuple and all non-default fields, using strings that the constructor accepts."""
        values = {field.name: getattr(self, field.name) for field in fields(self)[1:]}
        defaults = {field.name: field.default for field in fields(self)}
        arguments = [f"{name}={_format_field(value)}" for name, value in values.items() if value != defaults[name]]
        return f"FlowRecord({', '.join([_format_field(self.original), *arguments])})"

    def plain(self) -> FlowRecord:
        """Returns the record with IPv4-mapped addresses converted to IPv4, or the record itself if it has none."""
        original = self.original
        backend = self.backend
        reply = self.reply
        width = len(original.source) + len(original.destination)
        if backend is not None:
            width += len(backend.address) - 4
        if reply is not None:
            width += len(reply.source) + len(reply.destination) - 8
        if width == 8:  # all addresses are IPv4
            return self
        if not any(address.startswith(IPV4_MAPPED_PREFIX) for address in self._iter_addresses() if len(address) == 16):
            return self
        if backend is not None:
            backend = Backend(unmap_address(backend.address), backend.port)
        return replace(self, original=original.plain(), backend=backend, reply=reply and reply.plain())

    def _iter_addresses(self) -> Iterator[bytes]:
        yield from (self.original.source, self.original.destination)
        if self.backend is not None:
            yield self.backend.address
        if self.reply is not None:
            yield from (self.reply.source, self.reply.destination)

    def check(self) -> None:
        """Raises FlowError with the name of the invalid field if the record cannot be encoded."""
        coerce_record(self).check_values()

    def check_values(self) -> None:
        """Validates the field values like `check`, but assumes that their types are correct."""
        self.original.check("original")
        check_range("tcp_state", self.tcp_state, _STATE_MAX)
        flags = int(self.flags)
        if flags & ~KNOWN_FLAGS:
            raise FlowError("flags", f"0x{flags:x} has unknown bits; known are 0x{KNOWN_FLAGS:x}")
        check_range("mark", self.mark, U32_MAX)
        for name in ("deadline_ms", "updated_ms", "packets_original", "bytes_original", "packets_reply", "bytes_reply"):
            check_range(name, getattr(self, name), U64_MAX)
        if self.backend is not None:
            if len(self.backend.address) not in ADDRESS_BYTES:
                raise FlowError(
                    "backend.address", f"has {len(self.backend.address)} bytes; an address must have 4 or 16"
                )
            check_range("backend.port", self.backend.port, U16_MAX)
        if self.reply is not None:
            self._check_reply(self.reply)
        try:
            name_bytes = len(self.backend_name.encode())
        except UnicodeEncodeError as error:
            raise FlowError("backend_name", "cannot be encoded as UTF-8") from error
        if name_bytes > BACKEND_NAME_BYTES_MAX:
            raise FlowError("backend_name", f"{name_bytes} bytes; at most {BACKEND_NAME_BYTES_MAX}")
        if len(self.application_data) > APPLICATION_DATA_BYTES_MAX:
            raise FlowError(
                "application_data", f"{len(self.application_data)} bytes; at most {APPLICATION_DATA_BYTES_MAX}"
            )

    def _check_reply(self, reply: FlowTuple) -> None:
        reply.check("reply")
        if reply.zone != self.original.zone:
            raise FlowError(
                "reply.zone", f"is {reply.zone}, but the zone of the original tuple is {self.original.zone}"
            )
        if reply.protocol != self.original.protocol:
            raise FlowError(
                "reply.protocol",
                f"is {reply.protocol}, but the protocol of the original tuple is {self.original.protocol}",
            )


def _format_field(value: object) -> str:
    try:
        return repr(str(value)) if isinstance(value, tuple | IntEnum | IntFlag) else repr(value)
    except ValueError:  # the tuple has invalid addresses
        return repr(value)


_STR_TYPE: Final[Any] = str
_REPR_CHARS_MAX: Final = 40
_INT_FIELD_DESCRIPTIONS: Final = {
    "tcp_state": "a TcpState, such as TcpState.ESTABLISHED",
    "flags": "a FlowFlag, such as FlowFlag.SEEN_REPLY",
    **dict.fromkeys(("mark", "deadline_ms", "updated_ms"), "a whole number"),
    **dict.fromkeys(("packets_original", "bytes_original", "packets_reply", "bytes_reply"), "a whole number"),
}


_get_field_values: Final = operator.attrgetter(*(field.name for field in fields(FlowRecord)))
_get_int_fields: Final = operator.attrgetter(*_INT_FIELD_DESCRIPTIONS)
_INT_TYPES: Final = frozenset({int, TcpState, FlowFlag})


def coerce_record(value: object) -> FlowRecord:
    """Returns a copy of a record with its string fields parsed and all field types checked.

    Encoding calls this only after the fast path fails, so records without strings pay no extra cost. Raises FlowError
    with the field name and the expected type."""
    if not isinstance(value, FlowRecord):
        raise _wrong_type_error("", value, "a FlowRecord")
    coerced = FlowRecord(*_get_field_values(value))
    coerced.original = coerce_tuple(value.original, "original")
    if value.reply is not None:
        coerced.reply = coerce_tuple(value.reply, "reply")
    coerced.tcp_state = _coerce_state(value.tcp_state)
    if not _INT_TYPES.issuperset(map(type, _get_int_fields(coerced))):
        for name, expected in _INT_FIELD_DESCRIPTIONS.items():
            _check_int(getattr(coerced, name), name, expected)
    if not isinstance(value.backend_name, str):
        raise _wrong_type_error("backend_name", value.backend_name, "text")
    if not isinstance(value.application_data, bytes):
        raise _wrong_type_error("application_data", value.application_data, "bytes")
    if value.backend is not None:
        coerced.backend = coerce_backend(value.backend)
    return coerced


def _wrong_type_error(field: str, value: object, expected: str) -> FlowError:
    return FlowError(field, f"is {repr(value)[:_REPR_CHARS_MAX]} ({type(value).__name__}), must be {expected}")


def coerce_tuple(value: object, field: str = "") -> FlowTuple:
    """Returns a `FlowTuple` unchanged, or parses a string into one. Raises FlowError for anything else."""
    if isinstance(value, str):
        try:
            return FlowTuple.from_text(value)
        except FlowError as error:
            raise FlowError(f"{field}.{error.field}".strip("."), error.problem) from None
    check_tuple_types(value, field)
    assert isinstance(value, FlowTuple)
    return value


def check_tuple_types(value: object, field: str = "") -> None:
    """Raises FlowError unless `value` is a `FlowTuple` whose fields have the correct types."""
    if not isinstance(value, FlowTuple):
        raise _wrong_type_error(field, value, "a FlowTuple (use FlowTuple.from_text to parse a string)")
    prefix = f"{field}." if field else ""
    for name in ("source", "destination"):
        address = getattr(value, name)
        if not isinstance(address, bytes):
            raise _wrong_type_error(
                f"{prefix}{name}", address, "4 or 16 bytes (use FlowTuple.from_text to create a tuple from strings)"
            )
    for name in ("zone", "protocol", "source_port", "destination_port"):
        _check_int(getattr(value, name), f"{prefix}{name}", "a whole number")


def _check_int(value: Any, field: str, expected: str) -> None:
    try:
        operator.index(value)
    except TypeError:
        raise _wrong_type_error(field, value, expected) from None


def _coerce_state(value: Any) -> Any:
    return TcpState(parse_tcp_state(value, "tcp_state")) if isinstance(value, str) else value


@lru_cache(maxsize=1024)  # many flows share a few backends
def _parse_backend(text: str) -> Backend | None:
    """Parses a backend string. Returns None for a blank string, which input files use for no backend."""
    return Backend(*parse_endpoint(text, "backend")) if text.strip() else None


def coerce_backend(value: object) -> Backend | None:
    """Converts a string such as `10.0.0.5:8443` or an (address, port) tuple to a `Backend`. The address may be a
    string, packed bytes or an `ipaddress` object."""
    if isinstance(value, str):
        return _parse_backend(value)
    if not isinstance(value, tuple) or len(value) != len(Backend._fields):
        raise _wrong_type_error("backend", value, 'a Backend or a string such as "10.0.0.5:8443"')
    address, port = value
    if isinstance(address, str | IPv4Address | IPv6Address):
        address = parse_address(str(address), "backend.address")
    if not isinstance(address, bytes):
        raise _wrong_type_error("backend.address", address, "an address")
    _check_int(port, "backend.port", "a whole number")
    return Backend(address, port)


_FIELD_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    "original": FlowTuple.from_text,
    "tcp_state": _coerce_state,
    "backend": _parse_backend,
    "reply": FlowTuple.from_text,
}
"""Parsers for the record fields that may be passed as strings."""
