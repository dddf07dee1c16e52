"""Measures a `site.yml` run that changes nothing, with this collection and that of an earlier commit (root).

    python -m tests.benchmarks.playbook_run --against COMMIT

The lab has three nodes and two hosts with the affinity agent, with TLS and tokens. Both collections run in turn on the
same hosts, each with its own ansible.cfg and Ansible's default output. A second lab has generated tokens instead of
its own. The hosts share this machine's CPUs with Ansible, so the wall time includes their work. The package is
the newest in dist/ (`make package`)."""

from __future__ import annotations

import argparse
import json
import os
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.client.constants import AFFINITY_REPORT_INTERVAL_S
from tests.benchmarks.command_line import format_range
from tests.e2e.hosts import lab, packages
from tests.e2e.hosts.names import USER, LabError, run_command

ROOT: Final = Path(__file__).resolve().parents[2]
LAB_NAME: Final = "playbookrun"
SECURE_LAB_NAME: Final = "securerun"
NODES: Final = ["node1", "node2", "node3"]
PROXIES: Final = ["proxy1", "proxy2"]
TOKEN: Final = "benchmark-0123456789abcdef"
OWN_SECRETS: Final = {"rocinante_tls": True, "rocinante_tokens": [TOKEN], "rocinante_agent_token": TOKEN}
WAITING_TASK: Final = "Wait until the agents are connected and ready"
# The hosts' SSH server stands in for a backend that accepts connections.
SERVICES: Final = "services:\n  web:\n    backends: ['127.0.0.1:22']\n"


class Measurement(NamedTuple):
    """The size and the cost of one run."""

    plays: float
    tasks: float
    """The tasks in the output, which omits those that all hosts skip."""
    results: float
    """The results of all tasks on all hosts, including the skipped ones."""
    lines: float
    warnings: float
    wall_s: float
    working_s: float
    """The wall time without the task that waits for the next report of each agent."""
    control_cpu_s: float


def write_inventory(hosts: lab.Lab, package: Path) -> None:
    def group(names: list[str]) -> dict[str, object]:
        return {"hosts": {name: {"ansible_host": hosts.machine(name).address} for name in names}}

    (hosts.directory / "services.yaml").write_text(SERVICES)
    variables = {
        "ansible_user": USER,
        "ansible_python_interpreter": "/usr/bin/python3",
        "rocinante_cluster": "lab",
        "rocinante_datacenter": "dc1",
        "rocinante_package": str(shutil.copy(package, hosts.directory)),  # a scenario may replace the original
        **({} if hosts.name == SECURE_LAB_NAME else OWN_SECRETS),
        "rocinante_affinity_services": str(hosts.directory / "services.yaml"),
    }
    inventory = {"all": {"vars": variables}, "rocinante": group(NODES), "rocinante_sticky_sessions": group(PROXIES)}
    (hosts.directory / "inventory.json").write_text(json.dumps(inventory))


def report_synchronized_clocks(hosts: lab.Lab) -> None:
    """Makes the hosts pass the preflight's NTP check. They have this machine's clock, and cannot synchronize it."""
    for machine in hosts.machines.values():
        machine.run(
            "sh", "-ec", "cd /usr/local/bin; printf '#!/bin/sh\\necho yes\\n' >timedatectl; chmod +x timedatectl"
        )


