"""Starts test nodes and agents quickly by forking them from a process that has already imported their modules.

Imports account for half of a node's startup CPU time, and the tests start many hundreds of nodes. A forked node is an
ordinary process: it has its own PID, environment, streams and exit status, and it is a child of the process that
requested it. Two fork servers alternate, so that the nodes of a cluster do not all have the same string hash seed.

Only tests use the fork server (see `enabled`). Benchmarks start their nodes normally."""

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
MUTANT_VARIABLE: Final = "TEST_BUG"
"""Environment variable that names the mutant to apply to a node (see tests/mutation)."""
_STARTUP_VARIABLE_PREFIXES: Final = (
    "ROCINANTE_HTTP2",
    "LD_",
    "PYTHON",
    "MALLOC",
    "GLIBC",
    "GRPC",
    "OPENBLAS",
    "OMP",
    "COVERAGE",
)
"""Prefixes of variables that are read at process or library startup. A node that needs different values is started
normally."""
_PRELOADED_PACKAGES: Final = ("config", "flows", "net", "raft", "server", "state", "storage")

enabled = False
_lock = threading.Lock()
_servers: dict[tuple[frozenset[tuple[str, str]], str], list[ForkServer]] = {}
"""Fork servers, by the additional module and the variables that select a library or a release (`node_versions.py`)."""
_fork_counter = itertools.count()


class ForkedProcess(subprocess.Popen[bytes]):
    """A `Popen` handle for a process that a fork server has forked."""

    def __init__(self, pid: int, arguments: Sequence[str]) -> None:
        super().__init__(["true"], stdin=subprocess.DEVNULL)
        self.wait()
        self.pid, self.args, self.returncode = pid, arguments, None  # mark it as running


class ForkServer:
    """A process that has preloaded the node's modules and forks a child for each request."""

    def __init__(self, extra_env: Mapping[str, str] | None = None, *, preload: str = "rocinante.cli.main") -> None:
        """Starts the fork server. `extra_env` is added to the environment of all its processes, and `preload` is an
        additional module to import."""
        self.environment = {**os.environ, **(extra_env or {})}
        self._channel, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_socket:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.forkserver", preload, str(child_socket.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=[child_socket.fileno()],
                env={**self.environment, "PYTHONUNBUFFERED": "1"},
            )

    def fork(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        log: IO[bytes],
        network: Path | None = None,
        module: str = "rocinante.cli.main",
    ) -> ForkedProcess:
        """Forks a process that calls `main` of `module`."""
        request = {"arguments": arguments, "environment": dict(environment), "directory": str(Path.cwd())}
        request["module"] = module
        message = json.dumps({**request, "network": str(network or "")})
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # temporarily adopt orphans, so that the new process is our child
        try:
            socket.send_fds(self._channel, [message.encode()], [log.fileno()])
            pid = int(self._channel.recv(32))
        finally:
            _prctl(_PR_SET_CHILD_SUBREAPER, 0)
        return ForkedProcess(pid, arguments)

    def close(self) -> None:
        self._channel.close()
        self._process.wait()


def start(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    log: IO[bytes],
    network: Path | None = None,
    preload: str = "rocinante.cli.main",
) -> ForkedProcess | None:
    """Forks `rocinante` with the given arguments in the given network namespace. Returns `None` if the caller must
    start the process normally."""
    if not enabled:
        return None
    with _lock:
        names = ("LD_PRELOAD", "PYTHONPATH", "PYTHONSAFEPATH") if "PYTHONSAFEPATH" in environment else ("LD_PRELOAD",)
        variables = {name: environment[name] for name in names if environment.get(name)}
        pair = _servers.setdefault((frozenset(variables.items()), preload), [])
        while len(pair) < 2:
            pair.append(ForkServer(variables, preload=preload))
        server = pair[next(_fork_counter) % 2]
        server_env = server.environment
        for name in {*server_env, *environment}:
            if (
                name.startswith(_STARTUP_VARIABLE_PREFIXES)
                and name != "PYTHONUNBUFFERED"
                and server_env.get(name) != environment.get(name)
            ):
                return None
        return server.fork(arguments, environment, log, network)


def close() -> None:
    """Stops all fork servers at the end of the test run."""
    with _lock:
        for server in [server for pair in _servers.values() for server in pair]:
            server.close()
        _servers.clear()


def _prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl")


# --- the fork server process


def _preload_modules(extra_module: str) -> None:
    for name in _PRELOADED_PACKAGES:
        package = importlib.import_module(f"rocinante.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module.name != "rocinante.net.http2_ngh2":  # `net.http2` imports it, unless it is disabled
                importlib.import_module(module.name)
    importlib.import_module("rocinante.cli.node")
    main = importlib.import_module("rocinante.cli.main")
    with redirect_stdout(TextIOWrapper(BytesIO())):
        main.run(["version"])  # Typer defers half of its imports until the first command
        importlib.import_module(extra_module)
    gc.collect()
    gc.freeze()  # exclude the preloaded objects from the node's collection at startup


def _serve(channel: socket.socket) -> dict[str, Any]:
    """Forks a process for each request. Returns the request in the forked process only. The server exits with the test
    process."""
    parent = os.getppid()
    while True:
        message, fds, _, _ = socket.recv_fds(channel, 1 << 20, 1)
        if not message:
            os._exit(0)
        intermediate_pid = os.fork()
        if intermediate_pid:
            os.waitpid(intermediate_pid, 0)
            os.close(fds[0])
            continue
        if os.fork():
            os._exit(0)
        while os.getppid() != parent:
            time.sleep(0.0002)  # wait to be reparented when the intermediate process exits
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        for stream in (1, 2):
            os.dup2(fds[0], stream)
        os.close(fds[0])
        channel.send(str(os.getpid()).encode())
        channel.close()
        request: dict[str, Any] = json.loads(message)
        return request


def _enter_netns(network: str) -> None:
    fd = os.open(network, os.O_RDONLY | os.O_CLOEXEC)
    if ctypes.CDLL(None, use_errno=True).setns(fd, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), f"cannot enter network namespace {network}")
    os.close(fd)


def _main() -> None:
    _preload_modules(sys.argv[1])
    request = _serve(socket.socket(fileno=int(sys.argv[2])))
    if request["network"]:
        _enter_netns(request["network"])
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if hosts := os.environ.get("TEST_HOSTS_FILE"):
        from tests.support.dynamic_dns import mount_hosts_file

        mount_hosts_file(hosts)
    if os.environ.get("LD_PRELOAD"):
        ctypes.CDLL(None).begin_faults()  # makes tests/faults/faulty_disk.c read its variables now
    if mutant := os.environ.get(MUTANT_VARIABLE):
        from tests.mutation.mutants import MUTANTS
        from tests.mutation.patching import inject_patches

        inject_patches(MUTANTS[mutant].patches)
    sys.argv[:] = ["rocinante", *request["arguments"]]
    sys.orig_argv = [sys.executable, "-m", *sys.argv]  # a node can execute itself again
    importlib.import_module(request["module"]).main()


if __name__ == "__main__":
    _main()
