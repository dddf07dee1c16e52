"""Tests `snapshot backup`: verification, retention, free space checks, and the metrics derived from its history."""

import json
import shutil
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rocinante.cli.backup_directory import open_backup_directory
from rocinante.client import Client, Status
from rocinante.client.cluster import ClusterClient
from rocinante.formats.snapshot_file import SavedSnapshot, SnapshotWriter, read_header
from rocinante.server.node.backup_metrics import collect_backup_metrics
from tests.integration.cli.runner import CliResult, RunCli
from tests.support.cluster import Cluster


@pytest.fixture(scope="module")
def running_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("backed-up"), 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.put(1, "key", "value")
        yield cluster


@pytest.fixture
def run_backup(cli: RunCli, running_cluster: Cluster, tmp_path: Path) -> RunCli:
    base_arguments = (
        "snapshot",
        "backup",
        str(tmp_path),
        "-c",
        running_cluster.endpoint(1),
        "-o",
        "json",
        "--min-free-mib",
        "1",
    )
    return lambda *arguments: cli(*base_arguments, *arguments)


def get_backup_path(result: CliResult) -> Path:
    assert result.status == 0, result.err
    return Path(json.loads(result.out)["path"])


@pytest.mark.slow
def test_backup_pruning_keeps_newest_backups_and_unrelated_files(
    run_backup: RunCli, cli: RunCli, tmp_path: Path
) -> None:
    first = get_backup_path(run_backup())
    copy = Path(shutil.copy(first, tmp_path / "test-dc1-20200101T000000Z-0000.snap"))
    second = get_backup_path(run_backup("--keep", "2"))
    result = run_backup("--keep", "2")
    assert json.loads(result.out)["deleted"] == [str(first)]
    assert set(tmp_path.glob("*.snap")) == {copy, second, get_backup_path(result)}
    assert get_backup_path(result).stat().st_mode & 0o777 == 0o600
    assert "1 keys" in cli("snapshot", "verify", str(get_backup_path(result))).text


@pytest.mark.slow
def test_backup_pruning_ignores_externally_modified_files(run_backup: RunCli, tmp_path: Path) -> None:
    good, truncated, replaced, removed = (get_backup_path(run_backup()) for _ in range(4))
    truncated.write_bytes(truncated.read_bytes()[:-1])
    shutil.copy(good, replaced)
    removed.unlink()
    result = run_backup("--keep", "2")
    assert set(tmp_path.glob("*.snap")) == {good, truncated, replaced, get_backup_path(result)}
    assert f"{truncated} was modified after it was written" in result.err


