"""Tests that a node finds its data directory by node ID, even after a rename, and ignores directories that were set
aside."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from rocinante.config import StorageOptions
from rocinante.errors import DataDirectoryError
from rocinante.identity import format_id
from rocinante.server.node.bootstrap import open_node
from rocinante.server.node.persistence import data_directory
from rocinante.server.node.persistence.data_directory import settle
from tests.support.cluster import Cluster
from tests.support.node_startup import NAMES, cluster, start


@pytest.fixture(params=["with name file", "without name file"])
def base(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Returns a base directory with the data of three nodes. The released version does not write the directory name
    file."""
    for name in NAMES:
        assert start(cluster(tmp_path), name) == (tmp_path / f"test-{name}", True)
        if request.param != "with name file":
            (tmp_path / f"test-{name}" / data_directory.PLACE).unlink()
    return tmp_path


def test_a_renamed_node_takes_its_data_along(base: Path) -> None:
    renamed = cluster(base, {"alpha": 1, "node2": 2, "node3": 3})
    assert start(renamed, "alpha") == (base / "test-alpha", False)
    assert not (base / "test-node1").exists()
    assert start(renamed, "alpha") == (base / "test-alpha", False)
    assert start(cluster(base), "node1") == (base / "test-node1", False), "reverting the name should move the data back"


def test_those_behind_a_removed_one_without_a_name_are_numbered_anew(base: Path) -> None:
    left = cluster(base, {"node1": 2, "node2": 3})
    assert start(left, "node1") == (base / "test-node2", False), "the expected path still holds the removed node's data"
    assert start(left, "node2") == (base / "test-node3", False)
    shutil.rmtree(base / "test-node1")
    assert start(left, "node1") == (base / "test-node1", False)


def test_a_new_first_one_moves_the_names_of_all(base: Path) -> None:
    more = cluster(base, {"node1": 9, "node2": 1, "node3": 2, "node4": 3})
    new = more.controllers[0]
    assert start(more, "node1") == (base / f"test-node1-{format_id(new.id)}", True)
    for name in ("node2", "node3", "node4"):
        assert start(more, name)[1] is False
    assert start(more, "node1") == (base / f"test-node1-{format_id(new.id)}", False)


def test_two_swap_their_names(base: Path) -> None:
    swapped = cluster(base, {"node2": 1, "node1": 2, "node3": 3})
    for _ in range(2):
        assert start(swapped, "node1") == (base / "test-node2", False)
        assert start(swapped, "node2") == (base / "test-node1", False)


def test_another_address_is_refused_with_what_to_do(base: Path) -> None:
    moved = cluster(base, {"node1": 7, "node2": 2, "node3": 3})
    with pytest.raises(
        DataDirectoryError, match=r"test-node1 belongs to node .* \(node1, 127.0.0.1:35001\), .*Revert them"
    ):
        start(moved, "node1")


@pytest.mark.parametrize("aside", ["test-node1.bad", "old-node1"])
def test_what_was_put_aside_is_not_taken(base: Path, aside: str, caplog: pytest.LogCaptureFixture) -> None:
    (base / "test-node1").rename(base / aside)
    assert start(cluster(base), "node1") == (base / "test-node1", True)
    assert f"ignoring {base / aside}, which contains data of 127.0.0.1:35001" in caplog.text


def test_another_name_of_the_cluster_is_another_cluster_and_says_so(
    base: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert start(cluster(base, name="prod"), "node1") == (base / "prod-node1", True)
    assert f"ignoring {base / 'test-node1'}, which contains data of 127.0.0.1:35001: it belongs to cluster test" in caplog.text


def test_an_option_names_the_place_as_the_unit_does(base: Path) -> None:
    """`--data-dir BASE/NAME` follows the same renaming rule as the default path. Any other directory is used as
    given."""
    assert start(cluster(base), "node1", base / "node1") == (base / "node1", False)
    assert start(cluster(base), "node1") == (base / "node1", False), "the directory should be found without the option"
    renamed = cluster(base, {"alpha": 1, "node2": 2, "node3": 3})
    assert start(renamed, "alpha", base / "alpha") == (base / "alpha", False)
    assert start(renamed, "alpha", base / "a-trial") == (base / "a-trial", True)
    assert start(renamed, "alpha", base / "alpha") == (base / "alpha", False)


def test_two_that_could_be_it_are_refused(base: Path) -> None:
    shutil.copytree(base / "test-node1", base / "node1")
    (base / "node1" / data_directory.PLACE).write_text("node1\n")
    renamed = cluster(base, {"alpha": 1, "node2": 2, "node3": 3})
    with pytest.raises(
        DataDirectoryError, match=r"both contain data of alpha .*: move away the one that should not be used"
    ):
        start(renamed, "alpha")


def test_another_data_dir_is_refused_where_the_data_is_in_the_usual_one(
    base: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path_factory.mktemp("disk")
    monkeypatch.setattr(data_directory, "StorageOptions", lambda: StorageOptions(data_dir=base))
    with pytest.raises(DataDirectoryError, match=f"storage.dataDir is {other}, but the data of node1 .*: move it"):
        start(cluster(other), "node1")
    assert start(cluster(other), "node1", other / "test-node1") == (other / "test-node1", True)


def test_a_place_that_was_made_for_the_node_is_taken(tmp_path: Path) -> None:
    (tmp_path / "node1" / "lost+found").mkdir(parents=True)
    assert start(cluster(tmp_path), "node1") == (tmp_path / "node1", True)


def test_a_first_start_that_fails_removes_nothing_that_was_found(base: Path) -> None:
    renamed = cluster(base, {"alpha": 1, "node2": 2, "node3": 3})
    found = settle(renamed, renamed.controllers[0])
    open_node(renamed, renamed.controllers[0], found.path, join=False, progress=lambda *_: None).engine.abandon()
    assert start(renamed, "alpha") == (base / "test-alpha", False)


def test_a_renamed_node_still_has_its_keys(tmp_path: Path) -> None:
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
