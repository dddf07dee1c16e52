"""Tests the collection's plays with the example inventory (`make collection-test`)."""

import json
import os
import subprocess
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.config import AuditTarget, AuthOptions, DatacenterLinkOptions, load_config
from tests.e2e.ansible.commands import (
    BIN,
    COLLECTION,
    INTERPRETER_OPTION,
    SECURITY,
    load_yaml,
    render_configs,
    run_ansible,
)

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]


def test_first_deployment_inventory_configures_three_nodes(tmp_path: Path) -> None:
    """Uses the inventory at the start of the README."""
    inventory = tmp_path / "hosts.yml"
    inventory.write_text((COLLECTION / "README.md").read_text().partition("```yaml\n")[2].partition("```")[0])
    result = render_configs(tmp_path, "--limit", "dc1a", inventory=str(inventory))
    assert result.returncode == 0, result.stdout + result.stderr
    config, _ = load_config(tmp_path / "dc1a.yaml")
    assert (config.name, config.datacenter) == ("shop", "dc1")
    assert [(node.address, node.port, node.rest) for node in config.controllers] == [
        (f"10.1.0.{host}", 7400, 7401) for host in (11, 12, 13)
    ], "the preflight warns about a port in the ephemeral range"


def test_hub_settings_route_spokes_through_hub(tmp_path: Path) -> None:
    """Uses the example settings from the manual."""
    page = (COLLECTION.parent / "docs/ansible/inventory.md").read_text()
    settings = yaml.safe_load(page[page.index("    rocinante_settings:\n") :].split("\n\n")[0])
    result = render_configs(tmp_path, "--extra-vars", json.dumps(settings))
    assert result.returncode == 0, result.stdout + result.stderr
    link_options = {host: load_config(tmp_path / f"{host}.yaml")[0].links for host in ("dc1a", "dc2a")}
    assert link_options == {
        "dc1a": DatacenterLinkOptions(hold_seconds=300),
        "dc2a": DatacenterLinkOptions(hold_seconds=300, via="dc1"),
    }


def test_access_policy_change_needs_no_restart(tmp_path: Path) -> None:
    baseline = render_configs(tmp_path, "--extra-vars", '{"rocinante_settings": {}}')
    assert baseline.returncode == 0, baseline.stdout + baseline.stderr
    settings = (tmp_path / "dc1a.settings").read_text()
    access_vars = {"configure_security": SECURITY | {"has_access": True}}
    result = render_configs(
        tmp_path, "--extra-vars", json.dumps(access_vars | {"rocinante_settings": {"auth": {"audit": "log"}}})
    )
    assert result.returncode == 0, result.stdout + result.stderr
    files = {"token_file": Path("/etc/rocinante/tokens"), "access_file": Path("/etc/rocinante/access.yaml")}
    assert load_config(tmp_path / "dc1a.yaml")[0].auth == AuthOptions(**files, audit=AuditTarget.LOG)
    assert (tmp_path / "dc1a.settings").read_text() == settings


ALL_NODES_PLAYBOOK: Final = """\
- hosts: rocinante
  connection: local
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: facts}
    - ansible.builtin.import_role: {name: facts, tasks_from: whole}
      vars: {facts_common: rocinante_tokens, facts_playbook: playbooks/rotate_secrets.yml}
"""
PER_DATACENTER_TOKENS: Final = (
    """{{ ['first-0123456789abcdef'] if rocinante_datacenter == 'dc1' else ['other-0123456789abcdef'] }}"""
)


