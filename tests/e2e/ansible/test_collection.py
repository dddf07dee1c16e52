"""Tests of the Ansible collection that need no host: its declarations are consistent, and the configurations that it
renders are valid.

`make collection-test` runs the slow tests in `test_lint_and_playbooks.py`: the linter and plays on the example
inventory."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from rocinante.config import Datacenter, load_config
from tests.e2e.ansible.commands import BIN, COLLECTION, INTERPRETER, call, loaded, render

ROLES: Final = sorted(path.name for path in (COLLECTION / "roles").iterdir())
PLAYBOOKS: Final = sorted(path.name for path in (COLLECTION / "playbooks").glob("*.yml"))

pytestmark = pytest.mark.timeout(600)  # needs seconds of CPU time, but minutes on a loaded host


@pytest.mark.parametrize("role", ROLES)
def test_argument_specs_are_the_defaults(role: str) -> None:
    """Every default appears in the argument specs with the same value, and options without a default are required."""
    specs = loaded("roles", role, "meta", "argument_specs.yml")["argument_specs"]
    defaults = loaded("roles", role, "defaults", "main.yml")
    described: dict[str, Any] = {}
    for entry, spec in specs.items():
        file = COLLECTION / "roles" / role / "tasks" / f"{entry}.yml"
        assert file.exists(), f"the argument specs list {entry}, but {file.name} does not exist"
        for name, option in spec["options"].items():
            assert described.setdefault(name, option) == option, f"{name} has conflicting argument specs"
            assert option["description"]
            assert ("default" in option) != option.get("required", False), name
    assert {name: option["default"] for name, option in described.items() if "default" in option} == defaults
    assert all(name.startswith(f"{role}_") for name in described)


def test_the_check_of_argument_specs_covers_all_roles() -> None:
    assert {"facts", "preflight", "install", "configure", "gate", "roll"} <= set(ROLES)


def test_every_playbook_is_one(tmp_path: Path) -> None:
    files = ["site.yml", *(f"playbooks/{name}" for name in PLAYBOOKS)]
    extra = ["-e", "membership_host=dc1a"]
    done = call(tmp_path, str(BIN / "ansible-playbook"), "--syntax-check", *extra, *files)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_rolling_play_takes_one_host_at_a_time() -> None:
    """Only `serial: 1` also stops at an unreachable host. With a list or a percentage, the play continues."""
    names = "restart rotate_authority rotate_secrets site upgrade"
    rolling = [
        (name, play)
        for name in PLAYBOOKS
        for play in loaded("playbooks", name)
        if play.get("hosts") == "rocinante_roll"
    ]
    assert {name for name, _ in rolling} == {f"{name}.yml" for name in names.split()}
    for name, play in rolling:
        assert (play["serial"], play["any_errors_fatal"], play["max_fail_percentage"]) == (1, True, 0), name


def test_every_rescue_ends_in_a_failure() -> None:
    found = [
        (path, task["rescue"][-1])
        for path in COLLECTION.glob("roles/*/tasks/*.yml")
        for task in yaml.safe_load(path.read_text())
        if "rescue" in task
    ]
    assert found
    assert all("ansible.builtin.fail" in last for _, last in found)


def conditions(part: Any) -> Iterator[Any]:
    """Yields all conditions nested in a fragment of a playbook or task file."""
    if isinstance(part, list):
        for each in part:
            yield from conditions(each)
    elif isinstance(part, dict):
        for key, value in part.items():
            if key in ("when", "that", "until", "failed_when", "changed_when"):
                yield from value if isinstance(value, list) else [value]
            else:
                yield from conditions(value)


def test_every_condition_is_one() -> None:
    """YAML parses a condition that contains a colon and a space as a mapping. Ansible rejects that only when it reaches
    the task."""
    found = [
        (str(path), condition)
        for path in COLLECTION.rglob("*.yml")
        for condition in conditions(yaml.safe_load(path.read_text().replace("!unsafe ", "")))
    ]
    assert len(found) > len(ROLES)
    assert [each for each in found if not isinstance(each[1], str | bool)] == []


def tasks_of(part: Any) -> Iterator[dict[str, Any]]:
    """Yields all tasks in a task list, including those nested in blocks."""
    for task in part:
        yield task
        for block in ("block", "rescue", "always"):
            yield from tasks_of(task.get(block, []))


def test_check_mode_validates_what_a_run_validates() -> None:
    """Ansible runs `validate` only when it writes a file, so in check mode the role must run the same command
    itself."""
    for role in ROLES:
        tasks = [
            task
            for path in COLLECTION.glob(f"roles/{role}/tasks/*.yml")
            for task in tasks_of(yaml.safe_load(path.read_text().replace("!unsafe ", "")))
        ]
        written = {
            task[module]["validate"].replace("=%s", "").removesuffix(" %s")
            for task in tasks
            for module in ("ansible.builtin.template", "ansible.builtin.copy")
            if "validate" in task.get(module, {})
        }
        checked = [task for task in tasks if "facts_valid_command" in task.get("vars", {})]
        assert {" ".join(task["vars"]["facts_valid_command"]) for task in checked} == written, role
        assert all("ansible_check_mode" in task["when"] for task in checked)


def test_the_list_of_variables_is_complete() -> None:
    """The facts role rejects near misses of these names, so the list must include every variable that is read."""
    known = set(loaded("roles", "facts", "vars", "main.yml")["facts_known"])
    files = [path for part in ("roles", "playbooks") for path in COLLECTION.glob(f"{part}/**/*") if path.is_file()]
    read = {name for path in files for name in re.findall(r"\brocinante_[a-z_]+", path.read_text())}
    groups_and_files = {"rocinante_roll", "rocinante_restore_", "rocinante_restore_True", "rocinante_"}
    assert read - groups_and_files == known
    assert known - set(re.findall(r"`(rocinante_[a-z_]+)`", (COLLECTION / "README.md").read_text())) == set()


def test_the_example_inventory_makes_configurations_that_load(tmp_path: Path) -> None:
    written = {"dc1": ("dc1a", "dc1b"), "dc2": ("dc2a",)}  # three of six hosts, since each takes seconds
    named = {"rocinante_address": "DC1a.Example.Net."}
    (tmp_path / "more.yml").write_text(yaml.safe_dump({"rocinante": {"hosts": {"dc1a": named}}}))
    places = {f"dc{number}": [f"10.81.{number}.{10 + position}" for position in (1, 2, 3)] for number in (1, 2)}
    places["dc1"][0] = "dc1a.example.net"
    limit = ",".join(host for hosts in written.values() for host in hosts)
    done = render(tmp_path, "-i", str(tmp_path / "more.yml"), "--limit", limit)
    assert done.returncode == 0, done.stdout + done.stderr
    for number, datacenter in enumerate(("dc1", "dc2"), 1):
        hosts = [f"{datacenter}{letter}" for letter in "abc"]
        texts = {(tmp_path / f"{host}.yaml").read_text() for host in written[datacenter]}
        assert len(texts) == 1, "all nodes of a datacenter must have the same file"
        settings, alone = ((tmp_path / f"{hosts[0]}.{kind}").read_text() for kind in ("settings", "alone"))
        assert settings == alone, "adding a datacenter must not restart any node"
        config, warnings = load_config(tmp_path / f"{hosts[0]}.yaml")
        assert warnings == []
        assert (config.name, config.datacenter) == ("example", datacenter)
        assert [(node.name, node.endpoint, node.rest) for node in config.controllers] == [
            (host, f"{place}:7400", 7401) for host, place in zip(hosts, places[datacenter], strict=True)
        ]
        other = f"dc{3 - number}"
        assert config.datacenters == (Datacenter(other, tuple(f"{place}:7400" for place in places[other])),)
        assert "Example" not in texts.pop(), "the address must be normalized, since certificates are issued for it"


@pytest.mark.parametrize("name", ["rotate_secrets", "rotate_authority"])
def test_what_all_nodes_need_together_refuses_a_part_of_them_first(name: str) -> None:
    tasks = [task["name"] for task in loaded("playbooks", f"{name}.yml")[0]["tasks"]]
    assert tasks.index("Verify that the play includes all affected nodes") < tasks.index(
        "Verify that the cluster is healthy"
    )


def test_a_wrong_setting_is_refused_before_it_is_written(tmp_path: Path) -> None:
    done = render(tmp_path, "--limit", "dc1a", "--extra-vars", '{"rocinante_settings": {"timers": {"electionMs": 1}}}')
    assert done.returncode != 0
    assert "electionMs" in done.stdout + done.stderr
    assert not list(tmp_path.glob("dc*.yaml"))


AGENT: Final = """\
- hosts: dc1a
  connection: local
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: agent}
"""
TOKEN: Final = "agents-0123456789abcdef"


@pytest.mark.root
def test_the_token_of_agents_is_in_a_file_for_root_and_nowhere_else(tmp_path: Path) -> None:
    """If the variable is unset, the role removes only a token that it wrote, never one set by the operator. The file
    remains, because its mtime signals the token change to all agents on the host."""
    (tmp_path / "agent.yml").write_text(AGENT)
    (tmp_path / "rocinante.yaml").touch()
    file = tmp_path / "agents.env"

    def play(token: str) -> str:
        extra = ("-e", INTERPRETER, "-e", json.dumps({"agent_directory": str(tmp_path), "agent_token": token}))
        command = (str(BIN / "ansible-playbook"), "-i", "inventories/example", *extra, "--diff", "-vvv")
        done = call(tmp_path, *command, str(tmp_path / "agent.yml"))
        assert token == "" or token not in done.stdout + done.stderr
        return done.stdout + done.stderr

    assert "changed=1 " in play(TOKEN)
    assert file.read_text().splitlines()[1:] == [f"ROCINANTE_TOKEN={TOKEN}"]
    assert file.stat().st_mode & 0o777 == 0o600
    assert "16 to 128 letters" in play("a token with spaces in it")
    assert "changed=1 " in play("")
    assert TOKEN not in file.read_text()
    file.write_text("ROCINANTE_TOKEN=mine-0123456789abcdef\n")
    assert "changed=0 " in play("")
    assert "mine" in file.read_text()