@pytest.mark.slow
def test_backup_deletes_nothing_after_failed_verification(
    run_backup: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = {get_backup_path(run_backup()), get_backup_path(run_backup())}
    finish = SnapshotWriter.finish

    def finish_and_corrupt(writer: SnapshotWriter, *arguments: Any) -> SavedSnapshot:
        saved = finish(writer, *arguments)
        (file,) = set(tmp_path.glob("*.snap")) - before
        content = file.read_bytes()
        file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        return saved

    history = (tmp_path / "history.json").read_bytes()
    monkeypatch.setattr(SnapshotWriter, "finish", finish_and_corrupt)
    result = run_backup("--keep", "1")
    assert (result.status, "content is corrupt" in result.err) == (1, True)
    assert set(tmp_path.glob("*.snap")) == before
    assert (tmp_path / "history.json").read_bytes() == history


@pytest.mark.parametrize("command", ["save", "backup"])
def test_sigterm_leaves_no_temporary_file(
    cli: RunCli, running_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(SnapshotWriter, "write", lambda *_: signal.raise_signal(signal.SIGTERM))
    options = ("--min-free-mib", "1") if command == "backup" else ()
    previous_handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        result = cli("snapshot", command, str(tmp_path / "target"), "-c", running_cluster.endpoint(1), *options)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
    assert result.status == 128 + signal.SIGTERM
    assert list(tmp_path.rglob("*.part")) == []


def test_backup_leaves_minimum_free_space(run_backup: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = get_backup_path(run_backup())
    usage = shutil.disk_usage(tmp_path)._replace(free=2**20 + read_header(first).bytes // 2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    result = run_backup("--keep", "1")
    assert (result.status, "1 MiB must remain free" in result.err) == (1, True)
    assert list(tmp_path.glob("*.snap")) == [first]


def test_file_of_killed_backup_is_deleted_before_free_space_is_checked(tmp_path: Path) -> None:
    abandoned = tmp_path / ".rocinante-snapshot-1.part"
    abandoned.write_bytes(b"half")
    with open_backup_directory(tmp_path, None, 1, 0):
        assert not abandoned.exists()


def test_backup_minimum_free_space_is_derived_from_disk_reserve_setting(cli: RunCli, tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, storage={"diskReserveBytes": 2**40}) as cluster:
        result = cli("snapshot", "backup", str(tmp_path / "backups"), "--config", str(cluster.config))
    assert (result.status, f"{2**21} MiB must remain free" in result.err) == (1, True)


def test_rejected_backup_run_leaves_existing_backups_unchanged(run_backup: RunCli, tmp_path: Path) -> None:
    first = get_backup_path(run_backup())
    with open_backup_directory(tmp_path, None, 1, 0):
        assert "another backup is using" in run_backup("--keep", "1").err
    assert run_backup("--keep", "0").status == 2
    (tmp_path / "history.json").write_text('{"backups": [1]}')
    assert "is corrupt or not a backup history" in run_backup("--keep", "1").err
    assert list(tmp_path.glob("*.snap")) == [first]


@pytest.mark.slow
def test_backup_requires_leader_but_tolerates_first_node_being_down(cli: RunCli, tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        command = ("snapshot", "backup", str(tmp_path), "--config", str(cluster.config), "--min-free-mib", "1")
        cluster.start(2)
        result = cli(*command, "--timeout", "500ms")
        assert (result.status, "no leader" in result.err) == (3, True)
        assert not list(tmp_path.glob("*.snap"))
        cluster.start(1, 3)
        cluster.wait_voting()
        cluster.stop(1)
        with Client(cluster.endpoints(), timeout_s=60) as client:
            client.kv.put("key", "value")
        assert json.loads(cli(*command, "-o", "json").out)["keys"] == 1


def test_backup_metrics_report_schedule_and_last_successful_backup(run_backup: RunCli, tmp_path: Path) -> None:
    timer, history = tmp_path / "timer", tmp_path / "history.json"

    def get_metrics(datacenter: str = "dc1") -> tuple[float, ...]:
        return tuple(collect_backup_metrics("test", datacenter, timer, history).values())

    assert get_metrics() == (0, 0, 26 * 3600)
    timer.symlink_to("rocinante-backup.timer")
    assert run_backup("--max-age", "3h", "--min-free-mib", str(2**40)).status == 1
    assert get_metrics() == (1, 0, 3 * 3600)
    taken_s = read_header(get_backup_path(run_backup("--max-age", "3h"))).taken_ms / 1000
    assert get_metrics() == (1, taken_s, 3 * 3600)
    assert get_metrics("dc2")[1] == 0
    history.write_text("damaged")
    assert get_metrics()[:2] == (1, 0)


@pytest.mark.parametrize("command", ["save", "backup --min-free-mib 1"])
def test_snapshot_older_than_the_confirmed_state_is_rejected(
    cli: RunCli, running_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    fetch_status = ClusterClient.status

    def fetch_later_status(*arguments: Any, **options: Any) -> Status:
        return replace(fetch_status(*arguments, **options), applied=1_000_000)

    monkeypatch.setattr(ClusterClient, "status", fetch_later_status)
    result = cli("snapshot", *command.split(), str(tmp_path / "out.snap"), "-c", running_cluster.endpoint(1))
    assert result.status == 3
    assert "node1 had applied log index 1000000" in result.err
    assert not any(path.is_file() for path in tmp_path.rglob("*.snap"))