@pytest.mark.parametrize(
    ("limit", "tokens", "excluded"),
    [
        ("all", None, ""),
        ("dc1a", None, "dc1b, dc1c, dc2a, dc2b, dc2c"),
        ("dc1", None, "dc2a, dc2b, dc2c"),
        ("dc1", PER_DATACENTER_TOKENS, ""),
        ("dc1:!dc1c", PER_DATACENTER_TOKENS, "dc1c"),
    ],
)
def test_secret_rotation_rejects_host_limit_that_disconnects_nodes(
    limit: str, tokens: str | None, excluded: str, tmp_path: Path
) -> None:
    """Datacenters that have their own tokens can be changed one at a time."""
    play = tmp_path / "whole.yml"
    play.write_text(ALL_NODES_PLAYBOOK)
    extra = ["-e", json.dumps({"rocinante_tokens": tokens})] if tokens else []
    command = (
        str(BIN / "ansible-playbook"),
        "-i",
        "inventories/example",
        "-e",
        INTERPRETER_OPTION,
        *extra,
        "-e",
        "ansible_connection=local",
        "--limit",
        limit,
    )
    result = run_ansible(tmp_path, *command, str(play))
    output = " ".join((result.stdout + result.stderr).split())
    assert (result.returncode == 0) == (not excluded), output
    if excluded:
        assert f"{excluded} would be disconnected" in output
        assert "without --limit: ansible-playbook playbooks/rotate_secrets.yml" in output


