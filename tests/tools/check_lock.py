"""Checks offline that the lock files match the requirements: `python -m tests.tools.check_lock`.

- Every dependency in pyproject.toml is locked at an allowed version.
- Every package that is locked as a direct dependency is listed in pyproject.toml.
- Every package has hashes, and no line specifies a download location.
- Every package in requirements.lock has the same version in the other lock files.
- Every requirement of the two packages has a lower bound, which is the locked and therefore tested version.
- The Ansible collection requires the locked series of ansible-core.
"""

import re
import sys
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Final

import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT: Final = Path(__file__).resolve().parents[2]
RUNTIME_LOCK: Final = "requirements.lock"
TEST_LOCK: Final = "requirements-dev.lock"
LOCK_FILES: Final[dict[str, tuple[str, ...]]] = {
    RUNTIME_LOCK: ("build",),
    TEST_LOCK: ("build", "dev"),
    "requirements-docs.lock": ("build", "docs"),
    "requirements-mutate.lock": ("build", "mutate"),
    "requirements-molecule.lock": ("build", "molecule"),
}
"""Maps each lock file to the dependency groups that it contains in addition to the project's dependencies."""
PROJECTS: Final = ("pyproject.toml", "packaging/client/pyproject.toml")
COLLECTION: Final = "ansible/meta/runtime.yml"

_PIN_PATTERN = re.compile(r"^(?P<name>[A-Za-z0-9._-]+)==(?P<version>[^ ;\\]+)")


@dataclass
class Pin:
    version: Version
    hashes: int = 0
    direct: bool = False
    """Whether the lock file marks the package as a direct dependency from pyproject.toml."""


@dataclass
class LockFile:
    pins: dict[str, Pin] = field(default_factory=dict)
    """Pins by canonical package name."""
    unexpected_lines: list[str] = field(default_factory=list)


def parse_lock_file(text: str) -> LockFile:
    """Parses the output of `uv pip compile --generate-hashes`. A second version of a package is unexpected."""
    lock = LockFile()
    pin: Pin | None = None
    for number, line in enumerate(text.splitlines(), 1):
        match = _PIN_PATTERN.match(line)
        if match and canonicalize_name(match["name"]) not in lock.pins:
            pin = Pin(Version(match["version"]))
            lock.pins[canonicalize_name(match["name"])] = pin
        elif pin is not None and line.strip().startswith("--hash=sha256:"):
            pin.hashes += 1
        elif pin is not None and line.strip().startswith("#"):
            pin.direct |= "(pyproject.toml" in line
        elif line.strip():
            lock.unexpected_lines.append(f"line {number}: {line.strip()}")
    return lock


def find_problems(lock: LockFile, lines: Iterable[str]) -> list[str]:
    """Compares a lock file with the requirements from which it was resolved."""
    problems = [f"unexpected {line}" for line in lock.unexpected_lines]
    required = set()
    for requirement in map(Requirement, lines):
        name = canonicalize_name(requirement.name)
        required.add(name)
        if name not in lock.pins:
            problems.append(f"{name} is not locked")
        elif not requirement.specifier.contains(lock.pins[name].version, prereleases=True):
            problems.append(f"{name}=={lock.pins[name].version} is locked, but pyproject.toml requires {requirement}")
    for name, pin in lock.pins.items():
        if pin.direct and name not in required:
            problems.append(f"{name} is locked as a direct dependency, but pyproject.toml does not list it")
        if not pin.hashes:
            problems.append(f"{name}=={pin.version} has no hash")
    return problems


def find_untested_bounds(lock: LockFile, lines: Iterable[str]) -> list[str]:
    """Reports each requirement whose lowest allowed version is not the locked one."""
    problems = []
    for requirement in map(Requirement, lines):
        pin = lock.pins.get(canonicalize_name(requirement.name))
        bounds = [Version(part.version) for part in requirement.specifier if part.operator in (">=", "==")]
        if pin is None:
            problems.append(f"{requirement.name} is not locked, and therefore not tested")
        elif bounds != [pin.version] or pin.version not in requirement.specifier:
            problems.append(f"the lower bound of {requirement} must be the locked version, {pin.version}")
    return problems


def read_published_requirements(root: Path) -> dict[str, list[str]]:
    """Returns what the two packages, their extras and their builds require, by file."""
    requirements = {}
    for name in PROJECTS:
        tables = tomllib.loads((root / name).read_text())
        extras = chain.from_iterable(tables["project"]["optional-dependencies"].values())
        requirements[name] = [*tables["project"]["dependencies"], *extras, *tables["build-system"]["requires"]]
    return requirements


def check_lock_files(root: Path = ROOT) -> list[str]:
    """Checks all lock files and returns one line per problem."""
    pyproject = tomllib.loads((root / "pyproject.toml").read_text())
    problems: list[str] = []
    locks = {name: parse_lock_file((root / name).read_text()) for name in LOCK_FILES}
    for name, lock in locks.items():
        groups = (pyproject["dependency-groups"][group] for group in LOCK_FILES[name])
        found = find_problems(lock, chain(pyproject["project"]["dependencies"], *groups))
        found += [
            f"{package} must be locked at {pin.version}, as in {RUNTIME_LOCK}"
            for package, pin in locks[RUNTIME_LOCK].pins.items()
            if package not in lock.pins or lock.pins[package].version != pin.version
        ]
        problems += [f"{name}: {problem}" for problem in found]
    for name, lines in read_published_requirements(root).items():
        problems += [f"{name}: {problem}" for problem in find_untested_bounds(locks[TEST_LOCK], lines)]
    tested = locks[TEST_LOCK].pins["ansible-core"].version
    series = f">={tested.major}.{tested.minor}.0"
    if yaml.safe_load((root / COLLECTION).read_text())["requires_ansible"] != series:
        problems.append(f"{COLLECTION}: requires_ansible must be {series}, the series of the locked version")
    return problems


def main() -> int:
    if problems := check_lock_files():
        heading = "the lock files do not match the requirements; correct those, or run `make lock`:"
        print(heading, *problems, sep="\n  ", file=sys.stderr)
        return 1
    print("the lock files match the requirements")
    return 0


if __name__ == "__main__":
    sys.exit(main())
