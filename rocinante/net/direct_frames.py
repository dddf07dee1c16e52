"""Direct frames: small messages of a call that go past the HTTP/2 library.

The library takes 20 µs for a message at each end, and flow control needs further frames. HTTP/2 lets both ends agree on
frames of another type (RFC 9113, section 5.5), which it neither looks at nor counts:

    length of the message (3 bytes), TYPE, flags (0), number of the call (4 bytes), the message

1. The client says in its first SETTINGS that it may send such frames (SETTING is 1). So the server looks for them
   (`Cutter`) on this connection.
2. The server allows them for one call, by the metadata ALLOWED at its beginning. It does so only where it uses each
   message at once: nothing that flow control does not count ever waits there.
3. The client sends a small message in this way while its socket takes what it is given, and no other message of the
   call waits. So messages keep their order, and a slow server has them wait at the client, as all others.

A message has at most MESSAGE_BYTES_MAX, or LONG_BYTES_MAX if the server's metadata has LONG, too. Where either end
does not know of direct frames, all messages take the usual way.
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Final

from rocinante.limits import KIB

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""A client's first bytes."""
ALLOWED: Final = ("rocinante-direct-frames", "1")
SETTING: Final = 0xF7F7
"""A number from the range for experiments, like TYPE. Each client with our own HTTP/2 sends this setting: 1 if it may
send direct frames, otherwise 0."""
TYPE: Final = 0xF7
MESSAGE_BYTES_MAX: Final = 16 * KIB
"""HTTP/2's limit for the length of a frame, unless the other end allows more."""
LONG_BYTES_MAX: Final = 128 * KIB
"""The limit for direct frames of a call that has the metadata LONG, too. Version 0.3.0 does not send that."""
LONG: Final = ("rocinante-direct-frames-long", "1")
HEADER_BYTES: Final = 9
_SETTINGS_TYPE: Final = 4
_SETTING: Final = Struct(">HI")

_HEADER: Final = Struct(">IBI")
"""The length of the message and the type together, the flags, and the number of the call."""


class Broken(Exception):
    """The other end breaks the rules of HTTP/2, or asks too much of this end. The connection is to be closed."""


def framed(stream: int, message: bytes) -> bytes:
    return _HEADER.pack(len(message) << 8 | TYPE, 0, stream) + message


def message_of(frame: bytes) -> tuple[int, bytes]:
    """The number of the call, and the message, in a direct frame. Raises Broken."""
    _, flags, stream = _HEADER.unpack_from(frame)
    if flags or not stream:
        raise Broken(f"a direct frame of {len(frame)} bytes for call {stream}, flags {flags}")
    return stream, frame[HEADER_BYTES:]


def allowed_bytes(metadata: Sequence[tuple[str, str | bytes]]) -> int:
    """The longest message that a call with this initial metadata takes as a direct frame; 0: it takes none."""
    if ALLOWED not in metadata:
        return 0
    return LONG_BYTES_MAX if LONG in metadata else MESSAGE_BYTES_MAX


def settings_of(begun: bytes) -> dict[int, int] | None:
    """The settings in the first bytes of a client; None: they have not come yet. Anything that is not HTTP/2 has no
    settings."""
    if not begun.startswith(PREFACE[: len(begun)]):
        return {}
    frame = begun[len(PREFACE) :]
    if len(frame) < HEADER_BYTES:
        return None
    if frame[3] != _SETTINGS_TYPE:
        return {}
    size = int.from_bytes(frame[:3])
    if size % _SETTING.size or size > MESSAGE_BYTES_MAX:
        return {}
    settings = frame[HEADER_BYTES : HEADER_BYTES + size]
    return dict(_SETTING.iter_unpack(settings)) if len(settings) == size else None


class Cutter:
    """Cuts the frames of one type out of all that an end sends, from its first byte on. Longer ones than
    `bytes_max` stay where they are: the library refuses them."""

    __slots__ = ("_bytes_max", "_kind", "_left", "begun")

    def __init__(self, kind: int, bytes_max: int = MESSAGE_BYTES_MAX, *, from_client: bool = True) -> None:
        self._kind, self._bytes_max = kind, bytes_max
        self._left = len(PREFACE) if from_client else 0
        """Bytes of another frame that have not come yet."""
        self.begun = b""
        """The beginning of such a frame, or of any frame's header, until the rest has come."""

    def cut(self, data: bytes | memoryview) -> list[tuple[bool, bytes | memoryview]]:
        """Returns the parts of the data in their order, and for each whether it is such a frame."""
        if self.begun:
            data, self.begun = self.begun + data, b""
        parts: list[tuple[bool, bytes | memoryview]] = []
        end = len(data)
        first, at = 0, min(self._left, end)
        self._left -= at
        while at + HEADER_BYTES <= end:
            size = int.from_bytes(data[at : at + 3])
            stop = at + HEADER_BYTES + size
            if data[at + 3] != self._kind or size > self._bytes_max:
                self._left, at = max(0, stop - end), min(stop, end)
                continue
            if stop > end:
                break
            if at > first:
                parts.append((False, data[first:at]))
            parts.append((True, bytes(data[at:stop])))
            first = at = stop
        if at > first:
            parts.append((False, data[first:at]))
        if at < end:
            self.begun = bytes(data[at:])
        return parts
