"""Tests the runner behind .ci/release."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.e2e.hosts.scenarios import list_scenarios
from tests.tools import release
from tests.tools.release import GATE, ROOT, SUITES, run_suites


def test_second_run_repeats_only_what_has_not_passed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    seeds = tmp_path / "seeds"
    suites = {"broken": f"test -e {tmp_path}/fixed", "sound": f"echo {{seed}} >> {seeds}"}
    assert not run_suites(suites, tmp_path, "aaaaaaaa")
    lines = [line.split()[:2] for line in capsys.readouterr().out.splitlines()]
    assert lines == [["FAILED", "broken"], ["passed", "sound"]]
    (tmp_path / "fixed").touch()
    assert run_suites(suites, tmp_path, "aaaaaaaa")
    assert run_suites(suites, tmp_path, "bbbbbbbb", resume=True)
    assert len(seeds.read_text().split()) == 1
    assert run_suites(suites, tmp_path, "bbbbbbbb")
    assert len(set(seeds.read_text().split())) == 2, "another commit runs again, with other seeds"


@pytest.mark.parametrize(("arguments", "expected"), [([], [*GATE]), (["--all"], [*SUITES]), (["soak"], ["soak"])])
def test_arguments_select_suites(monkeypatch: pytest.MonkeyPatch, arguments: list[str], expected: list[str]) -> None:
    selected: list[str] = []
    monkeypatch.setattr(release.subprocess, "check_output", lambda *_, **__: "aaaaaaaa")
    monkeypatch.setattr(release, "run_suites", lambda suites, *_, **__: selected.extend(suites))
    release.main(arguments)
    assert selected == expected


def test_every_molecule_scenario_runs_in_ci_or_a_release_suite() -> None:
    commands = " ".join([(ROOT / ".ci/run").read_text(), *(suite.command for suite in SUITES.values())])
    assert set(re.findall(r"SCENARIO=(\w+)", commands)) == set(list_scenarios())


def test_every_extended_test_belongs_to_a_release_suite() -> None:
    recipes = dict(re.findall(r"^([a-z-]+):.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.MULTILINE))
    commands = "".join(recipes[suite.command.split()[1]] for suite in SUITES.values())
    covered = [ROOT / path for path in re.findall(r"tests/\S+", commands)]
    extended = [path for path in (ROOT / "tests").rglob("test_*.py") if re.search(r"mark\.extended", path.read_text())]
    assert extended
    assert not [path for path in extended if not any(map(path.is_relative_to, covered))]
