"""Imports at startup what a node or an agent would otherwise import on first use.

A package upgrade or rollback replaces the files of running processes, including Python's standard library. A later
import would fail, or mix two releases."""

import sys
from collections.abc import Collection
from importlib import import_module
from types import LazyImportType
from typing import Final

from rocinante.gc_tuning import permanent_allocations

_CODECS: Final = (
    "ascii", "idna", "latin_1", "unicode_escape", "utf_8_sig",
    "utf_16", "utf_16_be", "utf_16_le", "utf_32", "utf_32_be", "utf_32_le",
)  # fmt: skip
_HIDDEN_IMPORTS: Final = (
    *(f"encodings.{name}" for name in _CODECS),
    "_suggestions",  # tracebacks
    "cryptography.hazmat.backends.openssl.backend",  # new keys
    "numpy.ma",  # np.unique and np.median
)
"""Modules that Python and the libraries import inside functions, where they cannot be discovered."""
_UNUSED_IMPORTERS: Final = frozenset(
    {"rocinante.agents.progress", "rocinante.client", "rocinante.server.daemon.discovery"}
)
"""Modules whose lazy imports are slow, and unused after the start: the display on a terminal, and HTTP clients."""


def preload_modules(cli_modules: Collection[str] = ()) -> None:
    """Resolves the lazy imports of all loaded modules, and of the modules that this loads. Of the command line, whose
    modules declare many other commands, only `cli_modules` count."""
    with permanent_allocations():
        for name in _HIDDEN_IMPORTS:
            import_module(name)
        visited = set(_UNUSED_IMPORTERS)
        while pending := sys.modules.keys() - visited:
            visited |= pending
            for name in sorted(pending):
                if name in cli_modules or not name.startswith("rocinante.cli."):
                    _resolve_lazy_imports(sys.modules[name])


def _resolve_lazy_imports(module: object) -> None:
    for name, value in list(getattr(module, "__dict__", {}).items()):
        if type(value) is LazyImportType:
            getattr(module, name)
