"""Tests backup.yml, restore.yml and the salvage step of lost_majority.yml on real nodes (`make collection-test`)."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.formats.snapshot_file import read_header
from rocinante.storage import read_identity
from tests.e2e.ansible.local_hosts import LocalHosts
from tests.support.ports import refused_endpoint

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]
DC1: Final = ("a", "b", "c")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[LocalHosts]:
    """Yields hosts with dc1 running and dc2 stopped. The key `k` is `saved` in dc1.snap and `current` in the
    cluster."""
    with closing(LocalHosts(tmp_path, {"dc1": list(DC1), "dc2": ["z"]})) as hosts:
        hosts.systemctl("start", *DC1)
        with hosts.client(*DC1) as client:
            client.kv.put("k", "saved")
            leader = client.cluster.status().leader_endpoint
            save_command: list[str | Path] = [
                tmp_path / "bin/rocinante",
                "snapshot",
                "save",
                "-c",
                leader,
                tmp_path / "dc1.snap",
            ]
            subprocess.run(save_command, check=True)
            client.kv.put("k", "current")
        yield hosts


def run_restore(hosts: LocalHosts, file: str = "dc1.snap", **variables: object) -> tuple[int, str]:
    return hosts.run_playbook(
        "playbooks/restore.yml", backup_confirm="dc1", backup_file=str(hosts.root / file), **variables
    )


def assert_serves(hosts: LocalHosts, value: bytes, *names: str) -> None:
    for name in names or DC1:
        with hosts.client(name) as client:
            entry = client.kv.get("k")
            assert entry is not None
            assert entry.value == value
    assert len({identity.lineage for name in DC1 if (identity := read_identity(hosts.data_dir(name)))}) == 1
    assert not [
        path
        for pattern in ("*.snap", ".restoring", "RESTORING")
        for path in hosts.root.glob(f"*/lib/**/{pattern}")
        if path.parent.name != "snapshots"
    ]


def test_restore_refuses_damaged_secrets_and_reports_missing_ones(hosts: LocalHosts) -> None:
    (archive := hosts.root / "dc1.snap.secrets.tar").write_text("damaged")
    status, output = run_restore(hosts)
    assert status != 0
    assert "secrets.tar cannot be read" in output
    assert_serves(hosts, b"current")
    archive.unlink()
    status, output = run_restore(hosts)
    assert status == 0, output
    assert "secrets.tar is missing" in output


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b'"dc1"', b'"dc2"', "is a backup of datacenter dc2, not of dc1. Set backup_file to a backup of dc1"),
        (b'"shop"', b'"test"', "add -e backup_from_cluster=test"),
        (b"ROCINANTE", b"\xff\xfeSOMEONE", "is not a complete backup"),
        (b'"digest": "', b'"digest":"0', "the content is corrupt (digest mismatch); use another copy"),
    ],
    ids=["datacenter", "cluster", "foreign", "corrupt"],
)
def test_restore_rejects_invalid_file_before_stopping_nodes(
    hosts: LocalHosts, old: bytes, new: bytes, message: str
) -> None:
    (hosts.root / "wrong.snap").write_bytes((hosts.root / "dc1.snap").read_bytes().replace(old, new, 1))
    status, failure = run_restore(hosts, "wrong.snap")
    assert status != 0
    assert message in failure
    assert "No node was stopped" in failure
    assert "stop" not in (hosts.root / "systemctl.log").read_text()
    assert_serves(hosts, b"current")


@pytest.mark.parametrize(
    ("setting", "message"),
    [({"storage": {"diskReserveBytes": 2**50}}, "the restore needs"), ({"name": "other"}, "describes other/dc1")],
    ids=["space", "configuration"],
)
def test_restore_rejects_unsuitable_host_before_stopping_nodes(
    hosts: LocalHosts, setting: dict[str, object], message: str
) -> None:
    file = hosts.root / "b" / "rocinante.yaml"
    document = yaml.safe_load(file.read_text())
    document["artifact"]["cluster"] |= setting
    file.write_text(yaml.safe_dump(document))
    status, failure = run_restore(hosts)
    assert status != 0
    assert "failed. b: " in failure
    assert message in failure
    assert "stop" not in (hosts.root / "systemctl.log").read_text()


def test_failed_restore_rolls_back_and_rerun_succeeds(hosts: LocalHosts) -> None:
    hosts.inject_fault("snapshot restore .*--name b .*--force")
    status, failure = run_restore(hosts)
    assert status != 0
    assert "b: injected fault. dc1 serves its previous data again." in failure
    assert "is down" not in failure
    assert_serves(hosts, b"current")
    status, output = run_restore(hosts)
    assert status == 0, output
    assert_serves(hosts, b"saved")


def test_restore_rolls_back_and_reports_node_that_fails_to_start(hosts: LocalHosts) -> None:
    """A restored cluster needs all its nodes for the first start, but the previous one needs only a majority."""
    hosts.inject_fault("systemctl .*start rocinante@b", once=False)
    status, failure = run_restore(hosts, gate_patience_s=15)
    assert status != 0
    assert "dc1 serves its previous data again. b is down. Run on b: systemctl start rocinante@b" in failure
    assert_serves(hosts, b"current", "a", "c")


def test_restore_reports_datacenter_outage(hosts: LocalHosts) -> None:
    hosts.inject_fault("systemctl .*start rocinante@[bc]", once=False)
    status, failure = run_restore(hosts, gate_patience_s=1)
    assert status != 0
    assert "dc1 is down. Remove the cause, then run: ansible-playbook -i " in failure
    assert f"playbooks/restore.yml -e backup_confirm=dc1 -e backup_file={hosts.root}/dc1.snap" in failure
    (hosts.root / "faults" / "0.always").unlink()
    hosts.systemctl("start", "b", "c")
    assert_serves(hosts, b"current")


SALVAGE_PLAYBOOK: Final = """\
- hosts: a,b,c
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_role: {name: facts}
    - ansible.builtin.import_role: {name: backup, tasks_from: check_space}
    - ansible.builtin.import_role: {name: backup, tasks_from: salvage}
    - ansible.builtin.import_role: {name: backup, tasks_from: restore}
    - ansible.builtin.import_role: {name: backup, tasks_from: wait}
