"""Checks that the binaries of a tree run on every supported distribution, whichever host compiled them."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

HOST_LIBRARIES: Final = frozenset(
    {
        *("ld-linux-x86-64.so.2", "libc.so.6", "libdl.so.2", "libm.so.6", "libpthread.so.0", "librt.so.1"),
        *("libutil.so.1", "libgcc_s.so.1", "libstdc++.so.6"),
    }
)
"""The libraries of the package's dependencies: libc6, libgcc-s1 and libstdc++6."""
NEWEST_SYMBOLS: Final = {"GLIBC": "2.36", "GLIBCXX": "3.4.30", "CXXABI": "1.3.13", "GCC": "12.0.0"}
"""The symbol versions of those libraries on Debian 12, the oldest supported distribution."""


def find_problems(tree: Path) -> Iterator[str]:
    """Yields a message for each library, symbol version or search path that a supported host might lack."""
    available = HOST_LIBRARIES | {path.name for path in tree.rglob("*.so*")}
    for path in sorted(filter(is_binary, tree.rglob("*"))):
        name = path.relative_to(tree)
        headers = subprocess.check_output(["objdump", "--private-headers", path], text=True)
        for library in re.findall(r"^ +NEEDED +(\S+)$", headers, re.M):
            if library not in available:
                yield f"{name} needs {library}, which is not bundled"
        for search_path in re.findall(r"^ +R(?:UN)?PATH +(\S+)$", headers, re.M):
            if not all(directory.startswith("$ORIGIN") for directory in search_path.split(":")):
                yield f"{name} searches for libraries in {search_path}"
        for family, version in re.findall(r" ([A-Z]+)_([\d.]+)$", headers, re.M):
            if family in NEWEST_SYMBOLS and _parse_version(version) > _parse_version(NEWEST_SYMBOLS[family]):
                yield f"{name} needs {family}_{version}, which Debian 12 lacks: build on Debian 12"


def is_binary(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def _parse_version(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]
