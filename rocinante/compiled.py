"""Lists the modules that Cython compiles: byte loops in ordinary Python, with their C types in .pxd files.

`packaging/extensions.py` builds them. Python imports a compiled module in preference to the source file beside it.
Without one, it runs the source, which gives the same results more slowly."""

from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Final

COMPILED_MODULES: Final[tuple[str, ...]] = (
    "rocinante.agents.conntrack.message_decoder",
    "rocinante.agents.conntrack.record_codec",
    "rocinante.agents.conntrack.remote_flows",
    "rocinante.agents.conntrack.request_encoder",
    "rocinante.agents.conntrack.young_events",
    "rocinante.agents.conntrack.young_flows",
    "rocinante.agents.haproxy.update_codec",
    "rocinante.flows.batch_bytes",
    "rocinante.formats.flow_objects",
    "rocinante.tables.index",
    "rocinante.tables.slot_writer",
)
LAYOUT_MODULES: Final[tuple[str, ...]] = (
    "rocinante.agents.conntrack.layout",
    "rocinante.agents.haproxy.layout",
    "rocinante.flows.layout",
    "rocinante.stick_tables.layout",
    "rocinante.tables.layout",
)
"""The modules whose integers are compiled in, wherever a module says `layout.NAME` and its .pxd file cimports `layout`.
The build runs them without the package, so they may import only the standard library."""


def describe_interpreted() -> str:
    """Returns a message that names the modules that are not compiled, or an empty string if all are."""
    root = Path(__file__).parents[1]
    interpreted = [
        module
        for module in COMPILED_MODULES
        if not any((root / (module.replace(".", "/") + suffix)).exists() for suffix in EXTENSION_SUFFIXES)
    ]
    if not interpreted:
        return ""
    return (
        f"These modules run interpreted, and need much more CPU time: {', '.join(interpreted)}. To compile them, "
        "install a C compiler and Python's header files (on Debian: gcc python3-dev), then install Rocinante again."
    )