def run_site(hosts: lab.Lab, collection: Path, log: Path) -> Measurement:
    """Runs `site.yml`, and writes its output to `log` with the time of each line. Raises LabError if it fails."""
    environment = {
        **os.environ,
        **hosts.ansible_environment,
        "ANSIBLE_SSH_ARGS": "-o ControlMaster=auto -o ControlPersist=300s",
        "ANSIBLE_SSH_CONTROL_PATH_DIR": str(hosts.directory / "control"),
        "ANSIBLE_FORCE_COLOR": "0",
        "PYTHONUNBUFFERED": "",
        "LC_ALL": "C.UTF-8",
    }
    program = Path(sys.executable).with_name("ansible-playbook")
    command = [*hosts.prefix, str(program), "-i", str(hosts.directory / "inventory.json"), "site.yml"]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    start = time.monotonic()
    with subprocess.Popen(
        command,
        cwd=collection,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        lines = [(time.monotonic() - start, line) for line in process.stdout]
    wall_s = time.monotonic() - start
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    log.write_text("".join(f"{elapsed_s:7.2f} {line}" for elapsed_s, line in lines))
    if process.returncode:
        raise LabError(f"site.yml failed: see {log}")
    output = "".join(line for _, line in lines)
    # Ansible prints a task's name with its first result, because the output omits skipped hosts.
    printed = [item for item in lines if item[1].strip()]
    wait_s = sum(end_s - start_s for (start_s, _), (end_s, line) in pairwise(printed) if WAITING_TASK in line)
    return Measurement(
        plays=len(re.findall(r"(?m)^PLAY \[", output)),
        tasks=len(re.findall(r"(?m)^TASK \[", output)),
        results=sum(map(int, re.findall(r"\b(?:ok|skipped)=(\d+)", output))),
        lines=len(lines),
        warnings=output.count("WARNING"),
        wall_s=wall_s,
        working_s=wall_s - wait_s,
        control_cpu_s=after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime,
    )


def compare(collections: dict[str, tuple[lab.Lab, Path]], runs: int, logs: Path) -> None:
    """Prints the median and range of each collection's runs. A run that changes a host is repeated."""
    measured: dict[str, list[Measurement]] = {name: [] for name in collections}
    for number in range(runs):
        # Runs without a pause would synchronize with the agents' reports, and one column would always wait longest.
        phase_s = AFFINITY_REPORT_INTERVAL_S * number / runs
        for name, (hosts, collection) in collections.items():
            log = logs / f"{name}.log"
            for _ in range(2):
                time.sleep((phase_s - time.monotonic()) % AFFINITY_REPORT_INTERVAL_S)
                measurement = run_site(hosts, collection, log)
                if not re.search(r"changed=[1-9]", log.read_text()):
                    break
            else:
                raise LabError(f"a repeated run changed a host: see {log}")
            measured[name].append(measurement)
    print(f"{'':14}", *(f"{name:>24}" for name in collections))
    for field in Measurement._fields:
        columns = [[getattr(run, field) for run in results] for results in measured.values()]
        cells = (format_range(values, ".4g") for values in columns)
        print(f"{field:14}", *(f"{cell:>24}" for cell in cells))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", metavar="COMMIT", help="also measure the collection of this commit")
    parser.add_argument("--runs", type=int, default=7, help="runs of each collection (default: 7)")
    parser.add_argument("--keep", action="store_true", help="keep the hosts, which the next call then uses")
    arguments = parser.parse_args()
    logs = ROOT / ".molecule" / "playbook-run"
    logs.mkdir(parents=True, exist_ok=True)
    own, secure = (lab.Lab(name, {"dc1": NODES + PROXIES}) for name in (LAB_NAME, SECURE_LAB_NAME))
    with tempfile.TemporaryDirectory() as scratch:
        collections = {"current": (own, ROOT / "ansible"), "generated tokens": (secure, ROOT / "ansible")}
        if arguments.against:
            run_command("git", "-C", ROOT, "archive", f"--output={scratch}/earlier.tar", arguments.against, "ansible")
            run_command("tar", "-C", scratch, "-xf", f"{scratch}/earlier.tar")
            collections = {"earlier": (own, Path(scratch, "ansible")), **collections}
        try:
            for hosts in own, secure:
                if hosts.name not in lab.list_labs():
                    hosts.up()
                    write_inventory(hosts, packages.build_from_newest(ROOT / "dist") / "rocinante_now.deb")
                report_synchronized_clocks(hosts)
            compare(collections, arguments.runs, logs)
        finally:
            for hosts in () if arguments.keep else (own, secure):
                lab.remove(hosts.name)


if __name__ == "__main__":
    main()
