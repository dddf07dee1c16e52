"""Rebuilds a cluster on an empty host from one scheduled backup, as docs/operations.md describes."""

import shutil
import stat

import pytest

from rocinante.client import Client
from rocinante.formats.backup_history import read_history
from rocinante.net.secret import create_secret
from rocinante.server.node.backup_metrics import collect_backup_metrics
from tests.integration.node.helpers import install_secret
from tests.integration.tls.helpers import issue_token, run_command
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

FILES = "cluster.yaml", "cluster.secret", "access.yaml"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Yields a stopped cluster, the directory with its two backups, and a caller's token."""
    backups = tmp_path_factory.mktemp("backups")
    with Cluster(tmp_path_factory.mktemp("host"), 1) as cluster:
        install_secret(cluster, create_secret())
        token = issue_token(cluster, "app", "keys: write")
        cluster.start()
        with Client(cluster.endpoints(), token=token) as client:
            client.kv.put("key", "kept")
        for _ in range(2):
            result = run_command("--config", cluster.config, "snapshot", "backup", backups, "--keep=1")
            assert (result.returncode, result.stderr) == (0, "")
        cluster.stop(1)
        yield cluster, backups, token


def restore(backups, host, *options):
    [file] = backups.glob("*.snap")
    arguments = "--config", host / "cluster.yaml", "--name=node1", "--data-dir", host / "node1"
    result = run_command("snapshot", "restore", file, *arguments, *options)
    return result.returncode, " ".join(result.stderr.split())


def copy_files(cluster, host, *names):
    for name in names:
        shutil.copy(cluster.directory / name, host)


def test_secrets_are_private_and_pruned_with_their_backup(saved):
    assert [stat.S_IMODE(file.stat().st_mode) for file in saved[1].glob("*.snap*")] == [0o600, 0o600]


def test_client_reconnects_unchanged_after_a_rebuild(saved, tmp_path):
    cluster, backups, token = saved
    status, message = restore(backups, tmp_path)
    assert status != 0
    assert "Add --secrets backup" in message
    assert "becomes valid again (callers: app)" in message
    assert not list(tmp_path.iterdir())

    assert restore(backups, tmp_path, "--secrets=backup")[0] == 0
    cluster.nodes[1].config, cluster.nodes[1].data = tmp_path / "cluster.yaml", tmp_path / "node1"
    cluster.start()
    with Client(cluster.endpoints(), token=token) as client:
        assert client.kv.get("key").value == b"kept"
    cluster.stop(1)


@pytest.mark.parametrize(("source", "has_saved_secret"), [("backup", True), ("host", False)])
def test_another_secret_needs_a_decision(saved, tmp_path, source, has_saved_secret):
    cluster, backups, _ = saved
    copy_files(cluster, tmp_path, "cluster.yaml")
    secret = tmp_path / "cluster.secret"
    assert run_command("secret", "create", secret).returncode == 0
    new = secret.read_text()
    status, message = restore(backups, tmp_path)
    assert status != 0
    assert "has another secret, so existing callers would be locked out" in message
    assert not (tmp_path / "node1").exists()

    assert restore(backups, tmp_path, "--secrets", source)[0] == 0
    assert (secret.read_text() == (cluster.directory / "cluster.secret").read_text()) == has_saved_secret
    assert new in [file.read_text() for file in tmp_path.glob("cluster.secret*")]


def test_missing_access_file_needs_a_decision(saved, tmp_path):
    copy_files(saved[0], tmp_path, "cluster.yaml", "cluster.secret")
    assert "lacks the saved cluster's access.yaml" in restore(saved[1], tmp_path)[1]


@pytest.mark.parametrize("options", [(), ("--secrets=backup",)])
def test_revocation_on_the_host_survives(saved, tmp_path, options):
    copy_files(saved[0], tmp_path, *FILES)
    (tmp_path / "access.yaml").write_text("")
    status, message = restore(saved[1], tmp_path, *options)
    assert status == 0
    assert "stay revoked, because this host's access file lacks them: app" in message
    assert not (tmp_path / "access.yaml").read_text()


def test_backup_with_an_invalid_access_file_fails_and_spares_the_last_complete_one(saved, tmp_path):
    cluster = saved[0]
    copy_files(cluster, tmp_path, *FILES)
    command = "--config", tmp_path / "cluster.yaml", "snapshot", "backup", tmp_path / "backups", "--keep=1"
    cluster.start()
    assert run_command(*command).returncode == 0
    (tmp_path / "access.yaml").write_text("- {name: app, mya: admin}")
    run_command(*command)
    result = run_command(*command)
    cluster.stop(1)
    assert result.returncode == 1
    assert "the backup lacks the YAML, the secret and the callers" in " ".join(result.stderr.split())
    assert sorted(file.suffix for file in tmp_path.glob("backups/*.snap*")) == [".snap", ".snap", ".tar"]
    complete, _ = read_history(history := tmp_path / "backups/history.json").backups
    metrics = collect_backup_metrics(complete.cluster, complete.datacenter, history_path=history)
    assert metrics["backup_last_success_timestamp_seconds"] == complete.taken_ms / 1000


def test_backup_without_its_secrets_warns(saved, tmp_path):
    copy_files(saved[0], tmp_path, *FILES)
    shutil.copy(next(saved[1].glob("*.snap")), tmp_path)
    assert "copy it together with the backup" in restore(tmp_path, tmp_path, "--secrets=backup")[1]
    status, message = restore(tmp_path, tmp_path)
    assert status == 0
    assert "secrets.tar is missing" in message
