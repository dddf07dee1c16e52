"""Tests the validation that precedes any change, and the state after a failed rolling restart (`make collection-test`).

Hosts are simulated by directories, and systemctl and `rocinante status` by fake scripts."""

import json
import os
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from tests.e2e.ansible.commands import BIN, INTERPRETER_OPTION, load_yaml, run_ansible
from tests.e2e.ansible.node_files import ADDRESSES, create_data_directory, write_config

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

FAKE_SYSTEMCTL: Final = """\
#!/bin/sh
cd "$(dirname "$0")/.."
case "$1" in
show) echo LoadState=loaded; echo "ActiveState=$(cat state)" ;;
start | restart)
    echo "$1" >>starts
    if grep -q broken rocinante.yaml; then echo failed >state; exit 1; fi
    echo active >state ;;
esac
"""
FAKE_ROCINANTE: Final = """\
#!/bin/sh
cd "$(dirname "$0")/.."
[ "$1" = status ] || exit 3
node() {
    printf '{"name": "%s", "role": "%s", "answered": %s, ' "$@"
    printf '"leader": 1, "term": 1, "applied": 1, "commit": 1, "rules": 3, "alarms": []}'
}
own=true; other=true
if [ "$(cat state)" != active ] || grep -q hangs rocinante.yaml; then own=false; fi
if grep -q peer-fails rocinante.yaml; then other=false; fi
echo "{\\"nodes\\": [$(node a follower $own), $(node b leader true), $(node c follower $other)]}"
"""


def run_plays(root: Path, plays: list[dict[str, Any]], variables: dict[str, Any], *options: str) -> tuple[int, str]:
    """Runs plays on the hosts a, b and c, and returns the exit status and the output."""
    (root / "bin").mkdir(exist_ok=True)
    for name, script in {"systemctl": FAKE_SYSTEMCTL, "rocinante": FAKE_ROCINANTE, "getent": "#!/bin/sh\n"}.items():
        (root / "bin" / name).write_text(script)
        (root / "bin" / name).chmod(0o755)
    group_vars = {"rocinante_cluster": "shop", "rocinante_datacenter": "dc1", "ansible_connection": "local"}
    hosts = {name: {"rocinante_address": address} for name, address in ADDRESSES.items()}
    (root / "hosts.yml").write_text(yaml.safe_dump({"rocinante": {"vars": group_vars, "hosts": hosts}}))
    (root / "play.yml").write_text(yaml.safe_dump(plays))
    read_command = [
        "python3",
        "-",
        *(f"{root}/{{{{ item | default(inventory_hostname) }}}}/{subdir}" for subdir in ("etc", "data")),
    ]
    extra = json.dumps({"facts_read_command": read_command, "ansible_become": False, "gate_patience_s": 0} | variables)
    command = ("ansible-playbook", "-i", str(root / "hosts.yml"), "-e", INTERPRETER_OPTION, "-e", extra, *options)
    result = run_ansible(root, "env", f"PATH={root}/bin:{BIN}:{os.environ['PATH']}", *command, str(root / "play.yml"))
    return result.returncode, " ".join((result.stdout + result.stderr).split())


def load_validation_play() -> dict[str, Any]:
    """Returns the play of site.yml that validates the inventory, without the checks of the host's system."""
    play = load_yaml("playbooks", "site.yml")[1]
    play["roles"].remove("preflight")
    del play["pre_tasks"]
    return play


@pytest.mark.parametrize(
    ("variables", "options", "message"),
    [
        ({"rocinante_port": 7500}, "--check --limit=a", "rocinante_port is 7500 in the inventory, but 7400 in"),
        ({"rocinante_cluster": "shpo"}, "--limit=c", "c: rocinante_cluster is shpo in the inventory, but shop in"),
        ({}, "--limit=c", "No node of dc1 responds, and a belongs to a cluster that does not list c"),
        ({"rocinante_settings": {"storage": {"dataDir": "/srv"}}}, "--limit=a", "has storage.dataDir: /srv"),
        ({"rocinante_rest_port": 9001}, "--limit=a", ""),
    ],
)
def test_site_playbook_validates_before_any_change(
    tmp_path: Path, variables: dict[str, Any], options: str, message: str
) -> None:
    for name in "ab":
        write_config(tmp_path / name)
        create_data_directory(tmp_path / name, name)
    status, output = run_plays(tmp_path, [load_validation_play()], variables, *options.split())
    assert (status != 0) == bool(message), output
    assert message in output
    assert "changed=0" in output


