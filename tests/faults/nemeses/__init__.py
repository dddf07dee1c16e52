"""The fault definitions, with one module per topic. Add new modules to `MODULES`."""

from importlib import import_module
from typing import Final

MODULES: Final = (
    "processes",
    "partitions",
    "latency",
    "leadership",
    "disks",
    "power",
    "corruption",
    "snapshots",
    "members",
    "stalls",
)

__all__ = ["import_fault_modules"]


def import_fault_modules() -> None:
    """Imports all fault modules, which registers their faults."""
    for name in MODULES:
        import_module(f"{__name__}.{name}")
