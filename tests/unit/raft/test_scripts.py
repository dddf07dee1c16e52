"""Runs the golden files in `scripts/` and `tables/`.

Set `ROCINANTE_REWRITE=1` to regenerate them, and review the diff before committing."""

import os

import pytest

from rocinante.raft.types import MembershipConfig

from .datadriven import GOLDEN_FILES, RAFT_TESTS_DIR, run_golden_file, run_script, run_table
from .tables import evaluate_row, parse_config

REWRITE = bool(os.environ.get("ROCINANTE_REWRITE"))


@pytest.mark.parametrize("name", GOLDEN_FILES)
def test_golden_file_matches_output(name: str) -> None:
    path = GOLDEN_FILES[name]
    actual = run_golden_file(path)
    if REWRITE:
        path.write_text(actual)
    else:
        assert actual == path.read_text(), f"the output of {name} changed; set ROCINANTE_REWRITE=1 to regenerate it"


def test_golden_files_are_discovered() -> None:
    assert len(GOLDEN_FILES) > 90
    assert {"tables/vote", "tables/commit", "tables/membership"} < GOLDEN_FILES.keys()


def test_golden_files_start_with_comment() -> None:
    undocumented = [name for name, path in GOLDEN_FILES.items() if not path.read_text().startswith("# ")]
    assert not undocumented


def test_readme_lists_exactly_all_golden_files() -> None:
    text = (RAFT_TESTS_DIR / "README.md").read_text()
    listed = {word.strip("`") for word in text.replace("|", " ").replace(",", " ").split() if word.startswith("`")}
    assert not [name for name in GOLDEN_FILES if name not in listed], "README.md does not list these golden files"
    unknown = [name for name in listed if "_" in name and name.isidentifier() and name not in GOLDEN_FILES]
    assert not [name for name in unknown if not name.startswith("test_")], (
        "README.md lists golden files that do not exist"
    )


def test_stale_output_is_regenerated() -> None:
    script = "# A.\nnodes 1\nstates\n----\nnonsense\n"
    assert (
        run_script(script)
        == "# A.\nnodes 1\nstates\n----\n1: follower term=0 vote=0 leader=0 last=0/0 commit=0 applied=0\n"
    )
    assert run_table("# A.\nquorum 3 => 7\nquorum 11 =>\n") == "# A.\nquorum 3  => 2\nquorum 11 => 6\n"


@pytest.mark.parametrize("text", ["votes (1)", "vote 1", "config (1) (2)"])
def test_malformed_table_row_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"expected|trailing"):
        evaluate_row(text)


def test_parse_config_accepts_script_syntax() -> None:
    config, rest = parse_config("(1 2)&&(2 3) learners=(4) next=(3) autoleave leave")
    assert config == MembershipConfig(
        frozenset({1, 2}), frozenset({2, 3}), frozenset({4}), frozenset({3}), auto_leave=True
    )
    assert rest == ["leave"]
