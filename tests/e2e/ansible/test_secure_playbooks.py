"""Runs playbooks with generated secrets on local hosts that each have their own /etc/rocinante."""

import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.server.auth.policy import hash_token
from tests.e2e.ansible.overlay_host import build_package
from tests.e2e.ansible.secure_hosts import NODES, OLD_TOKEN, SecureHosts

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(1800)]
OWN_PLAYBOOK: Final = """\
- hosts: proxy
  gather_facts: false
  vars:
    rocinante_affinity_services: {api: {header: X-Tenant, backends: []}}
  roles: [affinity]
"""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[SecureHosts]:
    with closing(SecureHosts(tmp_path)) as hosts:
        yield hosts


def test_role_requests_the_permissions_for_the_variables_of_its_play(hosts: SecureHosts) -> None:
    """The file of services is invalid, so that the role stops before it needs an agent."""
    hosts.secure()
    (playbook := hosts.root / "own.yml").write_text(OWN_PLAYBOOK)
    hosts.run_playbook(str(playbook), preflight_platform_checked=True)
    token = (hosts.root / "proxy/etc/agents.env").read_text().partition("=")[2].strip()
    for name in NODES:
        (caller,) = yaml.safe_load(hosts.read_access(name))["callers"]
        assert caller["token"] == [hash_token(token), hash_token(OLD_TOKEN)]
        assert caller["may"] == ["sessions: write api", "sessions: write web"]
    assert hosts.list_reloaded() == list(NODES)


def test_role_refuses_a_host_that_would_get_no_token(hosts: SecureHosts) -> None:
    hosts.secure()
    hosts.groups = {"web": {"hosts": {"proxy": hosts.proxy}}}
    (playbook := hosts.root / "own.yml").write_text(OWN_PLAYBOOK)
    assert "It is in no group of agents" in hosts.run_playbook(str(playbook))[1]


def test_prometheus_playbook_makes_the_nodes_accept_its_new_token(hosts: SecureHosts) -> None:
    hosts.secure()
    hosts.add_prometheus()
    status, output = hosts.run_playbook("playbooks/prometheus.yml", "--diff")
    assert status == 0, output
    digest = hash_token((hosts.root / "scrape/token").read_text())
    assert "+- name: ansible-prometheus" in output
    assert digest not in output
    assert [name for name in NODES if digest in hosts.read_access(name)] == list(NODES)
    assert hosts.list_reloaded() == list(NODES)
    assert "Changed on a, b, c:\n  - Update the secrets" in output
    assert (hosts.root / "scrape/authority.crt").read_text() == (hosts.root / "ca/authority.crt").read_text()


def test_node_whose_secrets_cannot_be_read_stops_the_run(hosts: SecureHosts) -> None:
    hosts.secure()
    hosts.add_prometheus()
    (hosts.root / "c/etc/secret").mkdir()
    status, output = hosts.run_playbook("playbooks/prometheus.yml")
    assert status == 2
    assert "Cannot read the secrets of c: " in output
    assert "Is a directory" in output
    assert hosts.list_reloaded() == []


def test_rotation_after_an_interrupted_one_revokes_the_tokens_of_both(hosts: SecureHosts) -> None:
    """The processes of the nodes stay open, so the playbook fails at its last check."""
    hosts.secure()
    hosts.groups = {}
    hosts.systemctl("start", *NODES)
    hosts.inject_fault("try-reload-or-restart rocinante@b")
    variables = {"rocinante_tls": "both", "rotate_is_unsecured": False}
    assert "Cannot update the secrets of b" in hosts.run_playbook("playbooks/rotate_secrets.yml", **variables)[1]
    earlier = (hosts.root / "a/etc/tokens").read_text().split()
    assert len(earlier) == 2
    assert "did not reject a request" in hosts.run_playbook("playbooks/rotate_secrets.yml", **variables)[1]
    (token,) = {token for name in NODES for token in (hosts.root / name / "etc/tokens").read_text().split()}
    assert token not in earlier


def test_dry_run_of_securing_an_open_cluster_succeeds_and_changes_nothing(hosts: SecureHosts) -> None:
    hosts.groups = {}
    hosts.add_prometheus()
    hosts.systemctl("start", *NODES)
    files = {path: path.read_bytes() for path in hosts.root.glob("?/etc/*")}
    status, output = hosts.run_playbook(
        "playbooks/rotate_secrets.yml",
        "--check",
        "--diff",
        rocinante_package=str(build_package(hosts.root, "1.0")),
        preflight_platform_problems=[],
        preflight_problems=[],
    )
    assert status == 0, output
    assert {path: path.read_bytes() for path in hosts.root.glob("?/etc/*")} == files
    assert not (hosts.root / "scrape").exists()


def test_lost_majority_needs_no_file_of_the_control_machine(hosts: SecureHosts) -> None:
    """The proxy's agent never runs, so the playbook fails at its last check."""
    hosts.secure()
    hosts.systemctl("start", *NODES)
    with hosts.client(*NODES) as client:
        client.kv.put("k", "saved")
    hosts.systemctl("stop", "b", "c")
    for name in "bc":
        hosts.data_dir(name).rename(hosts.root / name / "lost")
        shutil.rmtree(hosts.root / name / "etc/tls")
    (hosts.root / "proxy/units/multi-user.target.wants/rocinante-affinity.service").touch()
    package = str(build_package(hosts.root, "1.0"))
    _, output = hosts.run_playbook(
        "playbooks/lost_majority.yml",
        backup_confirm="dc1",
        rocinante_package=package,
        rocinante_tls="both",
        agent_timeout_s=0,
    )
    assert "rocinante-affinity: it is not running" in output
    with hosts.client(*NODES) as client:
        assert [entry.value for entry in filter(None, [client.kv.get("k")])] == [b"saved"]
    assert len({(hosts.root / name / "etc/secret").read_text() for name in NODES}) == 1
    token = json.loads((hosts.root / "a/etc/ansible.json").read_text())["callers"]["affinity"]
    assert f"ROCINANTE_TOKEN={token}" in (hosts.root / "proxy/etc/agents.env").read_text()
