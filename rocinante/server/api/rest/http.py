"""Strict, typed parsing of query strings and JSON bodies, and the response types of route handlers. Independent of the
web framework.

A malformed, repeated or unknown parameter raises an `InvalidArgument` that names it, so that a misspelled filter cannot
match everything. A response body is bytes or an iterator of bytes; `app.py` adds the common headers.

Long JSON arrays are parsed one element at a time (`iter_json_array`). `json.loads` would hold the GIL until it
finishes, which blocks the node for half a second on a flow list of the maximum size, 8 MB."""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qs

from rocinante.errors import InvalidArgument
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


class Query:
    """The parsed query string of a request, with typed accessors that raise InvalidArgument."""
    def __init__(self, text: str) -> None:
        try:
            self._values = parse_qs(text, keep_blank_values=True, errors="strict", max_num_fields=QUERY_PARAMETERS_MAX)
        except UnicodeDecodeError:
            raise InvalidArgument("query", "is not valid UTF-8") from None
        except ValueError:
            raise InvalidArgument("query", f"has more than {QUERY_PARAMETERS_MAX} parameters") from None

    def many(self, name: str) -> list[str]:
        """Returns all values of a parameter that can be repeated or comma-separated."""
        values = self._values.get(name, [])
        return [part.strip() for value in values for part in value.split(",") if part.strip()]

    def text(self, name: str, default: str = "") -> str:
        values = self._values.get(name)
        if values is None:
            return default
        if len(values) > 1:
            raise InvalidArgument(name, "must not be specified more than once")
        return values[0]

    def optional(self, name: str) -> str | None:
        return self.text(name) if name in self._values else None

    def integer(self, name: str, default: int, *, least: int = 0, most: int = U64_MAX) -> int:
        text = self.optional(name)
        return default if text is None else parse_integer(name, text, least=least, most=most)

    def flag(self, name: str) -> bool:
        """Returns a boolean parameter. `?name`, `?name=true` and `?name=1` are true."""
        text = self.text(name, "false").lower()
        if text in {"", "true", "1", "yes"}:
            return True
        if text in {"false", "0", "no"}:
            return False
        raise InvalidArgument(name, f"must be true or false, not {text!r}")

    def choice(self, name: str, choices: tuple[str, ...], default: str) -> str:
        text = self.text(name, default)
        if text not in choices:
            raise InvalidArgument(name, f"must be one of {', '.join(choices)}, not {text!r}")
        return text

    def refuse_blank(self, names: Iterable[str]) -> None:
        """Raises InvalidArgument if any of the named parameters is present but empty."""
        for name in names:
            if not all(value.strip(" ,") for value in self._values.get(name, ())):
                raise InvalidArgument(name, "must not be empty")

    def refuse_others(self, names: Collection[str]) -> None:
        """Raises InvalidArgument if the query has a parameter that is not in `names`."""
        for name in self._values:
            if name not in names:
                takes = ", ".join(sorted(names)) or "none"
                raise InvalidArgument(name, f"is not a parameter of this request; valid parameters: {takes}")


@dataclass(slots=True)
class Reply:
    """The HTTP response that a route handler returns."""
    body: bytes | Iterable[bytes] = b""
    status: int = 200
    content_type: str = JSON_TYPE
    headers: dict[str, str] = field(default_factory=dict)
    index: int = 0
    """The log index that the response reflects, or 0 if there is none."""


class Chunks:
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


def json_reply(value: Json, status: int = 200, *, index: int = 0, headers: dict[str, str] | None = None) -> Reply:
    body = json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"
    return Reply(body, status, JSON_TYPE, headers or {}, index)


def read_reply(value: Json, point: ReadPoint) -> Reply:
    """Builds the JSON response to a read of this node's local tables. `Rocinante-Age-Ms` gives the maximum age of a
    stale read."""
    return json_reply(value, index=point.index, headers={"Rocinante-Age-Ms": str(point.age_ms)})


