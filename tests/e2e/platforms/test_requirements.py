"""Tests that every dependency has a lower bound. `make lower-bounds` tests that those versions work."""

import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.e2e.platforms.requirements import (
    CLIENT_PROJECT,
    ansible_core_requirement,
    declared_requirements,
    lower_bound,
)
from tests.support.tools import ROOT


@pytest.mark.parametrize("project", [ROOT, CLIENT_PROJECT], ids=["server", "client"])
def test_every_dependency_has_lower_bound(project: Path) -> None:
    assert [
        requirement.name for requirement in declared_requirements(project) if lower_bound(requirement) is None
    ] == []


def test_client_bounds_match_server_bounds() -> None:
    client, server = (
        {(req.name, lower_bound(req)) for req in declared_requirements(project)} for project in (CLIENT_PROJECT, ROOT)
    )
    assert client <= server


def test_ansible_core_bound_matches_collection() -> None:
    groups = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]
    requirements = [Requirement(line) for group in groups.values() for line in group if line.startswith("ansible-core")]
    assert lower_bound(ansible_core_requirement()) is not None
    assert {lower_bound(requirement) for requirement in requirements} == {lower_bound(ansible_core_requirement())}
