"""Parses an agent's file in /etc/default."""

from __future__ import annotations

import re
import shlex

from .host import HostProblem


def parse_options(text: str | None) -> list[str]:
    """Returns the agent's arguments."""
    try:
        words = shlex.split("".join(re.findall(r"(?m)^[A-Z]+_OPTIONS=(.*)", text or "")[-1:]))
        return shlex.split(words[0]) if len(words) == 1 else words
    except ValueError as error:
        raise HostProblem(f"the agent's options are invalid: {error}") from None


def list_option_values(text: str | None, option: str) -> list[str]:
    return re.findall(rf"\0{option}[=\0]([^\0]+)", "\0".join(["", *parse_options(text)]))
