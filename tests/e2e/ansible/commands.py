"""Runs Ansible commands against the collection and loads its YAML files."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import yaml

from tests.e2e.hosts.lab import SSH_VARIABLES, Lab
from tests.support.tools import ROOT

COLLECTION: Final = ROOT / "ansible"
BIN: Final = Path(sys.executable).parent
INTERPRETER_OPTION: Final = "ansible_python_interpreter={{ ansible_playbook_python }}"
SECURITY: Final = {"tls": "false", "tls_names": [], "uses_secret": False, "has_access": False}
"""What the configure role would read from the nodes of a cluster without TLS."""
RENDER_PLAYBOOK: Final = """\
- hosts: rocinante
  connection: local
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: facts}
    - ansible.builtin.template:
        src: ROLE/templates/rocinante.yaml.j2
        dest: OUT/{{ inventory_hostname }}.yaml
        mode: "0600"
        validate: PYTHON -c 'from rocinante.cli.main import main; main()' config check %s
      vars: VARS
    - ansible.builtin.template:
        src: ROLE/templates/node.settings.j2
        dest: OUT/{{ inventory_hostname }}.settings
        mode: "0600"
      vars: VARS
    - ansible.builtin.template:
        src: ROLE/templates/node.settings.j2
        dest: OUT/{{ inventory_hostname }}.alone
        mode: "0600"
      vars: ALONE
"""


def run_ansible(
    directory: Path, *command: str, lab: Lab | None = None, cwd: Path = COLLECTION
) -> subprocess.CompletedProcess[str]:
    """Runs an Ansible command with its home, cache and temporary files in `directory`. It runs in the network of `lab`,
    and without one it cannot connect to any host."""
    environment = {
        **os.environ,
        **(lab.ansible_environment if lab else dict.fromkeys(SSH_VARIABLES, str(Path(__file__).with_name("no_ssh")))),
        "ANSIBLE_CONFIG": str(COLLECTION / "ansible.cfg"),
        "PATH": f"{BIN}:{os.environ['PATH']}",
        "ANSIBLE_HOME": str(directory / "ansible"),
        "ANSIBLE_LOCAL_TEMP": str(directory / "tmp"),
        "ANSIBLE_LOCALHOST_WARNING": "False",
        "XDG_CACHE_HOME": str(directory / "cache"),
        "ANSIBLE_CALLBACK_PLUGINS": str(ROOT / "tests/e2e/hosts/plugins"),
        "PYTHONUNBUFFERED": "",  # unbuffered, Python reads a pipelined module one byte at a time
        "NO_COLOR": "1",
        "ANSIBLE_FORCE_COLOR": "0",
        "LC_ALL": "C.UTF-8",
        "PYTHONPATH": str(ROOT),
    }
    if lab:
        command = (*lab.prefix, *command)
    return subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False
    )


def load_yaml(*parts: str) -> Any:
    return yaml.safe_load(COLLECTION.joinpath(*parts).read_text())


def render_configs(
    tmp_path: Path, *extra_args: str, inventory: str = "inventories/example", collection: Path = COLLECTION
) -> subprocess.CompletedProcess[str]:
    """Renders each node's configuration from an inventory, using the templates of the configure role."""
    role = collection / "roles" / "configure"
    variables = load_yaml(str(role), "defaults", "main.yml") | load_yaml(str(role), "vars", "main.yml")
    variables["configure_security"] = SECURITY
    playbook = tmp_path / "render.yml"
    text = RENDER_PLAYBOOK.replace("ROLE", str(role)).replace("OUT", str(tmp_path))
    text = text.replace("VARS", json.dumps(variables)).replace("PYTHON", sys.executable)
    playbook.write_text(text.replace("ALONE", json.dumps(variables | {"configure_datacenters": []})))
    return run_ansible(
        tmp_path,
        "env",
        f"ANSIBLE_ROLES_PATH={role.parent}",
        str(BIN / "ansible-playbook"),
        "-i",
        inventory,
        "-e",
        INTERPRETER_OPTION,
        *extra_args,
        str(playbook),
    )
