"""Generates docs/reference, and copies the examples into the manual: `python -m tests.tools.reference [--check]`."""

import argparse
import sys
from importlib import import_module
from typing import Final

from tests.tools.reference.examples import copy_examples
from tests.tools.reference.markdown import REFERENCE_DIR, ROOT, join_blocks

PAGE_SOURCES: Final = {
    "python": "the signatures and docstrings of the client",
    "configuration": "rocinante/config/model.py and packaging/rocinante.example.yaml",
    "cli": "the help texts in rocinante/cli",
    "rest": "the route declarations in rocinante/server/api/rest",
    "grpc": "the files in proto/",
    "metrics": "rocinante/server/api/rest/metric_catalog.py and the metrics of the agents",
}


def render_page(name: str) -> str:
    notice = f"<!-- Do not edit. `make reference` generates this page from {PAGE_SOURCES[name]}. -->"
    return join_blocks([notice, *import_module(f"tests.tools.reference.{name}").render()])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check that the committed pages are up to date")
    check = parser.parse_args().check
    pages = {path: copy_examples(path.read_text(), ROOT) for path in sorted((ROOT / "docs").rglob("*.md"))}
    pages |= {REFERENCE_DIR / f"{name}.md": render_page(name) for name in PAGE_SOURCES}
    stale = []
    for path, text in pages.items():
        if path.exists() and path.read_text() == text:
            continue
        stale.append(path.relative_to(ROOT))
        if not check:
            path.write_text(text)
    if check and stale:
        print("these pages differ from their sources; run `make reference`:", *stale, sep="\n  ", file=sys.stderr)
        return 1
    print(f"{len(stale)} page(s) {'stale' if check else 'written'}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
