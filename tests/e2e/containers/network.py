"""A bridge network for pods. Each pod gets a new address at every start, and a hosts file replaces DNS."""

import subprocess
import threading
from pathlib import Path
from typing import Final

from tests.support.leaks import netns_name

SUBNET_PREFIX: Final = "10.82"
GATEWAY: Final = f"{SUBNET_PREFIX}.0.1"
OTHER_CLIENT: Final = f"{SUBNET_PREFIX}.0.2"
_BRIDGE: Final = "pods"


def run_command(*command: str | Path) -> str:
    process = subprocess.run([str(arg) for arg in command], capture_output=True, text=True, check=False)
    if process.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: {process.returncode}\n{process.stdout}{process.stderr}")
    return process.stdout


def create_hub() -> str:
    """Creates the namespace with the bridge that connects all pods, and returns its name."""
    hub = netns_name()
    run_command("ip", "netns", "add", hub)
    run_command("ip", "-netns", hub, "link", "set", "lo", "up")
    run_command("ip", "-netns", hub, "link", "add", _BRIDGE, "type", "bridge", "stp_state", "0", "mcast_snooping", "0")
    for address in (GATEWAY, OTHER_CLIENT):
        run_command("ip", "-netns", hub, "address", "add", f"{address}/16", "dev", _BRIDGE)
    run_command("ip", "-netns", hub, "link", "set", _BRIDGE, "up")
    return hub


def delete_namespace(namespace: str) -> None:
    subprocess.run(["ip", "netns", "delete", namespace], capture_output=True, check=False)


class PodNetwork:
    """The pods connected to one bridge. `hosts` is the file with their names that every container mounts as
    /etc/hosts."""

    def __init__(self, hub: str, hosts: Path) -> None:
        self.hosts = hosts
        self._hub = hub
        self._lock = threading.Lock()
        self._pod_count = 0
        self._namespaces: dict[str, str] = {}
        self.addresses: dict[str, str] = {}
        """IP addresses by fully qualified pod name."""
        self.names: dict[str, str] = {}
        """IP addresses of additional host names."""
        hosts.write_text("127.0.0.1 localhost\n")

    def attach(self, name: str) -> str:
        """Creates a network namespace with a new address for the pod `name`, and returns its path."""
        with self._lock:
            self._pod_count += 1
            number = self._pod_count
        namespace = self._namespaces[name] = netns_name()
        address, port = f"{SUBNET_PREFIX}.{1 + number // 250}.{1 + number % 250}", f"pod{number}"
        run_command("ip", "netns", "add", namespace)
        run_command(
            "ip", "-netns", self._hub, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", namespace
        )
        run_command("ip", "-netns", self._hub, "link", "set", port, "master", _BRIDGE, "up")
        run_command("ip", "-netns", namespace, "link", "set", "lo", "up")
        run_command("ip", "-netns", namespace, "address", "add", f"{address}/16", "dev", "eth0")
        run_command("ip", "-netns", namespace, "link", "set", "eth0", "up")
        self.addresses[name] = address
        self._write_hosts()
        return f"/run/netns/{namespace}"

    def detach(self, name: str) -> None:
        """Deletes the network namespace and the host name of a pod."""
        delete_namespace(self._namespaces.pop(name))
        self.addresses.pop(name, None)
        self._write_hosts()

    def close(self) -> None:
        for name in list(self._namespaces):
            self.detach(name)

    def _write_hosts(self) -> None:
        """Rewrites the hosts file.

        The file is updated in place because the containers bind-mount it. It never shrinks, so that readers do not see
        partial content."""
        with self._lock, self.hosts.open("r+") as file:
            lines = [
                "127.0.0.1 localhost",
                *(f"{address} {name}" for name, address in (self.addresses | self.names).items()),
            ]
            text = "\n".join(lines) + "\n"
            file.write(text.ljust(self.hosts.stat().st_size, "\n"))
