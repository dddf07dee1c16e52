"""Tests CA rotation, a real node that uses the installed files, and the TLS tasks in plays (`make collection-test`)."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import socket
import ssl
import sys
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.config import load_config
from rocinante.net.tls import TlsFiles, TlsManager
from tests.e2e.ansible.commands import BIN, render_configs, run_ansible
from tests.e2e.ansible.pki import OperatorPki
from tests.e2e.ansible.tls_site import CA_CORRUPTIONS, TLS_FILE_NAMES, TlsPlanError, TlsSite, certificates
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]


@pytest.fixture
def site(tmp_path: Path) -> TlsSite:
    deployed = TlsSite(tmp_path)
    deployed.deploy()
    return deployed


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> OperatorPki:
    return OperatorPki(tmp_path_factory.mktemp("pki") / "company")


@pytest.mark.parametrize("target", ["collection", "operator"])
@pytest.mark.parametrize("steps", range(1, 8))
def test_rotation_resumes_after_interruption(site: TlsSite, pki: OperatorPki, target: str, steps: int) -> None:
    """Running site.yml during a rotation either fails without changes or keeps the nodes connected."""
    old = certificates.parse_certificates(site.files().authority.read_text(), "")
    if target == "operator":
        site.provided = pki.issue("node")
    list(itertools.islice(itertools.chain(site.rotation_steps(False), site.rotation_steps(True)), steps))
    site.settings["names"] = [] if site.provided else ["forces.a.new.certificate"]
    before = site.read_tls_files()
    try:
        site.deploy("b")
    except TlsPlanError:
        assert site.read_tls_files() == before
    site.assert_connected()
    if steps < 3:
        site.rotate(False)
    site.rotate(True)
    assert site.deploy() == set()
    trusted = certificates.parse_certificates(site.files("b").authority.read_text(), "")
    assert len(trusted) == 1
    assert trusted != old


def test_rotation_resumes_if_interrupted_after_ca_key_is_replaced(site: TlsSite) -> None:
    site.rotate(False)
    list(itertools.islice(site.rotation_steps(True), 4))
    (site.directory / "next.key").replace(site.directory / "authority.key")
    with pytest.raises(TlsPlanError, match="configure_clients_know=true"):
        site.deploy()
    site.rotate(True)
    assert site.deploy() == set()


def test_rotation_replaces_lost_ca(site: TlsSite) -> None:
    shutil.rmtree(site.directory)
    site.rotate(False)
    site.rotate(True)
    assert site.deploy() == set()


def test_rotation_rejects_directory_of_other_cluster(site: TlsSite) -> None:
    CA_CORRUPTIONS["other CA"](site.directory)
    with pytest.raises(TlsPlanError, match="would overwrite"):
        site.rotate(False)


def test_rotation_switches_between_operator_and_generated_cas(site: TlsSite, pki: OperatorPki, tmp_path: Path) -> None:
    for provided in (pki.issue("node"), OperatorPki(tmp_path / "second").issue("node"), {}):
        site.provided = provided
        with pytest.raises(TlsPlanError, match=r"rotate_authority\.yml"):
            site.deploy()
        with pytest.raises(TlsPlanError, match="without configure_clients_know first"):
            site.rotate(True)
        site.rotate(False)
        site.rotate(True)
        assert site.deploy() == set()


def test_node_serves_renewed_operator_certificate_without_restart(tmp_path: Path, pki: OperatorPki) -> None:
    """The client trusts only the root CA, so the node must send the intermediate."""
    site = TlsSite(tmp_path)
    site.provided = pki.issue("node")
    site.deploy()
    assert not site.directory.exists()
    context = ssl.create_default_context(cafile=pki.root)
    tls = {kind: str(getattr(site.files(), kind)) for kind in ("authority", "certificate", "key")}
    with Cluster(tmp_path / "cluster", nodes=1, tls=tls) as cluster:
        node = cluster.nodes[1]
        node.tls = context
        cluster.start()

        def is_accepted(name: str) -> bool:
            with socket.create_connection((node.address, node.rest), 30) as connection:
                try:
                    context.wrap_socket(connection, server_hostname=name).close()
                except ssl.SSLCertVerificationError:
                    return False
            return True

        assert not is_accepted("lb.example.net")
        site.settings["names"] = ["lb.example.net"]
        with pytest.raises(TlsPlanError, match=r"no subject alternative name for lb\.example\.net"):
            site.deploy()
        site.provided = pki.issue("node", "IP:127.0.0.1,DNS:*.Example.net")
        assert site.deploy() == {"node.crt", "node.key"}
        assert node.process is not None
        node.process.send_signal(signal.SIGHUP)
        cluster.wait_until(lambda: is_accepted("lb.example.net"), "the node presents the new certificate")


TLS_PLAYBOOK: Final = """\
- hosts: rocinante
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_role: {name: facts}
    - ansible.builtin.import_role: {name: configure, tasks_from: tls_check}
    - ansible.builtin.import_role: {name: configure, tasks_from: tls}
      vars: {configure_is_new: false}
"""
PYTHON_WRAPPER: Final = """\
#!/bin/sh
export PATH={host}/../bin:$PATH
exec flock {host} unshare --mount sh -c \\
  'mount -t overlay overlay -o lowerdir=/etc,upperdir={host}/etc,workdir={host}/work /etc && exec "$@"' sh {python} "$@"
