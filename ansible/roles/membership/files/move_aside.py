"""Moves the contents of data directories aside, as rocinante/storage/directory_replacement.py does. Runs on the host.

Arguments: a label, and the directories. A directory itself stays, because a mount point cannot be renamed. Its contents
end up in DIRECTORY.before-LABEL, or in DIRECTORY/before-LABEL if it is a mount point. Prints the new paths.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

ASIDE_PREFIX: Final = "before-"
KEPT: Final = ("LOCK", "lost+found")


def move_aside(directory: Path, label: str) -> Path | None:
    """Returns the directory with the old contents; None if there were none."""
    if not directory.is_dir():
        return None
    old = [path for path in directory.iterdir() if path.name not in KEPT and not path.name.startswith(ASIDE_PREFIX)]
    # Always the same name, so that a second run completes an interrupted move.
    partial = directory / f"{ASIDE_PREFIX}incomplete"
    if not old and not partial.exists():
        return None
    partial.mkdir(0o700, exist_ok=True)
    # Without identity.json no node accepts the rest.
    for path in sorted(old, key=lambda path: path.name != "identity.json"):
        path.rename(partial / path.name)
    try:
        return partial.rename(directory.with_name(f"{directory.name}.{ASIDE_PREFIX}{label}"))
    except OSError:
        return partial.rename(directory / f"{ASIDE_PREFIX}{label}")


if __name__ == "__main__":
    for name in sys.argv[2:]:
        if aside := move_aside(Path(name), sys.argv[1]):
            print(aside)
