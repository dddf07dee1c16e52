"""Checks this version against the baseline of each release: the public API surface still exists, and the release's data
opens with the same digests.

`record.py` records the baseline once per release."""

from __future__ import annotations

import json
import tarfile
from hashlib import blake2b
from pathlib import Path

import pytest

from rocinante.client import types
from rocinante.config import load_config
from rocinante.formats.snapshot_file import read_content, read_header
from rocinante.net.tokens import read_tokens
from rocinante.server.node.bootstrap import load_node_storage
from rocinante.server.node.restore import StoppedNodeData, load_snapshot_state, open_stopped_node
from rocinante.state.machine import StateMachine
from tests.compatibility.monitoring import collect_monitoring_surface
from tests.compatibility.record import RELEASES, SUMMARY_FIELDS, TOKENS, record_files
from tests.compatibility.released import extract_archive
from tests.compatibility.surface import Surface, collect_surface, find_breaking_changes
from tests.support.tools import ROOT

for_each_release = pytest.mark.parametrize("release", sorted(RELEASES.iterdir()), ids=lambda path: path.name)


@pytest.fixture(scope="module")
def current_surface() -> Surface:
    surface_json: Surface = json.loads(json.dumps(collect_surface(ROOT)))
    return surface_json


@for_each_release
def test_released_api_surface_is_preserved(release: Path, current_surface: Surface) -> None:
    breaking_changes = list(find_breaking_changes(json.loads((release / "surface.json").read_text()), current_surface))
    assert not breaking_changes, "breaking changes to the public API:\n" + "\n".join(breaking_changes)


@pytest.mark.slow
def test_released_metrics_and_status_keys_are_preserved() -> None:
    current = collect_monitoring_surface()
    baselines = sorted(RELEASES.glob("*/monitoring.json"))  # recorded since 0.5.0
    assert baselines
    for baseline in baselines:
        assert not list(find_breaking_changes(json.loads(baseline.read_text()), current)), baseline.parent.name


@for_each_release
def test_data_files_of_earlier_releases_can_be_opened(release: Path, tmp_path: Path) -> None:
    assert_files_open(release, tmp_path)


@pytest.mark.slow
def test_current_version_baseline_can_be_recorded(tmp_path: Path) -> None:
    record_files(tmp_path)
    assert_files_open(tmp_path, tmp_path)


def assert_files_open(release: Path, work_dir: Path) -> None:
    with tarfile.open(release / "files.tar.xz") as archive:
        extract_archive(archive, work_dir)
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
    state, digest = node_data.state, blake2b(node_data.snapshot_header, digest_size=32)
    with state.freeze() as frozen:
        for chunk in frozen.chunks():
            digest.update(chunk)
    sizes = state.sizes()
    values = (state.position.index, sizes["keys"], sizes["flows"], state.revision, digest.hexdigest())
    return dict(zip(SUMMARY_FIELDS, values, strict=True))


def compute_digest(state: StateMachine) -> bytes:
    with state.freeze() as frozen:
        return frozen.digest()


def test_client_types_keeps_0_3_0_exports() -> None:
    names = {"CompactResult", "DeleteResult", "EventKind", "KeyValue", "KvEvent", "PutResult", "RangeResult"}
    assert names | {"TxnResult", "to_bytes"} <= set(types.__all__) & set(dir(types))
