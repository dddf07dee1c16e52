"""Runs `rocinante agent ipvs` as a process on a `FakeKernel`."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.agents.ipvs import kernel_state, sync_sockets
from rocinante.cli.main import main
from tests.support.tools import ROOT


@contextmanager
def run_agent_process(ipvs: kernel_state.IpvsKernel, endpoint: str, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs an agent whose control socket is `control` in the kernel's /proc directory."""
    command = [sys.executable, "-m", __name__, str(ipvs.proc), str(ipvs.master_port), str(ipvs.backup_port)]
    command += ["-c", endpoint, "agent", "ipvs", "--quiet", "--control", str(ipvs.proc / "control"), *options]
    with (ipvs.proc / "log").open("wb") as log, subprocess.Popen(command, cwd=ROOT, stderr=log) as process:
        try:
            yield process
        finally:
            process.kill()


def read_status(ipvs: kernel_state.IpvsKernel) -> Any:
    """Returns the status of the agent on a kernel, or an empty dict if it does not respond."""
    with suppress(AgentError):
        return send_control_request(ipvs.proc / "control", "GET", "/status", 30.0)[1]
    return {}


if __name__ == "__main__":
    _, proc, master_port, backup_port, *sys.argv[1:] = sys.argv
    kernel_state.IpvsKernel = partial(kernel_state.IpvsKernel, Path(proc), int(master_port), int(backup_port))
    sync_sockets.EntryInjector.is_port_protected = lambda _: True
    main()
