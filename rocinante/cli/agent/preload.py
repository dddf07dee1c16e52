"""Imports at startup what a running agent would otherwise import on first use.

A package upgrade replaces the files of a running agent. A later import would fail, or mix two releases."""

from __future__ import annotations

import io
import pkgutil
from importlib import import_module
from typing import Final

from rich.console import Console

_PACKAGES: Final = ("rocinante.client", "rocinante.config", "rocinante.flows", "rocinante.formats")
"""The packages whose modules import each other lazily, to keep short commands fast."""


def preload_modules() -> None:
    for name in _PACKAGES:
        for module in pkgutil.walk_packages(import_module(name).__path__, f"{name}."):
            import_module(module.name)
    # rich imports its renderers and its table of character widths when it first needs them.
    Console(file=io.StringIO()).print("\N{HORIZONTAL ELLIPSIS}\N{HIRAGANA LETTER A}")
