"""Tests the downtime and failure reports of the scenarios that run on real hosts."""

import re
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.hosts import lab, scenarios
from tests.e2e.hosts.load import NodeMonitor
from tests.e2e.hosts.scenarios import last_failed_task, run_scenario
from tests.support.polling import wait_until


def make_status(uptime_s: float, role: str = "follower", ready: bool = True) -> dict[str, Any]:
    return {"name": "dc1a", "role": role, "ready": ready, "uptime_ms": 1000 * uptime_s}


@pytest.mark.parametrize(
    ("uptime_s", "ready", "downtime"),
    [(3.0, True, [(10.0, 15.0)]), (100.0, True, []), (3.0, False, [])],
    ids=["restarted", "slow response", "restarted but not ready"],
)
def test_downtime_is_recorded_only_after_restart(
    uptime_s: float, ready: bool, downtime: list[tuple[float, float]]
) -> None:
    node = NodeMonitor("10.0.0.1:7401")
    node.record_poll(9.9, 9.9, make_status(95.0))
    node.record_poll(10.0, 12.0, None)
    node.record_poll(12.1, 14.0, None)
    node.record_poll(14.1, 15.0, make_status(uptime_s, ready=ready))
    assert node.outages == downtime


ANSIBLE_LOG = """
TASK [gate : Ask] **************
fatal: [dc1a]: FAILED! => {"msg": "no"}
...ignoring

TASK [No gap was too long] *****
ok: [dc1a]
\x1b[0;31mfatal: [localhost]: FAILED! =>\x1b[0m
    assertion: verify_report.nodes | length == 3

PLAY RECAP *********************
localhost : ok=3 failed=1
"""


def test_failure_report_shows_failed_task_output() -> None:
    assert last_failed_task(ANSIBLE_LOG).splitlines() == [
        "TASK [No gap was too long] *****",
        "ok: [dc1a]",
        "fatal: [localhost]: FAILED! =>",
        "    assertion: verify_report.nodes | length == 3",
    ]
    assert last_failed_task("PLAY RECAP ***\nlocalhost : ok=3") == ""


@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize("missing", [0, 1])
def test_scenario_fails_only_if_its_own_sequence_lacks_a_playbook(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keep: bool, missing: int
) -> None:
    molecule = tmp_path / "molecule"
    molecule.write_text(f'#!/bin/sh\n[ "$1" = test ] && echo "PLAY RECAP missing={missing}" || echo missing=3\n')
    molecule.chmod(0o755)
    monkeypatch.setattr(scenarios, "ROOT", tmp_path)
    monkeypatch.setattr(scenarios, "LOG_DIR", tmp_path)
    monkeypatch.setattr(lab, "list_resources", lambda name: [])
    result = run_scenario("example", molecule, 60.0, threading.Event(), keep=keep)
    assert result.error == ("a playbook in the test sequence is missing; see example.log" if missing else "")


INTERRUPTED_RUN = """
import sys
from pathlib import Path
from tests.e2e.hosts import scenarios
scenarios.ROOT = scenarios.LOG_DIR = Path(sys.argv.pop())
scenarios.ensure_tree = scenarios.packages.use_package = lambda *_: None
scenarios.lab.list_resources = lambda _: []
scenarios.lab.remove = lambda name: print("removed", name)
sys.exit(scenarios.main())
"""


@pytest.mark.slow
def test_ctrl_c_stops_the_running_scenario_and_removes_its_lab(tmp_path: Path) -> None:
    molecule = tmp_path / "molecule"
    molecule.write_text(f"#!/bin/sh\necho $$ >{tmp_path}/new; mv {tmp_path}/new {tmp_path}/pid; exec sleep 600\n")
    molecule.chmod(0o755)
    arguments = ["smoke", "default", "--package=none", f"--molecule={molecule}", "--timeout=60", tmp_path]
    with subprocess.Popen(
        [sys.executable, "-c", INTERRUPTED_RUN, *arguments], stdout=subprocess.PIPE, text=True
    ) as run:
        wait_until((tmp_path / "pid").exists)
        run.send_signal(signal.SIGINT)
        output = " ".join(run.communicate()[0].split())
    assert run.returncode == 1
    assert re.match(r"removed msmoke smoke \d+ s interrupted; see smoke.log default 0 s not started", output)
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()
