"""Tests services and secrets from an inventory with real plays (`make collection-test`). No host is contacted."""

import json
import shutil
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.agents.services.config import load_services
from rocinante.flows.key import zone_for_group
from rocinante.server.auth.access_file import read_caller_entries
from rocinante.server.auth.policy import AccessPolicy
from tests.e2e.ansible.commands import COLLECTION, INTERPRETER_OPTION, load_yaml, run_ansible

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]
SECRET_SUFFIX: Final = "0123456789abcdef"
RENDER_PLAYBOOK: Final = """\
- hosts: node1
  tasks:
    - import_role: {name: configure, tasks_from: check}  # only for the role's defaults
      when: false
    - copy: {content: "{{ {'callers': configure_access} | to_nice_yaml }}", dest: OUT/access.yaml, mode: "0600"}
- hosts: proxy1
  tasks:
    - copy: {content: "{{ lookup('rocinante.cluster.services', 'affinity_services') }}", dest: OUT/web.yaml}
- hosts: gateway1
  tasks:
    - copy: {content: "{{ lookup('rocinante.cluster.services', 'gateway_services') }}", dest: OUT/mqtt.yaml}
"""
OWN_CALLERS: Final = """\
rocinante_tls: true
rocinante_tokens: ["{{ vault_node_token }}"]
rocinante_access:
  - name: proxies
    secret: "{{ vault_proxy_token }}"
    may: ["sessions: write web"]
  - name: gateways
    secret: "{{ vault_gateway_token }}"
    may: ["flows: write zone 54883", "sessions: write mqtt"]
"""