@pytest.mark.parametrize(
    ("limit", "tls", "without_tls"),
    [
        ("all", "dc1 dc2", []),
        ("dc1", "dc1 dc2", ["dc2a", "dc2b", "dc2c"]),
        ("all", "dc1", ["dc2a", "dc2b", "dc2c"]),
    ],
)
def test_plaintext_allowed_until_all_nodes_use_tls(
    limit: str, tls: str, without_tls: list[str], tmp_path: Path
) -> None:
    play = next(play for play in load_yaml("playbooks", "site.yml") if play["name"].startswith("Switch the clients"))
    finish_task = next(
        task for task in play["tasks"] if task["name"] == "Decide whether to finish the migration to TLS"
    )
    assert "site_without_tls | length == 0" in finish_task["ansible.builtin.set_fact"]["site_tls_only"]
    dump_task = {
        "ansible.builtin.copy": {
            "content": "{{ site_without_tls | to_json }}",
            "dest": f"{tmp_path}/without",
            "mode": "0600",
        }
    }
    play |= {"connection": "local", "become": False, "roles": ["facts"], "tasks": [dump_task | {"run_once": True}]}
    nodes = {f"{name}{letter}": {"tls": str(name in tls).lower()} for name in ("dc1", "dc2") for letter in "abc"}
    (tmp_path / "last.yml").write_text(yaml.safe_dump([play]))
    extra = ("-e", INTERPRETER_OPTION, "-e", json.dumps({"site_security": nodes}), "--limit", limit)
    result = run_ansible(
        tmp_path,
        str(BIN / "ansible-playbook"),
        "-i",
        "inventories/example",
        *extra,
        str(tmp_path / "last.yml"),
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert json.loads((tmp_path / "without").read_text()) == without_tls


FACTS_PLAYBOOK: Final = """\
- hosts: rocinante
  connection: local
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_role: {name: facts}
    - ansible.builtin.debug: {var: facts_endpoints}
"""


@pytest.mark.parametrize(
    ("variables", "rejected", "message"),
    [
        ({"rocinante_setings": {}}, True, "rocinante_setings (did you mean rocinante_settings?)"),
        ({"rocinante_version": "1"}, False, "does not read rocinante_version"),
        ({"rocinante_port": "74o0"}, True, "rocinante_port is 74o0"),
        (
            {"rocinante_address": "fd00::{{ ansible_host.split('.')[2:] | join(':') }}"},
            False,
            '"facts_endpoints": "[fd00::2:11]:7400,[fd00::2:12]:7400,[fd00::2:13]:7400"',
        ),
    ],
)
def test_facts_role_validates_inventory_variables(
    variables: dict[str, object], rejected: bool, message: str, tmp_path: Path
) -> None:
    """A near miss of a known variable is rejected. Other unknown variables are allowed for the inventory's own use."""
    result = run_playbook(FACTS_PLAYBOOK, tmp_path, "-e", json.dumps(variables), "--limit", "dc1a")
    assert (result.returncode != 0) == rejected, result.stdout + result.stderr
    assert message in " ".join((result.stdout + result.stderr).split())


def run_playbook(
    text: str, directory: Path, *extra: str, programs: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Runs a playbook on the example inventory. The directory `programs`, if set, is prepended to PATH."""
    (directory / "play.yml").write_text(text)
    path = [f"PATH={programs}:{BIN}:{os.environ['PATH']}"] if programs else []
    command = (
        str(BIN / "ansible-playbook"),
        "-i",
        "inventories/example",
        "-e",
        INTERPRETER_OPTION,
        *extra,
    )
    return run_ansible(directory, "env", *path, *command, str(directory / "play.yml"))


VALIDATE_PLAYBOOK: Final = """\
- hosts: dc1a
  connection: local
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: facts}
    - ansible.builtin.include_role: {name: facts, tasks_from: valid}
      vars:
        facts_valid_command: [rocinante, config, check]
        facts_valid_text: "{{ configure_yaml_checked | to_yaml }}"
  vars: VARS
"""


def test_check_mode_rejects_invalid_setting(tmp_path: Path) -> None:
    variables = load_yaml("roles", "configure", "defaults", "main.yml") | load_yaml(
        "roles", "configure", "vars", "main.yml"
    )
    text = VALIDATE_PLAYBOOK.replace(
        "VARS",
        json.dumps(
            variables
            | {"configure_tls_plain": True, "configure_security": SECURITY | {"tls": "true", "uses_secret": True}}
        ),
    )
    settings = {"timers": {"electoinMs": 1000}}
    result = run_playbook(text, tmp_path, "--check", "-e", json.dumps({"rocinante_settings": settings}))
    assert result.returncode != 0
    assert "did you mean electionMs?" in " ".join((result.stdout + result.stderr).split())
    result = run_playbook(text, tmp_path, "--check")
    assert result.returncode == 0, result.stdout + result.stderr


INSTALL_PLAYBOOK: Final = """\
- hosts: dc1a
  connection: local
  gather_facts: false
  tasks:
    - ansible.builtin.set_fact: {gate_rules: 8, facts_node: {name: none}}
    - ansible.builtin.include_role: {name: install, tasks_from: ENTRY}
"""
DEV_VERSION: Final = "0.14.0~dev0.202612231200"


@pytest.mark.parametrize(
    ("entry", "installed", "package", "data_format", "rejected", "message"),
    [
        ("main", DEV_VERSION, DEV_VERSION, 10, False, "ok="),
        ("main", "0.13.0", DEV_VERSION, 10, True, "which is newer: ansible-playbook playbooks/upgrade.yml"),
        ("main", "0.14.0", DEV_VERSION, 10, True, "which is older: set rocinante_package in the inventory"),
        (
            "plan",
            "0.14.0~dev0.202612231159",
            DEV_VERSION,
            10,
            False,
            f"0.14.0~dev0.202612231159 will be replaced with {DEV_VERSION}",
        ),
        ("plan", DEV_VERSION, DEV_VERSION, 10, False, f"{DEV_VERSION} is already running: nothing to do"),
        ("plan", DEV_VERSION, "0.13.0", 10, False, f"{DEV_VERSION} will be replaced with 0.13.0"),
        ("plan", DEV_VERSION, "0.11.0", 9, True, "cannot read the data that dc1 now has"),
    ],
)
def test_install_compares_versions_by_debian_rules(
    entry: str, installed: str, package: str, data_format: int, rejected: bool, message: str, tmp_path: Path
) -> None:
    """Uses a package that contains only version numbers, and fake commands that report the installed version."""
    tree = tmp_path / "tree"
    module = tree / "opt/rocinante/lib/python3/rocinante/version.py"
    module.parent.mkdir(parents=True)
    module.write_text(f"DATA_FORMAT: Final = {data_format}\nDATA_FORMAT_OLDEST: Final = 2\n")
    (tree / "DEBIAN").mkdir()
    control = f"Package: rocinante\nVersion: {package}\nArchitecture: all\nMaintainer: none\nDescription: none\n"
    (tree / "DEBIAN" / "control").write_text(control)
    run_ansible(tmp_path, "dpkg-deb", "--build", str(tree), str(tmp_path / "rocinante.deb"))
    programs = tmp_path / "programs"
    programs.mkdir()
    for name, stdout in {"dpkg-query": f"installed/{installed}", "systemctl": "@99999999999"}.items():
        (programs / name).write_text(f"#!/bin/sh\nprintf %s '{stdout}'\n")
        (programs / name).chmod(0o755)
    extra = ("-e", json.dumps({"rocinante_package": str(tmp_path / "rocinante.deb")}))
    result = run_playbook(INSTALL_PLAYBOOK.replace("ENTRY", entry), tmp_path, *extra, programs=programs)
    assert (result.returncode != 0) == rejected, result.stdout + result.stderr
    assert message in " ".join((result.stdout + result.stderr).split())


MEMBERSHIP_PLAYBOOK: Final = """\
- hosts: rocinante
  connection: local
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_role: {name: facts}
    - ansible.builtin.include_role: {name: membership, tasks_from: check}
"""


@pytest.mark.parametrize(
    ("limit", "status", "rejected"), [("dc1a", 0, False), ("dc1b", 0, True), ("dc1a,dc1b", 0, True), ("dc1b", 3, False)]
)
def test_membership_check_rejects_new_host_of_running_cluster(
    limit: str, status: int, rejected: bool, tmp_path: Path
) -> None:
    """This also applies if the run is limited to the new host. If no cluster responds, the hosts bootstrap one."""
    members = json.dumps({"members": [{"endpoint": "192.0.2.11:7400"}]})
    programs = tmp_path / "programs"
    programs.mkdir()
    for name, script in {
        "systemctl": '[ "$2" = rocinante@dc1a ]',
        "rocinante": f"echo '{members}'; exit {status}",
    }.items():
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (programs / name).chmod(0o755)
    # A delegated task uses the connection of the host that it is delegated to.
    result = run_playbook(
        MEMBERSHIP_PLAYBOOK, tmp_path, "--limit", limit, "-e", "ansible_connection=local", programs=programs
    )
    assert (result.returncode != 0) == rejected, result.stdout + result.stderr
    output = " ".join((result.stdout + result.stderr).split())
    assert ("playbooks/add_node.yml -e membership_host=dc1b" in output) == rejected


GATE_PLAYBOOK: Final = """\
- hosts: dc1a
  connection: local
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: facts}
    - ansible.builtin.include_role: {name: gate}
      vars: {gate_patience_s: 0}
