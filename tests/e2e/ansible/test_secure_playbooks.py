"""Runs playbooks with `rocinante_secure` on local hosts that each have their own /etc/rocinante."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.server.auth.policy import hash_token
from tests.e2e.ansible.local_hosts import FAKE_SYSTEMCTL, PRIVATE_ETC_SCRIPT, LocalHosts
from tests.e2e.ansible.overlay_host import build_package
from tests.support.ca import CertificateAuthority

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(1800)]
NODES: Final = ("a", "b", "c")
INTERPRETER_SCRIPT: Final = """\
#!/bin/sh
exec unshare --mount sh -ec '
    mount --bind "$0/etc" /etc/rocinante; mount --bind "$0/units" /etc/systemd/system; exec {python} "$@"
' {host} "$@"
"""
SYSTEMCTL_PROLOGUE: Final = """\
case "$*" in
try-reload-or-restart*) echo "$*" >>{root}/systemctl.log; exit ;;
*rocinante-affinity*) echo MainPID=0; echo ExecMainStartTimestampMonotonic=0; exit ;;
esac
"""
PREPARE_PLAYBOOK: Final = """\
- hosts: all
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: facts, tasks_from: inventory}
    - ansible.builtin.import_role: {name: agent, tasks_from: inspect}
    - ansible.builtin.include_role: {name: agent, tasks_from: prepare}
      when: inventory_hostname == "proxy"
"""


class SecureHosts(LocalHosts):
    """Three nodes, a proxy with the service `web`, and the host `monitor`."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, {"dc1": list(NODES)})
        script = f"mount -t tmpfs none /run\n{PRIVATE_ETC_SCRIPT}"
        self.prefix = ["unshare", "--mount", "sh", "-ec", script, str(root / "overlay")]
        systemctl = FAKE_SYSTEMCTL.format(root=root, python=sys.executable)
        self.write_script("systemctl", SYSTEMCTL_PROLOGUE.format(root=root) + systemctl)
        self.write_script("dpkg-query", "printf installed/1.0\n")
        self.secrets = root / ".certificates"
        self.proxy = self._isolate("proxy") | {"rocinante_affinity_services": {"web": {"backends": []}}}
        self.monitor = self._isolate("monitor") | {"scrape_directory": str(root / "scrape"), "scrape_owner": "root"}
        self.groups = {"rocinante_sticky_sessions": {"hosts": {"proxy": self.proxy}}}
        for name in NODES:
            self.hosts[name] |= self._isolate(name) | {"rocinante_secure": True}
            (root / name / f"units/multi-user.target.wants/rocinante@{name}.service").touch()
            shutil.copy(root / name / "rocinante.yaml", root / name / "etc")
            (root / name / "etc/tokens").touch(0o600)
            (root / name / "etc/tokens").write_text("anonymous\n")

    def _isolate(self, name: str) -> dict[str, object]:
        host = self.root / name
        for directory in ("etc", "units/multi-user.target.wants"):
            (host / directory).mkdir(parents=True)
        (interpreter := host / "python").write_text(INTERPRETER_SCRIPT.format(python=sys.executable, host=host))
        interpreter.chmod(0o755)
        return {
            "ansible_connection": "local",
            "ansible_become": False,
            "ansible_pipelining": True,
            "ansible_python_interpreter": str(interpreter),
        }

    def secure(self) -> None:
        """Writes the files of a secured cluster. The processes of the nodes do not read them."""
        self.secrets.mkdir()
        for token in ("node", "operator", "affinity"):
            (self.secrets / f"{token}.token").write_text(f"{token}-0123456789abcdef\n")
        for name in NODES:
            self.write_callers(name, "web")

    def write_callers(self, node: str, *services: str, suffix: str = "0123456789abcdef") -> None:
        """Also writes the token file, as a rotation does."""
        permissions = {"affinity": [f"sessions: write {name}" for name in services], "operator": ["admin"]}
        callers = [
            {"name": f"ansible-{name}", "token": [hash_token(f"{name}-{suffix}")], "may": may}
            for name, may in permissions.items()
        ]
        (self.root / node / "etc/access.yaml").write_text(yaml.safe_dump({"callers": callers}, sort_keys=False))
        (self.root / node / "etc/tokens").write_text(f"node-{suffix}\n")

    def read_access(self, node: str) -> str:
        return (self.root / node / "etc/access.yaml").read_text()

    def list_reloaded(self) -> list[str]:
        log = self.root / "systemctl.log"
        lines = log.read_text().splitlines() if log.exists() else []
        return [line.partition("@")[2] for line in lines if line.startswith("try-reload-or-restart")]

    def add_prometheus(self) -> None:
        if self.secrets.exists():
            (self.root / "a/etc/tls").mkdir()
            shutil.copy(CertificateAuthority(self.root / "ca").path, self.root / "a/etc/tls/authority.crt")
        self.groups["rocinante_prometheus"] = {"hosts": {"monitor": self.monitor}}

    def prepare_proxy(self, limit: str) -> None:
        """Runs the tasks with which every playbook prepares the host of an agent."""
        (playbook := self.root / "prepare.yml").write_text(PREPARE_PLAYBOOK)
        status, output = self.run_playbook(str(playbook), f"--limit={limit}", preflight_platform_checked=True)
        assert status == 0, output


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[SecureHosts]:
    with closing(SecureHosts(tmp_path)) as hosts:
        yield hosts


