"""Strict, typed parsing of query strings and JSON bodies, and the response types of route handlers. Independent of the
web framework.

A malformed, repeated or unknown parameter raises an `InvalidArgument` that names it, so that a misspelled filter cannot
match everything. A response body is bytes or an iterator of bytes; `app.py` adds the common headers.

Long JSON arrays are parsed one element at a time (`iter_json_array`). `json.loads` would hold the GIL until it
finishes, which blocks the node for half a second on a flow list of the maximum size, 8 MB."""

import base64
import binascii
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qs, unquote_plus

from rocinante.errors import InvalidArgument
from rocinante.formats.encoding import decode_text
from rocinante.limits import KIB
from rocinante.server.api.handlers.context import U64_MAX, parse_integer
from rocinante.server.interfaces import ReadPoint

JSON_TYPE: Final = "application/json"
TEXT_TYPE: Final = "text/plain; charset=utf-8"
BYTES_TYPE: Final = "application/octet-stream"
QUERY_PARAMETERS_MAX: Final = 64

Json = Any
"""Any value returned by `json.loads`. Each field is validated where it is used."""
JsonObject = dict[str, Json]


class QueryParams:
    """The parsed query string of a request, with typed accessors that raise InvalidArgument."""

    def __init__(self, text: str) -> None:
        self._text = text
        try:
            self._values = parse_qs(text, keep_blank_values=True, errors="strict", max_num_fields=QUERY_PARAMETERS_MAX)
        except UnicodeDecodeError:
            raise InvalidArgument("query", "is not valid UTF-8") from None
        except ValueError:
            raise InvalidArgument("query", f"has more than {QUERY_PARAMETERS_MAX} parameters") from None

    def get_list(self, name: str) -> list[str]:
        """Returns all values of a parameter that can be repeated or comma-separated."""
        values = self._values.get(name, [])
        return [part.strip() for value in values for part in value.split(",") if part.strip()]

    def get_text(self, name: str, default: str = "") -> str:
        values = self._values.get(name)
        if values is None:
            return default
        if len(values) > 1:
            raise InvalidArgument(name, "must not be specified more than once")
        return values[0]

    def get_optional(self, name: str) -> str | None:
        return self.get_text(name) if name in self._values else None

    def get_int(self, name: str, default: int, *, minimum: int = 0, maximum: int = U64_MAX) -> int:
        text = self.get_optional(name)
        return default if text is None else parse_integer(name, text, minimum=minimum, maximum=maximum)

    def get_flag(self, name: str) -> bool:
        """Returns a boolean parameter. `?name`, `?name=true` and `?name=1` are true."""
        text = self.get_text(name, "false").lower()
        if text in {"", "true", "1", "yes"}:
            return True
        if text in {"false", "0", "no"}:
            return False
        raise InvalidArgument(name, f"must be true or false, not {text!r}")

    def get_confirmation(self, name: str) -> bool:
        """Like `get_flag`, but rejects `?name=`, which is what an unset shell variable produces."""
        if f"{name}=" in map(unquote_plus, self._text.split("&")):  # parse_qs does not distinguish it from `?name`
            raise InvalidArgument(name, "must be true or false, not empty")
        return self.get_flag(name)

    def get_choice(self, name: str, choices: tuple[str, ...], default: str) -> str:
        text = self.get_text(name, default)
        if text not in choices:
            raise InvalidArgument(name, f"must be one of {', '.join(choices)}, not {text!r}")
        return text

    def reject_blank(self, names: Iterable[str]) -> None:
        """Raises InvalidArgument if any of the named parameters is present but empty."""
        for name in names:
            if not all(value.strip(" ,") for value in self._values.get(name, ())):
                raise InvalidArgument(name, "must not be empty")

    def reject_unknown(self, names: Collection[str]) -> None:
        """Raises InvalidArgument if the query has a parameter that is not in `names`."""
        for name in self._values:
            if name not in names:
                valid_names = ", ".join(sorted(names)) or "none"
                raise InvalidArgument(name, f"is not a parameter of this request; valid parameters: {valid_names}")


@dataclass(slots=True)
class RestResponse:
    """The HTTP response that a route handler returns."""

    body: bytes | Iterable[bytes] = b""
    status: int = 200
    content_type: str = JSON_TYPE
    headers: dict[str, str] = field(default_factory=dict)
    index: int = 0
    """The log index that the response reflects, or 0 if there is none."""


class StreamingBody:
    """A streaming response body for one client. `close` is called when the body ends or the client disconnects."""

    def __init__(self, chunks: Iterator[bytes], close: Callable[[], None]) -> None:
        self._chunks, self.close = chunks, close

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        try:
            return next(self._chunks)
        except BaseException:
            self.close()  # Bottle does not close a body that yields no first chunk
            raise


