"""Tests what a node logs and uses when its configuration has changed since its first start."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.config import StorageOptions
from rocinante.errors import DataDirectoryError
from rocinante.server.node.bootstrap import open_node
from tests.support.node_startup import cluster, start


def test_node_with_other_cluster_name_does_not_log_missing_data(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    start(cluster(tmp_path), "node1", tmp_path / "node1")
    assert "has no data yet" in caplog.text
    caplog.clear()
    with pytest.raises(DataDirectoryError, match="belongs to cluster"):
        start(cluster(tmp_path, name="other"), "node1", tmp_path / "node1")
    assert "has no data yet" not in caplog.text


@pytest.mark.parametrize(("configured", "warns"), [("elsewhere", True), ("unit", False), (None, False)])
def test_node_warns_if_option_overrides_configured_data_dir(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, configured: str | None, warns: bool
) -> None:
    config = cluster(tmp_path / configured if configured else StorageOptions().data_dir)
    start(config, "node1", tmp_path / "unit/node1")
    assert (f"storage.dataDir ({config.storage.data_dir}) is ignored" in caplog.text) == warns


def test_members_have_rest_ports_of_present_yaml(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    directory, _ = start(config, "node1")
    changed = replace(config, controllers=tuple(replace(each, rest=9001) for each in config.controllers))
    opened = open_node(changed, changed.controllers[0], directory, join=False, progress=lambda *_: None)
    opened.engine.close()
    assert [member.rest for member in opened.members.values()] == [9001] * 3
