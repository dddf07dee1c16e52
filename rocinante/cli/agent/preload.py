"""Imports at startup what a running agent would otherwise import on first use.

A package upgrade replaces the files of a running agent. A later import would fail, or mix two releases."""

import pkgutil
from importlib import import_module
from typing import Final

from rocinante.gc_tuning import permanent_allocations

_PACKAGES: Final = ("rocinante.client", "rocinante.config", "rocinante.flows", "rocinante.formats")
"""The packages whose modules import each other lazily, to keep short commands fast."""
_REST_CLIENT: Final = ("rocinante.client.rest", "rocinante.client.rest_transport")
"""Agents use only gRPC, and the REST client's HTTP library is slow to import."""


def preload_modules() -> None:
    with permanent_allocations():
        for name in _PACKAGES:
            for module in pkgutil.walk_packages(import_module(name).__path__, f"{name}."):
                if module.name not in _REST_CLIENT:
                    import_module(module.name)
