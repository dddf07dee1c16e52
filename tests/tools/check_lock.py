"""Checks offline that the lock files match pyproject.toml: `python -m tests.tools.check_lock`.

- Every dependency in pyproject.toml is locked at an allowed version.
- Every package that is locked as a direct dependency is listed in pyproject.toml.
- Every package has hashes.
- No line specifies a download location.
- Every package in requirements.lock has the same version in the other lock files.
"""

import re
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT: Final = Path(__file__).resolve().parents[2]
LOCK_FILES: Final[dict[str, tuple[str, ...]]] = {
    "requirements.lock": ("build",),
    "requirements-dev.lock": ("build", "dev"),
    "requirements-docs.lock": ("build", "docs"),
    "requirements-mutate.lock": ("build", "mutate"),
    "requirements-molecule.lock": ("build", "molecule"),
}
"""Maps each lock file to the dependency groups that it contains in addition to the project's dependencies."""

_PIN_PATTERN = re.compile(r"^(?P<name>[A-Za-z0-9._-]+)==(?P<version>[^ ;\\]+)")


@dataclass
class Pin:
    version: str
    hashes: int = 0
    direct: bool = False
    """Whether the lock file marks the package as a direct dependency from pyproject.toml."""


@dataclass
class LockFile:
    pins: dict[str, list[Pin]] = field(default_factory=dict)
    """Pins by canonical package name. A package has several if its version depends on the Python version."""
    unexpected_lines: list[str] = field(default_factory=list)


def parse_lock_file(text: str) -> LockFile:
    """Parses the output of `uv pip compile --generate-hashes`."""
    lock = LockFile()
    pin: Pin | None = None
    for number, line in enumerate(text.splitlines(), 1):
        if match := _PIN_PATTERN.match(line):
            pin = Pin(match["version"])
            lock.pins.setdefault(canonicalize_name(match["name"]), []).append(pin)
        elif pin is not None and line.strip().startswith("--hash=sha256:"):
            pin.hashes += 1
        elif pin is not None and line.strip().startswith("#"):
            pin.direct |= "(pyproject.toml" in line
        elif line.strip():
            lock.unexpected_lines.append(f"line {number}: {line.strip()}")
    return lock


def collect_requirements(pyproject: dict[str, object], groups: tuple[str, ...]) -> dict[str, Requirement]:
    """Returns the project's dependencies and those of the given dependency groups, by canonical name."""
    project, tables = pyproject["project"], pyproject["dependency-groups"]
    assert isinstance(project, dict)
    assert isinstance(tables, dict)
    lines = [*project["dependencies"], *(line for group in groups for line in tables[group])]
    requirements = [Requirement(line) for line in lines]
    return {canonicalize_name(requirement.name): requirement for requirement in requirements}


def find_problems(lock: LockFile, requirements: dict[str, Requirement]) -> list[str]:
    problems = [f"unexpected {line}" for line in lock.unexpected_lines]
    for name, requirement in requirements.items():
        pins = lock.pins.get(name, [])
        if not pins:
            problems.append(f"{name} is not locked")
        problems += [
            f"{name}=={pin.version} is locked, but pyproject.toml requires {requirement}"
            for pin in pins
            if not requirement.specifier.contains(pin.version, prereleases=True)
        ]
    for name, pins in lock.pins.items():
        if any(pin.direct for pin in pins) and name not in requirements:
            problems.append(f"{name} is locked as a direct dependency, but pyproject.toml does not list it")
        problems += [f"{name}=={pin.version} has no hash" for pin in pins if not pin.hashes]
    return problems


def check_lock_files(root: Path = ROOT) -> list[str]:
    """Checks all lock files and returns one line per problem."""
    pyproject = tomllib.loads((root / "pyproject.toml").read_text())
    problems: list[str] = []
    locks = {name: parse_lock_file((root / name).read_text()) for name in LOCK_FILES}
    for name, groups in LOCK_FILES.items():
        problems += [
            f"{name}: {problem}" for problem in find_problems(locks[name], collect_requirements(pyproject, groups))
        ]
    runtime_lock = locks.pop("requirements.lock")
    for package, pins in runtime_lock.pins.items():
        runtime_versions = [pin.version for pin in pins]
        for name, lock in locks.items():
            other_versions = [pin.version for pin in lock.pins.get(package, [])]
            if runtime_versions != other_versions:
                problems.append(f"{package}: {runtime_versions} in requirements.lock, {other_versions} in {name}")
    return problems


def main() -> int:
    problems = check_lock_files()
    if problems:
        print("lock files do not match pyproject.toml; run `make lock`:", *problems, sep="\n  ", file=sys.stderr)
        return 1
    print("lock files match pyproject.toml")
    return 0


if __name__ == "__main__":
    sys.exit(main())
