"""Hosts on this machine: network namespaces, connected by one switch.

All names begin with the pid of their creator, so that runs do not touch each other's, and the next run finds and
removes the remains of a killed one. Processes die with the process that started them.
"""

from __future__ import annotations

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

PREFIX: Final = "roci-"
NETNS: Final = Path("/run/netns")
_NEEDS: Final = {"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux", "setpriv": "util-linux"}
_COMMAND_S: Final = 20.0


class DemoError(Exception):
    """The hosts cannot be made, or a command in them failed. The message is one line with the remedy."""

    def __init__(self, message: str, status: int = 1) -> None:
        super().__init__(message)
        self.status = status


def run(*command: str, text: str = "") -> str:
    """Runs a command and returns its output. Raises DemoError with the command's error."""
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=_COMMAND_S, check=False)
    if done.returncode:
        raise DemoError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
    return done.stdout


class Host:
    """A namespace, and the processes that were started in it."""

    def __init__(self, name: str, namespace: str) -> None:
        self.name, self.namespace = name, namespace
        self.ports: list[str] = []
        """The ends of its cables at the switch."""
        self._started: list[subprocess.Popen[bytes]] = []

    def command(self, *command: str) -> list[str]:
        """The command line that runs a command in this host. It dies with the thread that starts it."""
        return [
            "setpriv", "--pdeathsig", "KILL", "--", "nsenter", f"--net={NETNS / self.namespace}", "--", *command
        ]  # fmt: skip

    def run(self, *command: str, text: str = "") -> str:
        return run(*self.command(*command), text=text)

    def ip(self, *lines: str) -> None:
        """Runs several commands of `ip` at once."""
        run("ip", "-netns", self.namespace, "-batch", "-", text="\n".join(lines))

    def start(self, *command: str, log: Path, pipe: bool = False) -> subprocess.Popen[bytes]:
        """Starts a program that runs until it ends or until `kill`. Its output goes to the log, or through pipes."""
        with log.open("ab") as file:
            process = subprocess.Popen(
                self.command(*command),
                stdin=subprocess.PIPE if pipe else subprocess.DEVNULL,
                stdout=subprocess.PIPE if pipe else file,
                stderr=file,
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def python(self, *command: str, log: Path, pipe: bool = False) -> subprocess.Popen[bytes]:
        return self.start(sys.executable, *command, log=log, pipe=pipe)

    def kill(self) -> None:
        """Kills all processes of this host, without any warning to its peers."""
        for pid in _processes_of(self.namespace):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in self._started:
            process.wait(_COMMAND_S)
            for stream in (process.stdin, process.stdout):
                if stream is not None:
                    stream.close()
        self._started.clear()


class Network:
    """Hosts, connected to the networks of one switch. As a context manager it removes everything at the end."""

    def __init__(self) -> None:
        self._prefix = f"{PREFIX}{os.getpid()}-{id(self) & 0xFFFF:x}-"
        self._hosts: list[Host] = []
        self._ports = 0

    def __enter__(self) -> Self:
        check()
        remove_leftovers()
        try:
            self._switch = self.host("switch")
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def lan(self, *names: str) -> None:
        for name in names:
            self._switch.ip(f"link add {name} type bridge mcast_snooping 0", f"link set {name} up")

    def host(self, name: str, **cables: Sequence[str]) -> Host:
        """Adds a host with its interfaces: `lan0=("lan", "10.1.0.2/24", …)` names the network and the addresses."""
        made = Host(name, self._prefix + name)
        self._hosts.append(made)
        run("ip", "netns", "add", made.namespace)
        made.ip("link set lo up")
        for interface, (network, *addresses) in cables.items():
            self._ports += 1
            port = f"port{self._ports}"
            made.ports.append(port)
            self._switch.ip(
                f"link add {port} type veth peer name {interface} netns {made.namespace}",
                f"link set {port} master {network} up",
            )
            made.ip(
                f"link set {interface} up",
                *(f"address add {address} dev {interface}{' nodad' * (':' in address)}" for address in addresses),
            )
        return made

    def remove(self, host: Host) -> None:
        """Removes a host with its cables, processes and memory. The cables go first: a kernel that is taken apart
        forgets its connections before its interfaces, and would answer their packets with resets."""
        if host.ports:
            self._switch.ip(*(f"link set {port} down" for port in host.ports))
        host.kill()
        if (NETNS / host.namespace).exists():
            run("ip", "netns", "delete", host.namespace)
        self._hosts.remove(host)

    def close(self) -> None:
        for host in reversed(self._hosts.copy()):
            self.remove(host)


def check() -> None:
    """Checks whether this machine can have such hosts. Raises DemoError."""
    if os.geteuid() != 0:
        raise DemoError("needs root, for network namespaces: run it with sudo", EXIT_USAGE)
    if missing := sorted({package for name, package in _NEEDS.items() if shutil.which(name) is None}):
        raise DemoError(f"please install what Debian calls: {' '.join(missing)}", EXIT_USAGE)


def remove_leftovers() -> None:
    """Removes the hosts of runs that were killed."""
    for path in sorted(NETNS.iterdir()) if NETNS.is_dir() else []:
        pid = path.name.removeprefix(PREFIX).partition("-")[0]
        if (
            path.name.startswith(PREFIX)
            and path.name.count("-") > 2
            and pid.isdigit()
            and not Path("/proc", pid).exists()
        ):
            Host("", path.name).kill()
            run("ip", "netns", "delete", path.name)


def _processes_of(namespace: str) -> list[int]:
    if not (NETNS / namespace).exists():
        return []
    return [int(pid) for pid in run("ip", "netns", "pids", namespace).split()]