"""


def test_health_gate_reports_unhealthy_nodes(tmp_path: Path) -> None:
    alarm = "the certificate ends in 9 days: /etc/rocinante/tls/node.crt"
    node = {"answered": True, "role": "follower", "leader": 1, "term": 2, "applied": 9, "commit": 9, "rules": 3}
    nodes = [
        node | {"name": "dc1a", "role": "leader", "alarms": []},
        node | {"name": "dc1b", "alarms": [alarm]},
        {"name": "dc1c", "answered": False},
    ]
    (tmp_path / "rocinante").write_text(f"#!/bin/sh\necho '{json.dumps({'nodes': nodes})}'\n")
    (tmp_path / "rocinante").chmod(0o755)
    result = run_playbook(GATE_PLAYBOOK, tmp_path, programs=tmp_path)
    output = " ".join((result.stdout + result.stderr).split())
    assert result.returncode != 0
    assert f"no response from dc1c; alarms: dc1b: {alarm} (site.yml replaces the certificates)" in output


@pytest.mark.parametrize(
    ("down", "absent", "message"),
    [
        ([], [], '"gate_down": []'),
        (["dc1c"], [], '"gate_down": [ "dc1c" ]'),
        (["dc1b", "dc1c"], [], "only 1 of 3 nodes serve"),
        (["dc1c"], ["dc1b"], "only 1 of 3 nodes serve"),
    ],
)
def test_rotation_gate_needs_a_majority_within_the_run(tmp_path, down, absent, message):
    """A node that serves but cannot be changed will be disconnected, so it does not count."""
    node = {"leader": 1, "term": 2, "applied": 9, "commit": 9, "rules": 3, "alarms": ["the disk is almost full"]}
    nodes = [
        {"name": name, "answered": False}
        if name in down
        else node | {"name": name, "answered": True, "role": "leader" if name == "dc1a" else "follower"}
        for name in ("dc1a", "dc1b", "dc1c")
    ]
    (tmp_path / "rocinante").write_text(f"#!/bin/sh\necho '{json.dumps({'nodes': nodes})}'\n")
    (tmp_path / "rocinante").chmod(0o755)
    options = json.dumps({"gate_majority": True, "gate_allow_alarms": True, "gate_except": absent})
    playbook = GATE_PLAYBOOK + "    - ansible.builtin.debug: {var: gate_down}\n"
    result = run_playbook(playbook, tmp_path, "-e", options, programs=tmp_path)
    assert message in " ".join(result.stdout.split())


def test_inventory_become_does_not_run_sudo_on_control_machine(tmp_path: Path) -> None:
    node = {"rocinante_cluster": "shop", "rocinante_datacenter": "dc1", "ansible_become": False, "rocinante_own": 1}
    (tmp_path / "hosts.yml").write_text(yaml.safe_dump({"rocinante": {"hosts": {"a": node}}}))
    (tmp_path / "group_vars").mkdir()
    (tmp_path / "group_vars/all.yml").write_text("ansible_become: true\nansible_become_exe: /bin/false\n")
    (tmp_path / "play.yml").write_text(FACTS_PLAYBOOK)
    options = ("-i", f"{tmp_path}/hosts.yml", "-e", INTERPRETER_OPTION)
    result = run_ansible(tmp_path, "ansible-playbook", *options, f"{tmp_path}/play.yml")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(("limit", "left_out"), [("all", []), ("dc1", ["lb"]), ("!lb", ["lb"]), ("@FILE", [])])
def test_agent_hosts_outside_limit_are_detected(tmp_path: Path, limit: str, left_out: list[str]) -> None:
    (tmp_path / "agents.yml").write_text("rocinante_rate_limits: {hosts: {lb: {}}}")
    (tmp_path / "limit").write_text("dc1a\nlb\n")
    check = {"assert": {"that": f"facts_agents_left_out == {left_out}"}}
    (tmp_path / "play.yml").write_text(
        yaml.safe_dump([{"hosts": "dc1a", "connection": "local", "roles": ["facts"], "tasks": [check]}])
    )
    options = (
        "-i",
        "inventories/example",
        "-i",
        f"{tmp_path}/agents.yml",
        "-e",
        '{"facts_compare": false}',
    )
    limit = limit.replace("FILE", f"{tmp_path}/limit")
    result = run_ansible(tmp_path, "ansible-playbook", *options, f"--limit={limit}", f"{tmp_path}/play.yml")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.root
def test_agent_configuration_lists_inventory_nodes_except_removed_one(tmp_path: Path) -> None:
    variables = {
        "agent_directory": str(tmp_path),
        "agent_removed_host": "dc1b",
        "agent_state": {"config": "", "authority": ""},
        "agent_source": {"config": "artifact: {cluster: {name: example, controllers: []} }", "authority": ""},
    }
    tasks = [{"import_role": {"name": "agent", "tasks_from": "cluster"}}]
    (tmp_path / "play.yml").write_text(yaml.safe_dump([{"hosts": "dc1a", "connection": "local", "tasks": tasks}]))
    options = ("-i", "inventories/example", "-e", INTERPRETER_OPTION, "-e", json.dumps(variables))
    result = run_ansible(tmp_path, "ansible-playbook", *options, f"{tmp_path}/play.yml")
    assert result.returncode == 0, result.stdout + result.stderr
    nodes = load_config(tmp_path / "rocinante.yaml")[0].controllers
    assert [node.endpoint for node in nodes] == ["192.0.2.11:7400", "192.0.2.13:7400"]
