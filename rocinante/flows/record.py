"""The object representation of a flow, and its validation. `value.py` and `batch.py` define the binary encoding.

Timestamps are Unix milliseconds, where 0 means unset. Counters are u64 totals of packets and bytes since the flow
started."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from enum import IntEnum, IntFlag
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rocinante.enums import NamedNumber
from rocinante.flows.errors import FlowError, check_range
from rocinante.flows.key import (
    ADDRESS_BYTES,
    MAPPED,
    FlowTuple,
    format_address,
    format_endpoint,
    parse_address,
    parse_endpoint,
    plain_address,
    single_key,
)

U16_MAX: Final = 0xFFFF
U32_MAX: Final = 0xFFFF_FFFF
U64_MAX: Final = 0xFFFF_FFFF_FFFF_FFFF
BACKEND_NAME_BYTES_MAX: Final = 255
"""Maximum length of a backend name in the binary format (u8). The API may enforce a lower limit."""
APPLICATION_DATA_BYTES_MAX: Final = 0xFFFF - 4096
"""Maximum size of application data in the binary format, where the length of the entire value is a u16. The API
enforces a lower limit."""


class TcpState(NamedNumber):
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


def parse_u16(number: int | str, field: str) -> int:
    """Converts an integer or a numeric string to an integer from 0 to 65535. Raises FlowError."""
    if isinstance(number, str):
        if not (number.isascii() and number.isdigit()) or len(number) > 5:
            raise FlowError(field, f"{number!r} is not an integer from 0 to 65535")
        number = int(number)
    check_range(field, number, 0xFFFF)
    return number


def parse_state(state: int | str, field: str) -> int:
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

    REVERSED = 1
    """The source of the original direction is the second endpoint of the key."""
    SEEN_REPLY = 2
    """Packets were seen in both directions (conntrack's IPS_SEEN_REPLY)."""
    ASSURED = 4
    """The kernel does not evict the flow when the conntrack table is full (IPS_ASSURED)."""
    NAT_SRC = 8
    """Source NAT applies to the flow (IPS_SRC_NAT)."""
    NAT_DST = 16
    """Destination NAT applies to the flow (IPS_DST_NAT)."""
    HAS_BACKEND = 32
    HAS_REPLY = 64
    BACKEND_V4 = 128
    """The backend address in a wide value is IPv4 and occupies the first 4 of its 16 bytes."""
    REPLY_V4 = 256
    """The reply tuple's addresses in a wide value are IPv4, and each occupies the first 4 of its 16 bytes."""

    def __str__(self) -> str:
        return self.name or "0"


LAYOUT_FLAGS: Final = (
    FlowFlag.REVERSED | FlowFlag.HAS_BACKEND | FlowFlag.HAS_REPLY | FlowFlag.BACKEND_V4 | FlowFlag.REPLY_V4
)
REVERSED, HAS_BACKEND, HAS_REPLY, BACKEND_V4, REPLY_V4 = map(int, LAYOUT_FLAGS)
"""The layout flags as plain integers, because each `IntFlag` operation costs about a microsecond."""
KNOWN_FLAGS: Final = 0x1FF
_STATE_MAX: Final = int(max(TcpState))
NO_FLAGS: Final = FlowFlag(0)


class Backend(NamedTuple):
    """The server to which a load balancer sent a flow. It is formatted like `10.0.0.5:8443` and compares equal to that
    string."""

    address: bytes
    port: int

    @property
    def host(self) -> str:
        """The address as a string, for example to connect to `(backend.host, backend.port)`."""
        return format_address(self.address)

    def __str__(self) -> str:
        return format_endpoint(self.address, self.port)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, str):
            return tuple.__eq__(self, other)
        try:
            return tuple.__eq__(self, parse_endpoint(other, "backend"))
        except FlowError:
            return False

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return tuple.__hash__(self)


