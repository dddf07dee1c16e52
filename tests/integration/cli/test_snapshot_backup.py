"""Tests `snapshot backup`: verification, retention, free space checks, and the metrics derived from its history."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.cli.backup_directory import open_backups
from rocinante.client import Client
from rocinante.formats.snapshot_file import SavedSnapshot, SnapshotWriter, read_header
from rocinante.server.node.backup_metrics import backup_metrics
from tests.integration.cli.runner import Ran, Run
from tests.support.cluster import Cluster


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("backed-up"), 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.put(1, "key", "value")
        yield cluster


@pytest.fixture
def backup(cli: Run, node: Cluster, tmp_path: Path) -> Run:
    common = ("snapshot", "backup", str(tmp_path), "-c", node.endpoint(1), "-o", "json", "--min-free-mib", "1")
    return lambda *arguments: cli(*common, *arguments)


def written(ran: Ran) -> Path:
    assert ran.status == 0, ran.err
    return Path(json.loads(ran.out)["path"])


def test_backup_keeps_newest_files_and_foreign_ones(backup: Run, cli: Run, tmp_path: Path) -> None:
    first = written(backup())
    copy = Path(shutil.copy(first, tmp_path / "test-dc1-20200101T000000Z-0000.snap"))
    second = written(backup("--keep", "2"))
    ran = backup("--keep", "2")
    assert json.loads(ran.out)["deleted"] == [str(first)]
    assert set(tmp_path.glob("*.snap")) == {copy, second, written(ran)}
    assert written(ran).stat().st_mode & 0o777 == 0o600
    assert "1 keys" in cli("snapshot", "verify", str(written(ran))).text


def test_backup_neither_counts_nor_deletes_changed_files(backup: Run, tmp_path: Path) -> None:
    good, truncated, replaced, removed = (written(backup()) for _ in range(4))
    truncated.write_bytes(truncated.read_bytes()[:-1])
    shutil.copy(good, replaced)
    removed.unlink()
    ran = backup("--keep", "2")
    assert set(tmp_path.glob("*.snap")) == {good, truncated, replaced, written(ran)}
    assert f"{truncated} was modified after it was written" in ran.err


def test_backup_deletes_nothing_after_failed_verification(
    backup: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = {written(backup()), written(backup())}
    finish = SnapshotWriter.finish

    def corrupting(writer: SnapshotWriter, *arguments: Any) -> SavedSnapshot:
        saved = finish(writer, *arguments)
        (file,) = set(tmp_path.glob("*.snap")) - before
        content = file.read_bytes()
        file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        return saved

    history = (tmp_path / "history.json").read_bytes()
    monkeypatch.setattr(SnapshotWriter, "finish", corrupting)
    ran = backup("--keep", "1")
    assert (ran.status, "content is corrupt" in ran.err) == (1, True)
    assert set(tmp_path.glob("*.snap")) == before
    assert (tmp_path / "history.json").read_bytes() == history


def test_backup_leaves_minimum_free_space(backup: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = written(backup())
    usage = shutil.disk_usage(tmp_path)._replace(free=2**20 + read_header(first).bytes // 2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    ran = backup("--keep", "1")
    assert (ran.status, "1 MiB must remain free" in ran.err) == (1, True)
    assert list(tmp_path.glob("*.snap")) == [first]


def test_backup_minimum_free_space_follows_disk_reserve(cli: Run, tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, storage={"diskReserveBytes": 2**40}) as cluster:
        ran = cli("snapshot", "backup", str(tmp_path / "backups"), "--config", str(cluster.config))
    assert (ran.status, f"{2**21} MiB must remain free" in ran.err) == (1, True)


def test_backup_refuses_concurrent_run_damaged_history_and_zero_retention(backup: Run, tmp_path: Path) -> None:
    first = written(backup())
    with open_backups(tmp_path, None, 1, 0):
        assert "another backup is using" in backup("--keep", "1").err
    assert backup("--keep", "0").status == 2
    (tmp_path / "history.json").write_text('{"backups": [1]}')
    assert "is corrupt or not a backup history" in backup("--keep", "1").err
    assert list(tmp_path.glob("*.snap")) == [first]


def test_backup_needs_leader_but_not_first_node(cli: Run, tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        command = ("snapshot", "backup", str(tmp_path), "--config", str(cluster.config), "--min-free-mib", "1")
        cluster.start(2)
        ran = cli(*command, "--timeout", "500ms")
        assert (ran.status, "no leader" in ran.err) == (3, True)
        assert not list(tmp_path.glob("*.snap"))
        cluster.start(3)
        with Client(cluster.endpoints(), timeout_s=60) as client:
            client.kv.put("key", "value")
        assert json.loads(cli(*command, "-o", "json").out)["keys"] == 1


def test_backup_metrics_follow_timer_and_history(backup: Run, tmp_path: Path) -> None:
    timer, history = tmp_path / "timer", tmp_path / "history.json"

    def metrics(datacenter: str = "dc1") -> tuple[float, ...]:
        return tuple(backup_metrics("test", datacenter, timer, history).values())

    assert metrics() == (0, 0, 26 * 3600)
    timer.symlink_to("rocinante-backup.timer")
    assert backup("--max-age", "3h", "--min-free-mib", str(2**40)).status == 1
    assert metrics() == (1, 0, 3 * 3600)
    taken_s = read_header(written(backup("--max-age", "3h"))).taken_ms / 1000
    assert metrics() == (1, taken_s, 3 * 3600)
    assert metrics("dc2")[1] == 0
    history.write_text("damaged")
    assert metrics()[:2] == (1, 0)
