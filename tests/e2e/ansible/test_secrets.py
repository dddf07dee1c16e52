"""Tests the tokens and the callers of `rocinante_secure`. The molecule scenarios `default`, `routed` and `vrrp` use
them with real hosts."""

from __future__ import annotations

import json
import re
import shutil
import subprocess

import pytest
import yaml
from ansible.errors import AnsibleError
from ansible.parsing.dataloader import DataLoader
from ansible.parsing.vault import VaultLib, VaultSecret

from rocinante.flows.key import zone_for_group
from rocinante.server.auth.access_file import read_caller_entries
from rocinante.server.auth.policy import AccessPolicy
from tests.e2e.ansible.commands import COLLECTION, run_ansible
from tests.e2e.ansible.modules import import_plugin
from tests.e2e.hosts.readme import format_script, list_steps

callers = import_plugin("plugin_utils.callers")
TCP = {"mqtt": {"protocol": "tcp", "backends": []}}
WEB = {"web": {"backends": []}}
NEW_HOSTS = {"a": "", "b": ""}


class Site:
    """An inventory with two nodes and a gateway, and its directory on the control machine."""

    def __init__(self, root):
        self.path = root / ".certificates"
        node = {"rocinante_secure": True, "rocinante_datacenter": "dc1", "inventory_dir": str(root)}
        self.hosts = {"a": dict(node), "b": dict(node), "lb": {"playbook_dir": str(root)}}
        self.groups = {"rocinante": ["a", "b"], "rocinante_gateways": ["lb"]}
        self.vault = VaultLib([("default", VaultSecret(b"password"))])

    def run(self, step="generate", access_files=NEW_HOSTS, *, is_dry_run=False, **options):
        hosts = import_plugin("plugin_utils.services").Inventory(self.groups, self.hosts)
        inventory = import_plugin("plugin_utils.secure_inventory").SecureInventory(hosts, DataLoader())
        directory = import_plugin("plugin_utils.token_directory").TokenDirectory(
            inventory.find_directory("/"), self.vault, is_dry_run=is_dry_run
        )
        return import_plugin("plugin_utils.secrets").run_step(inventory, directory, access_files, step, **options)

    def deploy(self):
        """Returns the access file of each node."""
        return dict.fromkeys("ab", format_access(self.run()["hosts"]["a"]["callers"]))

    def read_tokens(self):
        return {path.name: path.read_text().strip() for path in self.path.glob("*.token*")}

    def list_permissions(self, token):
        """Returns what a node grants to a token."""
        file = self.path.with_name("access.yaml")
        file.write_text(self.deploy()["a"])
        return sorted(map(str, AccessPolicy(callers=read_caller_entries(file)).authenticate(token).permissions))


def format_access(entries):
    return yaml.safe_dump({"callers": entries})


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_first_run_generates_separate_private_tokens_that_git_ignores(site, tmp_path):
    assert site.run("load") == {"missing": ["node", "gateway", "operator"]}
    first = site.run()
    assert first["changed"]
    assert len(set(site.read_tokens().values())) == 3
    assert {path.stat().st_mode & 0o077 for path in (site.path, *site.path.glob("*.token"))} == {0}
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    assert subprocess.check_output(["git", "-C", tmp_path, "status", "--porcelain"]) == b""
    assert site.run("load") == first | {"changed": False}
    assert first["hosts"]["a"]["tokens"] == [site.read_tokens()["node.token"]]
    assert "tokens" not in first["hosts"]["lb"]
    assert site.list_permissions(site.read_tokens()["operator.token"]) == ["admin"]


def test_dry_run_rotates_the_tokens_that_it_has_not_written(site):
    site.run(is_dry_run=True, is_rotation=True)
    assert site.run("rotate", dict.fromkeys("ab"), is_dry_run=True, is_rotation=True)["changed"]
    assert not site.path.exists()


def test_dry_run_writes_nothing(site):
    assert site.run(is_dry_run=True)["changed"]
    assert not site.path.exists()


@pytest.mark.parametrize(
    ("groups", "variables", "expected"),
    [
        (["gateways"], {"gateway_services": TCP}, ["flows: write"]),
        (
            ["gateways"],
            {"gateway_group": "edge", "gateway_services": TCP | WEB},
            [f"flows: write zone {zone_for_group('edge')}", "sessions: write mqtt"],
        ),
        (["gateways"], {"gateway_group": "edge", "gateway_options": "--zone 7"}, ["flows: write"]),
        (["directors"], {}, [f"flows: write zone {zone_for_group('ipvs')}"]),
        (["sticky_sessions"], {"affinity_services": WEB}, ["sessions: write web"]),
        (["sticky_sessions"], {"affinity_services": "services.yaml"}, ["sessions: write shop"]),
        (["sticky_sessions"], {"affinity_services": "{{ a_fact }}"}, ["sessions: write"]),
        (["load_balancers"], {}, ["sticks: write"]),
        (["load_balancers"], {"balancer_options": "--agent-check :1"}, ["sessions: write", "sticks: write"]),
        (["rate_limits", "sticky_sessions"], {"affinity_services": WEB}, ["sessions: write web", "sticks: write"]),
        (["sniffers"], {}, ["flows: write"]),
    ],
)
def test_agent_token_has_the_least_permissions(site, tmp_path, groups, variables, expected):
    (tmp_path / "services.yaml").write_text("services: {shop: {backends: []}}")
    site.groups = {"rocinante": ["a", "b"]} | {f"rocinante_{name}": ["lb"] for name in groups}
    site.hosts["lb"] |= {f"rocinante_{name}": value for name, value in variables.items()}
    assert site.list_permissions(site.run()["hosts"]["lb"]["agent_token"]) == expected


