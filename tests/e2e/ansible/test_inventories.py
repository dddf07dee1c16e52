"""Tests how the playbooks fit an existing inventory and its hosts (`make collection-test`). No host is contacted."""

import json
import os
import re
from pathlib import Path

import pytest
import yaml

from tests.e2e.ansible.commands import BIN, COLLECTION, INTERPRETER_OPTION, run_ansible

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]
NODES = {"rocinante": {"hosts": {"node1": None}, "vars": {"rocinante_cluster": "shop", "rocinante_datacenter": "dc1"}}}
MAIL = {"gateways": {"hosts": {"mail1": None}}}


def run(directory: Path, inventory, *arguments: str, cwd: Path = COLLECTION) -> tuple[int, str]:
    (directory / "inventory").mkdir(exist_ok=True)
    (directory / "inventory/hosts.yml").write_text(yaml.safe_dump(inventory))
    path = f"PATH={directory}/bin:{BIN}:{os.environ['PATH']}"
    command = ("ansible-playbook", "-i", f"{directory}/inventory/hosts.yml", "-e", INTERPRETER_OPTION, *arguments)
    result = run_ansible(directory, "env", path, *command, cwd=cwd)
    return result.returncode, " ".join((result.stdout + result.stderr).split())


def run_locally(directory: Path, inventory, tasks, variables, cwd: Path = COLLECTION) -> tuple[int, str]:
    (directory / "play.yml").write_text(yaml.safe_dump([{"hosts": "node1", "tasks": tasks}]))
    extra = json.dumps({"ansible_connection": "local"} | variables)
    return run(directory, inventory, "-e", extra, f"{directory}/play.yml", cwd=cwd)


@pytest.mark.parametrize("playbook", ["site.yml", "playbooks/backup.yml", "playbooks/uninstall.yml"])
def test_default_inventory_is_refused_before_any_connection(tmp_path, playbook):
    result = run_ansible(tmp_path, "ansible-playbook", playbook)
    assert result.returncode == 2
    assert "still have the addresses of the example inventory" in result.stdout
    assert "UNREACHABLE" not in result.stdout


@pytest.mark.parametrize("playbook", ["site.yml", "rocinante.cluster.site"])
def test_failed_run_ends_with_a_summary(tmp_path, playbook):
    summary = run_ansible(tmp_path, "ansible-playbook", playbook).stdout.partition("\nSUMMARY")[2]
    assert summary.splitlines()[1:] == [
        "Changed: nothing",
        "Left out: no host",
        "Failed on dc1a: Verify that the example inventory has been edited",
        "Next: Follow the error message above, then run site.yml again.",
    ]


@pytest.mark.parametrize("playbook", ["site", "upgrade", "rotate_secrets", "agents", "gateways"])
def test_prefixed_group_hides_the_unprefixed_ones(tmp_path, playbook):
    arguments = ("--list-hosts", f"playbooks/{playbook}.yml")
    assert "mail1" in run(tmp_path, NODES | MAIL, *arguments)[1]
    assert "mail1" not in run(tmp_path, NODES | MAIL | {"rocinante_sniffers": {}}, *arguments)[1]
    assert "gateway1" in run(tmp_path, NODES | {"rocinante_gateways": {"hosts": {"gateway1": None}}}, *arguments)[1]


def test_unprefixed_group_gets_a_notice_before_any_connection(tmp_path):
    _, output = run(tmp_path, NODES | MAIL, "site.yml")
    assert re.search(r"NOTICE: The hosts of the groups gateways .*rocinante_gateways: \{\}.* UNREACHABLE", output)
    assert "NOTICE" not in run(tmp_path, NODES, "site.yml")[1]


def test_scenario_inventory_is_refused_outside_its_lab(tmp_path):
    inventory = "extensions/molecule/inventory/smoke.yml"
    result = run_ansible(tmp_path, "ansible", "-i", inventory, "dc1a", "-m", "ping")
    assert "works only in the network namespace of its lab" in result.stdout
    assert "UNREACHABLE" not in result.stdout


