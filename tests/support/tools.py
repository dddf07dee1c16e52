"""Declares the external programs that a test requires: `@requires("etcdctl", "h2load")`.

All such tools are listed in `packaging/apt-test.txt`. If a tool is missing, its tests are skipped, and the reason names
the package to install. With `CI=true` they fail instead, so that CI cannot silently lose coverage."""

import os
import re
import shutil
from collections import Counter
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
TOOL_LIST_PATH: Final = ROOT / "packaging" / "apt-test.txt"
SYSTEM_DIRECTORIES: Final = ("/usr/local/sbin", "/usr/sbin", "/sbin")


class Tool(NamedTuple):
    name: str
    """The command or absolute path whose presence shows that the tool is installed."""
    package: str
    is_for_fast_tests: bool
    """Whether `make test` installs the package."""
    only_on: str
    """The os-release ID of the only distribution with a usable package, or empty if all distributions have one."""


@cache
def load_tools() -> dict[str, Tool]:
    """Returns the listed tools by name. The list describes its format at the top."""
    by_name: dict[str, Tool] = {}
    for line in TOOL_LIST_PATH.read_text().splitlines():
        fields = line.partition("#")[0].split()
        if fields:
            package, name, tests, *rest = fields
            by_name[name] = Tool(name, package, tests == "fast", rest[0] if rest else "")
    return by_name


def add_system_directories_to_path() -> None:
    """Lets an ordinary user's tests find programs such as nginx, whose directory Debian has only in root's PATH."""
    os.environ["PATH"] = os.pathsep.join(dict.fromkeys([*os.get_exec_path(), *SYSTEM_DIRECTORIES]))


def summarize_skips(reasons: Sequence[str]) -> list[str]:
    """Returns a line with the count of each reason, and then one command that installs the missing packages."""
    lines = [f"{count:5}  {reason}" for reason, count in Counter(reasons).most_common()]
    if packages := sorted(set(re.findall(r"is missing \(package (\S+)\)", " ".join(reasons)))):
        lines.append("To install the missing programs without starting their services, run as root:")
        lines.append(f"    packaging/bootstrap.sh apt {' '.join(packages)}")
    return lines


def in_ci() -> bool:
    return os.environ.get("CI", "").lower() in {"1", "true", "yes"}


def requires(*names: str) -> pytest.MarkDecorator:
    """Returns a marker for a test that requires the given tools. Assign it to `pytestmark` for a whole module."""
    for name in names:
        if name not in load_tools():
            raise LookupError(f"{name} is not listed in {TOOL_LIST_PATH.relative_to(ROOT)}")
    return pytest.mark.requires(*names)


@cache
def describe_missing(name: str) -> str:
    """Returns a message that explains how to get a missing tool, or an empty string if it is installed."""
    tool = load_tools()[name]
    if Path(name).exists() if name.startswith("/") else shutil.which(name) is not None:
        return ""
    if tool.only_on and _distribution_id() != tool.only_on:
        return f"{name} is missing (only {tool.only_on} has a usable package)"
    return f"{name} is missing (package {tool.package})"


def is_mandatory(name: str) -> bool:
    """Returns whether a test must fail, instead of being skipped, if the tool is missing."""
    only_on = load_tools()[name].only_on
    return in_ci() and (not only_on or _distribution_id() == only_on)


@cache
def _distribution_id() -> str:
    for line in Path("/etc/os-release").read_text().splitlines():
        if line.startswith("ID="):
            return line.removeprefix("ID=").strip('"')
    return ""