def json_response(
    value: Json, status: int = 200, *, index: int = 0, headers: dict[str, str] | None = None
) -> RestResponse:
    body = json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"
    return RestResponse(body, status, JSON_TYPE, headers or {}, index)


def local_read_response(value: Json, point: ReadPoint) -> RestResponse:
    """Builds the JSON response to a read of this node's local tables. `Rocinante-Age-Ms` gives the maximum age of a
    stale read."""
    return json_response(value, index=point.index, headers={"Rocinante-Age-Ms": str(point.age_ms)})


def head_response(content_type: str) -> RestResponse:
    """Builds the response to a HEAD request whose content length only a GET could determine. The body is an iterator,
    so it has no length, and its bytes are never sent."""
    return RestResponse(iter([b"..."]), content_type=content_type)


def text_response(text: str, status: int = 200) -> RestResponse:
    return RestResponse(text.encode(), status, TEXT_TYPE)


def encode_cursor(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


def decode_cursor(text: str) -> bytes:
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except ValueError, binascii.Error:
        raise InvalidArgument("cursor", "is invalid; use the cursor from a previous response") from None


def parse_json(body: bytes) -> Json:
    """Parses a request body as JSON. Raises InvalidArgument."""
    try:
        return json.loads(body, parse_constant=_reject_nan_and_infinity)
    except (ValueError, RecursionError) as error:
        raise _invalid_json_error(error) from None


def _invalid_json_error(error: ValueError | RecursionError) -> InvalidArgument:
    text = "nested too deeply" if isinstance(error, RecursionError) else str(error)
    return InvalidArgument("body", f"is not valid JSON: {text}")


def _reject_nan_and_infinity(name: str) -> None:
    """Rejects NaN and Infinity, which `json.loads` would otherwise accept."""
    raise ValueError(f"{name} is not a JSON value")


_ELEMENT_CHARS_MAX: Final = 64 * KIB
_WINDOW_CHARS: Final = 4 * _ELEMENT_CHARS_MAX
"""Size of the text window in which one array element is parsed, so that an oversized element cannot hold the GIL for
long."""
_DECODER: Final = json.JSONDecoder(parse_constant=_reject_nan_and_infinity)
_WHITESPACE: Final = re.compile(r"[ \t\n\r]*")


def iter_json_array(body: bytes, max_items: int, item_name: str) -> Iterator[Any]:
    """Parses a JSON array incrementally and yields its elements. Raises InvalidArgument if the body is not an array, is
    empty, has more than `max_items` elements, or has an oversized element. The error names `body`, or the element as
    `item_name[INDEX]`."""
    try:
        text = decode_text(body, "surrogatepass").strip(" \t\n\r")
        if not text.startswith("["):
            _DECODER.decode(text[:_WINDOW_CHARS])
            raise InvalidArgument("body", f"must be a list of {item_name}")
        offset = _skip_whitespace(text, 1)
        if text[offset:] == "]":
            raise InvalidArgument("body", "must not be an empty list")
        window_start, window = 0, text[:_WINDOW_CHARS]
        for position in range(max_items):
            if offset + _ELEMENT_CHARS_MAX > window_start + len(window):
                window_start, window = offset, text[offset : offset + _WINDOW_CHARS]
            element, offset = _parse_element(text, window, window_start, offset, f"{item_name}[{position}]")
            yield element
            offset = _skip_whitespace(text, offset)
            if text[offset : offset + 1] != ",":
                break
            offset = _skip_whitespace(text, offset + 1)
        else:
            raise InvalidArgument("body", f"has more than {max_items} {item_name}")
        if text[offset:] != "]":
            raise json.JSONDecodeError(
                "Extra data" if text[offset : offset + 1] == "]" else "Expecting ',' delimiter", text, offset
            )
    except (ValueError, RecursionError) as error:
        raise _invalid_json_error(error) from None


def _skip_whitespace(text: str, offset: int) -> int:
    match = _WHITESPACE.match(text, offset)
    return match.end() if match else offset


def _parse_element(text: str, window: str, window_start: int, offset: int, name: str) -> tuple[Any, int]:
    """Parses the array element at `offset` in `text`, and returns it with the offset after it. `window` is the slice of
    `text` from `window_start` that the element must fit in."""
    is_truncated = window_start + len(window) < len(text)
    try:
        element, end = _DECODER.raw_decode(window, offset - window_start)
    except json.JSONDecodeError as error:
        if is_truncated and (error.pos >= len(window) - 1 or error.msg.startswith("Unterminated")):
            raise _element_too_large_error(name) from None
        raise json.JSONDecodeError(error.msg, text, window_start + error.pos) from None
    if window_start + end - offset > _ELEMENT_CHARS_MAX:
        raise _element_too_large_error(name)
    return element, window_start + end


def _element_too_large_error(name: str) -> InvalidArgument:
    return InvalidArgument(name, f"is larger than {_ELEMENT_CHARS_MAX} characters")
