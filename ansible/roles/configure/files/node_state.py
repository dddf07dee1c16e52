"""Prints, as JSON, the state of a node's unit and of its configuration files. Runs on its host, and changes nothing.

Arguments: the name of the node, and the directory with the configuration.
"""

from __future__ import annotations

import hashlib
import json
import re
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path


def describe(path: Path) -> dict[str, str]:
    """Returns the owner, the group and the mode of a path, and the digest of a file. Empty if it cannot be read."""
    with suppress(OSError, KeyError):
        return {
            "access": f"{path.owner()}:{path.group()} {stat.S_IMODE(path.stat().st_mode):04o}",
            "sha256": "" if path.is_dir() else hashlib.sha256(path.read_bytes()).hexdigest(),
        }
    return {}


def read_unit(name: str) -> dict[str, str]:
    """Returns properties of the node's unit. Of the commands that reload it, they include only the last."""
    properties = "--property=ActiveState,UnitFileState,ExecMainStartTimestamp,ExecReload"
    command = ["systemctl", "show", properties, "--timestamp=unix", f"rocinante@{name}"]
    with suppress(OSError):
        output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        return dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    return {}


def runs_with(settings: Path, unit: dict[str, str]) -> bool:
    """Returns whether the process is known to have started after its settings were written."""
    with suppress(OSError, KeyError, ValueError):
        return settings.stat().st_mtime <= float(unit["ExecMainStartTimestamp"].removeprefix("@")) + 1
    return False


def has_loaded(config: Path, unit: dict[str, str]) -> bool:
    """Returns whether a start or a successful reload is known to be later than the configuration and the files that it
    names. Uses ctime, because a copy may preserve its mtime."""
    with suppress(OSError, KeyError, ValueError):
        reloads = re.findall(r"start_time=\[(@\d+)\].* code=exited ; status=0\b", unit.get("ExecReload", ""))
        loaded_s = max(float(time.removeprefix("@")) for time in (unit["ExecMainStartTimestamp"], *reloads))
        named = map(Path, re.findall(r"(?m): ['\"]?(/.*?)['\"]?$", config.read_text()))
        return all(path.stat().st_ctime < loaded_s for path in (config, *named) if not path.is_dir())
    return False


def read_state(name: str, directory: Path) -> dict[str, object]:
    unit = read_unit(name)
    config = directory / "rocinante.yaml"
    names = (".", config.name, f"{name}.env", f"{name}.settings", "authority.crt", "tls/authority.crt")
    return {
        "unit_state": unit.get("ActiveState", ""),
        "is_enabled": unit.get("UnitFileState") == "enabled",
        "runs_with_settings": runs_with(directory / f"{name}.settings", unit),
        "has_loaded_files": has_loaded(config, unit),
        "has_leftovers": any(path.suffix in (".next", ".previous") for path in directory.glob("*")),
        "files": {each: describe(directory / each) for each in names},
    }


if __name__ == "__main__":
    print(json.dumps(read_state(sys.argv[1], Path(sys.argv[2]))))