@pytest.mark.parametrize(
    ("group", "variables", "expected"),
    [
        ("directors", {}, ["flows: write"]),
        ("directors", {"director_priority": 150}, [f"flows: write zone {zone_for_group('ipvs')}"]),
        ("load_balancers", {}, ["sessions: write", "sticks: write"]),
        ("load_balancers", {"rocinante_balancer_listen": "127.0.0.1:1"}, ["sticks: write"]),
    ],
)
def test_agent_that_no_role_configures_may_have_any_options(site, group, variables, expected):
    site.groups = {"rocinante": ["a", "b"], group: ["lb"]}
    site.hosts["lb"] |= variables
    assert site.list_permissions(site.run()["hosts"]["lb"]["agent_token"]) == expected


def test_prometheus_gets_only_the_metrics(site):
    site.groups["rocinante_prometheus"] = ["lb"]
    assert site.list_permissions(site.run()["hosts"]["lb"]["scrape_token"]) == ["metrics"]


def test_own_token_of_an_agent_is_kept(site):
    site.hosts["lb"]["rocinante_agent_token"] = "own-0123456789abcdef"
    assert "lb" not in site.run()["hosts"]


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"rocinante_secure": False}, "for all nodes or for none"),
        ({"rocinante_tls": False}, "needs TLS"),
        ({"rocinante_tokens": ["anonymous"]}, "Remove rocinante_tokens"),
        ({"rocinante_access": [{"name": "ansible-deploy"}]}, "reserved"),
    ],
)
def test_contradicting_variable_is_refused(site, variables, message):
    site.hosts["b"] |= variables
    with pytest.raises(AnsibleError, match=message):
        site.run()


@pytest.mark.parametrize("lost", ["*.token", "node.token", "gateway.token"])
def test_token_of_running_cluster_is_never_generated_again(site, lost):
    installed = site.deploy()
    for path in site.path.glob(lost):
        path.unlink()
    remaining = site.read_tokens()
    for options in ({}, {"is_rotation": True}, {"are_lost": True}):
        with pytest.raises(AnsibleError, match="Copy that directory"):
            site.run(access_files=installed | {"a": ""}, **options)
    assert site.read_tokens() == remaining
    assert site.run(access_files=installed, is_rotation=True, are_lost=True)["may_differ"]


def test_silent_node_blocks_the_first_tokens_but_not_that_of_a_new_agent(site):
    with pytest.raises(AnsibleError, match="unknown whether b already"):
        site.run(access_files={"a": "", "b": None})
    installed = site.deploy()
    site.groups["rocinante_sniffers"] = ["a"]
    with pytest.raises(AnsibleError, match="unknown whether a, b already"):
        site.run(access_files={"a": None, "b": None})
    assert site.run(access_files=installed | {"b": None})["hosts"]["a"]["caller"] == "sniffer"


def test_interrupted_rotation_blocks_other_runs_and_continues_with_the_same_tokens(site):
    site.run()
    before = site.read_tokens()
    (site.path / "unused.token").write_text("unused-0123456789abcdef")
    begun = site.run("rotate", is_rotation=True)["hosts"]
    assert before.items() < site.read_tokens().items()
    with pytest.raises(AnsibleError, match="unfinished rotation"):
        site.run("load")
    assert site.run("load", is_rotation=True)["may_differ"]
    assert site.run("rotate", is_rotation=True)["hosts"] == begun
    site.run("finish", is_rotation=True)
    assert site.run("load")["hosts"] == begun
    assert site.read_tokens().keys() == before.keys()
    assert set(site.read_tokens().values()).isdisjoint(before.values())


def test_encrypted_tokens_are_read_and_their_successors_are_encrypted(site):
    plain = site.run()["hosts"]
    for path in site.path.glob("*.token"):
        path.write_bytes(site.vault.encrypt(path.read_bytes()))
    assert site.run("load")["hosts"] == plain
    site.run("rotate", is_rotation=True)
    assert all(text.startswith("$ANSIBLE_VAULT") for text in site.read_tokens().values())
    site.vault = VaultLib([])
    with pytest.raises(AnsibleError, match="Pass its vault password"):
        site.run("load", is_rotation=True)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_token_that_windows_has_saved_is_read(site, encoding, is_encrypted):
    expected = site.run()["hosts"]
    for path in site.path.glob("*.token"):
        content = f"{path.read_text()}\n".replace("\n", "\r\n").encode(encoding)
        path.write_bytes(site.vault.encrypt(content).replace(b"\n", b"\r\n") if is_encrypted else content)
    assert site.run("load")["hosts"] == expected


