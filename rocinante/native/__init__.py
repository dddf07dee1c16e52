"""Selects the C extension or its Python fallback, and exports it as `native.compiled`.

The extension processes thousands of flows, keys or HAProxy updates per call, and encodes and decodes Raft messages.
`_compiled.pyi` documents the API, which `fallback` implements in Python. Both produce the same bytes and row numbers,
so a cluster can mix nodes that use either.

An extension that was built from different sources than those in this directory is not used. After `git pull` it may be
stale until `make run` or `make test` rebuilds it.

With `ROCINANTE_COMPILED=no` the extension is neither built nor used. With `yes`, it is an error if it cannot be
used."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rocinante.native.source_hash import hash_sources

__all__ = ["ENV_VAR", "compiled", "fallback_reason", "in_use"]

ENV_VAR: Final = "ROCINANTE_COMPILED"


def _find_fallback_reason() -> str:
    """Returns the reason why the C extension cannot be used, or an empty string if it can."""
    if os.environ.get(ENV_VAR) == "no":
        return f"disabled by {ENV_VAR}=no"
    try:
        from rocinante.native import _compiled
    except ImportError as error:
        missing = isinstance(error, ModuleNotFoundError) or "cannot import name" in str(error)
        return (
            "the extension is not built: building it requires a C compiler and the Python header files"
            if missing
            else str(error)
        )
    source_hash = hash_sources(Path(__file__).parent)
    return "" if source_hash in ("", _compiled.SOURCES) else "the extension is out of date: rebuild it with `make run`"


fallback_reason: Final = _find_fallback_reason()
in_use: bool = not fallback_reason
if TYPE_CHECKING or in_use:
    from rocinante.native import _compiled as compiled
elif os.environ.get(ENV_VAR) == "yes":
    raise ImportError(f"rocinante.native: {fallback_reason}")
else:
    from rocinante.native import fallback as compiled
