"""Parsers for durations, integers, ports and endpoints on the command line, for use with `typer.Option(parser=…)`.

    duration_parser()      5s  250ms  1h30m  2d  90 (seconds)
    integer_parser()       42  0x2a
    parse_ports            443  https  443,80
    resolve_service_port   192.0.2.1:443  192.0.2.1:https

Each parser accepts text, or a default that is already a number. For invalid input it raises BadParameter with the
expected format."""

import math
import re
import socket
from collections.abc import Callable
from typing import Final

import typer

from rocinante.formats.duration import EXAMPLES, parse_duration

COUNT_MAX: Final = 2**63 - 1
"""Maximum value of a count, a limit or a log index."""
DURATION_METAVAR: Final = "DURATION"
"""The metavar of an option that takes a duration."""
_INTEGER_PATTERN: Final = r"(?ai)(0x[0-9a-f]+|[+-]?\d[\d_]*)(\.0*)?"
_DIGITS_MAX: Final = 40
"""Maximum length of a number. No option needs longer ones, and parsing them would be slow."""
_PORT_MAX: Final = 65_535
_SERVICE_ENDPOINT_PATTERN: Final = r"(?ai)(\d+(?:\.\d+){3}|\[[0-9a-f:.]+\]):([a-z0-9-]*[a-z][a-z0-9-]*)"
"""Matches an IP address followed by a service name instead of a port number."""


def parse_nonempty(value: object) -> str:
    """Parses a condition. Rejects an empty value, which would match everything."""
    if not str(value).strip():
        raise typer.BadParameter("must not be empty (is a shell variable unset?)")
    return str(value)


def duration_parser(
    *, above_s: float | None = None, min_s: float = 0, max_s: float = math.inf, reason: str = ""
) -> Callable[[object], float]:
    """Returns a parser that converts a duration to seconds. The value must be at least `min_s` (or greater than
    `above_s`) and at most `max_s`. `reason` explains these limits in the error message."""

    def parse_duration_option(value: object) -> float:
        seconds = float(value) if isinstance(value, int | float) else _parse_seconds(str(value))
        is_too_small = seconds <= above_s if above_s is not None else seconds < min_s
        if is_too_small or seconds > max_s or math.isnan(seconds):
            range_text = f"greater than {above_s:g}" if above_s is not None else f"at least {min_s:g}"
            if max_s < math.inf:
                range_text += f" and at most {max_s:.0f}"
            raise typer.BadParameter(
                f"must be {range_text} seconds, got {str(value).strip()}" + (f": {reason}" if reason else "")
            )
        return seconds

    return parse_duration_option


class DisplaySeconds(float):
    """A duration in seconds that prints in command-line notation, such as 1d, 1h30m or 500ms. Used for option defaults
    in the help."""

    def __str__(self) -> str:
        remaining_ms, parts = round(self * 1000), ""
        for unit, ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)):
            count, remaining_ms = divmod(remaining_ms, ms)
            parts += f"{count}{unit}" if count else ""
        return parts or "0s"


def _parse_seconds(text: str) -> float:
    if (seconds := parse_duration(text)) is None:
        raise typer.BadParameter(f"{text.strip()[:_DIGITS_MAX]!r} is not a valid duration; examples: {EXAMPLES}")
    return seconds


def integer_parser(minimum: int = 0, maximum: int = COUNT_MAX) -> Callable[[object], int]:
    """Returns a parser for decimal or hexadecimal (0x) integers from `minimum` to `maximum`."""

    def parse_bounded_integer(value: object) -> int:
        if type(value) is int and minimum <= value <= maximum:  # a default needs no pattern
            return value
        text = str(value).strip()
        match = re.fullmatch(_INTEGER_PATTERN, text[:_DIGITS_MAX])
        if match is None:
            raise typer.BadParameter(f"{text[:_DIGITS_MAX]!r} is not an integer")
        number = int(match[1], 0 if "x" in match[1].lower() else 10)
        if len(text) > _DIGITS_MAX or not minimum <= number <= maximum:
            raise typer.BadParameter(f"{text[:_DIGITS_MAX]} is not in the range {minimum} to {maximum}")
        return number

    return parse_bounded_integer


def parse_ports(value: object) -> tuple[int, ...]:
    """Parses a comma-separated list of port numbers or service names."""
    return tuple(
        _parse_port(part.strip(), "; separate multiple ports with commas, as in 443,80")
        for part in str(value).split(",")
    )


def resolve_service_port(value: object) -> str:
    """Replaces a service name in an endpoint with its port: `192.0.2.1:https` becomes `192.0.2.1:443`. Any other text,
    such as a backend name that contains a colon, is returned unchanged."""
    text = str(value).strip()
    match = re.fullmatch(_SERVICE_ENDPOINT_PATTERN, text)
    return f"{match[1]}:{_parse_port(match[2])}" if match else text


def _parse_port(text: str, hint: str = "") -> int:
    if text.isascii() and text.isdigit():
        if len(text) > _DIGITS_MAX or int(text) > _PORT_MAX:
            raise typer.BadParameter(f"{text[:_DIGITS_MAX]} is not in the range 0 to {_PORT_MAX}")
        return int(text)
    try:
        return socket.getservbyname(text.lower())
    except OSError, UnicodeError, ValueError:
        raise typer.BadParameter(
            f"{text[:_DIGITS_MAX]!r} is neither a port number (0 to {_PORT_MAX}) nor a service name known "
            f"to this host{hint}"
        ) from None
