"""Tests that every dependency has a lower bound. `make lower-bounds` tests that those versions work."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.e2e.platforms.requirements import CLIENT, ansible_core, declared, lower_bound
from tests.support.tools import ROOT


@pytest.mark.parametrize("project", [ROOT, CLIENT], ids=["server", "client"])
def test_every_dependency_has_lower_bound(project: Path) -> None:
    assert [requirement.name for requirement in declared(project) if lower_bound(requirement) is None] == []


def test_client_bounds_match_server_bounds() -> None:
    client, server = ({(each.name, lower_bound(each)) for each in declared(project)} for project in (CLIENT, ROOT))
    assert client <= server


def test_ansible_core_bound_matches_collection() -> None:
    groups = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]
    found = [Requirement(line) for group in groups.values() for line in group if line.startswith("ansible-core")]
    assert lower_bound(ansible_core()) is not None
    assert {lower_bound(requirement) for requirement in found} == {lower_bound(ansible_core())}
