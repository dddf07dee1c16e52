"""Finds the compiled modules that Python would import in place of their changed sources."""

import runpy
from pathlib import Path


def find_outdated_modules(root: Path) -> list[Path]:
    if not any((root / "rocinante").rglob("*.so")):
        return []
    sources = runpy.run_path(str(root / "packaging" / "compiled_sources.py"))["CompiledSources"](root)
    return sources.find_outdated()
