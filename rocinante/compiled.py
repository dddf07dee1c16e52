"""Lists the modules that Cython compiles: byte loops, written in typed Python.

`packaging/extensions.py` builds them. Python imports a compiled module in preference to the source file beside it.
Without one, it runs the source, which gives the same results more slowly."""

from __future__ import annotations

from typing import Final

COMPILED_MODULES: Final[tuple[str, ...]] = (
    "rocinante.agents.haproxy.update_codec",
    "rocinante.flows.batch_bytes",
    "rocinante.formats.flow_objects",
    "rocinante.tables.index",
    "rocinante.tables.slot_writer",
)
