"""Real nodes on the local host that playbooks manage through a local connection and a fake systemctl."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import yaml

from rocinante.client import Client
from tests.e2e.ansible.commands import BIN, run_ansible
from tests.support.ports import free_ports
from tests.support.tools import ROOT

FAULT_CHECK_SCRIPT: Final = """
for fault in {root}/faults/*; do
    if [ -f "$fault" ] && echo "$(basename "$0") $*" | grep -Eq "$(head -n 1 "$fault")"; then
        case "$fault" in *.once) rm "$fault" ;; esac
        echo "injected fault" >&2; exit 1
    fi
done
"""
FAKE_SYSTEMCTL: Final = """
echo "$*" >>{root}/systemctl.log
for word; do case "$word" in rocinante@*) name=${{word#rocinante@}} ;; esac; done
host={root}/$name
running() {{ ! flock --nonblock "$host/running" true; }}
case "$*" in
*show*) echo LoadState=loaded; if running; then echo ActiveState=active; else echo ActiveState=inactive; fi ;;
*is-enabled*) echo enabled ;;
*stop*) kill "$(cat "$host/pid")"; flock "$host/running" true ;;
*start*)
    # The timeout ends the node even if the test is killed.
    exec 9>"$host/running"; flock 9
    setsid timeout --foreground 900 {python} -m rocinante.cli.main node --config "$host/rocinante.yaml" \\
        --name "$name" --data-dir "$host/lib/$name" </dev/null >>"$host/log" 2>&1 &
    echo $! >"$host/pid" ;;
esac
"""
PRIVATE_ETC_SCRIPT: Final = """\
mkdir -p "$0/upper/rocinante" "$0/work"
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$0/upper,workdir=$0/work" /etc
mount -t tmpfs none /etc/rocinante
grep -q ^rocinante: /etc/group || echo rocinante:x:64123: >>/etc/group
exec "$@"
"""


class LocalHosts:
    """The hosts of the cluster `shop`, each with its own directory under `root`."""

    def __init__(self, root: Path, datacenters: dict[str, list[str]]) -> None:
        self.root = root
        self.hosts: dict[str, dict[str, Any]] = {}
        """The inventory variables of each host."""
        self.groups: dict[str, Any] = {}
        """The other groups of the inventory."""
        self.prefix: list[str] = []
        """The command that runs Ansible."""
        for name in ("bin", "faults"):
            (root / name).mkdir()
        self.write_script("systemctl", FAKE_SYSTEMCTL.format(root=root, python=sys.executable))
        self.write_script("rocinante", f'exec {sys.executable} -m rocinante.cli.main "$@"\n')
        for datacenter, names in datacenters.items():
            nodes = [self._add_host(name, datacenter) for name in names]
            cluster = {"name": "shop", "datacenter": datacenter, "controllers": nodes}
            for name in names:
                (root / name / "rocinante.yaml").write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))

    def write_script(self, name: str, script: str) -> None:
        file = self.root / "bin" / name
        file.write_text(f"#!/bin/sh\nexport PYTHONPATH={ROOT}\n{FAULT_CHECK_SCRIPT.format(root=self.root)}{script}")
        file.chmod(0o755)

    def _add_host(self, name: str, datacenter: str) -> dict[str, object]:
        port, rest_port = free_ports(2)
        address = f"127.0.0.{len(self.hosts) + 1}"
        (self.root / name / "lib").mkdir(parents=True)
        self.hosts[name] = {
            "rocinante_datacenter": datacenter,
            "rocinante_address": address,
            "rocinante_port": port,
            "rocinante_rest_port": rest_port,
            "backup_scratch": str(self.root / name / "lib"),
            "backup_data": str(self.data_dir(name)),
            "ansible_connection": "local",
        }
        return {"name": name, "address": address, "port": port, "rest": rest_port}

    def data_dir(self, name: str) -> Path:
        return self.root / name / "lib" / name

    def endpoint(self, name: str) -> str:
        return "{rocinante_address}:{rocinante_port}".format(**self.hosts[name])

    def client(self, *names: str) -> Client:
        return Client([self.endpoint(name) for name in names], timeout_s=60)

    def systemctl(self, action: str, *names: str) -> None:
        for name in names:
            subprocess.run([self.root / "bin" / "systemctl", action, f"rocinante@{name}"], check=True)

    def inject_fault(self, pattern: str, *, once: bool = True) -> None:
        """Injects a failure into the `systemctl` or `rocinante` command whose command line matches the regex
        `pattern`."""
        faults = self.root / "faults"
        (faults / f"{len(list(faults.iterdir()))}.{'once' if once else 'always'}").write_text(pattern)

    def run_playbook(self, playbook: str, *options: str, **variables: object) -> tuple[int, str]:
        """Runs a playbook and returns its exit status and last fatal message (its full output if it did not fail with
        one)."""
        group_vars = {
            "rocinante_cluster": "shop",
            "rocinante_backups": str(self.root / "backups"),
            "rocinante_backup_schedule": "",  # the timer's drop-ins would be written to this machine
            "ansible_become": False,
            "ansible_pipelining": True,
            "ansible_python_interpreter": sys.executable,
            "ansible_remote_tmp": str(self.root / "remote"),
        }
        inventory = self.root / "hosts.yml"
        inventory.write_text(yaml.safe_dump({"rocinante": {"vars": group_vars, "hosts": self.hosts}} | self.groups))
        backup_vars = {
            "backup_config": f"{self.root}/{{{{ inventory_hostname }}}}/rocinante.yaml",
            "backup_owner": os.getuid(),
        }
        path = f"PATH={self.root / 'bin'}:{BIN}:{os.environ['PATH']}"
        command = ("ansible-playbook", "-i", str(inventory), "-e", json.dumps(backup_vars | variables), *options)
        result = run_ansible(self.root, *self.prefix, "env", path, *command, playbook)
        (self.root / "play.log").write_text(result.stdout + result.stderr)
        failures = [line for line in result.stdout.splitlines() if line.startswith("fatal:")]
        return result.returncode, failures[-1] if failures and result.returncode else result.stdout + result.stderr

    def close(self) -> None:
        for name in self.hosts:
            lock = self.root / name / "running"
            if subprocess.run(["flock", "--nonblock", lock, "true"], check=False).returncode:
                with suppress(ProcessLookupError):
                    os.killpg(int((self.root / name / "pid").read_text()), signal.SIGKILL)
                subprocess.run(["flock", lock, "true"], check=True)
