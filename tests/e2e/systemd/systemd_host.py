"""Controls and inspects the systemd unit of a node on a test host."""

import json
from collections.abc import Callable
from pathlib import Path

from tests.e2e.hosts.machine import Machine
from tests.support.polling import wait_until

UNIT = "rocinante@node1"
WAIT_TIMEOUT_S = 60.0
CONFIG_TEMPLATE = """
artifact:
  cluster:
    name: test
    {options}
    controllers:
      - {{address: 127.0.0.1, port: 25001, rest: 8001}}
"""


class SystemdHost:
    """A test host with helpers that control and inspect the node's systemd unit."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine

    def sh(self, script: str) -> str:
        return self.machine.run("/bin/sh", "-euc", script, timeout_s=300.0).strip()

    def unit_property(self, key: str, unit: str = UNIT) -> str:
        return self.sh(f"systemctl show -P {key} {unit}")

    def install(self, package: Path) -> None:
        Path("/proc", str(self.machine.init_pid()), "root", "var/tmp/rocinante.deb").write_bytes(package.read_bytes())
        self.sh("dpkg --install --force-confold /var/tmp/rocinante.deb; rm /var/tmp/rocinante.deb")

    def configure(self, options: str = "") -> None:
        text = CONFIG_TEMPLATE.format(options=options)
        self.machine.run("tee", "/etc/rocinante/rocinante.yaml", stdin=text)

    def read_journal(self, *matches: str) -> list[dict[str, str]]:
        lines = self.sh(f"journalctl --sync; journalctl --no-pager -o json {' '.join(matches)}").splitlines()
        return [json.loads(line) for line in lines]

    def wait(self, predicate: Callable[[], bool], description: str) -> None:
        def describe() -> str:
            return f"{description}: {self.sh(f'systemctl status -n20 {UNIT} || true')}"

        wait_until(predicate, describe, timeout_s=WAIT_TIMEOUT_S, poll_s=0.2)

    def wait_for_leadership(self) -> None:
        """A unit's start does not wait for an election, because the other nodes may start later."""
        self.wait(lambda: self.unit_property("StatusText").startswith("leader, term "), "the node is the leader")

    def wait_for_restart(self, pid: str) -> None:
        self.wait(
            lambda: self.unit_property("ActiveState") == "active" and self.unit_property("MainPID") not in ("0", pid),
            "the node restarts with a new PID",
        )
