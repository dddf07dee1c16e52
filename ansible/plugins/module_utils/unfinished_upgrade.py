"""Finds the steps of an upgrade to release 0.11 that a host still lacks. Only that release can take them."""

from __future__ import annotations

import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

ROOT = Path("/")
_PORT_DROP_IN: Final = "etc/systemd/system/rocinante-affinity.service.d/tcp-port.conf"
_UNITS: Final = "etc/systemd/system/multi-user.target.wants"
_BEFORE_0_11: Final = re.compile(r"0\.(\d|10)\.")
_NOT_INSTALLED_STATUS: Final = 1


def _read(path: str) -> str:
    with suppress(FileNotFoundError):
        return (ROOT / path).read_text(errors="replace")
    return ""


def _query_version() -> str:
    with suppress(FileNotFoundError):
        command = ("dpkg-query", "--show", "--showformat=${Version}", "rocinante")
        query = subprocess.run(command, capture_output=True, text=True, check=False)
        if query.returncode not in (0, _NOT_INSTALLED_STATUS):
            raise OSError(f"dpkg-query failed with status {query.returncode}: {query.stderr.strip()}")
        return query.stdout
    return ""


def _is_enabled(pattern: str) -> bool:
    return any((ROOT / _UNITS).glob(f"{pattern}.service"))


def _lacks_secrets() -> bool:
    """Returns whether a node has a configuration from Ansible without the record that 0.11 writes before it."""
    is_managed = _read("etc/rocinante/rocinante.yaml").startswith("# Written by Ansible")
    return is_managed and _is_enabled("rocinante@*") and not (ROOT / "etc/rocinante/ansible.json").exists()


def _has_outdated_proxy() -> bool:
    package = re.search(r'"package": "(.*?)"', _read("etc/rocinante/proxy.json"))
    return bool(package and _BEFORE_0_11.match(package[1])) and _is_enabled("rocinante-affinity")


def find_missing_step() -> str:
    """Returns the first missing step as the rest of a sentence about the host, or "" if there is none. Raises
    OSError if the state of the host cannot be read."""
    version = _query_version()
    if _BEFORE_0_11.match(version):
        return f"has release {version}: run upgrade.yml and then site.yml"
    # A later release has passed this check, and repairs a lost record from the other nodes.
    if version.startswith("0.11.") and _lacks_secrets():
        return "has a node whose secrets may be only on the control machine: run site.yml where .certificates is"
    if _has_outdated_proxy():
        return "has proxy files that an earlier release generated: run upgrade.yml"
    if (ROOT / _PORT_DROP_IN).exists():
        return f"keeps the affinity agent's old port: move its proxy to the socket, and delete /{_PORT_DROP_IN}"
    return ""
