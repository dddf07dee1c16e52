"""Applies sysctls and modules, and finds the files that would undo them at the next boot."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from .files import Files, list_files, locate, read_file

_PREFIXES: Final = ("/lib", "/usr/lib", "/usr/local/lib", "/etc")
"""A file hides those with its name under the earlier prefixes. /run does not outlast a boot."""
_ALIASES: Final = {"net.ipv4.ip_forward": "net.ipv4.conf.all.forwarding"}
_ASSIGNMENT: Final = re.compile(r"(?m)^[ \t]*(-?)([^#;=\s]+)[ \t]*=[ \t]*(\S+)")


def parse_sysctls(text: str | None, *, are_optional: bool = False) -> dict[str, str]:
    """Returns the required settings of a file, or those that a minus sign marks as optional."""
    return {name: value for sign, name, value in _ASSIGNMENT.findall(text or "") if bool(sign) == are_optional}


def read_sysctl(name: str) -> str:
    return (read_file(f"/proc/sys/{name.replace('.', '/')}") or "").strip()


def write_sysctls(settings: Mapping[str, str]) -> dict[str, str]:
    """Returns the previous values of the settings that have changed."""
    previous = {name: read_sysctl(name) for name, value in settings.items() if read_sysctl(name) != value}
    for name in previous:
        locate(f"/proc/sys/{name.replace('.', '/')}").write_text(settings[name])
    return previous


def _list_boot_files(directory: str, *added: str) -> list[str]:
    """Returns the files of a directory such as sysctl.d, in the order in which they apply."""
    paths = [path for prefix in _PREFIXES for path in list_files(f"{prefix}/{directory}", "*.conf")]
    return [path for _, path in sorted({Path(path).name: path for path in (*paths, *added)}.items())]


def find_boot_value(name: str, planned: Files) -> tuple[str, str]:
    """Returns the last value that the files give a setting, and that file. `planned` replaces files in sysctl.d.

    /etc/sysctl.conf counts even where systemd ignores it, because `sysctl --system` reads it last. A pattern never
    overrides a setting that is named, but it can match the setting's other name."""
    found = "", ""
    for path in (*_list_boot_files("sysctl.d", *planned), "/etc/sysctl.conf"):
        for _, key, value in _ASSIGNMENT.findall(planned.get(path, read_file(path)) or ""):
            dotted = key.strip("/").replace("/", ".")
            if dotted == name or (name in _ALIASES and fnmatchcase(_ALIASES[name], dotted)):
                found = value, path
    return found


def list_boot_conflicts(path: str, text: str | None, modules: Iterable[str]) -> Iterator[str]:
    """Yields what keeps the next boot from applying a planned sysctl file, or from loading the modules."""
    for name, needed in parse_sysctls(text).items():
        value, source = find_boot_value(name, {path: text})
        if value != needed:
            yield f"{source} sets {name} to {value} at the next boot, but this host needs {needed}: remove that line"
    for module in modules:
        pattern = module.replace("_", "[-_]")
        for source in _list_boot_files("modprobe.d"):
            if re.search(
                rf"(?m)^\s*(blacklist\s+{pattern}|install\s+{pattern}\s+\S*(true|false))\s*$", read_file(source) or ""
            ):
                yield f"{source} keeps the module {module} from loading at the next boot: remove that line"