@pytest.mark.parametrize("place", ["", "inventory", "work", "nowhere"])
def test_relative_package_is_found_or_the_places_are_listed(tmp_path, place):
    """The playbook is in `tmp_path`."""
    for name in ("tree/DEBIAN", "inventory", "work", "nowhere"):
        (tmp_path / name).mkdir(parents=True)
    control = "Package: rocinante\nVersion: 9.8.7\nArchitecture: all\nMaintainer: none\nDescription: none\n"
    (tmp_path / "tree/DEBIAN/control").write_text(control)
    run_ansible(tmp_path, "dpkg-deb", "--build", f"{tmp_path}/tree", f"{tmp_path}/{place}/new.deb")
    tasks = [
        {"import_role": {"name": "install", "tasks_from": "versions"}},
        {"debug": {"msg": "version {{ install_new_version }}"}},
    ]
    _, output = run_locally(tmp_path, NODES, tasks, {"rocinante_package": "new.deb"}, cwd=tmp_path / "work")
    tried = ", ".join(str(tmp_path / name / "new.deb") for name in ("", "inventory", "work"))
    assert (f"new.deb was not found. Tried: {tried}" if place == "nowhere" else "version 9.8.7") in output


@pytest.mark.parametrize(
    ("entry_point", "state", "needs_file"),
    [
        ("main", "installed", False),
        ("missing", "installed", False),
        ("main", "not-installed", True),
        ("missing", "unpacked", True),
        ("plan_agents", "installed", True),
    ],
)
def test_package_file_is_needed_only_to_install_it(tmp_path, entry_point, state, needs_file):
    (query := tmp_path / "dpkg-query").write_text(f"#!/bin/sh\nprintf {state}/1.0\n")
    query.chmod(0o755)
    role = {"import_role": {"name": "install", "tasks_from": entry_point}}
    tasks = [role | {"environment": {"PATH": f"{tmp_path}:/usr/bin:/bin"}}]
    status, output = run_locally(tmp_path, NODES, tasks, {"rocinante_package": "absent.deb"})
    assert status == (2 if needs_file else 0), output
    assert ("absent.deb was not found" in output) == needs_file


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"preflight_supported": ["Debian 1"]}, "the supported systems are Debian 1,"),
        ({"preflight_architectures": ["m68k"]}, "but the package supports only m68k"),
    ],
)
def test_preflight_names_an_unsupported_platform(tmp_path, variables, message):
    host = {"distribution": "Debian", "distribution_major_version": "12", "distribution_version": "12.1"}
    facts = {"ansible_facts": host | {"service_mgr": "systemd", "architecture": "aarch64"}}
    tasks = [{"import_role": {"name": "preflight", "tasks_from": "platform"}}]
    status, output = run_locally(tmp_path, NODES, tasks, variables | facts)
    assert (status, message in output, "changed=0" in output) == (2, True, True), output


FAKE_GETENT = """#!/bin/sh
if [ -e "$0.own" ]; then cat "$0.own"; rm "$0.own"; else cat "$0.others"; fi
"""


@pytest.mark.parametrize(
    ("own", "others", "message"),
    [
        ("127.0.1.1", "192.0.2.11", "listens on 192.0.2.11 127.0.1.1."),
        ("192.0.2.11", "192.0.2.11", "listens on its name."),
        ("127.0.1.1", "203.0.113.1", "no other node resolves it to an address of that host"),
        ("127.0.1.1", "", "so only that host can reach the node"),
    ],
)
def test_node_listens_where_the_others_expect_it(tmp_path, own, others, message):
    files = {"getent": FAKE_GETENT, "hostname": "#!/bin/sh\necho 198.51.100.1 192.0.2.11\n"}
    files |= {"getent.own": f"{own} STREAM node1\n", "getent.others": f"{others} STREAM node1\n"}
    (tmp_path / "bin").mkdir()
    for name, text in files.items():
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)
    hosts = dict.fromkeys(["node1", "node2"] if others else ["node1"])
    tasks = [
        {"import_role": {"name": "facts"}},
        {"debug": {"msg": "listens on {{ facts_peers[0].listen | default(['its name']) | join(' ') }}."}},
    ]
    inventory = {"rocinante": NODES["rocinante"] | {"hosts": hosts}}
    assert message in run_locally(tmp_path, inventory, tasks, {"facts_writes_config": True})[1]