"""


def test_failed_quorum_loss_recovery_starts_no_empty_node(hosts: LocalHosts) -> None:
    assert_serves(hosts, b"current")
    hosts.systemctl("stop", "b", "c")
    for name in "bc":
        hosts.data_dir(name).rename(hosts.root / name / "lost")
    playbook = hosts.root / "salvage.yml"
    playbook.write_text(SALVAGE_PLAYBOOK)
    hosts.inject_fault("snapshot restore .*--name b .*--force")
    status, failure = hosts.run_playbook(str(playbook))
    assert status != 0
    assert "dc1 is down" in failure
    assert "playbooks/lost_majority.yml -e backup_confirm=dc1" in failure
    assert [name for name in DC1 if read_identity(hosts.data_dir(name))] == ["a"]
    status, output = hosts.run_playbook(str(playbook))
    assert status == 0, output
    assert_serves(hosts, b"current")


def test_backup_saves_available_datacenters_and_reports_others(hosts: LocalHosts) -> None:
    """The first host of dc1 is unreachable, the node on its second host is stopped, and dc2 has no leader."""
    hosts.systemctl("stop", "b")
    assert_serves(hosts, b"current", "a", "c")
    with refused_endpoint() as endpoint:
        address, port = endpoint.split(":")
        hosts.hosts["a"] |= {"ansible_connection": "ssh", "ansible_host": address, "ansible_port": port}
        status, failure = hosts.run_playbook("playbooks/backup.yml")
        assert status != 0
        assert "No backup of dc2. z: " in failure
        (file,) = (hosts.root / "backups").glob("*.snap")
        assert (read_header(file).datacenter, file.stat().st_mode & 0o777) == ("dc1", 0o600)
        hosts.systemctl("start", "z")
        with hosts.client("z") as client:
            client.kv.put("k", "z")
        status, output = hosts.run_playbook("playbooks/backup.yml")
    assert status == 0, output
    assert "fatal:" not in output
    assert "Left out: a (down)" in output
    files = (hosts.root / "backups").glob("*.snap")
    assert sorted(read_header(file).datacenter for file in files) == ["dc1", "dc1", "dc2"]


def test_backup_falls_back_to_next_host(hosts: LocalHosts) -> None:
    del hosts.hosts["z"]
    hosts.inject_fault("snapshot save .*/a/lib/")
    status, failure = hosts.run_playbook("playbooks/backup.yml")
    assert status != 0
    assert "a could not save dc1: injected fault" in failure
    (file,) = (hosts.root / "backups").glob("*.snap")
    assert read_header(file).datacenter == "dc1"
    assert not [path for name in DC1 for path in hosts.data_dir(name).parent.iterdir() if path.name != name]


def test_backup_rejects_stale_snapshot(hosts: LocalHosts) -> None:
    del hosts.hosts["z"]
    stale = f"""
for file; do :; done
[ "$2" != save ] || {{ cp {hosts.root}/dc1.snap "$file"; echo '{{"index": 1}}'; exit; }}
exec {sys.executable} -m rocinante.cli.main "$@"
"""
    hosts.write_script("rocinante", stale)
    status, _ = hosts.run_playbook("playbooks/backup.yml")
    assert status != 0
    assert "the snapshot lacks entries" in (hosts.root / "play.log").read_text()
    assert not list(hosts.root.glob("backups/*"))
