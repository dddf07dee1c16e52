"""Reads the declared requirements of the server, the client package and the Ansible collection."""

import tomllib
from pathlib import Path
from typing import Final

import yaml
from packaging.requirements import Requirement
from packaging.version import Version

from tests.support.tools import ROOT

CLIENT_PROJECT: Final = ROOT / "packaging" / "client"


def declared_requirements(project: Path) -> list[Requirement]:
    """Returns a project's dependencies, including those of its extras and its build system."""
    tables = tomllib.loads((project / "pyproject.toml").read_text())
    extras = [line for lines in tables["project"]["optional-dependencies"].values() for line in lines]
    lines = (*tables["project"]["dependencies"], *extras, *tables["build-system"]["requires"])
    return [Requirement(line) for line in lines]


def ansible_core_requirement() -> Requirement:
    runtime = yaml.safe_load((ROOT / "ansible" / "meta" / "runtime.yml").read_text())
    return Requirement(f"ansible-core{runtime['requires_ansible']}")


def lower_bound(requirement: Requirement) -> Version | None:
    return max((Version(part.version) for part in requirement.specifier if part.operator in (">=", "==")), default=None)
