"""Prints, as JSON, what a host has stored about its node. Runs on the host, which may not have Rocinante yet.

Arguments: the directory with the configuration, and the one with the data directories.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

ENABLED_UNITS = Path("/etc/systemd/system/multi-user.target.wants")
RUNNING_UNITS = Path("/run/systemd/units")


def read_text(path: Path) -> str:
    """Returns the content of a file; "" if it is missing or not readable."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def list_directory(path: Path) -> list[Path]:
    try:
        return sorted(path.iterdir())
    except OSError:
        return []


def read_directory(path: Path) -> dict[str, Any] | None:
    """Returns the identity of a data directory; None if no node has completed its first start in it."""
    try:
        identity = json.loads(read_text(path / "identity.json"))
        if identity["complete"] is not True:
            return None
        return {
            "path": str(path),
            "cluster": str(identity.get("name", "")),
            "datacenter": str(identity["datacenter"]),
            "node": str(identity["node"]),
            # A directory that was moved aside still records its earlier name.
            "in_place": read_text(path / "PLACE").rstrip("\n") == path.name,
            # The node started without data, and has not yet met all voters or caught up with a leader.
            "is_new": (path / "CATCHING-UP").exists(),
        }
    except (ValueError, KeyError, TypeError):
        return None


def list_units(*directories: Path) -> list[str]:
    """Returns the names of the nodes whose unit has a link in one of systemd's directories."""
    units = (link.name.removeprefix("invocation:") for path in directories for link in list_directory(path))
    return sorted({unit[len("rocinante@") : -len(".service")] for unit in units if unit.startswith("rocinante@")})


def main() -> None:
    configuration, data = map(Path, sys.argv[1:])
    report = {
        "yaml": read_text(configuration / "rocinante.yaml"),
        "directories": [found for path in list_directory(data) if (found := read_directory(path))],
        "units": list_units(ENABLED_UNITS, RUNNING_UNITS),
        "enabled_units": list_units(ENABLED_UNITS),
        "has_tokens": (configuration / "tokens").exists(),
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
