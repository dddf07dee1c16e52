"""One flow as an object, with its checks. A batch has the same data in bytes (`value.py`, `batch.py`).

Units: times are unix milliseconds (0: none), counters are packets and bytes since the flow began, u64.
"""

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
"""The format's limit (u8). The API may allow less."""
APPLICATION_DATA_BYTES_MAX: Final = 0xFFFF - 4096
"""The format's limit: the whole value's length is a u16. The API allows less."""


class TcpState(NamedNumber):
    """conntrack's names and numbers (linux/netfilter/nf_conntrack_tcp.h)."""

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
    """A number in 0 to 65535, or its text. Raises FlowError."""
    if isinstance(number, str):
        if not (number.isascii() and number.isdigit()) or len(number) > 5:
            raise FlowError(field, f"{number!r} is not a number in 0 to 65535")
        number = int(number)
    check_range(field, number, 0xFFFF)
    return number


def parse_state(state: int | str, field: str) -> int:
    """The number of a TCP state, from its number or name. Raises FlowError."""
    if isinstance(state, str) and not state.isdigit():
        name = state.upper()
        if name not in TcpState.__members__:
            raise FlowError(field, f"{state!r} is not one of {', '.join(TcpState.__members__)}")
        return TcpState[name]
    number = parse_u16(state, field)
    check_range(field, number, max(TcpState))
    return number


class FlowFlag(IntFlag):
    """The flags of a value (u16). The encoder sets those of LAYOUT_FLAGS, which describe the bytes, whatever a record
    has there."""

    REVERSED = 1
    """The source of the original direction is the second endpoint of the key."""
    SEEN_REPLY = 2
    """Packets were seen in both directions (conntrack's IPS_SEEN_REPLY)."""
    ASSURED = 4
    """The kernel does not drop the flow early when its table is full (IPS_ASSURED)."""
    NAT_SRC = 8
    """The source is translated (IPS_SRC_NAT)."""
    NAT_DST = 16
    """The destination is translated (IPS_DST_NAT)."""
    HAS_BACKEND = 32
    HAS_REPLY = 64
    BACKEND_V4 = 128
    """In a wide value: the backend's address is IPv4, in the first 4 of the 16 bytes."""
    REPLY_V4 = 256
    """In a wide value: the addresses of the reply tuple are IPv4, each in the first 4 of its 16 bytes."""

    def __str__(self) -> str:
        return self.name or "0"


LAYOUT_FLAGS: Final = (
    FlowFlag.REVERSED | FlowFlag.HAS_BACKEND | FlowFlag.HAS_REPLY | FlowFlag.BACKEND_V4 | FlowFlag.REPLY_V4
)
REVERSED, HAS_BACKEND, HAS_REPLY, BACKEND_V4, REPLY_V4 = map(int, LAYOUT_FLAGS)
"""As plain numbers, because the operators of an IntFlag cost about a microsecond each."""
KNOWN_FLAGS: Final = 0x1FF
_STATE_MAX: Final = int(max(TcpState))
NO_FLAGS: Final = FlowFlag(0)


