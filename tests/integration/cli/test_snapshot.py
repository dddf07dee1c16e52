"""Tests `snapshot save`, `verify` and `restore`. Every saved file must be restorable, and the restored state must equal
the saved state."""

import fcntl
import json
import os
import stat
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Any

import pytest

from rocinante.cli.constants import RESTORE_SKIP
from rocinante.client import Client
from rocinante.client.admin import BackupStream
from rocinante.config import load_config
from rocinante.errors import FailedPrecondition
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.formats.snapshot_file import HEADER_BYTES, SnapshotWriter, read_content, read_header
from rocinante.identity import cluster_id, format_id
from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.types import MembershipConfig
from rocinante.server.interfaces import SnapshotInfo
from rocinante.server.node.bootstrap import load_node_storage
from rocinante.server.node.persistence.snapshot_stream import encode_snapshot_header
from rocinante.server.node.restore import choose_index_offset
from rocinante.stick_tables import KeyType, StickEntry, StickTable
from rocinante.storage import read_identity
from tests.integration.cli.runner import RunCli
from tests.integration.client.servers import InProcessCluster

CLUSTER_YAML = """\
artifact:
  cluster:
    name: {name}
    storage: {{engine: {engine}}}
    controllers:
      - {{address: 127.0.0.1, port: 35091, rest: 8091}}
      - {{address: 127.0.0.1, port: 35092, rest: 8092}}
"""


IDS_TABLE = StickTable("ids", KeyType.INT, 4, 0, ())