def test_damaged_token_is_refused(site):
    site.run()
    (site.path / "node.token").write_text("anonymous\n")
    with pytest.raises(AnsibleError, match="contains no token"):
        site.run("load")


@pytest.mark.parametrize(
    ("step", "names", "tokens", "may"),
    [
        ("widen", ["ansible-gateway", "ansible-retired"], ["new"], ["added", "removed"]),
        ("accept", ["ansible-gateway", "ansible-retired"], ["new", "old"], ["added", "removed"]),
        ("revoke", ["ansible-gateway"], ["new"], ["added", "removed"]),
        ("narrow", ["ansible-gateway"], ["new"], ["added"]),
    ],
)
def test_step_keeps_what_the_agents_still_use(step, names, tokens, may):
    own = {"name": "deploy", "token": "own", "may": "admin"}
    old = {"name": "ansible-gateway", "token": ["old"], "may": ["removed"]}
    text = format_access([own, old, old | {"name": "ansible-retired"}])
    generated = [{"name": "ansible-gateway", "token": ["new"], "may": ["added"]}]
    updated = callers.update_callers(generated, text, step)
    assert [caller["name"] for caller in updated] == ["deploy", *names]
    assert updated[:2] == [own, {"name": "ansible-gateway", "token": tokens, "may": may}]
    assert callers.changes_callers(generated, text, step)
    assert not callers.changes_callers(generated, format_access(updated), step)
    assert callers.list_outdated_tokens(generated, text) == ["gateway"]
    assert callers.list_outdated_tokens(generated, format_access(updated)) == []


def test_caller_with_too_many_services_gets_all_of_them(site):
    services = {f"service{number}": {} for number in range(101)}
    site.groups = {"rocinante": ["a", "b"], "rocinante_sticky_sessions": ["lb"]}
    site.hosts["lb"]["rocinante_affinity_services"] = services
    assert site.list_permissions(site.run()["hosts"]["lb"]["agent_token"]) == ["sessions: write"]


def test_readme_and_examples_are_secure():
    steps = list_steps((COLLECTION / "README.md").read_text())
    subprocess.run(["bash", "-n"], input=format_script(steps), text=True, check=True)
    texts = ["".join(path.read_text() for path in each.rglob("*.yml")) for each in COLLECTION.glob("inventories/*")]
    for text in (*texts, steps[1].inventory):
        assert "rocinante_secure: true" in text


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", ["application", "example", "routed"])
def test_example_passes_the_inventory_check_and_shows_no_token(tmp_path, name):
    inventory = shutil.copytree(COLLECTION / "inventories" / name, tmp_path / "inventory")
    hosts = inventory / "hosts.yml"
    hosts.write_text(re.sub(r"192\.0\.2\.|198\.(?=51)", lambda found: "10." + found[0][4:], hosts.read_text()))
    (inventory / ".certificates").mkdir()
    for token in ("node", "operator", "gateway", "affinity"):
        (inventory / f".certificates/{token}.token").write_text(f"{token}-0123456789abcdef\n")
    (inventory / "group_vars/all").mkdir(parents=True, exist_ok=True)
    (inventory / "group_vars/all/vault.yml").write_text("vault_deploy_token: deploy-0123456789abcdef\n")
    variables = json.dumps({"facts_agent_roles": ["affinity", "gateway"]})
    options = ("-i", str(hosts), "-e", variables, "--diff", "-vvv")
    result = run_ansible(tmp_path, "ansible-playbook", *options, "playbooks/inventory.yml")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "0123456789abcdef" not in result.stdout + result.stderr
    assert result.stdout.splitlines()[-2:] == [
        f"Login token: {inventory}/.certificates/operator.token",
        f"CA: {inventory}/.certificates/authority.crt",
    ]


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("host", "role", "tasks"), [("a", "facts", "main"), ("lb", "agent", "standalone")])
def test_role_without_the_playbooks_does_not_ignore_the_variable(tmp_path, host, role, tasks):
    variables = {"rocinante_secure": True, "rocinante_datacenter": "dc1"}
    inventory = {"rocinante": {"hosts": {"a": variables}}, "rocinante_gateways": {"hosts": {"lb": None}}}
    (tmp_path / "hosts.yml").write_text(yaml.safe_dump(inventory))
    play = {"hosts": host, "tasks": [{"import_role": {"name": role, "tasks_from": tasks}}]}
    (tmp_path / "play.yml").write_text(yaml.safe_dump([play]))
    result = run_ansible(tmp_path, "ansible-playbook", "-i", f"{tmp_path}/hosts.yml", f"{tmp_path}/play.yml")
    assert "lacks node.token, and it is unknown whether a already use one" in result.stdout
    assert not (tmp_path / ".certificates").exists()
