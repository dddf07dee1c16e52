"""Turns the first deployment of ansible/README.md into a script for a lab: `python -m tests.e2e.hosts.readme LAB`.

The script has the README's blocks in their order. Only the network of their addresses is replaced. It runs in a copy of
the collection, where `make package` yields the package that the lab has built already."""

import re
import shlex
import shutil
import sys
import textwrap
from pathlib import Path
from typing import Final, NamedTuple

from tests.e2e.hosts import lab
from tests.e2e.hosts.names import USER
from tests.e2e.hosts.packages import PACKAGE_DIR, ROOT

_README_NETWORK: Final = "10.1.0."
_LAB_NETWORK: Final = f"{lab.NETWORK}.1."
_BLOCK: Final = re.compile(r"(?m)^```yaml\n(?P<yaml>(?:.*\n)+?)```$|(?P<commands>(?:^    .*\n)+)")


class Step(NamedTuple):
    text: str
    inventory: str
    commands: str


def list_steps(readme: str) -> list[Step]:
    """Returns the numbered steps of the first deployment."""
    section = readme.partition("## First deployment\n")[2].partition("\n## ")[0].replace(_README_NETWORK, _LAB_NETWORK)
    steps = []
    for text in re.split(r"(?m)^(?=\*\*\d+\. )", section)[1:]:
        blocks = list(_BLOCK.finditer(text))
        inventory, commands = ("".join(block[name] or "" for block in blocks) for name in ("yaml", "commands"))
        steps.append(Step(" ".join(_BLOCK.sub("", text).split()), inventory, textwrap.dedent(commands)))
    return steps


def format_script(steps: list[Step]) -> str:
    inventory = "".join(step.inventory for step in steps)
    backends = re.findall(r"([\d.]+):\d+", re.findall(r"backends: (.*)", inventory)[0])
    lines = []
    for step in steps:
        if step.inventory:
            lines.append(f"printf %s {shlex.quote(step.inventory)} >{re.findall(r'as `(.+?)`', step.text)[0]}")
        elif "on each backend" in step.text:
            lines += [f"printf %s {shlex.quote(step.commands)} | ssh {address} sudo sh -e" for address in backends]
        else:
            lines.append(step.commands.replace(" && ", "\n"))  # `set -e` ignores a failure before &&
    return "\n".join(lines)


def prepare_clone(hosts: lab.Lab) -> Path:
    """Writes the directory, with the script `deploy`, and `operator`, which runs any command with the lab's keys."""
    clone = hosts.directory / "clone"
    shutil.copytree(ROOT / "ansible", clone / "ansible", symlinks=True, dirs_exist_ok=False)
    (clone / ".venv").symlink_to(ROOT / ".venv")
    (clone / "Makefile").write_text(f"package:\n\tmkdir -p dist && ln -sf {PACKAGE_DIR}/rocinante_now.deb dist/\n")
    preamble = f"""\
#!/bin/bash
set -e
unset ANSIBLE_CONFIG ANSIBLE_ROLES_PATH ANSIBLE_COLLECTIONS_PATH ANSIBLE_LIBRARY ANSIBLE_FILTER_PLUGINS
export ANSIBLE_REMOTE_USER={USER} ANSIBLE_SSH_TRANSFER_METHOD=piped
export ANSIBLE_SSH_ARGS='-o ControlMaster=auto -o ControlPersist=300s -o ServerAliveInterval=5'
ssh() {{ {hosts.ssh} -l {USER} -o HostKeyAlias={_LAB_NETWORK}{lab.FIRST_HOST_OCTET} "$@"; }}
cd {clone}
"""
    scripts = {
        "deploy": format_script(list_steps((ROOT / "ansible/README.md").read_text())),
        "operator": '. .venv/bin/activate\ncd ansible\n"$@"\n',
    }
    for name, script in scripts.items():
        (clone / name).write_text(preamble + script)
        (clone / name).chmod(0o755)
    return clone


if __name__ == "__main__":
    print(prepare_clone(lab.find(sys.argv[1])))
