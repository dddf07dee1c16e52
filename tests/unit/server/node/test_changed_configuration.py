"""Tests what a node logs and uses when its configuration has changed since its first start."""

import logging
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.config import StorageOptions
from rocinante.errors import DataDirectoryError
from rocinante.server.node.bootstrap import load_node_storage
from tests.support.node_startup import make_cluster_config, open_data_directory


def test_cluster_name_mismatch_is_not_logged_as_empty_data_directory(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    open_data_directory(make_cluster_config(tmp_path), "node1", tmp_path / "node1")
    assert "has no data yet" in caplog.text
    caplog.clear()
    with pytest.raises(DataDirectoryError, match="belongs to cluster"):
        open_data_directory(make_cluster_config(tmp_path, name="other"), "node1", tmp_path / "node1")
    assert "has no data yet" not in caplog.text


def test_changed_datacenter_is_rejected_with_the_name_of_the_setting(tmp_path: Path) -> None:
    open_data_directory(make_cluster_config(tmp_path), "node1", tmp_path / "node1")
    with pytest.raises(DataDirectoryError, match="revert the setting `datacenter`"):
        open_data_directory(replace(make_cluster_config(tmp_path), datacenter="dc9"), "node1", tmp_path / "node1")


@pytest.mark.parametrize(("configured", "warns"), [("elsewhere", True), ("unit", False), (None, False)])
def test_overridden_data_dir_logs_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, configured: str | None, warns: bool
) -> None:
    config = make_cluster_config(tmp_path / configured if configured else StorageOptions().data_dir)
    open_data_directory(config, "node1", tmp_path / "unit/node1")
    assert (f"storage.dataDir ({config.storage.data_dir}) is ignored" in caplog.text) == warns


def test_members_use_rest_ports_from_current_config(tmp_path: Path) -> None:
    config = make_cluster_config(tmp_path)
    directory, _ = open_data_directory(config, "node1")
    changed = replace(config, controllers=tuple(replace(node, rest=9001) for node in config.controllers))
    opened = load_node_storage(changed, changed.controllers[0], directory, join=False, progress=lambda *_: None)
    opened.engine.close()
    assert [member.rest for member in opened.members.values()] == [9001] * 3
