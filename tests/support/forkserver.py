"""Starts test nodes quickly by forking them from a process that has already imported the node's modules.

Imports account for half of a node's startup CPU time, and the tests start many hundreds of nodes. A forked node is an
ordinary process: it has its own PID, environment, streams and exit status, and it is a child of the process that
requested it. Two fork servers alternate, so that the nodes of a cluster do not all have the same string hash seed.

Only tests use the fork server (see `enabled`). Benchmarks start their nodes normally."""

from __future__ import annotations

import ctypes
import gc
import importlib
import itertools
import json
import os
import pkgutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import IO, Any, Final

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_CLONE_NEWNET: Final = 0x40000000
BUG: Final = "TEST_BUG"
"""Environment variable that names the mutant to apply to a node (see tests/mutation)."""
_PREFIXES: Final = ("ROCINANTE_COMPILED", "LD_", "PYTHON", "MALLOC", "GLIBC", "GRPC", "OPENBLAS", "OMP", "COVERAGE")
"""Prefixes of variables that are read at process or library startup. A node that needs different values is started
normally."""
_PACKAGES: Final = ("config", "flows", "net", "raft", "server", "state", "storage")

enabled = False
_lock = threading.Lock()
_nurseries: dict[str, list[Nursery]] = {}
"""Fork servers, by the value of LD_PRELOAD."""
_turns = itertools.count()


class Forked(subprocess.Popen[bytes]):
    """A `Popen` handle for a process that a fork server has forked."""

    def __init__(self, pid: int, arguments: Sequence[str]) -> None:
        super().__init__(["true"], stdin=subprocess.DEVNULL)
        self.wait()
        self.pid, self.args, self.returncode = pid, arguments, None  # mark it as running


class Nursery:
    """A process that has preloaded the node's modules and forks a child for each request."""
    def __init__(self, more: Mapping[str, str] | None = None, *, load: str = "rocinante.cli.main") -> None:
        """Starts the fork server. `extra_env` is added to the environment of all its processes, and `preload` is an
        additional module to import."""
        self.environment = {**os.environ, **(more or {})}
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.forkserver", load, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env={**self.environment, "PYTHONUNBUFFERED": "1"},
            )

    def fork(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        log: IO[bytes],
        network: Path | None = None,
        module: str = "rocinante.cli.main",
    ) -> Forked:
        """Forks a process that calls `main` of `module`."""
        asked = {"arguments": arguments, "environment": dict(environment), "directory": str(Path.cwd())}
        asked["module"] = module
        message = json.dumps({**asked, "network": str(network or "")})
        _control(_PR_SET_CHILD_SUBREAPER, 1)  # temporarily adopt orphans, so that the new process is our child
        try:
            socket.send_fds(self._channel, [message.encode()], [log.fileno()])
            pid = int(self._channel.recv(32))
        finally:
            _control(_PR_SET_CHILD_SUBREAPER, 0)
        return Forked(pid, arguments)

    def close(self) -> None:
        self._channel.close()
        self._process.wait()


def start(
    arguments: Sequence[str], environment: Mapping[str, str], log: IO[bytes], network: Path | None = None
) -> Forked | None:
    """Forks `rocinante` with the given arguments in the given network namespace. Returns `None` if the caller must
    start the process normally."""
    if not enabled:
        return None
    with _lock:
        library = environment.get("LD_PRELOAD", "")
        two = _nurseries.setdefault(library, [])
        while len(two) < 2:
            two.append(Nursery({"LD_PRELOAD": library} if library else None))
        nursery = two[next(_turns) % 2]
        before = nursery.environment
        for name in {*before, *environment}:
            if name.startswith(_PREFIXES) and name != "PYTHONUNBUFFERED" and before.get(name) != environment.get(name):
                return None
        return nursery.fork(arguments, environment, log, network)


def close() -> None:
    """Stops all fork servers at the end of the test run."""
    with _lock:
        for nursery in [each for two in _nurseries.values() for each in two]:
            nursery.close()
        _nurseries.clear()


def _control(option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl")


# --- the fork server process


def _load(more: str) -> None:
    for name in _PACKAGES:
        package = importlib.import_module(f"rocinante.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    importlib.import_module("rocinante.cli.node")
    main = importlib.import_module("rocinante.cli.main")
    with redirect_stdout(TextIOWrapper(BytesIO())):
        main.run(["version"])  # Typer defers half of its imports until the first command
        importlib.import_module(more)
    gc.collect()
    gc.freeze()  # exclude the preloaded objects from the node's collection at startup


def _serve(channel: socket.socket) -> dict[str, Any]:
    """Forks a process for each request. Returns the request in the forked process only. The server exits with the test
    process."""
    parent = os.getppid()
    while True:
        message, files, _, _ = socket.recv_fds(channel, 1 << 20, 1)
        if not message:
            os._exit(0)
        between = os.fork()
        if between:
            os.waitpid(between, 0)
            os.close(files[0])
            continue
        if os.fork():
            os._exit(0)
        while os.getppid() != parent:
            time.sleep(0.0002)  # wait to be reparented when the intermediate process exits
        _control(_PR_SET_PDEATHSIG, signal.SIGKILL)
        for stream in (1, 2):
            os.dup2(files[0], stream)
        os.close(files[0])
        channel.send(str(os.getpid()).encode())
        channel.close()
        asked: dict[str, Any] = json.loads(message)
        return asked


def _enter(network: str) -> None:
    file = os.open(network, os.O_RDONLY | os.O_CLOEXEC)
    if ctypes.CDLL(None, use_errno=True).setns(file, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), f"cannot enter network namespace {network}")
    os.close(file)


def _main() -> None:
    _load(sys.argv[1])
    asked = _serve(socket.socket(fileno=int(sys.argv[2])))
    if asked["network"]:
        _enter(asked["network"])
    os.chdir(asked["directory"])
    os.environ.clear()
    os.environ.update(asked["environment"])
    if hosts := os.environ.get("TEST_HOSTS_FILE"):
        from tests.support.dynamic_dns import see

        see(hosts)
    if os.environ.get("LD_PRELOAD"):
        ctypes.CDLL(None).begin_faults()  # makes tests/faults/faulty_disk.c read its variables now
    if bug := os.environ.get(BUG):
        from tests.mutation.mutants import BUGS
        from tests.mutation.patching import put_in

        put_in(BUGS[bug].patches)
    sys.argv[:] = ["rocinante", *asked["arguments"]]
    importlib.import_module(asked["module"]).main()


if __name__ == "__main__":
    _main()
