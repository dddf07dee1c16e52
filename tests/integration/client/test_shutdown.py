"""Tests that a program that exits without closing its writer never loses records silently, regardless of how it
exits."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.client.servers import InProcessCluster

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
FLOW_COUNT = 20_000
PROGRAM_PRELUDE = f"""
import atexit, multiprocessing, os, signal, sys, threading, time
atexit.register(print, "cleaned up")  # runs after the hooks of the client
from rocinante.client import Client
from rocinante.flows import FlowColumns

def columns():
    return FlowColumns(source=list(range(10 << 24, (10 << 24) + {FLOW_COUNT})), destination=(198 << 24) + 7, protocol=6,
                       source_port=1000, destination_port=443, tcp_state=3, updated_ms=1)

def write(endpoint):
    global client, writer  # module-level, as in a script
    client = Client(endpoint, timeout_s=float(os.environ.get("PATIENCE", 30)))
    writer = client.flows.writer()
    writer.put(columns())
"""
EXIT_MODES = {
    "end of script": "write(sys.argv[1])",
    "sys.exit": "write(sys.argv[1]); sys.exit(0)",
    "thread outlives main thread": """
threading.Thread(target=lambda: (threading.main_thread().join(), write(sys.argv[1]))).start()""",
    "client context exit": """
with Client(sys.argv[1]) as client:
    client.flows.writer().put(columns())""",
    "sys.exit in context": """
write(sys.argv[1])
with writer:
    sys.exit(0)""",
    "multiprocessing worker": """
worker = multiprocessing.get_context("fork").Process(target=write, args=(sys.argv[1],))
worker.start()
worker.join()
sys.exit(worker.exitcode)""",
    "forked child": """
if (child := os.fork()):
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
write(sys.argv[1])""",
    "SIGTERM": "write(sys.argv[1]); os.kill(os.getpid(), signal.SIGTERM); time.sleep(60)",
}


def run_program(tmp_path: Path, exit_mode: str, endpoint: str, **environment: str) -> subprocess.CompletedProcess[str]:
    script = tmp_path / "program.py"
    script.write_text(PROGRAM_PRELUDE + EXIT_MODES[exit_mode] + "\n")
    return subprocess.run(
        [sys.executable, str(script), endpoint],
        env={**os.environ, "PYTHONPATH": str(ROOT), **environment}, capture_output=True, text=True, check=False,
    )  # fmt: skip


@pytest.mark.parametrize("exit_mode", EXIT_MODES)
def test_buffered_records_are_written_on_exit(single_node: InProcessCluster, tmp_path: Path, exit_mode: str) -> None:
    result = run_program(tmp_path, exit_mode, single_node.endpoints[0])
    assert result.stderr == ""
    assert result.returncode == (-signal.SIGTERM if exit_mode == "SIGTERM" else 0)
    with Client(single_node.endpoints) as client:
        assert client.flows.count().flows == FLOW_COUNT


@pytest.mark.parametrize(
    ("exit_mode", "status"),
    [("end of script", 120), ("multiprocessing worker", 120), ("sys.exit in context", 1), ("SIGTERM", -signal.SIGTERM)],
)
def test_dropped_records_are_counted_and_fail_the_exit(
    free_port: int, tmp_path: Path, exit_mode: str, status: int
) -> None:
    result = run_program(tmp_path, exit_mode, f"127.0.0.1:{free_port}", PATIENCE="0.2")
    assert f"dropped {FLOW_COUNT:,} unacknowledged records" in result.stderr
    assert result.returncode == status
    if exit_mode == "end of script":
        assert len(result.stderr.splitlines()) == 1
        assert result.stdout == "cleaned up\n"


GRACEFUL_PROGRAM = """
import signal, sys
from rocinante.client import Client
client = Client(sys.argv[1])
affinity = client.flows.affinity()
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
writer = client.flows.writer()
previous = signal.signal(signal.SIGTERM, lambda *arguments: previous(*arguments))
for _ in range(2):  # the library's handler would end the process at once on the second signal
    signal.raise_signal(signal.SIGTERM)
print("drained")
"""


def test_sigterm_is_left_to_application_that_chains_its_handler(single_node: InProcessCluster) -> None:
    command = [sys.executable, "-c", GRACEFUL_PROGRAM, single_node.endpoints[0]]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, "drained\n", "")
