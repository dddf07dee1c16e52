"""Checks that the documented API of the previous release still exists, and that the data of each release opens with
the same digests.

`record.py` records the baseline once per release."""

import json
import tarfile
from pathlib import Path
from typing import Final

import pytest

from rocinante.config import load_config
from rocinante.formats.snapshot_file import read_content, read_header
from rocinante.net.tokens import read_tokens
from rocinante.server.node.bootstrap import load_node_storage
from rocinante.server.node.restore import StoppedNodeData, load_snapshot_state, open_stopped_node
from rocinante.state.machine import StateMachine
from tests.compatibility.monitoring import collect_monitoring_surface
from tests.compatibility.record import RELEASES, SUMMARY_FIELDS, TOKENS, compute_backup_digest, record_files
from tests.compatibility.released import PREVIOUS_RELEASE
from tests.compatibility.surface import collect_surface, find_breaking_changes, select_documented
from tests.support.tools import ROOT

BASELINE: Final = RELEASES / PREVIOUS_RELEASE


@pytest.mark.slow
def test_documented_api_of_previous_release_is_preserved() -> None:
    current = json.loads(json.dumps(collect_surface(ROOT)))
    breaking_changes = list(find_breaking_changes(json.loads((BASELINE / "surface.json").read_text()), current))
    assert not breaking_changes, "breaking changes to the public API:\n" + "\n".join(breaking_changes)


def test_baseline_omits_undocumented_names(tmp_path: Path) -> None:
    (tmp_path / "docs/reference").mkdir(parents=True)
    (tmp_path / "docs/reference/cli.md").write_text("## `rocinante kv`\n`--shown`")
    (tmp_path / "README.md").write_text("Client.shown")
    commands = {"rocinante kv": ["--shown", "--hidden"], "rocinante hidden": []}
    surface = {"python": {"hidden.shown": None}, "client": dict.fromkeys(["Client.shown", "Client.hidden"])}
    assert select_documented(surface | {"commands": commands}, tmp_path) == {
        "python": {},
        "client": {"Client.shown": None},
        "commands": {"rocinante kv": ["--shown"]},
    }


@pytest.mark.slow
def test_released_metrics_and_status_keys_are_preserved() -> None:
    baseline = json.loads((BASELINE / "monitoring.json").read_text())
    assert not list(find_breaking_changes(baseline, collect_monitoring_surface()))


@pytest.mark.parametrize("release", sorted(RELEASES.iterdir()), ids=lambda path: path.name)
def test_data_files_of_earlier_releases_can_be_opened(release: Path, tmp_path: Path) -> None:
    assert_files_open(release, tmp_path)


@pytest.mark.slow
def test_current_version_baseline_can_be_recorded(tmp_path: Path) -> None:
    record_files(tmp_path)
    assert_files_open(tmp_path, tmp_path)


def assert_files_open(release: Path, work_dir: Path) -> None:
    with tarfile.open(release / "files.tar.xz") as archive:
        archive.extractall(work_dir)
    summary = json.loads((release / "state.json").read_text())

    with open_stopped_node(work_dir / "node", lambda *_: None) as node_data:
        assert summarize_state(node_data) == summary
        digest = compute_digest(node_data.state)

    config, _ = load_config(work_dir / "cluster.yaml")
    (node_config,) = config.controllers
    opened = load_node_storage(config, node_config, work_dir / "node", join=False, progress=lambda *_: None)
    opened.engine.close()
    assert opened.loaded.snapshot.index + len(opened.loaded.entries) == summary["index"]

    saved = read_header(work_dir / "backup.snap")
    assert (saved.index, saved.digest) == (summary["index"], summary["digest"])
    assert compute_digest(load_snapshot_state(read_content(work_dir / "backup.snap", saved), "")) == digest

    tokens = read_tokens(work_dir / "tokens")
    assert (tokens.presented, tokens.accepted) == (TOKENS[0], TOKENS)


def summarize_state(node_data: StoppedNodeData) -> dict[str, object]:
    """Returns the state summary that `snapshot save` prints. The digest is that of a saved snapshot in the release's
    format, because a state keeps the cluster version that it was written with."""
    state = node_data.state
    digest = compute_backup_digest(state, node_data.snapshot_header)
    sizes = state.sizes()
    values = (state.position.index, sizes["keys"], sizes["flows"], state.revision, digest)
    return dict(zip(SUMMARY_FIELDS, values, strict=True))


def compute_digest(state: StateMachine) -> bytes:
    with state.freeze() as frozen:
        return frozen.digest()
