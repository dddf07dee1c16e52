"""Tests the table of suites, and the runners .ci/run and .ci/release."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.hosts.scenarios import list_scenarios
from tests.tools import release
from tests.tools.release import ROOT, run_suites
from tests.tools.suites import GATE, PUSH, RELEASE_SUITES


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


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], [*GATE]),
        (["--all"], [*RELEASE_SUITES]),
        (["soak"], ["soak"]),
        (["installed", "containers"], ["image", "installed", "containers"]),
    ],
)
def test_arguments_select_suites(monkeypatch: pytest.MonkeyPatch, arguments: list[str], expected: list[str]) -> None:
    selected: list[str] = []
    monkeypatch.setattr(release.subprocess, "check_output", lambda *_, **__: "aaaaaaaa")
    monkeypatch.setattr(release, "run_suites", lambda suites, *_, **__: selected.extend(suites))
    release.main(arguments)
    assert selected == expected


def test_every_molecule_scenario_runs_in_ci_or_a_release_suite() -> None:
    commands = " ".join([*PUSH.values(), *(suite.command for suite in RELEASE_SUITES.values())])
    assert set(re.findall(r"SCENARIO=(\w+)", commands)) == set(list_scenarios())


def test_every_extended_test_belongs_to_a_release_suite() -> None:
    recipes = dict(re.findall(r"^([a-z-]+):.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.MULTILINE))
    commands = "".join(recipes[suite.command.split()[1]] for suite in RELEASE_SUITES.values())
    covered = [ROOT / path for path in re.findall(r"tests/\S+", commands)]
    extended = [path for path in (ROOT / "tests").rglob("test_*.py") if re.search(r"mark\.extended", path.read_text())]
    assert extended
    assert not [path for path in extended if not any(map(path.is_relative_to, covered))]


@pytest.mark.parametrize(("event", "expected"), [("push", PUSH), ("schedule", RELEASE_SUITES)])
def test_workflow_gets_one_job_per_suite_without_any_installed_package(event, expected):
    output = subprocess.check_output([sys.executable, "-S", "-m", "tests.tools.suites", "jobs", event], cwd=ROOT)
    assert [job["suite"] for job in json.loads(output)] == [*expected]


@pytest.mark.parametrize(
    ("arguments", "failing", "expected"),
    [
        ([], "", [*PUSH]),
        ([], "docs", [*PUSH]),
        ([], "test", ["verify", "unit"]),
        (["manual"], "", ["manual"]),
        (["unknown"], "", []),
    ],
)
def test_ci_reports_every_selected_suite_unless_an_early_one_fails(tmp_path, arguments, failing, expected):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    scripts = {
        "make": f'[ "$1" != "{failing}" ]',
        "packaging/bootstrap.sh": "true",
        ".venv/bin/python": f'cd "{ROOT}" && exec "{sys.executable}" "$@"',
    }
    for name, text in scripts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    result = subprocess.run(
        [tmp_path / ".ci/run", *arguments], env=environment, capture_output=True, text=True, check=False
    )
    assert sorted(re.findall(r"(?m)^(?:ok|FAILED) +\d+ s  (.*)", result.stdout)) == sorted(expected)
    assert (result.returncode == 0) == (bool(expected) and not failing)
