"""Injects each mutant in `mutants.py` and checks that its designated golden file, test or simulator seed detects it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mutation import detectors
from tests.mutation.jobs import Job, run_jobs
from tests.mutation.mutants import BUGS
from tests.mutation.patching import DoesNotApply, Patch, patched

BUGS_MIN = 100


@pytest.mark.timeout(600)
def test_every_bug_is_seen() -> None:
    """The scripts, tests and seeds are not run without a mutant here, because other tests cover that."""
    bugs = BUGS.values()
    jobs = [Job(each.name, each.script, () if each.script else (each.seed,), each.lives) for each in bugs]
    sights = dict(zip(BUGS, run_jobs(jobs), strict=True))
    assert {name: sight.error for name, sight in sights.items() if sight.error} == {}
    assert [name for name, sight in sights.items() if not (sight.by_script or sight.seed)] == []
    assert len(sights) >= BUGS_MIN


# --- the mutation harness itself


@pytest.mark.parametrize(
    ("patch", "why"),
    [
        (Patch("raft/quorum.py", "no such text", ""), "found it 0 times"),
        (Patch("raft/quorum.py", "return", ""), "expected this text once"),
        (Patch("raft/nothing.py", "a", "b"), "no such file"),
        (Patch("raft/quorum.py", "needed = size // 2 + 1", "needed = size // 2 + 1"), "changes nothing"),
        (Patch("raft/quorum.py", "needed = size // 2 + 1", "needed = ("), "not valid Python"),
    ],
)
def test_a_patch_that_does_not_apply_is_an_error(patch: Patch, why: str) -> None:
    with pytest.raises(DoesNotApply, match=why):
        patched([patch])


def test_a_worker_that_does_not_end_well_is_no_sight() -> None:
    [sight] = run_jobs([Job("unknown mutant")])
    assert not sight.by_script
    assert "KeyError" in sight.error


def test_a_name_that_is_not_there_is_a_broken_patch(monkeypatch: pytest.MonkeyPatch) -> None:
    def play(_path: Path) -> str:
        try:
            return nonsense  # type: ignore[name-defined,no-any-return]
        except NameError as error:
            raise AssertionError("error wrapped by the harness") from error

    monkeypatch.setattr(detectors, "play", play)
    with pytest.raises(detectors.BrokenPatch, match="nonsense"):
        detectors.seen_by_script("tables/vote")


def test_without_a_bug_nothing_is_seen() -> None:
    assert detectors.seen_by_script("tables/vote") == ""


def test_what_does_not_end_is_a_sight(monkeypatch: pytest.MonkeyPatch) -> None:
    def play(_path: Path) -> str:
        while True:
            pass

    monkeypatch.setattr(detectors, "play", play)
    monkeypatch.setattr(detectors, "SCRIPT_S_MAX", 1)
    assert detectors.seen_by_script("tables/vote") == "timed out after 1 s"