@pytest.fixture
def snapshot_cluster(cluster: InProcessCluster) -> InProcessCluster:
    """Returns a cluster with sample data whose node saves snapshots like a real one: the membership header, then the
    state."""
    node = cluster.node
    save = node.save

    def save_with_header() -> tuple[SnapshotInfo, Iterator[bytes]]:
        info, chunks = save()
        members = {node.member.id: node.member}
        content = encode_snapshot_header(members, MembershipConfig(frozenset(members))) + b"".join(chunks)
        digest = blake2b(content, digest_size=32).digest()
        new_chunks = [content[offset : offset + 1000] for offset in range(0, len(content), 1000)]
        return SnapshotInfo(info.index, info.term, len(content), digest), iter(new_chunks)

    node.save = save_with_header  # type: ignore[method-assign]
    with Client(cluster.endpoints) as client:
        for number in range(50):
            client.kv.put(f"key-{number}", str(number) * 20)
        client.flows.put([FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"), updated_ms=1)])
        client.sticks.put(IDS_TABLE, [StickEntry(number.to_bytes(4), b"") for number in range(3)])
    return cluster


@pytest.fixture
def config(tmp_path: Path) -> Path:
    file = tmp_path / "cluster.yaml"
    file.write_text(CLUSTER_YAML.format(name="test", engine="leveldb"))
    return file


@pytest.mark.slow
def test_saved_state_is_restored_on_every_node(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, config: Path, tmp_path: Path
) -> None:
    file = tmp_path / "backup.snap"
    saved = json.loads(cluster_cli("snapshot", "save", str(file), "-o", "json").out)
    assert (saved["keys"], saved["flows"], saved["sticks"], saved["cluster"]) == (50, 1, 3, "test")
    assert saved["bytes"] == file.stat().st_size - HEADER_BYTES
    assert read_header(file).digest == saved["digest"]
    assert sorted(tmp_path.iterdir()) == [file, config], "no temporary file may remain"
    for name in ("node1", "node2"):
        directory = tmp_path / name
        arguments = ("snapshot", "restore", str(file), "--config", str(config), "--name", name, "--lineage", "second")
        result = cluster_cli(*arguments, "--data-dir", str(directory))
        assert (result.status, result.err) == (0, "")
        assert f"restored to {directory}: index {saved['index']}, term {saved['term']}, 50 keys, 1 flows" in result.text
        assert ", 3 stick table entries, " in result.text
        cluster_config, _ = load_config(config)
        controller = cluster_config.find_node(name)
        assert controller is not None
        opened = load_node_storage(cluster_config, controller, directory, join=False, progress=lambda *_: None)
        try:
            assert sorted(member.name for member in opened.members.values()) == ["node1", "node2"]
            assert len(opened.loaded.snapshot.config.voters) == 2
            key = opened.state.kv_range(rpc_pb2.RangeRequest(key=b"key-7")).kvs[0]
            assert (key.value, key.version, key.mod_revision) == (b"7" * 20, 1, 9)
            assert [view.entries for view in opened.state.list_stick_tables("ids")] == [3]
            assert opened.state.revision == saved["revision"] + RESTORE_SKIP
            skipped = RESTORE_SKIP + choose_index_offset("second")
            assert opened.state.position == (saved["index"] + skipped, saved["term"])
            assert opened.identity.cluster_id == cluster_id("test", "dc1", "second") != cluster_id("test", "dc1")
            assert (opened.recovering, opened.bootstrap_position) == (True, opened.state.position)
        finally:
            opened.engine.close()


def test_save_overwrites_only_with_force(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, tmp_path: Path
) -> None:
    file = tmp_path / "backup.snap"
    file.write_text("precious")
    result = cluster_cli("snapshot", "save", str(file))
    assert (result.status, "already exists" in result.err, file.read_text()) == (1, True, "precious")
    assert cluster_cli("snapshot", "save", str(file), "--force").status == 0
    assert read_header(file).cluster == "test"
    result = cluster_cli("snapshot", "save", str(tmp_path / "none" / "backup.snap"))
    assert (result.status, "No such file or directory" in result.err) == (1, True)


def test_truncated_download_leaves_no_file(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, tmp_path: Path
) -> None:
    original_save = snapshot_cluster.node.save

    def save_truncated() -> tuple[SnapshotInfo, Iterator[bytes]]:
        info, chunks = original_save()
        return info, iter(list(chunks)[:-1])

    snapshot_cluster.node.save = save_truncated  # type: ignore[method-assign]
    result = cluster_cli("snapshot", "save", str(tmp_path / "backup.snap"))
    assert (result.status in (1, 3), result.err.count("\n"), list(tmp_path.iterdir())) == (True, 1, [])


def corrupt_byte(file: Path, offset: int) -> None:
    content = bytearray(file.read_bytes())
    content[offset] ^= 0xFF
    file.write_bytes(content)


USAGE_ERRORS = {"memory", "no lineage", "invalid lineage"}


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("not empty", "is not empty"),
        ("content", "invalid snapshot content"),
        ("header", "header is corrupt"),
        ("short", "expected"),
        ("foreign file", "is not a complete snapshot"),
        ("other datacenter", "belongs to datacenter 'dc1', which owns its flows"),
        ("no lineage", "--lineage: is required: choose a value that this cluster has never used"),
        ("invalid lineage", "--lineage: must be 1 to 63 letters, digits or . _ : - characters, got 'a b'"),
        ("no such name", "has no node 'node9'; nodes: node1, node2"),
        ("memory", "cannot restore to the memory engine"),
    ],
)
def test_failed_restore_leaves_no_directory(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, config: Path, tmp_path: Path, fault: str, message: str
) -> None:
    file, directory = tmp_path / "backup.snap", tmp_path / "data"
    assert cluster_cli("snapshot", "save", str(file)).status == 0
    if fault == "not empty":
        directory.mkdir()
        (directory / "mine").touch()
    elif fault == "content":
        corrupt_byte(file, HEADER_BYTES + 500)
    elif fault == "header":
        corrupt_byte(file, 30)
    elif fault == "short":
        file.write_bytes(file.read_bytes()[:-1])
    elif fault == "foreign file":
        file.write_bytes(b"#!/bin/sh\n" * 1000)
    elif fault == "other datacenter":
        config.write_text(
            CLUSTER_YAML.format(name="test, datacenter: dc2", engine="leveldb").replace("test, d", "test\n    d")
        )
    elif fault == "memory":
        config.write_text(CLUSTER_YAML.format(name="test", engine="memory"))
    name = "node9" if fault == "no such name" else "node1"
    arguments = ["--config", str(config), "--name", name, "--data-dir", str(directory)]
    if fault != "no lineage":
        arguments += ["--lineage", "a b" if fault == "invalid lineage" else "second"]
    result = cluster_cli("snapshot", "restore", str(file), *arguments)
    assert (result.status, message in result.err) == (2 if fault in USAGE_ERRORS else 1, True), result.err
    assert [path.name for path in directory.iterdir()] == ["mine"] if fault == "not empty" else not directory.exists()