@pytest.mark.parametrize(("limit", "message"), [("b", ""), ("c", "a cannot be reached, and may have a cluster")])
def test_site_playbook_with_limit_rejects_new_host_if_peer_unreachable(
    tmp_path: Path, limit: str, message: str
) -> None:
    """A fake ssh script is used, so no connection is made."""
    if not message:
        create_data_directory(tmp_path / "b", "b")
    (tmp_path / "ssh").write_text("#!/bin/sh\nexit 255\n")
    (tmp_path / "ssh").chmod(0o755)
    (tmp_path / "host_vars").mkdir()
    (tmp_path / "host_vars/a.yml").write_text(f"ansible_connection: ssh\nansible_ssh_executable: {tmp_path}/ssh\n")
    play = load_validation_play()
    del play["tasks"][1:]  # these hosts have no secrets, so the next check would need the unreachable one
    status, output = run_plays(tmp_path, [play], {}, f"--limit={limit}")
    assert output.count("a does not respond") == 1
    assert "UNREACHABLE" not in output
    assert ("fatal:" in output) == bool(message)
    assert (status != 0) == bool(message), output
    assert message in output


@pytest.mark.parametrize(
    ("old", "new", "kept", "starts", "message"),
    [
        ("old", "new", "new", 1, ""),
        ("old", "broken", "old", 2, "a has its previous configuration again. a is serving"),
        ("old", "hangs", "old", 2, "a has its previous configuration again."),
        ("old", "peer-fails", "peer-fails", 1, "a is serving"),
        ("broken before", "broken", "broken before", 3, "a is down."),
    ],
)
def test_rolling_restart_recovers_node_after_failure(
    tmp_path: Path, old: str, new: str, kept: str, starts: int, message: str
) -> None:
    file = tmp_path / "rocinante.yaml"
    file.write_text(old)
    (tmp_path / "rocinante.yaml.next").write_text(new)
    (tmp_path / "state").write_text("active")
    roll_play = next(
        candidate for candidate in load_yaml("playbooks", "site.yml") if "rocinante_roll" in candidate.get("hosts", "")
    )
    variables = {"configure_staged": True, "configure_staged_files": [str(file)]}
    status, output = run_plays(tmp_path, [{"hosts": "a", "roles": ["facts"]}, roll_play | {"hosts": "a"}], variables)
    assert (status != 0) == bool(message), output
    assert message in output
    assert file.read_text() == kept
    assert len((tmp_path / "starts").read_text().split()) == starts
    assert ("Bring it back with: systemctl restart rocinante@a" in output) == ("is down" in message)
    if not message:
        assert list(tmp_path.glob("rocinante.yaml.*")) == []


def test_rolling_update_prints_recovery_command_before_ssh_is_lost(tmp_path: Path) -> None:
    """The rolled task stops the node and then switches to a fake ssh that simulates a lost connection."""
    (tmp_path / "state").write_text("active")
    (tmp_path / "ssh").write_text("#!/bin/sh\nexit 255\n")
    (tmp_path / "ssh").chmod(0o755)
    tasks = [
        {"copy": {"content": "inactive", "dest": str(tmp_path / "state")}},
        {"ping": None, "vars": {"ansible_connection": "ssh", "ansible_ssh_executable": str(tmp_path / "ssh")}},
    ]
    (tmp_path / "roles/lost/tasks").mkdir(parents=True)
    (tmp_path / "roles/lost/tasks/main.yml").write_text(yaml.safe_dump(tasks))
    roll_play = {
        "hosts": "a",
        "roles": ["facts", {"role": "roll", "vars": {"roll_role": "lost", "roll_tasks": "main"}}],
    }
    status, output = run_plays(tmp_path, [roll_play], {})
    assert status != 0
    last_message, _, rest = output.rpartition("systemctl start rocinante@a")
    assert last_message.endswith("a may stay stopped. Then run on a: ")
    assert "UNREACHABLE" in rest
