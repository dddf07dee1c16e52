"""Tests that a node finds its data directory by node ID, even after a rename, and ignores directories that were set
aside."""

import shutil
from pathlib import Path

import pytest

from rocinante.config import StorageOptions
from rocinante.errors import DataDirectoryError
from rocinante.identity import format_id
from rocinante.server.node.bootstrap import load_node_storage
from rocinante.server.node.persistence import data_directory
from rocinante.server.node.persistence.data_directory import resolve_data_directory
from tests.support.cluster import Cluster
from tests.support.node_startup import NODE_ADDRESS_BYTES, make_cluster_config, open_data_directory


@pytest.fixture(params=["with name file", "without name file"])
def base(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Returns a base directory with the data of three nodes. The released version does not write the directory name
    file."""
    for name in NODE_ADDRESS_BYTES:
        assert open_data_directory(make_cluster_config(tmp_path), name) == (tmp_path / f"test-{name}", True)
        if request.param != "with name file":
            (tmp_path / f"test-{name}" / data_directory.DIRECTORY_NAME_FILE).unlink()
    return tmp_path


def test_renamed_node_moves_its_data_directory(base: Path) -> None:
    renamed = make_cluster_config(base, {"alpha": 1, "node2": 2, "node3": 3})
    assert open_data_directory(renamed, "alpha") == (base / "test-alpha", False)
    assert not (base / "test-node1").exists()
    assert open_data_directory(renamed, "alpha") == (base / "test-alpha", False)
    assert open_data_directory(make_cluster_config(base), "node1") == (base / "test-node1", False), (
        "reverting the name should move the data back"
    )


def test_renumbered_nodes_find_their_data_after_member_removal(base: Path) -> None:
    shrunk = make_cluster_config(base, {"node1": 2, "node2": 3})
    assert open_data_directory(shrunk, "node1") == (base / "test-node2", False), (
        "the expected path still holds the removed node's data"
    )
    assert open_data_directory(shrunk, "node2") == (base / "test-node3", False)
    shutil.rmtree(base / "test-node1")
    assert open_data_directory(shrunk, "node1") == (base / "test-node1", False)


def test_renumbered_nodes_find_their_data_after_member_addition(base: Path) -> None:
    grown = make_cluster_config(base, {"node1": 9, "node2": 1, "node3": 2, "node4": 3})
    new = grown.controllers[0]
    assert open_data_directory(grown, "node1") == (base / f"test-node1-{format_id(new.id)}", True)
    for name in ("node2", "node3", "node4"):
        assert open_data_directory(grown, name)[1] is False
    assert open_data_directory(grown, "node1") == (base / f"test-node1-{format_id(new.id)}", False)


def test_nodes_keep_data_after_swapping_names(base: Path) -> None:
    swapped = make_cluster_config(base, {"node2": 1, "node1": 2, "node3": 3})
    for _ in range(2):
        assert open_data_directory(swapped, "node1") == (base / "test-node2", False)
        assert open_data_directory(swapped, "node2") == (base / "test-node1", False)


def test_changed_address_is_rejected_with_advice(base: Path) -> None:
    moved = make_cluster_config(base, {"node1": 7, "node2": 2, "node3": 3})
    with pytest.raises(
        DataDirectoryError, match=r"test-node1 belongs to node .* \(node1, 127.0.0.1:35001\), .*Revert them"
    ):
        open_data_directory(moved, "node1")


@pytest.mark.parametrize("aside", ["test-node1.bad", "old-node1"])
def test_manually_renamed_data_directory_is_ignored(base: Path, aside: str, caplog: pytest.LogCaptureFixture) -> None:
    (base / "test-node1").rename(base / aside)
    assert open_data_directory(make_cluster_config(base), "node1") == (base / "test-node1", True)
    assert f"ignoring {base / aside}, which contains data of 127.0.0.1:35001" in caplog.text


def test_directory_of_other_cluster_is_ignored(base: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert open_data_directory(make_cluster_config(base, name="prod"), "node1") == (base / "prod-node1", True)
    assert (
        f"ignoring {base / 'test-node1'}, which contains data of 127.0.0.1:35001: it belongs to cluster test"
        in caplog.text
    )


def test_data_dir_option_follows_node_rename(base: Path) -> None:
    """`--data-dir BASE/NAME` follows the same renaming rule as the default path. Any other directory is used as
    given."""
    assert open_data_directory(make_cluster_config(base), "node1", base / "node1") == (base / "node1", False)
    assert open_data_directory(make_cluster_config(base), "node1") == (base / "node1", False), (
        "the directory should be found without the option"
    )
    renamed = make_cluster_config(base, {"alpha": 1, "node2": 2, "node3": 3})
    assert open_data_directory(renamed, "alpha", base / "alpha") == (base / "alpha", False)
    assert open_data_directory(renamed, "alpha", base / "a-trial") == (base / "a-trial", True)
    assert open_data_directory(renamed, "alpha", base / "alpha") == (base / "alpha", False)


def test_two_matching_directories_are_rejected(base: Path) -> None:
    shutil.copytree(base / "test-node1", base / "node1")
    (base / "node1" / data_directory.DIRECTORY_NAME_FILE).write_text("node1\n")
    renamed = make_cluster_config(base, {"alpha": 1, "node2": 2, "node3": 3})
    with pytest.raises(
        DataDirectoryError, match=r"both contain data of alpha .*: move away the one that should not be used"
    ):
        open_data_directory(renamed, "alpha")


def test_data_dir_change_is_rejected_if_old_directory_has_data(
    base: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path_factory.mktemp("disk")
    monkeypatch.setattr(data_directory, "StorageOptions", lambda: StorageOptions(data_dir=base))
    with pytest.raises(DataDirectoryError, match=f"storage.dataDir is {other}, but the data of node1 .*: move it"):
        open_data_directory(make_cluster_config(other), "node1")
    assert open_data_directory(make_cluster_config(other), "node1", other / "test-node1") == (
        other / "test-node1",
        True,
    )


def test_precreated_directory_is_used(tmp_path: Path) -> None:
    (tmp_path / "node1" / "lost+found").mkdir(parents=True)
    assert open_data_directory(make_cluster_config(tmp_path), "node1") == (tmp_path / "node1", True)


def test_failed_start_keeps_existing_data(base: Path) -> None:
    renamed = make_cluster_config(base, {"alpha": 1, "node2": 2, "node3": 3})
    resolved = resolve_data_directory(renamed, renamed.controllers[0])
    load_node_storage(
        renamed, renamed.controllers[0], resolved.path, join=False, progress=lambda *_: None
    ).engine.abort_startup()
    assert open_data_directory(renamed, "alpha") == (base / "test-alpha", False)


@pytest.mark.slow
def test_renamed_node_keeps_its_keys(tmp_path: Path) -> None:
    """Uses a real single-node cluster, so that no peer can restore the keys."""
    with Cluster(tmp_path, nodes=1) as running:
        running.start()
        running.wait_leader()
        running.put(1, "greeting", "hello")
        running.stop(1)
        node = running.nodes[1]
        node.name, node.data = "alpha", tmp_path / "alpha"
        running.write_config(running.config)
        running.start()
        running.wait_leader()
        assert running.get(1, "greeting") == "hello"
        assert "moved the data directory of" in node.log.read_text()
        assert running.status(1)["leader_name"] == "alpha"