class Backend(NamedTuple):
    """The server to which a load balancer sent the flow. It is printed as `10.0.0.5:8443`, and equals this text."""

    address: bytes
    port: int

    @property
    def host(self) -> str:
        """The address as text, to connect to `(backend.host, backend.port)`."""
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
    """A flow. `original` is the direction in which the initiator sent. `reply` None: there is no NAT, and the reply is
    the original turned round. Tuples, the backend and the state may be given as text (`tcp 192.0.2.1:41234 >
    198.51.100.7:443`, `10.0.0.5:8443`, `ESTABLISHED`), which is parsed. Text that cannot be parsed is kept, and refused
    with the name of its field when the record is written."""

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

    if TYPE_CHECKING:  # the constructor that dataclass makes, but with texts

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
        """The flow, and the fields that are set, with texts as the constructor takes them."""
        named = {field.name: getattr(self, field.name) for field in fields(self)[1:]}
        defaults = {field.name: field.default for field in fields(self)}
        more = [f"{name}={_shown(value)}" for name, value in named.items() if value != defaults[name]]
        return f"FlowRecord({', '.join([_shown(self.original), *more])})"

    def plain(self) -> FlowRecord:
        """The record with IPv4 addresses instead of mapped ones; itself where it has none."""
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
        """Raises FlowError, which names the field, unless the record can be encoded."""
        understood(self).check_values()

    def check_values(self) -> None:
        """As `check`, for a record whose values have the right types."""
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
                raise FlowError("backend.address", f"{len(self.backend.address)} bytes; an address has 4 or 16")
            check_range("backend.port", self.backend.port, U16_MAX)
        if self.reply is not None:
            self._check_reply(self.reply)
        try:
            name_bytes = len(self.backend_name.encode())
        except UnicodeEncodeError as error:
            raise FlowError("backend_name", "not encodable as UTF-8") from error
        if name_bytes > BACKEND_NAME_BYTES_MAX:
            raise FlowError("backend_name", f"{name_bytes} bytes; at most {BACKEND_NAME_BYTES_MAX}")
        if len(self.application_data) > APPLICATION_DATA_BYTES_MAX:
            raise FlowError(
                "application_data", f"{len(self.application_data)} bytes; at most {APPLICATION_DATA_BYTES_MAX}"
            )

    def _check_reply(self, reply: FlowTuple) -> None:
        reply.check("reply")
        if reply.zone != self.original.zone:
            raise FlowError("reply.zone", f"{reply.zone}; the original tuple has {self.original.zone}")
        if reply.protocol != self.original.protocol:
            raise FlowError("reply.protocol", f"{reply.protocol}; the original tuple has {self.original.protocol}")


def _shown(value: object) -> str:
    try:
        return repr(str(value)) if isinstance(value, tuple | IntEnum | IntFlag) else repr(value)
    except ValueError:  # a tuple without valid addresses
        return repr(value)


_TEXT: Final[Any] = str
_SHOWN_CHARS: Final = 40
_NUMBERS: Final = {
    "tcp_state": "a TcpState, as TcpState.ESTABLISHED",
    "flags": "a FlowFlag, as FlowFlag.SEEN_REPLY",
    **dict.fromkeys(("mark", "deadline_ms", "updated_ms"), "a whole number"),
    **dict.fromkeys(("packets_original", "bytes_original", "packets_reply", "bytes_reply"), "a whole number"),
}


_values_of: Final = operator.attrgetter(*(field.name for field in fields(FlowRecord)))
_numbers_of: Final = operator.attrgetter(*_NUMBERS)
_WHOLE: Final = frozenset({int, TcpState, FlowFlag})


def understood(given: object) -> FlowRecord:
    """The record that was meant, with its texts parsed. Called only for objects that cannot be encoded as they are, so
    that records without text cost nothing. Raises FlowError that names the field with a wrong type, and the right
    type."""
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
    """The tuple itself, or that of its text. Raises FlowError."""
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
    """Raises FlowError unless this is a tuple whose parts have the right types."""
    if not isinstance(given, FlowTuple):
        raise _wrong(field, given, "a FlowTuple: FlowTuple.from_text makes one of text")
    prefix = f"{field}." if field else ""
    for name in ("source", "destination"):
        address = getattr(given, name)
        if not isinstance(address, bytes):
            raise _wrong(f"{prefix}{name}", address, "4 or 16 bytes: FlowTuple.from_text makes a tuple of text")
    for name in ("zone", "protocol", "source_port", "destination_port"):
        _check_number(getattr(given, name), f"{prefix}{name}", "a whole number")


def _check_number(given: Any, field: str, wanted: str) -> None:
    try:
        operator.index(given)
    except TypeError:
        raise _wrong(field, given, wanted) from None


def _state(given: Any) -> Any:
    return TcpState(parse_state(given, "tcp_state")) if isinstance(given, str) else given


@lru_cache(maxsize=1024)  # many flows have the same few
def _read_backend(text: str) -> Backend | None:
    """The backend that a text names. An empty text, as files have it, names none."""
    return Backend(*parse_endpoint(text, "backend")) if text.strip() else None


def _backend(given: object) -> Backend | None:
    """The backend from text such as `10.0.0.5:8443`, or from an address (text, packed, an object of `ipaddress`) and a
    port."""
    if isinstance(given, str):
        return _read_backend(given)
    if not isinstance(given, tuple) or len(given) != len(Backend._fields):
        raise _wrong("backend", given, 'like "10.0.0.5:8443", or a Backend')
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
"""Of the fields that may be given as text."""