def head_reply(content_type: str) -> Reply:
    """Builds the response to a HEAD request whose content length only a GET could determine. The body is an iterator,
    so it has no length, and its bytes are never sent."""
    return Reply(iter([b"..."]), content_type=content_type)


def text_reply(text: str, status: int = 200) -> Reply:
    return Reply(text.encode(), status, TEXT_TYPE)


def encode_cursor(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


def decode_cursor(text: str) -> bytes:
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except (ValueError, binascii.Error):
        raise InvalidArgument("cursor", "is invalid; use the cursor from a previous response") from None


def parse_json(body: bytes) -> Json:
    """Parses a request body as JSON. Raises InvalidArgument."""
    try:
        return json.loads(body, parse_constant=_refuse_constant)
    except (ValueError, RecursionError) as error:
        raise _not_json(error) from None


def _not_json(error: ValueError | RecursionError) -> InvalidArgument:
    text = "nested too deeply" if isinstance(error, RecursionError) else str(error)
    return InvalidArgument("body", f"is not valid JSON: {text}")


def _refuse_constant(name: str) -> None:
    """Rejects NaN and Infinity, which `json.loads` would otherwise accept."""
    raise ValueError(f"{name} is not a JSON value")


_ELEMENT_CHARS_MAX: Final = 64 * KIB
_PART_CHARS: Final = 4 * _ELEMENT_CHARS_MAX
"""Size of the text window in which one array element is parsed, so that an oversized element cannot hold the GIL for
long."""
_DECODER: Final = json.JSONDecoder(parse_constant=_refuse_constant)
_SPACE: Final = re.compile(r"[ \t\n\r]*")


def read_list(body: bytes, most: int, what: str) -> Iterator[Any]:
    """Parses a JSON array incrementally and yields its elements. Raises InvalidArgument if the body is not an array, is
    empty, has more than `max_items` elements, or has an oversized element. The error names `body`, or the element as
    `item_name[INDEX]`."""
    try:
        text = body.decode(json.detect_encoding(body), "surrogatepass").strip(" \t\n\r")
        if not text.startswith("["):
            _DECODER.decode(text[:_PART_CHARS])
            raise InvalidArgument("body", f"must be a list of {what}")
        at = _after_space(text, 1)
        if text[at:] == "]":
            raise InvalidArgument("body", "must not be an empty list")
        begin, part = 0, text[:_PART_CHARS]
        for number in range(most):
            if at + _ELEMENT_CHARS_MAX > begin + len(part):
                begin, part = at, text[at : at + _PART_CHARS]
            element, at = _element(text, part, begin, at, f"{what}[{number}]")
            yield element
            at = _after_space(text, at)
            if text[at : at + 1] != ",":
                break
            at = _after_space(text, at + 1)
        else:
            raise InvalidArgument("body", f"has more than {most} {what}")
        if text[at:] != "]":
            raise json.JSONDecodeError(
                "Extra data" if text[at : at + 1] == "]" else "Expecting ',' delimiter", text, at
            )
    except (ValueError, RecursionError) as error:
        raise _not_json(error) from None


def _after_space(text: str, at: int) -> int:
    found = _SPACE.match(text, at)
    return found.end() if found else at


def _element(text: str, part: str, begin: int, at: int, name: str) -> tuple[Any, int]:
    """Parses the array element at `offset` in `text`, and returns it with the offset after it. `window` is the slice of
    `text` from `window_start` that the element must fit in."""
    is_cut = begin + len(part) < len(text)
    try:
        element, end = _DECODER.raw_decode(part, at - begin)
    except json.JSONDecodeError as error:
        if is_cut and (error.pos >= len(part) - 1 or error.msg.startswith("Unterminated")):
            raise _too_large(name) from None
        raise json.JSONDecodeError(error.msg, text, begin + error.pos) from None
    if begin + end - at > _ELEMENT_CHARS_MAX:
        raise _too_large(name)
    return element, begin + end


def _too_large(name: str) -> InvalidArgument:
    return InvalidArgument(name, f"is larger than {_ELEMENT_CHARS_MAX} characters")
