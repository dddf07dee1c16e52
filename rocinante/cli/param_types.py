"""Durations, whole numbers and ports as people write them on a command line; for `typer.Option(parser=…)`.

    duration()   5s  250ms  1h30m  2d  90 (seconds)
    whole()      42  0x2a
    ports        443  https  443,80
    endpoint     192.0.2.1:443  192.0.2.1:https

Each parser takes text (or a default, which is a number already) and raises BadParameter that names the right form.
"""

from __future__ import annotations

import math
import re
import socket
from collections.abc import Callable
from typing import Final

import typer

from rocinante.formats.duration import EXAMPLES, parse_duration

COUNT_MAX: Final = 2**63 - 1
"""The largest value of a count, a limit or a log index."""
DURATION: Final = "DURATION"
"""The metavar of an option that takes a duration."""
_WHOLE: Final = re.compile(r"(0x[0-9a-f]+|[+-]?\d[\d_]*)(\.0*)?", re.IGNORECASE | re.ASCII)
_DIGITS_MAX: Final = 40
"""No option takes longer numbers, and parsing them would cost time."""
_PORT_MAX: Final = 65_535
_WITH_SERVICE: Final = re.compile(
    r"(\d+(?:\.\d+){3}|\[[0-9a-f:.]+\]):([a-z0-9-]*[a-z][a-z0-9-]*)", re.IGNORECASE | re.ASCII
)
"""An address and a service's name."""


def duration(
    *, above_s: float | None = None, least_s: float = 0, most_s: float = math.inf, why: str = ""
) -> Callable[[object], float]:
    """A parser of durations, in seconds, between `least_s` (or above `above_s`) and `most_s`. `why` explains the limits
    in the error message."""

    def parse(value: object) -> float:
        seconds = float(value) if isinstance(value, int | float) else _seconds(str(value))
        low = seconds <= above_s if above_s is not None else seconds < least_s
        if low or seconds > most_s or math.isnan(seconds):
            range_ = f"above {above_s:g}" if above_s is not None else f"at least {least_s:g}"
            if most_s < math.inf:
                range_ += f" and at most {most_s:.0f}"
            raise typer.BadParameter(f"{str(value).strip()} is not {range_} seconds" + (f": {why}" if why else ""))
        return seconds

    return parse


class Seconds(float):
    """A default of an option that takes a duration. The help shows it as people write it: 1d, 1h30m, 500ms."""

    def __str__(self) -> str:
        left_ms, parts = round(self * 1000), ""
        for unit, ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)):
            count, left_ms = divmod(left_ms, ms)
            parts += f"{count}{unit}" if count else ""
        return parts or "0s"


def _seconds(text: str) -> float:
    if (seconds := parse_duration(text)) is None:
        raise typer.BadParameter(f"{text.strip()[:_DIGITS_MAX]!r} is no duration: write it like {EXAMPLES}")
    return seconds


def whole(least: int = 0, most: int = COUNT_MAX) -> Callable[[object], int]:
    """A parser of whole numbers from `least` to `most`, decimal or with 0x."""

    def parse(value: object) -> int:
        text = str(value).strip()
        match = _WHOLE.fullmatch(text[:_DIGITS_MAX])
        if match is None:
            raise typer.BadParameter(f"{text[:_DIGITS_MAX]!r} is not a whole number")
        number = int(match[1], 0 if "x" in match[1].lower() else 10)
        if len(text) > _DIGITS_MAX or not least <= number <= most:
            raise typer.BadParameter(f"{text[:_DIGITS_MAX]} is not in {least} to {most}")
        return number

    return parse


def ports(value: object) -> tuple[int, ...]:
    """One port or several with commas between them, as numbers or names of services."""
    return tuple(_port(part.strip(), "; several are written 443,80") for part in str(value).split(","))


def endpoint(value: object) -> str:
    """An endpoint whose port may be the name of a service: `192.0.2.1:https` becomes `192.0.2.1:443`. Any other text
    stays as it is, such as a backend's name with a colon."""
    text = str(value).strip()
    match = _WITH_SERVICE.fullmatch(text)
    return f"{match[1]}:{_port(match[2])}" if match else text


def _port(text: str, hint: str = "") -> int:
    if text.isascii() and text.isdigit():
        if len(text) > _DIGITS_MAX or int(text) > _PORT_MAX:
            raise typer.BadParameter(f"{text[:_DIGITS_MAX]} is not in 0 to {_PORT_MAX}")
        return int(text)
    try:
        return socket.getservbyname(text.lower())
    except (OSError, UnicodeError, ValueError):
        raise typer.BadParameter(
            f"{text[:_DIGITS_MAX]!r} is neither a port, 0 to {_PORT_MAX}, nor a service that this host knows{hint}"
        ) from None