def run_restore(cluster_cli: RunCli, file: Path, config: Path, *options: str) -> tuple[int, str]:
    result = cluster_cli("snapshot", "restore", str(file), "--config", str(config), *options)
    return result.status, result.err


def test_restore_of_all_nodes_generates_one_new_cluster_id(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, config: Path, tmp_path: Path
) -> None:
    file, base = tmp_path / "backup.snap", tmp_path / "data"
    cluster_cli("snapshot", "save", str(file))
    config.write_text(CLUSTER_YAML.format(name="other", engine="leveldb"))
    result = cluster_cli(
        "snapshot", "restore", str(file), "--config", str(config), "--data-dir", str(base), "-o", "json"
    )
    document = json.loads(result.out)
    assert document["paths"] == [str(base / "other-node1"), str(base / "other-node2")]
    assert document["cluster_id"] == format_id(cluster_id("other", "dc1", document["lineage"]))
    assert sorted(path.name for path in base.iterdir()) == ["other-node1", "other-node2"]
    identities = {read_identity(path) for path in base.iterdir()}
    assert {(identity.cluster, identity.lineage) for identity in identities if identity} == {
        ("other", document["lineage"])
    }
    status, err = run_restore(cluster_cli, file, config, "--data-dir", str(base))
    assert (status, "use --force to move it aside" in err) == (1, True)


def test_force_moves_existing_directory_aside(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, config: Path, tmp_path: Path
) -> None:
    file, old = tmp_path / "backup.snap", tmp_path / "node1"
    cluster_cli("snapshot", "save", str(file))
    (old / "deep").mkdir(parents=True)
    (old / "deep" / "mine").write_text("precious")
    node_options = ("--name", "node1", "--data-dir", str(old), "--lineage")
    assert run_restore(cluster_cli, file, config, *node_options, "second", "--force") == (0, "")
    assert (tmp_path / "node1.before-second" / "deep" / "mine").read_text() == "precious"
    assert read_identity(old) is not None
    with (old / "LOCK").open("r+") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        status, err = run_restore(cluster_cli, file, config, *node_options, "third", "--force")
    assert (status, "in use by another process" in err) == (75, True)
    assert not (tmp_path / "node1.before-third").exists()


def test_restore_rejects_reusing_identity_of_saved_cluster(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, config: Path, tmp_path: Path
) -> None:
    file, second_file = tmp_path / "backup.snap", tmp_path / "again.snap"
    cluster_cli("snapshot", "save", str(file))
    node_options = ("--name", "node1", "--data-dir", str(tmp_path / "data"), "--lineage")
    assert run_restore(cluster_cli, file, config, *node_options, "second")[0] == 0
    result = cluster_cli("snapshot", "save", str(second_file), "--data-dir", str(tmp_path / "data"), "-o", "json")
    saved = json.loads(result.out)
    assert (saved["lineage"], saved["cluster"], saved["keys"], saved["flows"]) == ("second", "test", 50, 1)
    status, err = run_restore(cluster_cli, second_file, config, *node_options, "second", "--force")
    assert (status, "is the lineage of the saved cluster" in err) == (2, True)


def test_partial_restore_is_rolled_back(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, config: Path, tmp_path: Path
) -> None:
    file, base = tmp_path / "backup.snap", tmp_path / "data"
    cluster_cli("snapshot", "save", str(file))
    for name in ("test-node1", "test-node2"):
        (base / name).mkdir(parents=True)
        (base / name / "mine").touch()
    (base / "test-node2.before-second" / "log").mkdir(parents=True)
    status, err = run_restore(cluster_cli, file, config, "--data-dir", str(base), "--lineage", "second", "--force")
    assert (status, "test-node2.before-second already exists" in err) == (1, True)
    assert sorted(str(path.relative_to(base)) for path in base.rglob("mine")) == ["test-node1/mine", "test-node2/mine"]


