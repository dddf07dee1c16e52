"""Tests that the playbooks refuse a deployment whose upgrade to 0.11 is unfinished, before they change anything."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.ansible.commands import COLLECTION
from tests.e2e.ansible.modules import import_plugin
from tests.e2e.ansible.secure_hosts import NODES, SecureHosts

UNITS: Final = "etc/systemd/system/multi-user.target.wants"
DROP_IN: Final = "rocinante-affinity.service.d/tcp-port.conf"
CONFIG: Final = {"etc/rocinante/rocinante.yaml": "# Written by Ansible from the inventory"}
NODE: Final = CONFIG | {f"{UNITS}/rocinante@a.service": ""}
AGENT: Final = {f"{UNITS}/rocinante-affinity.service": ""}
REFUSAL: Final = "Finish the upgrade with 0.11 and its collection first."
UNCHECKED: Final = {
    "backup",
    "failover",
    "uninstall",
    "inventory",
    "replace_tokens",
    "switch_authority",
    "update_agents",
    "update_prometheus",
}
"""The playbooks that work with any release, and the parts of others."""
AGENT_GROUPS: Final = ("gateways", "directors", "load_balancers", "rate_limits", "sticky_sessions")


def format_proxy_record(package: str) -> dict[str, str]:
    return {"etc/rocinante/proxy.json": json.dumps({"package": package}, indent=2)}


def write_files(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("version", "files", "expected"),
    [
        ("", {}, ""),
        ("0.9.0", {}, "has release 0.9.0"),
        ("0.10.0", {}, "has release 0.10.0"),
        ("0.11.0~dev0.1", {}, ""),
        ("0.100.0", {}, ""),
        ("0.11.0", NODE, "has a node whose secrets may be only on the control machine"),
        ("0.11.0", NODE | {"etc/rocinante/ansible.json": "{}"}, ""),
        ("0.11.0", NODE | {"etc/rocinante/rocinante.yaml": "# Written manually"}, ""),
        ("0.11.0", CONFIG, ""),
        ("0.12.0", NODE, ""),
        ("0.11.0", AGENT | format_proxy_record("0.10.0"), "has proxy files that an earlier release generated"),
        ("0.11.0", AGENT | format_proxy_record("0.11.0"), ""),
        ("0.11.0", format_proxy_record("0.10.0"), ""),
        ("0.11.0", {f"etc/systemd/system/{DROP_IN}": ""}, "keeps the affinity agent's old port"),
    ],
)
def test_missing_step_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, files: dict[str, str], expected: str
) -> None:
    module = import_plugin("module_utils.unfinished_upgrade")
    monkeypatch.setattr(module, "ROOT", tmp_path)
    monkeypatch.setattr(module, "_query_version", lambda: version)
    write_files(tmp_path, files)
    assert module.find_missing_step().partition(":")[0] == expected


def test_unreadable_file_is_not_taken_for_a_missing_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    module = import_plugin("module_utils.unfinished_upgrade")
    monkeypatch.setattr(module, "ROOT", tmp_path)
    (tmp_path / "etc/rocinante/proxy.json").mkdir(parents=True)
    with pytest.raises(IsADirectoryError):
        module.find_missing_step()


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[SecureHosts]:
    with closing(SecureHosts(tmp_path)) as hosts:
        hosts.secure()
        hosts.write_script("dpkg-query", "printf 0.11.0\n")
        yield hosts


def read_hosts(hosts: SecureHosts) -> dict[Path, bytes]:
    paths = (path for name in (*NODES, "proxy", "monitor") for path in (hosts.root / name).rglob("*"))
    return {path: path.read_bytes() for path in paths if path.is_file()}


def assert_refused(hosts: SecureHosts, playbook: str, cause: str, refusal: str = REFUSAL) -> None:
    files = read_hosts(hosts)
    status, failure = hosts.run_playbook(f"playbooks/{playbook}.yml")
    assert status == 2
    assert refusal in failure
    assert cause in failure
    assert "Changed: nothing" in (hosts.root / "play.log").read_text()
    assert read_hosts(hosts) == files
    assert hosts.list_reloaded() == []


@pytest.mark.extended
@pytest.mark.root
@pytest.mark.parametrize("playbook", sorted({path.stem for path in COLLECTION.glob("playbooks/*.yml")} - UNCHECKED))
def test_playbook_refuses_hosts_on_0_10(hosts: SecureHosts, playbook: str) -> None:
    hosts.write_script("dpkg-query", "printf 0.10.0\n")
    hosts.add_prometheus()
    if playbook in AGENT_GROUPS:
        hosts.groups = {f"rocinante_{playbook}": {"hosts": {"proxy": hosts.proxy}}}
    assert_refused(hosts, playbook, "has release 0.10.0: run upgrade.yml")


@pytest.mark.extended
@pytest.mark.root
@pytest.mark.parametrize("playbook", ["site", "upgrade", "rotate_secrets", "sticky_sessions"])
def test_playbook_refuses_secrets_that_are_only_on_the_control_machine(hosts: SecureHosts, playbook: str) -> None:
    config = hosts.root / "b/etc/rocinante.yaml"
    config.write_text(f"# Written by Ansible from the inventory\n{config.read_text()}")
    assert_refused(hosts, playbook, "b has a node whose secrets may be only on the control machine")


@pytest.mark.extended
@pytest.mark.root
@pytest.mark.parametrize("playbook", ["site", "upgrade", "restart", "remove_node", "sticky_sessions"])
def test_playbook_refuses_a_proxy_on_the_old_port_before_it_changes_a_node(hosts: SecureHosts, playbook: str) -> None:
    write_files(hosts.root / "proxy/units", {DROP_IN: "[Service]\n"})
    assert_refused(hosts, playbook, "proxy keeps the affinity agent's old port")


@pytest.mark.extended
@pytest.mark.root
def test_upgrade_refuses_a_proxy_with_the_files_of_0_10(hosts: SecureHosts) -> None:
    (hosts.root / "proxy/units/multi-user.target.wants/rocinante-affinity.service").touch()
    (hosts.root / "proxy/etc/proxy.json").write_text(json.dumps({"package": "0.10.0"}))
    assert_refused(hosts, "upgrade", "proxy has proxy files that an earlier release generated")


@pytest.mark.extended
@pytest.mark.root
def test_playbook_refuses_a_host_on_which_the_check_crashes(hosts: SecureHosts) -> None:
    (hosts.root / "proxy/python").write_text("#!/bin/sh\necho Segmentation fault >&2\nexit 139\n")
    assert_refused(hosts, "upgrade", "Segmentation fault", "Cannot check whether proxy has finished")


@pytest.mark.extended
@pytest.mark.root
def test_playbook_refuses_a_host_whose_release_is_unknown(hosts: SecureHosts) -> None:
    hosts.write_script("dpkg-query", "echo corrupt database >&2\nexit 2\n")
    assert_refused(hosts, "upgrade", "corrupt database", "Cannot check whether")