@dataclass(slots=True, repr=False)
class FlowRecord:
    """The state of one network flow.

    `original` is the tuple in the initiator's direction. `reply` is None if there is no NAT, in which case the reply
    tuple is the reverse of the original.

    The tuples, backend and TCP state may be passed as strings (`tcp 192.0.2.1:41234 > 198.51.100.7:443`,
    `10.0.0.5:8443`, `ESTABLISHED`), which are parsed. An invalid string is kept as is, and causes an error that names
    its field when the record is written."""

    original: FlowTuple
    tcp_state: TcpState = TcpState.NONE
    flags: FlowFlag = NO_FLAGS
    deadline_ms: int = 0
    updated_ms: int = 0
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
        original, state, backend, reply = self.original, self.tcp_state, self.backend, self.reply
        if type(original) is _TEXT or type(backend) is _TEXT or type(state) is _TEXT or type(reply) is _TEXT:
            for name, parse in _PARSERS.items():
                if isinstance(given := getattr(self, name), str):
                    with suppress(FlowError):
                        setattr(self, name, parse(given))

    @property
    def key(self) -> bytes:
        original = self.original
        return original.key() if type(original) is FlowTuple else meant_tuple(original).key()

    def __repr__(self) -> str:
        """Formats the flow tuple and all non-default fields, using strings that the constructor accepts."""
        named = {field.name: getattr(self, field.name) for field in fields(self)[1:]}
        defaults = {field.name: field.default for field in fields(self)}
        more = [f"{name}={_shown(value)}" for name, value in named.items() if value != defaults[name]]
        return f"FlowRecord({', '.join([_shown(self.original), *more])})"

    def plain(self) -> FlowRecord:
        """Returns the record with IPv4-mapped addresses converted to IPv4, or the record itself if it has none."""
        original, backend, reply = self.original, self.backend, self.reply
        width = len(original.source) + len(original.destination)
        if backend is not None:
            width += len(backend.address) - 4
        if reply is not None:
            width += len(reply.source) + len(reply.destination) - 8
        if width == 8:  # all addresses are IPv4
            return self
        if not any(address.startswith(MAPPED) for address in self._addresses() if len(address) == 16):
            return self
        if backend is not None:
            backend = Backend(plain_address(backend.address), backend.port)
        return replace(self, original=original.plain(), backend=backend, reply=reply and reply.plain())

    def _addresses(self) -> Iterator[bytes]:
        yield from (self.original.source, self.original.destination)
        if self.backend is not None:
            yield self.backend.address
        if self.reply is not None:
            yield from (self.reply.source, self.reply.destination)

    def check(self) -> None:
        """Raises FlowError with the name of the invalid field if the record cannot be encoded."""
        understood(self).check_values()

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
                raise FlowError("backend.address", f"has {len(self.backend.address)} bytes; an address must have 4 or 16")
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
            raise FlowError("reply.zone", f"is {reply.zone}, but the zone of the original tuple is {self.original.zone}")
        if reply.protocol != self.original.protocol:
            raise FlowError("reply.protocol", f"is {reply.protocol}, but the protocol of the original tuple is {self.original.protocol}")


def _shown(value: object) -> str:
    try:
        return repr(str(value)) if isinstance(value, tuple | IntEnum | IntFlag) else repr(value)
    except ValueError:  # the tuple has invalid addresses
        return repr(value)


_TEXT: Final[Any] = str
_SHOWN_CHARS: Final = 40
_NUMBERS: Final = {
    "tcp_state": "a TcpState, such as TcpState.ESTABLISHED",
    "flags": "a FlowFlag, such as FlowFlag.SEEN_REPLY",
    **dict.fromkeys(("mark", "deadline_ms", "updated_ms"), "a whole number"),
    **dict.fromkeys(("packets_original", "bytes_original", "packets_reply", "bytes_reply"), "a whole number"),
}


_values_of: Final = operator.attrgetter(*(field.name for field in fields(FlowRecord)))
_numbers_of: Final = operator.attrgetter(*_NUMBERS)
_WHOLE: Final = frozenset({int, TcpState, FlowFlag})


