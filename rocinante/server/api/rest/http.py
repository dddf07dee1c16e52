"""Queries, bodies and replies as the handlers see them: parsed strictly, typed, and independent of the framework.

A parameter that is malformed, given twice or not known is an `InvalidArgument` that names it: a misspelt filter must
not answer with everything. Replies carry bytes or an iterator of bytes; `app.py` adds the headers that every answer
has.

A long JSON list is parsed element by element (`read_list`). `json.loads` would hold the interpreter lock until its end:
with the 8 MB that a list of flows may have, half a second in which the node does nothing else.
"""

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
"""The result of `json.loads`. Each field is checked where it is used."""
JsonObject = dict[str, Json]


class Query:
    def __init__(self, text: str) -> None:
        try:
            self._values = parse_qs(text, keep_blank_values=True, errors="strict", max_num_fields=QUERY_PARAMETERS_MAX)
        except UnicodeDecodeError:
            raise InvalidArgument("query", "is not UTF-8") from None
        except ValueError:
            raise InvalidArgument("query", f"has more than {QUERY_PARAMETERS_MAX} parameters") from None

    def many(self, name: str) -> list[str]:
        """All values of a parameter that may be repeated or hold several, separated by commas."""
        values = self._values.get(name, [])
        return [part.strip() for value in values for part in value.split(",") if part.strip()]

    def text(self, name: str, default: str = "") -> str:
        values = self._values.get(name)
        if values is None:
            return default
        if len(values) > 1:
            raise InvalidArgument(name, "is given more than once")
        return values[0]

    def optional(self, name: str) -> str | None:
        return self.text(name) if name in self._values else None

    def integer(self, name: str, default: int, *, least: int = 0, most: int = U64_MAX) -> int:
        text = self.optional(name)
        return default if text is None else parse_integer(name, text, least=least, most=most)

    def flag(self, name: str) -> bool:
        """A parameter that is true or false. `?name`, `?name=true` and `?name=1` are true."""
        text = self.text(name, "false").lower()
        if text in {"", "true", "1", "yes"}:
            return True
        if text in {"false", "0", "no"}:
            return False
        raise InvalidArgument(name, f"is true or false, not {text!r}")

    def choice(self, name: str, choices: tuple[str, ...], default: str) -> str:
        text = self.text(name, default)
        if text not in choices:
            raise InvalidArgument(name, f"is one of {', '.join(choices)}, not {text!r}")
        return text

    def refuse_blank(self, names: Iterable[str]) -> None:
        """Raises InvalidArgument if one of these parameters is given, but empty."""
        for name in names:
            if not all(value.strip(" ,") for value in self._values.get(name, ())):
                raise InvalidArgument(name, "is given and empty")

    def refuse_others(self, names: Collection[str]) -> None:
        """Raises InvalidArgument if any other parameter than these is given."""
        for name in self._values:
            if name not in names:
                takes = ", ".join(sorted(names)) or "none"
                raise InvalidArgument(name, f"is not a parameter of this request, which takes {takes}")


@dataclass(slots=True)
class Reply:
    body: bytes | Iterable[bytes] = b""
    status: int = 200
    content_type: str = JSON_TYPE
    headers: dict[str, str] = field(default_factory=dict)
    index: int = 0
    """The log index that the answer stands for; 0: none."""


class Chunks:
    """The body of a long answer, for one reader. `close` is called at its end, and when the reader has gone."""

    def __init__(self, chunks: Iterator[bytes], close: Callable[[], None]) -> None:
        self._chunks, self.close = chunks, close

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        try:
            return next(self._chunks)
        except BaseException:
            self.close()  # Bottle closes no body without a first chunk
            raise


def json_reply(value: Json, status: int = 200, *, index: int = 0, headers: dict[str, str] | None = None) -> Reply:
    body = json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"
    return Reply(body, status, JSON_TYPE, headers or {}, index)


def read_reply(value: Json, point: ReadPoint) -> Reply:
    """The answer to a read of this node's own tables. `Rocinante-Age-Ms` says how old a stale one may be."""
    return json_reply(value, index=point.index, headers={"Rocinante-Age-Ms": str(point.age_ms)})


def head_reply(content_type: str) -> Reply:
    """The answer to a HEAD request, if only GET could tell the length. The body is an iterator, which has no length,
    and its bytes are not sent."""
    return Reply(iter([b"..."]), content_type=content_type)


def text_reply(text: str, status: int = 200) -> Reply:
    return Reply(text.encode(), status, TEXT_TYPE)


def encode_cursor(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


def decode_cursor(text: str) -> bytes:
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except (ValueError, binascii.Error):
        raise InvalidArgument("cursor", "is not one that an earlier answer gave") from None


def parse_json(body: bytes) -> Json:
    """Raises InvalidArgument."""
    try:
        return json.loads(body, parse_constant=_refuse_constant)
    except (ValueError, RecursionError) as error:
        raise _not_json(error) from None


def _not_json(error: ValueError | RecursionError) -> InvalidArgument:
    text = "nested too deeply" if isinstance(error, RecursionError) else str(error)
    return InvalidArgument("body", f"is not JSON: {text}")


def _refuse_constant(name: str) -> None:
    """Refuses NaN and the infinities, which `json.loads` would accept."""
    raise ValueError(f"{name} is not JSON")


_ELEMENT_CHARS_MAX: Final = 64 * KIB
_PART_CHARS: Final = 4 * _ELEMENT_CHARS_MAX
"""An element is parsed within a part of this size, so that an endless one does not hold the interpreter for long."""
_DECODER: Final = json.JSONDecoder(parse_constant=_refuse_constant)
_SPACE: Final = re.compile(r"[ \t\n\r]*")


def read_list(body: bytes, most: int, what: str) -> Iterator[Any]:
    """Yields the elements of a JSON list, each as soon as it is parsed. Raises InvalidArgument, naming `body` or the
    element as `what[NUMBER]`, if the body is not a JSON list, is empty, has more than `most` elements, or has one that
    is too large."""
    try:
        text = body.decode(json.detect_encoding(body), "surrogatepass").strip(" \t\n\r")
        if not text.startswith("["):
            _DECODER.decode(text[:_PART_CHARS])
            raise InvalidArgument("body", f"must be a list of {what}")
        at = _after_space(text, 1)
        if text[at:] == "]":
            raise InvalidArgument("body", "is an empty list")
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
    """The element at this place of the text, and the place behind it. `part` is the text from `begin` on, as far as an
    element may reach."""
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