"""


class OverlayHosts:
    """Three hosts, each with a private overlay on /etc. Fake scripts simulate systemd and a healthy cluster."""

    names: Final = ("a", "b", "c")

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.inventory = directory / "inventory"
        self.variables: dict[str, object] = {"rocinante_tls": True}
        node = {"answered": True, "leader": 1, "term": 2, "applied": 9, "commit": 9, "rules": 3, "alarms": []}
        nodes = [node | {"name": name, "role": "leader" if name == "a" else "follower"} for name in self.names]
        scripts = {
            "bin/rocinante": f"#!/bin/sh\necho '{json.dumps({'nodes': nodes})}'\n",
            "bin/systemctl": "#!/bin/sh\necho LoadState=loaded; echo ActiveState=active\n",
        }
        for path in (self.inventory, directory / "bin"):
            path.mkdir()
        for name in self.names:
            for part in ("etc/rocinante", "work"):
                (directory / name / part).mkdir(parents=True)
            (directory / name / "etc/group").write_text("root:x:0:\nrocinante:x:64123:\n")
            self.tls_dir(name).mkdir()  # hides any such files on the local host
            os.setxattr(self.tls_dir(name).parent, "trusted.overlay.opaque", b"y")
            scripts[f"{name}/python"] = PYTHON_WRAPPER.format(host=directory / name, python=sys.executable)
        for name, text in scripts.items():
            (directory / name).write_text(text)
            (directory / name).chmod(0o755)
        (directory / "play.yml").write_text(TLS_PLAYBOOK)

    def tls_dir(self, name: str) -> Path:
        return self.directory / name / "etc/rocinante/tls"

    def read_tls_files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for name in self.names for path in self.tls_dir(name).iterdir()}

    def run_playbook(self, *arguments: str, playbook: str = "", succeeds: bool = True) -> str:
        hosts = {
            name: {
                "rocinante_address": f"127.0.0.{number}",
                "ansible_python_interpreter": f"{self.directory / name}/python",
            }
            for number, name in enumerate(self.names, 1)
        }
        group_vars = {"rocinante_cluster": "shop", "rocinante_datacenter": "dc1", "ansible_connection": "local"}
        group = {
            "hosts": hosts,
            "vars": group_vars | {"ansible_become": False, "ansible_pipelining": True} | self.variables,
        }
        (self.inventory / "hosts.yml").write_text(yaml.safe_dump({"rocinante": group}))
        command = (str(BIN / "ansible-playbook"), "-i", str(self.inventory), "--diff", "-vvv", *arguments)
        result = run_ansible(self.directory, *command, playbook or str(self.directory / "play.yml"))
        output = result.stdout + result.stderr
        assert (result.returncode == 0) == succeeds, output[-5000:]
        assert "PRIVATE KEY" not in output
        assert "Unable to parse" not in output or (self.inventory / "certificates").exists()
        return " ".join(output.split())


@pytest.mark.root
def test_playbooks_protect_ca_and_migrate_to_operator_ca(tmp_path: Path, pki: OperatorPki) -> None:
    hosts = OverlayHosts(tmp_path)
    assert "A real run installs" in hosts.run_playbook("--check", "--limit=a")
    assert not (hosts.inventory / ".certificates").exists()
    hosts.run_playbook("--limit=a,b")
    before = hosts.read_tls_files()

    (hosts.inventory / ".certificates").rename(tmp_path / "away")
    assert "exists on a, b, but the local certificate authority is missing" in hosts.run_playbook(
        "--limit=c", succeeds=False
    )
    assert hosts.read_tls_files() == before

    (tmp_path / "away").rename(hosts.inventory / "certificates")  # the default directory of release 0.4.0
    hosts.run_playbook()
    assert before.items() < hosts.read_tls_files().items()
    (hosts.inventory / "certificates").rename(hosts.inventory / ".certificates")

    (tmp_path / "password").write_text("secret")
    vault_option = f"--vault-password-file={tmp_path / 'password'}"
    keys = [str(pki.issue(name, f"IP:127.0.0.{number}")["key"]) for number, name in enumerate(hosts.names, 1)]
    assert run_ansible(tmp_path, str(BIN / "ansible-vault"), "encrypt", vault_option, *keys).returncode == 0
    hosts.variables |= {
        "rocinante_tls_authority": os.path.relpath(pki.root, hosts.inventory),
        "rocinante_tls_chain": str(pki.intermediate),
        "rocinante_tls_certificate": f"{pki.directory}/{{{{ inventory_hostname }}}}.crt",
        "rocinante_tls_key": f"{pki.directory}/{{{{ inventory_hostname }}}}.key",
    }
    hosts.run_playbook(vault_option, playbook="playbooks/rotate_authority.yml")
    hosts.run_playbook(vault_option, "-e", "configure_clients_know=true", playbook="playbooks/rotate_authority.yml")
    for number, name in enumerate(hosts.names, 1):
        tls = TlsManager(
            TlsFiles(*(hosts.tls_dir(name) / file for file in TLS_FILE_NAMES)), address=f"127.0.0.{number}"
        )
        assert (tls.alarms, tls.parts.authority) == ((), pki.root.read_bytes())
    assert "changed=0 " in hosts.run_playbook(vault_option, "--limit=a")


def test_tls_names_become_rest_allowed_hosts(tmp_path: Path) -> None:
    names = ["LB.example.net.", "192.0.2.7", "2001:db8::7", "*.example.org"]
    variables = {"rocinante_tls": True, "rocinante_tls_names": names, "configure_tls_plain": False}
    result = render_configs(tmp_path, "--limit", "dc1a", "-e", json.dumps(variables))
    assert result.returncode == 0, result.stdout + result.stderr
    assert list(load_config(tmp_path / "dc1a.yaml")[0].rest.allowed_hosts) == ["lb.example.net"]