def understood(given: object) -> FlowRecord:
    """Returns a copy of a record with its string fields parsed and all field types checked.

    Encoding calls this only after the fast path fails, so records without strings pay no extra cost. Raises FlowError
    with the field name and the expected type."""
    if not isinstance(given, FlowRecord):
        raise _wrong("", given, "a FlowRecord")
    meant = FlowRecord(*_values_of(given))
    meant.original = meant_tuple(given.original, "original")
    if given.reply is not None:
        meant.reply = meant_tuple(given.reply, "reply")
    meant.tcp_state = _state(given.tcp_state)
    if not _WHOLE.issuperset(map(type, _numbers_of(meant))):
        for name, wanted in _NUMBERS.items():
            _check_number(getattr(meant, name), name, wanted)
    if not isinstance(given.backend_name, str):
        raise _wrong("backend_name", given.backend_name, "text")
    if not isinstance(given.application_data, bytes):
        raise _wrong("application_data", given.application_data, "bytes")
    if given.backend is not None:
        meant.backend = _backend(given.backend)
    return meant


def _wrong(field: str, given: object, wanted: str) -> FlowError:
    return FlowError(field, f"is {repr(given)[:_SHOWN_CHARS]} ({type(given).__name__}), must be {wanted}")


def meant_tuple(given: object, field: str = "") -> FlowTuple:
    """Returns a `FlowTuple` unchanged, or parses a string into one. Raises FlowError for anything else."""
    if single_key(given) is not None:
        return given  # type: ignore[return-value]  # only a FlowTuple has such a key
    if isinstance(given, str):
        try:
            return FlowTuple.from_text(given)
        except FlowError as error:
            raise FlowError(f"{field}.{error.field}".strip("."), error.problem) from None
    check_tuple(given, field)
    assert isinstance(given, FlowTuple)
    return given


def check_tuple(given: object, field: str = "") -> None:
    """Raises FlowError unless `value` is a `FlowTuple` whose fields have the correct types."""
    if not isinstance(given, FlowTuple):
        raise _wrong(field, given, "a FlowTuple (use FlowTuple.from_text to parse a string)")
    prefix = f"{field}." if field else ""
    for name in ("source", "destination"):
        address = getattr(given, name)
        if not isinstance(address, bytes):
            raise _wrong(f"{prefix}{name}", address, "4 or 16 bytes (use FlowTuple.from_text to create a tuple from strings)")
    for name in ("zone", "protocol", "source_port", "destination_port"):
        _check_number(getattr(given, name), f"{prefix}{name}", "a whole number")


def _check_number(given: Any, field: str, wanted: str) -> None:
    try:
        operator.index(given)
    except TypeError:
        raise _wrong(field, given, wanted) from None


def _state(given: Any) -> Any:
    return TcpState(parse_state(given, "tcp_state")) if isinstance(given, str) else given


@lru_cache(maxsize=1024)  # many flows share a few backends
def _read_backend(text: str) -> Backend | None:
    """Parses a backend string. Returns None for a blank string, which input files use for no backend."""
    return Backend(*parse_endpoint(text, "backend")) if text.strip() else None


def _backend(given: object) -> Backend | None:
    """Converts a string such as `10.0.0.5:8443` or an (address, port) tuple to a `Backend`. The address may be a
    string, packed bytes or an `ipaddress` object."""
    if isinstance(given, str):
        return _read_backend(given)
    if not isinstance(given, tuple) or len(given) != len(Backend._fields):
        raise _wrong("backend", given, 'a Backend or a string such as "10.0.0.5:8443"')
    address, port = given
    if isinstance(address, str | IPv4Address | IPv6Address):
        address = parse_address(str(address), "backend.address")
    if not isinstance(address, bytes):
        raise _wrong("backend.address", address, "an address")
    _check_number(port, "backend.port", "a whole number")
    return Backend(address, port)


_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    "original": FlowTuple.from_text,
    "tcp_state": _state,
    "backend": _read_backend,
    "reply": FlowTuple.from_text,
}
"""Parsers for the record fields that may be passed as strings."""