def test_verify_reports_contents_and_corruption(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, tmp_path: Path
) -> None:
    file = tmp_path / "backup.snap"
    cluster_cli("snapshot", "save", str(file))
    verified = json.loads(cluster_cli("snapshot", "verify", str(file), "-o", "json").out)
    assert (verified["keys"], verified["flows"], verified["bytes"]) == (50, 1, file.stat().st_size - HEADER_BYTES)
    assert cluster_cli("snapshot", "verify", str(file)).text.startswith(f"verified {file}: index ")
    corrupt_byte(file, HEADER_BYTES + 500)
    result = cluster_cli("snapshot", "verify", str(file))
    assert (result.status, "use another copy" in result.err) == (1, True)
    result = cluster_cli("snapshot", "verify", str(tmp_path / "none"))
    assert (result.status, "No such file or directory" in result.err) == (1, True)


def test_unfinished_save_leaves_no_file(tmp_path: Path) -> None:
    file = tmp_path / "backup.snap"
    with SnapshotWriter(file) as writer:
        writer.write(b"half")
        assert not file.exists()
        writer.write(b" and half")
        saved = writer.finish(cluster="test", datacenter="dc1", index=1, term=1)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert b"".join(read_content(file, saved)) == b"half and half"
    with SnapshotWriter(file, replace=True) as other:
        other.write(b"more")
    assert (list(tmp_path.iterdir()), read_header(file)) == ([file], saved)
    with pytest.raises(FailedPrecondition, match="already exists"):
        SnapshotWriter(file)


def test_save_deletes_temporary_file_of_killed_save_but_not_of_running_one(tmp_path: Path) -> None:
    file = tmp_path / "backup.snap"
    with SnapshotWriter(file) as running:
        (temporary,) = tmp_path.iterdir()
        abandoned, starting = (temporary.with_stem(temporary.stem + suffix) for suffix in "ab")
        abandoned.write_bytes(b"half")
        starting.touch()
        with SnapshotWriter(file) as other:
            other.finish(cluster="test", datacenter="dc1", index=1, term=1)
        assert set(tmp_path.iterdir()) == {file, temporary, starting}
        with pytest.raises(FailedPrecondition, match="already exists"):
            running.finish(cluster="test", datacenter="dc1", index=1, term=1)


@pytest.mark.parametrize("path_kind", ["none", "empty", "file"])
def test_save_rejects_invalid_data_directory(cluster_cli: RunCli, tmp_path: Path, path_kind: str) -> None:
    directory = tmp_path / path_kind
    if path_kind == "empty":
        directory.mkdir()
    elif path_kind == "file":
        directory.touch()
    result = cluster_cli("snapshot", "save", str(tmp_path / "backup.snap"), "--data-dir", str(directory))
    assert result.status == (75 if path_kind == "file" else 65)
    assert "is not a node's data directory" in result.err or "Not a directory" in result.err
    assert not (tmp_path / "backup.snap").exists()
    assert path_kind != "empty" or list(directory.iterdir()) == []


@pytest.mark.root
@pytest.mark.parametrize("existing", ["data directory", "empty", "none"])
def test_restore_as_root_preserves_directory_owner(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, config: Path, tmp_path: Path, existing: str
) -> None:
    file, base = tmp_path / "backup.snap", tmp_path / "lib"
    cluster_cli("snapshot", "save", str(file))
    directory = base / "node1"
    (directory if existing != "none" else base).mkdir(parents=True)
    if existing == "data directory":
        (directory / "identity.json").touch()
    os.chown(directory if existing != "none" else base, 4711, 4712)
    node_options = ("--name", "node1", "--data-dir", str(directory), "--lineage", "second")
    assert run_restore(cluster_cli, file, config, *node_options, "--force") == (0, "")
    assert {(path.stat().st_uid, path.stat().st_gid) for path in (directory, *directory.rglob("*"))} == {(4711, 4712)}
    assert {path.stat().st_mode & 0o777 for path in (directory, *directory.rglob("*"))} == {0o700, 0o600}
    assert directory.stat().st_mode & 0o777 == 0o700


def test_save_timeout_allows_large_tables(
    cluster_cli: RunCli, snapshot_cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a timeout of ten minutes, tables with around ten million keys could never be saved."""
    timeouts: list[float] = []
    original_init = BackupStream.__init__

    def record_timeout(self: BackupStream, connection: Any, node: str, timeout_s: float) -> None:
        timeouts.append(timeout_s)
        original_init(self, connection, node, timeout_s)

    monkeypatch.setattr(BackupStream, "__init__", record_timeout)
    assert cluster_cli("snapshot", "save", str(tmp_path / "backup.snap")).status == 0
    assert timeouts[0] > 10_000
