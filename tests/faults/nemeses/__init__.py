"""The faults, one module a noun. A new module is named here."""

from __future__ import annotations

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

__all__ = ["load"]


def load() -> None:
    """Import all modules, so that their faults are registered."""
    for name in MODULES:
        import_module(f"{__name__}.{name}")