@pytest.mark.parametrize("limit", ["proxy", "proxy,a"])
def test_new_service_is_granted_on_every_node_if_the_first_has_it(hosts: SecureHosts, limit: str) -> None:
    hosts.secure()
    hosts.proxy["rocinante_affinity_services"] = {"web": {"backends": []}, "shop": {"backends": []}}
    hosts.write_callers("a", "shop", "web")
    hosts.prepare_proxy(limit)
    assert [name for name in NODES if "sessions: write shop" in hosts.read_access(name)] == list(NODES)
    assert hosts.list_reloaded() == ["b", "c"]


def test_grant_skips_a_new_host_and_a_node_that_missed_a_rotation(hosts: SecureHosts) -> None:
    hosts.secure()
    hosts.proxy["rocinante_affinity_services"] = {"shop": {"backends": []}}
    hosts.write_callers("b", "web", suffix="before-the-rotation")
    hosts.write_callers("a", "web")
    shutil.rmtree(hosts.root / "c/units/multi-user.target.wants")
    (hosts.root / "c/etc/access.yaml").unlink()
    hosts.prepare_proxy("proxy")
    assert "sessions: write shop" in hosts.read_access("a")
    assert hosts.list_reloaded() == ["a"]


def test_prometheus_playbook_makes_the_nodes_accept_its_new_token(hosts: SecureHosts) -> None:
    hosts.secure()
    hosts.add_prometheus()
    status, output = hosts.run_playbook("playbooks/prometheus.yml")
    assert status == 0, output
    digest = hash_token((hosts.root / "scrape/token").read_text())
    assert [name for name in NODES if digest in hosts.read_access(name)] == list(NODES)
    assert hosts.list_reloaded() == list(NODES)


def test_prometheus_playbook_refuses_an_outdated_copy_of_the_tokens(hosts: SecureHosts) -> None:
    hosts.secure()
    hosts.add_prometheus()
    for name in "bc":
        hosts.write_callers(name, "web", suffix="after-the-rotation")
    status, output = hosts.run_playbook("playbooks/prometheus.yml")
    assert status != 0
    assert "does not accept the tokens of this machine (affinity, operator)" in output
    assert not (hosts.root / "scrape").exists()
    assert hosts.list_reloaded() == []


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
    assert not hosts.secrets.exists()
    assert not (hosts.root / "scrape").exists()


def interrupt_rotation(hosts: SecureHosts) -> None:
    """Starts a secured cluster with one key, and begins a rotation that reaches no node."""
    hosts.secure()
    hosts.systemctl("start", *NODES)
    with hosts.client(*NODES) as client:
        client.kv.put("k", "saved")
    for path in list(hosts.secrets.glob("*.token")):
        path.with_suffix(".token.next").write_text(f"{path.stem}-after-the-rotation\n")


def read_value(hosts: SecureHosts) -> bytes | None:
    with hosts.client(*NODES) as client:
        entry = client.kv.get("k")
    return entry.value if entry else None


def test_restore_works_during_an_unfinished_rotation(hosts: SecureHosts) -> None:
    interrupt_rotation(hosts)
    status, output = hosts.run_playbook("playbooks/backup.yml")
    assert status == 0, output
    (file,) = (hosts.root / "backups").iterdir()
    with hosts.client(*NODES) as client:
        client.kv.put("k", "current")
    status, output = hosts.run_playbook("playbooks/restore.yml", backup_confirm="dc1", backup_file=str(file))
    assert status == 0, output
    assert read_value(hosts) == b"saved"


def test_lost_majority_works_during_an_unfinished_rotation(hosts: SecureHosts) -> None:
    """The proxy's agent never runs, so the playbook fails at its last check."""
    interrupt_rotation(hosts)
    hosts.systemctl("stop", "b", "c")
    for name in "bc":
        hosts.data_dir(name).rename(hosts.root / name / "lost")
    (hosts.root / "proxy/units/multi-user.target.wants/rocinante-affinity.service").touch()
    package = str(build_package(hosts.root, "1.0"))
    _, output = hosts.run_playbook(
        "playbooks/lost_majority.yml", backup_confirm="dc1", rocinante_package=package, agent_timeout_s=0
    )
    assert "rocinante-affinity: it is not running" in output
    assert read_value(hosts) == b"saved"
    assert "ROCINANTE_TOKEN=affinity-after-the-rotation" in (hosts.root / "proxy/etc/agents.env").read_text()
    digest = hash_token("affinity-after-the-rotation")
    assert [name for name in NODES if digest in hosts.read_access(name)] == list(NODES)
