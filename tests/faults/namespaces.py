"""The virtual network of a test run: a bridge, a network namespace for the clients, and one for each node.

    with NetworkLab() as lab:      # moves this process into the clients' namespace
        lab.add_node(1)            # its address is node_address(1), its command prefix lab.command_prefix(1)

All namespaces are named `rocf-<pid>-...`, so that the next run can remove those of a killed run (`remove_leftovers`)
without touching any others. `close` removes a run's namespaces, also after a failure, SIGINT or SIGTERM (`__main__`
converts the signals to exceptions). The process itself enters the clients' namespace, by calling setns on the main
thread before any other thread exists. gRPC opens sockets on its own threads, so there is no other way to control their
namespace.

Each run has its own bridge, so all runs use the same addresses and ports."""

import ctypes
import os
import shutil
import subprocess
import threading
from pathlib import Path
from typing import Final, Self

PREFIX: Final = "rocf-"
NETNS: Final = Path("/run/netns")
SUBNET: Final = "10.77.0"
CLIENTS_HOST: Final = 200
"""Host part of the clients' IP address. Node addresses start at 1."""
NODES_MAX: Final = 64
BRIDGE: Final = "bridge0"
COMMAND_TIMEOUT_S: Final = 20.0
REQUIRED_TOOLS: Final = ("ip", "bridge", "nft", "nsenter", "setpriv")
_CLONE_NEWNET: Final = 0x40000000


def lab_unavailable_reason() -> str:
    """Returns the reason why this host cannot create the test network, or "" if it can."""
    if os.geteuid() != 0:
        return "creating network namespaces requires root"
    missing = [name for name in REQUIRED_TOOLS if shutil.which(name) is None]
    return f"missing tools: {', '.join(missing)} (see packaging/apt-test.txt)" if missing else ""


def node_address(number: int) -> str:
    """Returns the IPv4 address of a node."""
    return f"{SUBNET}.{number}"


def node_mac(number: int) -> str:
    """Returns the MAC address of a node's only interface. Its last byte is the node number."""
    return f"02:00:0a:4d:00:{number:02x}"


def run_command(*command: str, stdin: str | None = None) -> str:
    """Runs a command and returns its stdout. Raises RuntimeError with its stderr if it fails."""
    result = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    if result.returncode:
        raise RuntimeError(f"{' '.join(command)}: {result.stderr.strip() or result.returncode}\n{stdin or ''}")
    return result.stdout


def enter_namespace(name: str) -> None:
    """Moves this process into a network namespace. Must be called while the process has only one thread."""
    if threading.active_count() != 1:
        raise RuntimeError("a multithreaded process cannot enter a network namespace")
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = os.open(NETNS / name, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if libc.setns(descriptor, _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {name}")
    finally:
        os.close(descriptor)


def list_namespaces(pid: int) -> list[str]:
    """Returns the remaining network namespaces of the run with this PID."""
    names = [path.name for path in NETNS.iterdir()] if NETNS.is_dir() else []
    return sorted(name for name in names if name.startswith(f"{PREFIX}{pid}-"))


def remove_leftovers() -> list[str]:
    """Removes the network namespaces of runs that have exited, and returns their names."""
    removed = []
    for path in sorted(NETNS.iterdir()) if NETNS.is_dir() else []:
        if not path.name.startswith(PREFIX):
            continue
        pid = path.name.removeprefix(PREFIX).partition("-")[0]
        if pid.isdigit() and not _is_run_alive(int(pid)):
            run_command("ip", "netns", "delete", path.name)
            removed.append(path.name)
    return removed


def _is_run_alive(pid: int) -> bool:
    try:
        return b"python" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


class NetworkLab:
    """The bridge and network namespaces of one test run. A process may have only one instance."""

    def __init__(self) -> None:
        self._name = f"{PREFIX}{os.getpid()}"
        self.bridge_namespace: Final = f"{self._name}-bridge"
        self.clients_namespace: Final = f"{self._name}-clients"
        self._nodes: dict[int, str] = {}
        self._created: list[str] = []

    def open(self) -> None:
        """Creates the bridge and the clients' namespace, and enters the latter. Raises RuntimeError or OSError."""
        remove_leftovers()
        self._create_namespace(self.bridge_namespace)
        self._run_bridge_ip("link", "add", BRIDGE, "type", "bridge", "stp_state", "0", "mcast_snooping", "0")
        self._run_bridge_ip("link", "set", BRIDGE, "up")
        self._create_namespace(self.clients_namespace)
        self._connect(self.clients_namespace, "clients", CLIENTS_HOST)
        enter_namespace(self.clients_namespace)

    def add_node(self, number: int) -> None:
        """Creates a node's namespace and connects it to the bridge. Does nothing if it already exists."""
        if not 1 <= number <= NODES_MAX:
            raise ValueError(f"node number must be between 1 and {NODES_MAX}, got {number}")
        if number in self._nodes:
            return
        name = f"{self._name}-{number}"
        self._create_namespace(name)
        self._nodes[number] = name
        self._connect(name, f"n{number}", number)

    def namespace_path(self, number: int) -> Path:
        """Returns the path of a node's network namespace."""
        return NETNS / self._nodes[number]

    def command_prefix(self, number: int) -> list[str]:
        """Returns the prefix that runs a command in a node's network namespace. The process keeps its PID and its view
        of the file system."""
        return ["nsenter", f"--net={self.namespace_path(number)}", "--"]

    @property
    def bridge_prefix(self) -> list[str]:
        """The prefix that runs a command in the network namespace of the bridge."""
        return ["nsenter", f"--net={NETNS / self.bridge_namespace}", "--"]

    def close(self) -> None:
        """Removes all namespaces of this run. The processes in them must have exited."""
        for name in reversed(self._created):
            if (NETNS / name).exists():
                run_command("ip", "netns", "delete", name)
        self._created.clear()
        self._nodes.clear()

    def _create_namespace(self, name: str) -> None:
        self._created.append(name)
        run_command("ip", "netns", "add", name)
        run_command("ip", "-netns", name, "link", "set", "lo", "up")

    def _run_bridge_ip(self, *arguments: str) -> None:
        run_command("ip", "-netns", self.bridge_namespace, *arguments)

    def _connect(self, name: str, port: str, host: int) -> None:
        """Connects a namespace's `eth0` to the bridge port `port` with a veth pair."""
        mac = node_mac(host)
        self._run_bridge_ip(
            "link", "add", port, "type", "veth", "peer", "name", "eth0", "address", mac, "netns", name
        )  # fmt: skip
        # Disable segmentation offload, so that a rule that drops one packet in ten does not count 64 KB as one packet.
        self._run_bridge_ip("link", "set", port, "gso_max_segs", "1", "master", BRIDGE, "up")
        run_command("ip", "-netns", name, "link", "set", "eth0", "gso_max_segs", "1", "up")
        run_command("ip", "-netns", name, "address", "add", f"{node_address(host)}/24", "dev", "eth0")
        # Use a static FDB entry, because packets delayed by the relay reach the bridge through a different port.
        run_command("bridge", "-netns", self.bridge_namespace, "fdb", "replace", mac, "dev", port, "master", "static")

    def __enter__(self) -> Self:
        try:
            self.open()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
