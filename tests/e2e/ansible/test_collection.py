"""Tests of the Ansible collection that need no host: its declarations are consistent, and the configurations that it
renders are valid.

`make collection-test` runs the slow tests in `test_playbooks.py`: plays on the example inventory."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from rocinante.config import DatacenterConfig, load_config
from tests.e2e.ansible.commands import BIN, COLLECTION, INTERPRETER_OPTION, load_yaml, render_configs, run_ansible

ROLES: Final = sorted(path.name for path in (COLLECTION / "roles").iterdir())
PLAYBOOKS: Final = sorted(path.name for path in (COLLECTION / "playbooks").glob("*.yml"))
SCENARIOS: Final = sorted(path.parent.name for path in COLLECTION.glob("extensions/molecule/*/molecule.yml"))

pytestmark = pytest.mark.timeout(600)  # needs seconds of CPU time, but minutes on a loaded host


@pytest.mark.parametrize("role", ROLES)
def test_argument_specs_match_defaults(role: str) -> None:
    """Every default appears in the argument specs with the same value, and options without a default are required."""
    specs = load_yaml("roles", role, "meta", "argument_specs.yml")["argument_specs"]
    defaults = load_yaml("roles", role, "defaults", "main.yml")
    documented_options: dict[str, Any] = {}
    for entry, spec in specs.items():
        file = COLLECTION / "roles" / role / "tasks" / f"{entry}.yml"
        assert file.exists(), f"the argument specs list {entry}, but {file.name} does not exist"
        for name, option in spec["options"].items():
            assert documented_options.setdefault(name, option) == option, f"{name} has conflicting argument specs"
            assert option["description"]
            assert ("default" in option) != option.get("required", False), name
    assert {name: option["default"] for name, option in documented_options.items() if "default" in option} == defaults
    assert all(name.startswith(f"{role}_") for name in documented_options)


def test_role_list_includes_core_roles() -> None:
    assert {"facts", "preflight", "install", "configure", "gate", "roll"} <= set(ROLES)


@pytest.mark.slow
def test_playbooks_pass_syntax_check(tmp_path: Path) -> None:
    files = ["site.yml", "examples/deploy.yml", *(f"playbooks/{name}" for name in PLAYBOOKS)]
    scenario_files = COLLECTION.glob("extensions/molecule/*/molecule.yml")
    files += [str(path) for file in scenario_files for path in file.parent.glob("*.yml") if path != file]
    extra = ["-e", "membership_host=dc1a"]
    result = run_ansible(tmp_path, str(BIN / "ansible-playbook"), "--syntax-check", *extra, *files)
    assert result.returncode == 0, result.stdout + result.stderr


def test_rolling_plays_use_serial_one() -> None:
    """Only `serial: 1` also stops at an unreachable host. With a list or a percentage, the play continues."""
    names = "restart site upgrade"
    rolling_plays = [
        (name, play)
        for name in PLAYBOOKS
        for play in load_yaml("playbooks", name)
        if "rocinante_roll" in play.get("hosts", "")
    ]
    assert {name for name, _ in rolling_plays} == {f"{name}.yml" for name in names.split()}
    for name, play in rolling_plays:
        assert (play["serial"], play["any_errors_fatal"], play["max_fail_percentage"]) == (1, True, 0), name


@pytest.mark.slow
def test_rescue_blocks_end_with_fail() -> None:
    last_rescue_tasks = [
        (path, task["rescue"][-1])
        for path in COLLECTION.glob("roles/*/tasks/*.yml")
        for task in yaml.safe_load(path.read_text())
        if "rescue" in task
    ]
    assert last_rescue_tasks
    assert all("ansible.builtin.fail" in last_task for _, last_task in last_rescue_tasks)


def iter_conditions(fragment: Any) -> Iterator[Any]:
    """Yields all conditions nested in a fragment of a playbook or task file."""
    if isinstance(fragment, list):
        for item in fragment:
            yield from iter_conditions(item)
    elif isinstance(fragment, dict):
        for key, value in fragment.items():
            if key in ("when", "that", "until", "failed_when", "changed_when"):
                yield from value if isinstance(value, list) else [value]
            else:
                yield from iter_conditions(value)


@pytest.mark.slow
def test_conditions_parse_as_strings_or_booleans() -> None:
    """YAML parses a condition that contains a colon and a space as a mapping. Ansible rejects that only when it reaches
    the task."""
    all_conditions = [
        (str(path), condition)
        for path in COLLECTION.rglob("*.yml")
        for condition in iter_conditions(yaml.safe_load(path.read_text().replace("!unsafe ", "")))
    ]
    assert len(all_conditions) > len(ROLES)
    assert [entry for entry in all_conditions if not isinstance(entry[1], str | bool)] == []


def iter_tasks(fragment: Any) -> Iterator[dict[str, Any]]:
    """Yields all tasks in a task list, including those nested in blocks."""
    for task in fragment:
        yield task
        for block in ("block", "rescue", "always"):
            yield from iter_tasks(task.get(block, []))


def test_check_mode_runs_same_validation_commands() -> None:
    """Ansible runs `validate` only when it writes a file, so in check mode the role must run the same command
    itself."""
    for role in ROLES:
        tasks = [
            task
            for path in COLLECTION.glob(f"roles/{role}/tasks/*.yml")
            for task in iter_tasks(yaml.safe_load(path.read_text().replace("!unsafe ", "")))
        ]
        validate_commands = {
            task[module]["validate"].replace("=%s", "").removesuffix(" %s")
            for task in tasks
            for module in ("ansible.builtin.template", "ansible.builtin.copy")
            if "validate" in task.get(module, {})
        }
        check_mode_tasks = [task for task in tasks if "facts_valid_command" in task.get("vars", {})]
        assert {" ".join(task["vars"]["facts_valid_command"]) for task in check_mode_tasks} == validate_commands, role
        assert all("ansible_check_mode" in task["when"] for task in check_mode_tasks)


def test_comparison_with_the_inventory_covers_each_written_file() -> None:
    """The configure role skips write.yml if the listed files match, so it would not repair any other."""
    expected = load_yaml("roles", "configure", "vars", "main.yml")["configure_files"]
    written = {
        re.sub(r"{{.*?}}", "", arguments["dest"].removeprefix("/etc/rocinante/"))
        for name in ("write.yml", "tls_clients.yml")
        for task in iter_tasks(load_yaml("roles", "configure", "tasks", name))
        for arguments in task.values()
        if isinstance(arguments, dict) and "dest" in arguments
    }
    assert {name for name in written if f"'{name}'" not in expected} == set()


def test_local_tasks_override_inventory_become() -> None:
    """The keyword alone would run sudo on the control machine if the inventory sets ansible_become."""
    for path in COLLECTION.glob("roles/*/tasks/*.yml"):
        text = path.read_text()
        for task in iter_tasks(yaml.safe_load(text) if "localhost" in text else []):
            if task.get("delegate_to") == "localhost" and "ansible.builtin.set_fact" not in task:
                assert task.get("vars", {}).get("ansible_become") is False, f"{path}: {task['name']}"


@pytest.mark.parametrize(
    "name",
    [
        "add_node",
        "lost_majority",
        "remove_node",
        "restart",
        "restore",
        "rotate_authority",
        "rotate_secrets",
        "upgrade",
    ],
)
def test_node_playbook_ends_with_agents(name: str) -> None:
    plays = load_yaml("playbooks", f"{name}.yml")
    # Finalizing comes later, because a failed agent must stop the run while a rollback is still possible.
    while plays[-1]["name"] in ("Finalize or report a held upgrade", "Verify the result"):
        plays.pop()
    assert plays[-1]["ansible.builtin.import_playbook"] == "update_agents.yml"


def test_site_playbook_verifies_agents_after_the_last_change_of_a_node() -> None:
    names = [play["name"] for play in load_yaml("playbooks", "site.yml")]
    assert names[names.index("Prepare the hosts of the agents") + 1 :] == [
        "Configure and verify the agents, one host at a time",
        "Write the scrape configuration",
        "Verify the result",
    ]


@pytest.mark.parametrize(
    "name",
    sorted(
        set(PLAYBOOKS)
        - {"inventory.yml", "replace_tokens.yml", "switch_authority.yml", "update_agents.yml", "update_prometheus.yml"}
    ),
)
def test_playbook_begins_with_the_inventory_check(name: str) -> None:
    assert load_yaml("playbooks", name)[0]["ansible.builtin.import_playbook"] == "inventory.yml"


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario_steps_match_its_playbooks(scenario: str) -> None:
    """Without a verify.yml, molecule also skips the `verify FILE` steps."""
    directory = COLLECTION / "extensions" / "molecule" / scenario
    sequence = yaml.safe_load((directory / "molecule.yml").read_text())["scenario"]["test_sequence"]
    stages = {step.removeprefix("verify ") for step in sequence if step.startswith("verify ")}
    assert "verify" in sequence
    assert {path.name for path in directory.glob("*.yml")} == {"molecule.yml", "converge.yml", "verify.yml", *stages}


def test_known_variable_list_is_complete() -> None:
    """The facts role rejects near misses of these names, so the list must include every variable that is read."""
    known = set(load_yaml("roles", "facts", "vars", "main.yml")["facts_known"])
    files = [path for subdir in ("roles", "playbooks") for path in COLLECTION.glob(f"{subdir}/**/*") if path.is_file()]
    files = [path for path in files if path.suffix != ".pyc"]
    used = {name for path in files for name in re.findall(r"\brocinante_[a-z_]+", path.read_text())}
    groups_and_files = {"rocinante_roll", "rocinante_restore_", "rocinante_restore_True", "rocinante_"}
    groups_and_files.add("rocinante_prometheus")
    groups_and_files.add("rocinante_services")  # the gateway's nftables table
    prefixed = set(load_yaml("roles", "facts", "vars", "main.yml")["facts_prefixed"])
    assert used - groups_and_files - prefixed == known
    for role in ("agent", "affinity", "balancer", "director", "gateway", "ratelimit"):
        options = load_yaml("roles", role, "meta", "argument_specs.yml")["argument_specs"]["main"]["options"]
        assert {f"rocinante_{name}" for name in options} <= prefixed
    assert (
        known - set(re.findall(r"`(rocinante_[a-z_]+)`", (COLLECTION / "../docs/ansible/inventory.md").read_text()))
        == set()
    )


@pytest.mark.slow
def test_example_inventory_renders_valid_configurations(tmp_path: Path) -> None:
    rendered_hosts = {"dc1": ("dc1a", "dc1b"), "dc2": ("dc2a",)}  # three of six hosts, since each takes seconds
    dns_host_vars = {"rocinante_address": "DC1a.Example.Net."}
    (tmp_path / "more.yml").write_text(yaml.safe_dump({"rocinante": {"hosts": {"dc1a": dns_host_vars}}}))
    addresses = {
        datacenter: [f"{network}.{10 + position}" for position in (1, 2, 3)]
        for datacenter, network in (("dc1", "192.0.2"), ("dc2", "198.51.100"))
    }
    addresses["dc1"][0] = "dc1a.example.net"
    limit = ",".join(host for hosts in rendered_hosts.values() for host in hosts)
    result = render_configs(tmp_path, "-i", str(tmp_path / "more.yml"), "--limit", limit)
    assert result.returncode == 0, result.stdout + result.stderr
    for number, datacenter in enumerate(("dc1", "dc2"), 1):
        hosts = [f"{datacenter}{letter}" for letter in "abc"]
        texts = {(tmp_path / f"{host}.yaml").read_text() for host in rendered_hosts[datacenter]}
        assert len(texts) == 1, "all nodes of a datacenter must have the same file"
        settings, standalone_settings = (
            (tmp_path / f"{hosts[0]}.{kind}").read_text() for kind in ("settings", "alone")
        )
        assert settings == standalone_settings, "adding a datacenter must not restart any node"
        config, warnings = load_config(tmp_path / f"{hosts[0]}.yaml")
        assert warnings == []
        assert (config.name, config.datacenter) == ("example", datacenter)
        assert [(node.name, node.endpoint, node.rest) for node in config.controllers] == [
            (host, f"{address}:7400", 7401) for host, address in zip(hosts, addresses[datacenter], strict=True)
        ]
        remote_datacenter = f"dc{3 - number}"
        assert config.datacenters == (
            DatacenterConfig(remote_datacenter, tuple(f"{address}:7400" for address in addresses[remote_datacenter])),
        )
        assert "Example" not in texts.pop(), "the address must be normalized, since certificates are issued for it"


@pytest.mark.parametrize("name", ["rotate_secrets", "rotate_authority"])
def test_rotation_verifies_all_nodes_are_in_play_before_health_check(name: str) -> None:
    play = next(play for play in load_yaml("playbooks", f"{name}.yml") if play["name"] == "Run the preflight checks")
    tasks = [task["name"] for task in play["tasks"]]
    assert tasks.index("Verify that the play includes all affected nodes") < tasks.index(
        "Verify that a majority serves"
    )


@pytest.mark.slow
def test_invalid_setting_is_rejected_before_write(tmp_path: Path) -> None:
    result = render_configs(
        tmp_path, "--limit", "dc1a", "--extra-vars", '{"rocinante_settings": {"timers": {"electionMs": 1}}}'
    )
    assert result.returncode != 0
    assert "electionMs" in result.stdout + result.stderr
    assert not list(tmp_path.glob("dc*.yaml"))


AGENT_PLAYBOOK: Final = """\
- hosts: dc1a
  connection: local
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: agent, tasks_from: token}
"""
TOKEN: Final = "agents-0123456789abcdef"


@pytest.mark.root
def test_agent_token_appears_only_in_private_file(tmp_path: Path) -> None:
    """If the variable is unset, the role removes only a token that it wrote, never one set by the operator. The file
    remains, because its mtime signals the token change to all agents on the host."""
    (tmp_path / "agent.yml").write_text(AGENT_PLAYBOOK)
    file = tmp_path / "agents.env"

    def run_agent_role(token: str) -> str:
        extra = (
            "-e",
            INTERPRETER_OPTION,
            "-e",
            json.dumps({"agent_directory": str(tmp_path), "agent_token": token and f"{token}.MII{'A' * 500}"}),
        )
        command = (str(BIN / "ansible-playbook"), "-i", "inventories/example", *extra, "--diff", "-vvv")
        result = run_ansible(tmp_path, *command, str(tmp_path / "agent.yml"))
        assert token == "" or token not in result.stdout + result.stderr
        return result.stdout + result.stderr

    assert "changed=1 " in run_agent_role(TOKEN)
    assert file.read_text().splitlines()[1:] == [f"ROCINANTE_TOKEN={TOKEN}"]
    assert file.stat().st_mode & 0o777 == 0o600
    assert "16 to 128 letters" in run_agent_role("a token with spaces in it")
    assert "changed=1 " in run_agent_role("")
    assert TOKEN not in file.read_text()
    file.write_text("ROCINANTE_TOKEN=mine-0123456789abcdef\n")
    assert "changed=0 " in run_agent_role("")
    assert "mine" in file.read_text()


@pytest.mark.slow
def test_backups_are_daily_unless_turned_off(tmp_path: Path) -> None:
    settings = {"default": {}, "empty": {"rocinante_backup_schedule": ""}, "off": {"rocinante_backup_schedule": False}}
    (tmp_path / "hosts.yml").write_text(yaml.safe_dump({"all": {"hosts": settings}}))
    report = "{{ inventory_hostname }}: [{{ backup_schedule }}] keep {{ backup_keep }}"
    play = {
        "hosts": "all",
        "gather_facts": False,
        "vars_files": [str(COLLECTION / "roles/backup/defaults/main.yml")],
        "tasks": [{"debug": {"msg": report}}],
    }
    (tmp_path / "play.yml").write_text(yaml.safe_dump([play]))
    output = run_ansible(tmp_path, "ansible-playbook", "-i", f"{tmp_path}/hosts.yml", f"{tmp_path}/play.yml").stdout
    for expected in ("default: [daily] keep 7", "empty: []", "off: []"):
        assert expected in output


@pytest.mark.parametrize("playbook", ["site.yml", "add_node.yml", "lost_majority.yml"])
def test_playbooks_that_install_a_node_always_apply_the_backup_schedule(playbook: str) -> None:
    (task,) = (
        task
        for play in load_yaml("playbooks", playbook)
        for task in play.get("tasks", [])
        if (task.get("ansible.builtin.include_role") or task.get("ansible.builtin.import_role", {})).get("tasks_from")
        == "schedule"
    )
    assert "when" not in task
