"""`native.compiled` works on thousands of flows or keys at once, and encodes and decodes nodes' messages.

`_compiled.pyi` says what each function does. The module is in C. Where it is missing, `fallback` has the same functions in
Python, under the same name. Both make the same bytes and the same row numbers, so both kinds can be in one cluster. A
module that was compiled from other sources than those beside it is not used: after `git pull` it is old until `make
run` or `make test` compiles it again.

With `ROCINANTE_COMPILED=no` the module is neither compiled nor used; with `yes` its absence is an error.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rocinante.native.source_hash import version_of

__all__ = ["VARIABLE", "compiled", "crc32", "in_use", "why_not"]

VARIABLE: Final = "ROCINANTE_COMPILED"


def _problem() -> str:
    """The reason why the module is not used; empty if it is used."""
    if os.environ.get(VARIABLE) == "no":
        return f"{VARIABLE} is no"
    try:
        from rocinante.native import _compiled
    except ImportError as error:
        missing = isinstance(error, ModuleNotFoundError) or "cannot import name" in str(error)
        return "it was not compiled: that takes a C compiler and Python's header files" if missing else str(error)
    sources = version_of(Path(__file__).parent)
    return "" if sources in ("", _compiled.SOURCES) else "it is of other sources: `make run` compiles it again"


why_not: Final = _problem()
in_use: bool = not why_not
if TYPE_CHECKING or in_use:
    from rocinante.native import _compiled as compiled
elif os.environ.get(VARIABLE) == "yes":
    raise ImportError(f"rocinante.native: {why_not}")
else:
    from rocinante.native import fallback as compiled
crc32: Callable[..., int] = compiled.crc32 if compiled.supports_crc32() else zlib.crc32
"""Computes the same checksum as zlib.crc32."""