class Site:
    """A copy of `inventories/application` with its own tokens in place of generated ones, with a vault and with
    addresses that the playbooks accept."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.inventory = shutil.copytree(COLLECTION / "inventories/application", directory / "inventory")
        self.edit("group_vars/rocinante.yml", "rocinante_access:\n", OWN_CALLERS)
        for group, name in ("gateways", "gateway"), ("sticky_sessions", "proxy"):
            token = f'rocinante_agent_token: "{{{{ vault_{name}_token }}}}"'
            self.edit(f"group_vars/rocinante_{group}.yml", "---\n", f"---\n{token}\n")
        self.edit("hosts.yml", "192.0.2.", "10.1.0.")
        (directory / "password").write_text("password")
        self.vault_option = f"--vault-password-file={directory}/password"
        vault = self.inventory / "group_vars/all/vault.yml"
        names = ("node", "proxy", "gateway")
        vault.write_text(yaml.safe_dump({f"vault_{name}_token": f"{name}-{SECRET_SUFFIX}" for name in names}))
        self.run("ansible-vault", "encrypt", str(vault))
        inline = self.run("ansible-vault", "encrypt_string", f"deploy-{SECRET_SUFFIX}\n")[1]
        indented = "\n    ".join(line for line in inline.splitlines()[1:] if line.startswith(" " * 10))
        self.edit("group_vars/rocinante.yml", '"{{ vault_deploy_token }}"', f"!vault |\n    {indented}")

    def edit(self, name: str, old: str, new: str) -> None:
        text = (self.inventory / name).read_text()
        assert old in text
        (self.inventory / name).write_text(text.replace(old, new))

    def run(self, *command: str) -> tuple[int, str]:
        result = run_ansible(self.directory, *command, self.vault_option)
        assert SECRET_SUFFIX not in result.stdout + result.stderr
        return result.returncode, result.stdout + result.stderr

    def play(self, *arguments: str) -> tuple[int, str]:
        status, output = self.run("ansible-playbook", "-i", str(self.inventory), "-v", "--diff", *arguments)
        return status, " ".join(output.replace("\\", "").split())


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def test_example_renders_services_and_callers_without_the_backend_hosts(site: Site, tmp_path: Path) -> None:
    (tmp_path / "play.yml").write_text(RENDER_PLAYBOOK.replace("OUT", str(tmp_path)))
    status, output = site.play(
        "-vv", "-c", "local", "-e", INTERPRETER_OPTION, "--limit=!app,!brokers", f"{tmp_path}/play.yml"
    )
    assert status == 0, output
    backends = {
        name: [(str(item.address), item.weight) for item in load_services(tmp_path / f"{name}.yaml")[name].backends]
        for name in ("web", "mqtt")
    }
    assert backends == {
        "web": [("10.1.0.41:8000", 2), ("10.1.0.42:8000", 1)],
        "mqtt": [("198.51.100.21:1883", 1), ("198.51.100.22:1883", 1)],
    }
    policy = AccessPolicy(callers=read_caller_entries(tmp_path / "access.yaml"))
    group = load_yaml("inventories/application/group_vars/rocinante_gateways.yml")["rocinante_gateway_group"]
    assert {
        name: list(map(str, policy.authenticate(f"{name}-{SECRET_SUFFIX}").permissions))
        for name in ("proxy", "gateway", "deploy")
    } == {
        "proxy": ["sessions: write web"],
        "gateway": [f"flows: write zone {zone_for_group(group)}", "sessions: write mqtt"],
        "deploy": ["backends: write web", "backends: write mqtt"],
    }


def test_example_passes_the_inventory_check(site: Site) -> None:
    _, output = site.play("site.yml")
    assert "Nothing was done" not in output
    assert "UNREACHABLE" in output


def test_all_faults_are_reported_before_any_connection(site: Site) -> None:
    site.edit("group_vars/rocinante.yml", "sessions: write web", "sessions: write shop")
    site.edit("group_vars/rocinante_gateways.yml", "{{ vault_gateway_token }}", "x{{ vault_gateway_token }}")
    site.edit("hosts.yml", "198.51.100.22", '"{{ ansible_default_ipv4.address }}"')
    status, output = site.play("site.yml", "--check")
    assert status == 2
    assert "UNREACHABLE" not in output
    assert 'proxy2 belongs to the caller proxies of rocinante_access, which lacks "sessions: write web"' in output
    assert "gateway1 is not in rocinante_tokens, and matches no caller" in output
    assert "mqtt.backends[0]: ansible_host of broker2 depends on an undefined variable" in output
    assert "of gateway1" not in site.play("playbooks/sticky_sessions.yml")[1]
    assert "Nothing was done" not in site.play("playbooks/backup.yml")[1]


def test_misplaced_secret_is_not_shown(site: Site) -> None:
    site.edit("group_vars/rocinante.yml", 'secret: "{{ vault_proxy', 'token: "{{ vault_proxy')
    status, output = site.play("site.yml")
    assert status == 2
    assert "rocinante_access[0].token: expected a token's hash" in output


def test_permissions_are_compared_with_a_vaulted_services_file(site: Site) -> None:
    file = site.inventory / ".services.yaml"
    file.write_text("services: {shop: {backends: [10.1.0.41:80]}}\n")
    site.run("ansible-vault", "encrypt", str(file))
    _, output = site.play("playbooks/sticky_sessions.yml", "-e", f"rocinante_affinity_services={file.name}")
    assert 'lacks "sessions: write shop"' in output


@pytest.mark.parametrize(
    "variables",
    [
        {"rocinante_agent_token": "{{ ansible_machine_id }}"},
        {"rocinante_affinity_options": "--token-file /etc/token"},
        {"rocinante_settings": {"auth": {"accessFile": "/etc/callers.yaml"}}},
    ],
)
def test_uncertain_token_is_not_refused(site: Site, variables: dict[str, object]) -> None:
    extra = json.dumps({"rocinante_access": [], "facts_agent_roles": ["affinity"]} | variables)
    status, output = site.play("playbooks/inventory.yml", "-e", extra)
    assert status == 0, output


def test_playbook_finds_the_plugins_with_another_collections_path(site: Site) -> None:
    site.edit("group_vars/rocinante_gateways.yml", "group: brokers", "group: broker")
    command = ("ansible-playbook", "-i", str(site.inventory), "playbooks/gateways.yml")
    _, output = site.run("env", f"ANSIBLE_COLLECTIONS_PATH={site.directory}", *command)
    assert "the inventory has no group broker" in output


def test_installed_collection_finds_its_plugins(site: Site, tmp_path: Path) -> None:
    run_ansible(
        tmp_path, "ansible-galaxy", "collection", "install", str(COLLECTION), "-p", f"{tmp_path}/installed", "--force"
    )
    site.edit("group_vars/rocinante_gateways.yml", "group: brokers", "group: broker")
    environment = (
        "env",
        "--chdir",
        str(tmp_path),
        "-u",
        "ANSIBLE_CONFIG",
        f"ANSIBLE_COLLECTIONS_PATH={tmp_path}/installed",
    )
    _, output = site.run(*environment, "ansible-playbook", "-i", str(site.inventory), "rocinante.cluster.site")
    assert "the inventory has no group broker" in output
