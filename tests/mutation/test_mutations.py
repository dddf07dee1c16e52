"""Injects each mutant in `mutants.py` and checks that its designated golden file, test or simulator seed detects it."""

from pathlib import Path

import pytest

from tests.mutation import detectors
from tests.mutation.jobs import MutationJob, run_jobs
from tests.mutation.mutants import MUTANTS
from tests.mutation.patching import Patch, PatchError, patch_sources

MUTANTS_MIN = 100


@pytest.mark.slow
def test_every_patch_applies() -> None:
    for mutant in MUTANTS.values():
        patch_sources(mutant.patches)


@pytest.mark.extended
@pytest.mark.timeout(7200)
def test_mutants_are_detected() -> None:
    """The scripts, tests and seeds are not run without a mutant here, because other tests cover that."""
    mutants = list(MUTANTS.values())
    assert len(mutants) >= MUTANTS_MIN
    jobs = [
        MutationJob(mutant.name, mutant.script, () if mutant.script else (mutant.seed,), mutant.simulator)
        for mutant in mutants
    ]
    detections = dict(zip((mutant.name for mutant in mutants), run_jobs(jobs), strict=True))
    assert {name: detection.error for name, detection in detections.items() if detection.error} == {}
    assert [name for name, detection in detections.items() if not (detection.script_failure or detection.seed)] == []


# --- the mutation harness itself


@pytest.mark.parametrize(
    ("patch", "message"),
    [
        (Patch("raft/quorum.py", "no such text", ""), "found it 0 times"),
        (Patch("raft/quorum.py", "return", ""), "expected this text once"),
        (Patch("raft/nothing.py", "a", "b"), "no such file"),
        (Patch("raft/quorum.py", "quorum_size = size // 2 + 1", "quorum_size = size // 2 + 1"), "changes nothing"),
        (Patch("raft/quorum.py", "quorum_size = size // 2 + 1", "quorum_size = ("), "not valid Python"),
    ],
)
def test_inapplicable_patch_raises_error(patch: Patch, message: str) -> None:
    with pytest.raises(PatchError, match=message):
        patch_sources([patch])


@pytest.mark.slow
def test_worker_crash_does_not_count_as_detected_mutant() -> None:
    [detection] = run_jobs([MutationJob("unknown mutant")])
    assert not detection.script_failure
    assert "KeyError" in detection.error


def test_name_error_in_mutant_is_reported_as_broken_patch(monkeypatch: pytest.MonkeyPatch) -> None:
    def fake_run_golden_file(_path: Path) -> str:
        try:
            return nonsense  # type: ignore[name-defined,no-any-return]
        except NameError as error:
            raise AssertionError("error wrapped by the harness") from error

    monkeypatch.setattr(detectors, "run_golden_file", fake_run_golden_file)
    with pytest.raises(detectors.BrokenPatch, match="nonsense"):
        detectors.detect_with_script("tables/vote")


def test_unmutated_code_is_not_flagged_as_mutant() -> None:
    assert detectors.detect_with_script("tables/vote") == ""


@pytest.mark.slow
def test_infinite_loop_counts_as_detection(monkeypatch: pytest.MonkeyPatch) -> None:
    def fake_run_golden_file(_path: Path) -> str:
        while True:
            pass

    monkeypatch.setattr(detectors, "run_golden_file", fake_run_golden_file)
    monkeypatch.setattr(detectors, "SCRIPT_S_MAX", 1)
    assert detectors.detect_with_script("tables/vote") == "timed out after 1 s"
