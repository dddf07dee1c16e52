"""Tests the playbooks that change a cluster's members or data while an agent's host is down (`make collection-test`).

The nodes are real. The agent's host uses SSH, which always fails in these tests."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from rocinante.storage import read_identity
from tests.e2e.ansible.local_hosts import PRIVATE_ETC_SCRIPT, LocalHosts
from tests.e2e.ansible.overlay_host import build_package

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]
NODES: Final = ("a", "b", "c")
LIMIT: Final = "--limit=!proxy"


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[LocalHosts]:
    with closing(LocalHosts(tmp_path, {"dc1": list(NODES)})) as hosts:
        hosts.groups = {"rocinante_sticky_sessions": {"hosts": {"proxy": None}}}
        hosts.systemctl("start", *NODES)
        with hosts.client(*NODES) as client:
            client.kv.put("k", "saved")
        yield hosts


def read_value(hosts: LocalHosts, name: str) -> bytes | None:
    with hosts.client(name) as client:
        entry = client.kv.get("k")
    return entry.value if entry else None


def assert_proxy_left_out(status: int, output: str) -> str:
    """Checks that a run succeeded without an error or a warning and named the proxy. Returns its summary."""
    assert status == 0, output
    assert [word for word in ("fatal:", "[ERROR]", "UNREACHABLE", "WARNING") if word in output] == [], output
    summary = output.partition("\nSUMMARY")[2]
    assert "\nLeft out: proxy" in summary
    assert "When they are back, run site.yml." in summary
    return summary


def test_remove_node_removes_a_lost_node(hosts: LocalHosts) -> None:
    hosts.systemctl("stop", "c")
    hosts.hosts["c"]["ansible_connection"] = "ssh"
    status, output = hosts.run_playbook("playbooks/remove_node.yml", LIMIT, membership_host="c")
    summary = assert_proxy_left_out(status, output)
    assert output.count("c does not respond") == 1
    assert (
        "Changed on a:\n  - Remove the member\nLeft out: proxy, c (down)\nNext: Remove c from the inventory" in summary
    )
    with hosts.client("a", "b") as client:
        assert sorted(member.name for member in client.cluster.members().members) == ["a", "b"]
        client.kv.put("k", "after")


def test_restore_replaces_the_data(hosts: LocalHosts) -> None:
    status, output = hosts.run_playbook("playbooks/backup.yml")
    assert status == 0, output
    assert "Left out: no host\nNext: nothing to do" in output
    (file,) = (hosts.root / "backups").iterdir()
    with hosts.client(*NODES) as client:
        client.kv.put("k", "current")
    assert_proxy_left_out(
        *hosts.run_playbook("playbooks/restore.yml", LIMIT, backup_confirm="dc1", backup_file=str(file))
    )
    assert [read_value(hosts, name) for name in NODES] == [b"saved"] * 3


@pytest.mark.root
def test_lost_majority_recovers_the_data(hosts: LocalHosts) -> None:
    """The playbook writes to a private /etc, and finds the package installed."""
    assert read_value(hosts, "a") == b"saved"
    hosts.systemctl("stop", "b", "c")
    for name in "bc":
        hosts.data_dir(name).rename(hosts.root / name / "lost")
    hosts.write_script("dpkg-query", "printf installed/1.0\n")
    hosts.prefix = ["unshare", "--mount", "sh", "-ec", PRIVATE_ETC_SCRIPT, str(hosts.root / "etc")]
    package = str(build_package(hosts.root, "1.0"))
    # The nodes of this test are open, and the private /etc has no configuration that would show it.
    variables = {"backup_confirm": "dc1", "rocinante_package": package, "rocinante_tokens": ["anonymous"]}
    assert_proxy_left_out(*hosts.run_playbook("playbooks/lost_majority.yml", LIMIT, **variables))
    assert [read_value(hosts, name) for name in NODES] == [b"saved"] * 3
    identities = [read_identity(hosts.data_dir(name)) for name in NODES]
    assert all(identity and identity.lineage.startswith("restored-") for identity in identities)


def test_host_that_is_not_excluded_fails_the_run(hosts: LocalHosts) -> None:
    status, _ = hosts.run_playbook("playbooks/agents.yml")
    assert status != 0
    summary = (hosts.root / "play.log").read_text().partition("\nSUMMARY")[2]
    assert "Changed: nothing\nResult unknown on proxy: " in summary
    assert "Failed on proxy: the host is unreachable (exclude it with --limit" in summary
    assert "run agents.yml again" in summary
