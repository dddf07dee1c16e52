"""Simulated hosts on the local machine: network namespaces connected by one virtual switch.

Every namespace name includes the PID of its creator, so concurrent runs do not interfere and a later run can remove the
leftovers of a killed one. Processes die with the process that started them."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from rocinante.errors import EXIT_USAGE

NAMESPACE_PREFIX: Final = "roci-"
NETNS_DIR: Final = Path("/run/netns")
_REQUIRED_PROGRAMS: Final = {"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux", "setpriv": "util-linux"}
COMMAND_TIMEOUT_S = 20.0
"""Time limit of a command. A lab on an emulated machine raises it."""


class NetnsError(Exception):
    """The network namespaces could not be created, or a command in one of them failed. The message is a single line
    that includes the remedy."""

    def __init__(self, message: str, status: int = 1) -> None:
        super().__init__(message)
        self.status = status


def run_command(*command: str, text: str = "") -> str:
    """Runs a command and returns its output. Raises `NetnsError` with the command's error output if it fails."""
    result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False)
    if result.returncode:
        raise NetnsError(f"{' '.join(command)}: {result.stderr.strip() or result.returncode}")
    return result.stdout


class NamespaceHost:
    """A simulated host: a network namespace and the processes started in it."""

    def __init__(self, name: str, namespace: str) -> None:
        self.name, self.namespace = name, namespace
        self.ports: list[str] = []
        """The switch-side interfaces of this host's veth pairs."""
        self._processes: list[subprocess.Popen[bytes]] = []

    def wrap_command(self, *command: str) -> list[str]:
        """Returns the command line that runs `command` in this namespace. The process dies with the thread that starts
        it."""
        return [
            "setpriv", "--pdeathsig", "KILL", "--", "nsenter", f"--net={NETNS_DIR / self.namespace}", "--", *command
        ]  # fmt: skip

    def run(self, *command: str, text: str = "") -> str:
        return run_command(*self.wrap_command(*command), text=text)

    def run_ip_batch(self, *lines: str) -> None:
        """Runs several `ip` commands in this namespace as one batch."""
        run_command("ip", "-netns", self.namespace, "-batch", "-", text="\n".join(lines))

    def start(self, *command: str, log: Path, pipe: bool = False) -> subprocess.Popen[bytes]:
        """Starts a background process that runs until it exits or `kill` is called. Its output goes to `log`, unless
        `pipe` connects stdin and stdout to pipes."""
        with log.open("ab") as file:
            process = subprocess.Popen(
                self.wrap_command(*command),
                stdin=subprocess.PIPE if pipe else subprocess.DEVNULL,
                stdout=subprocess.PIPE if pipe else file,
                stderr=file,
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def start_python(self, *command: str, log: Path, pipe: bool = False) -> subprocess.Popen[bytes]:
        return self.start(sys.executable, *command, log=log, pipe=pipe)

    def kill(self) -> None:
        """Kills all processes in this namespace without notifying their network peers."""
        for pid in _list_namespace_pids(self.namespace):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in self._processes:
            process.wait(COMMAND_TIMEOUT_S)
            for stream in (process.stdin, process.stdout):
                if stream is not None:
                    stream.close()
        self._processes.clear()


class NamespaceNetwork:
    """A set of namespace hosts attached to the bridges of one virtual switch. As a context manager, it removes all of
    them on exit."""

    def __init__(self) -> None:
        self._prefix = f"{NAMESPACE_PREFIX}{os.getpid()}-{id(self) & 0xFFFF:x}-"
        self._hosts: list[NamespaceHost] = []
        self._port_count = 0

    def __enter__(self) -> Self:
        check_requirements()
        remove_leftover_namespaces()
        try:
            self.switch = self.add_host("switch")
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def add_bridges(self, *names: str) -> None:
        for name in names:
            self.switch.run_ip_batch(f"link add {name} type bridge mcast_snooping 0", f"link set {name} up")

    def add_host(self, name: str, **interfaces: Sequence[str]) -> NamespaceHost:
        """Adds a host. Each keyword argument defines an interface by its network and addresses, as in `lan0=("lan",
        "10.1.0.2/24", …)`."""
        host = NamespaceHost(name, self._prefix + name)
        self._hosts.append(host)
        run_command("ip", "netns", "add", host.namespace)
        host.run_ip_batch("link set lo up")
        for interface, (network, *addresses) in interfaces.items():
            self._port_count += 1
            port = f"port{self._port_count}"
            host.ports.append(port)
            self.switch.run_ip_batch(
                f"link add {port} type veth peer name {interface} netns {host.namespace}",
                f"link set {port} master {network} up",
            )
            host.run_ip_batch(
                f"link set {interface} up",
                *(f"address add {address} dev {interface}{' nodad' * (':' in address)}" for address in addresses),
            )
        return host

    def remove_host(self, host: NamespaceHost) -> None:
        """Removes a host with its links, processes and kernel state.

        The links go down first. During namespace teardown, the kernel drops its connections before its interfaces and
        would respond to their packets with resets."""
        if host.ports:
            self.switch.run_ip_batch(*(f"link set {port} down" for port in host.ports))
        host.kill()
        if (NETNS_DIR / host.namespace).exists():
            run_command("ip", "netns", "delete", host.namespace)
        self._hosts.remove(host)

    def close(self) -> None:
        for host in reversed(self._hosts.copy()):
            self.remove_host(host)


def check_requirements() -> None:
    """Raises `NetnsError` unless this process runs as root and the required programs are installed."""
    if os.geteuid() != 0:
        raise NetnsError("network namespaces require root: run the command with sudo", EXIT_USAGE)
    if missing := sorted({package for name, package in _REQUIRED_PROGRAMS.items() if shutil.which(name) is None}):
        raise NetnsError(
            f"required programs are missing: install the Debian packages {' '.join(missing)} or their equivalents",
            EXIT_USAGE,
        )


def remove_leftover_namespaces() -> None:
    """Removes the namespaces and processes that killed runs left behind."""
    for path in sorted(NETNS_DIR.iterdir()) if NETNS_DIR.is_dir() else []:
        pid = path.name.removeprefix(NAMESPACE_PREFIX).partition("-")[0]
        if (
            path.name.startswith(NAMESPACE_PREFIX)
            and path.name.count("-") > 2
            and pid.isdigit()
            and not Path("/proc", pid).exists()
        ):
            try:
                NamespaceHost("", path.name).kill()
                run_command("ip", "netns", "delete", path.name)
            except NetnsError:
                if path.exists():  # otherwise a run that began at the same time has removed it
                    raise


def _list_namespace_pids(namespace: str) -> list[int]:
    if not (NETNS_DIR / namespace).exists():
        return []
    return [int(pid) for pid in run_command("ip", "netns", "pids", namespace).split()]
