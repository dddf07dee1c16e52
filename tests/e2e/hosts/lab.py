"""A lab is a set of test hosts grouped into datacenters: `with Lab("name", LAYOUT) as lab:
lab.machine("dc1a").run("hostname")`.

    10.81.1.0/24  the bridge of the first datacenter (hosts 10.81.1.11, 10.81.1.12, ...)
    10.81.2.0/24  the bridge of the second datacenter; a router at 10.81.x.1 connects them
    fd81:0:0:1::/64, fd81:0:0:2::/64  the same hosts over IPv6, within a datacenter (fd81:0:0:1::11, ...)
    10.81.0.2     the operator's address, used by `lab.ssh` and by commands run with `lab.prefix`

The network of the local host is not modified, so any number of labs can use the same addresses. `up` either creates the
complete lab or raises and leaves nothing behind. `remove` needs only the name, works after the lab's creator has
crashed, and raises LabError if any resource remains. Requires root, systemd-nspawn (Debian: systemd-container),
iproute2 and openssh-client."""

import json
import os
import shutil
import signal
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from tests.e2e.hosts import bytecode, cgroups
from tests.e2e.hosts.machine import Machine
from tests.e2e.hosts.names import (
    BYTECODE_DIR,
    NETNS_DIR,
    OPERATOR,
    STATE_DIR,
    LabError,
    lab_state_dir,
    resource_name,
    run_command,
    validate_name,
)
from tests.e2e.hosts.tree import ensure_tree

NETWORK: Final = "10.81"
FIRST_HOST_OCTET: Final = 11
ROUTER: Final = "router"
KILL_TIMEOUT_S: Final = 20.0
BYTECODE_AGE_MAX_S: Final = 30 * 86400
SSH_VARIABLES: Final = {f"ANSIBLE_{program.upper()}_EXECUTABLE": program for program in ("ssh", "scp", "sftp")}
TWO_DATACENTERS: Final = {"dc1": ["dc1a", "dc1b", "dc1c"], "dc2": ["dc2a", "dc2b", "dc2c"]}


@dataclass(frozen=True, slots=True)
class Lab:
    """A set of test hosts and their network. `layout` maps each datacenter to its host names."""

    name: str
    layout: dict[str, list[str]]
    data_disks: bool = False
    """Whether each host has a data disk mounted at /var/lib/rocinante/NAME."""

    @property
    def directory(self) -> Path:
        return lab_state_dir(self.name)

    @property
    def machines(self) -> dict[str, Machine]:
        return {
            host: Machine(self.name, host, f"{NETWORK}.{number}.{FIRST_HOST_OCTET + position}")
            for number, hosts in enumerate(self.layout.values(), 1)
            for position, host in enumerate(hosts)
        }

    def machine(self, name: str) -> Machine:
        return self.machines[name]

    def datacenter(self, host: str) -> str:
        return next(name for name, hosts in self.layout.items() if host in hosts)

    @property
    def prefix(self) -> list[str]:
        """The command prefix that runs a command in the operator's network namespace."""
        return ["nsenter", f"--net={NETNS_DIR / resource_name(self.name, OPERATOR)}", "--"]

    @property
    def ssh(self) -> Path:
        """The path of an `ssh` wrapper that uses this lab's network, client key and known host keys."""
        return self.directory / "ssh"

    @property
    def ansible_environment(self) -> dict[str, str]:
        """The variables with which Ansible uses this lab's keys. Run it with `prefix`."""
        return {variable: str(self.directory / program) for variable, program in SSH_VARIABLES.items()}

    def up(self) -> None:
        """Creates the network and the hosts, and waits until every host has booted."""
        _validate_lab(self)
        base = ensure_tree()
        _prepare_bytecode_cache()
        self.directory.mkdir(parents=True)
        try:
            (self.directory / "layout.json").write_text(json.dumps(self.layout))
            self._create_network()
            files = self._create_ssh_keys() | _speedup_files(base)
            for machine in self.machines.values():
                machine.prepare(base, files)
                if self.data_disks:
                    machine.add_data_disk()
                machine.start()
            for machine in self.machines.values():
                machine.wait_for_boot()
        except BaseException:
            remove(self.name)
            raise

    def disconnect(self) -> None:
        """Closes Ansible's persistent ssh connections, which would hang after a host is powered off."""
        for control in self.directory.glob("control/*"):
            with suppress(LabError):  # the connection has already closed
                run_command(self.ssh, "-S", control, "-O", "exit", "host")

    def reboot(self, host: str) -> None:
        """Reboots a host with a new network namespace, which has no rules, connections or sysctls."""
        machine = self.machine(host)
        self.disconnect()
        machine.shut_down()
        self._run_ip(host, "link", "delete", "eth0")
        run_command("ip", "netns", "delete", resource_name(self.name, host))
        self._attach(host, machine.address, self.datacenter(host))
        machine.start()
        machine.wait_for_boot()

    def _create_network(self) -> None:
        self._create_namespace(ROUTER)
        run_command(*_netns_exec_prefix(self.name, ROUTER), "sysctl", "-qw", "net.ipv4.ip_forward=1")
        self._create_segment(OPERATOR, 0, {OPERATOR: f"{NETWORK}.0.2"})
        machines = self.machines
        for number, (datacenter, hosts) in enumerate(self.layout.items(), 1):
            self._create_segment(datacenter, number, {host: machines[host].address for host in hosts})

    def _create_segment(self, name: str, number: int, hosts: dict[str, str]) -> None:
        """Creates a bridge in the router's namespace and attaches `hosts` to it."""
        bridge, gateway = f"br-{name}"[:15], f"{NETWORK}.{number}.1"
        self._run_ip(ROUTER, "link", "add", bridge, "type", "bridge", "stp_state", "0", "mcast_snooping", "0")
        self._run_ip(ROUTER, "address", "add", f"{gateway}/24", "dev", bridge)
        # Otherwise the bridge takes the MAC address of a port, and changes it when that port is removed.
        self._run_ip(ROUTER, "link", "set", bridge, "address", f"02:81:00:00:{number:02x}:01", "up")
        for host, address in hosts.items():
            self._attach(host, address, name)

    def _attach(self, host: str, address: str, segment: str) -> None:
        """Creates a host's namespace, and connects it to the segment's bridge."""
        number, position = map(int, address.split(".")[2:])
        self._create_namespace(host)
        port = f"p-{host}"[:15]
        peer = ("peer", "name", "eth0", "netns", resource_name(self.name, host))
        self._run_ip(ROUTER, "link", "add", port, "type", "veth", *peer)
        self._run_ip(ROUTER, "link", "set", port, "master", f"br-{segment}"[:15], "up")
        self._run_ip(host, "address", "add", f"{address}/24", "dev", "eth0")
        self._run_ip(host, "address", "add", f"fd81:0:0:{number}::{position}/64", "dev", "eth0", "nodad")
        self._run_ip(host, "link", "set", "eth0", "address", f"02:81:00:00:{number:02x}:{position:02x}", "up")
        self._run_ip(host, "route", "add", "default", "via", f"{NETWORK}.{number}.1")

    def _create_namespace(self, part: str) -> None:
        run_command("ip", "netns", "add", resource_name(self.name, part))
        self._run_ip(part, "link", "set", "lo", "up")
        run_command(*_netns_exec_prefix(self.name, part), "sysctl", "-qw", "net.ipv4.ip_forward=0")  # it is inherited

    def _run_ip(self, part: str, *arguments: str) -> None:
        run_command("ip", "-netns", resource_name(self.name, part), *arguments)

    def _create_ssh_keys(self) -> dict[str, str]:
        """Generates the operator's key, one shared host key and the ssh wrappers. Returns the files to install on each
        host."""
        for name in ("key", "lab_host_key"):
            run_command("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", name, "-f", self.directory / name)
        host_key = (self.directory / "lab_host_key.pub").read_text().split()[:2]
        machines = self.machines.values()
        lines = "".join(f"{machine.address} {' '.join(host_key)}\n" for machine in machines)
        (self.directory / "known_hosts").write_text(lines)
        options = (
            f"-i {self.directory}/key -o UserKnownHostsFile={self.directory}/known_hosts -o StrictHostKeyChecking=yes "
            "-o IdentitiesOnly=yes -o LogLevel=ERROR"
        )
        for program in ("ssh", "scp", "sftp"):
            path = self.directory / program
            path.write_text(f'#!/bin/sh\nexec {" ".join(self.prefix)} {program} -F /dev/null {options} "$@"\n')
            path.chmod(0o755)
        hosts = "127.0.0.1 localhost\n" + "".join(f"{machine.address} {machine.name}\n" for machine in machines)
        return {
            "etc/ssh/authorized_keys": (self.directory / "key.pub").read_text(),
            "etc/ssh/lab_host_key": (self.directory / "lab_host_key").read_text(),
            "etc/hosts": hosts,
        }

    def __enter__(self) -> Self:
        self.up()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        remove(self.name)


def find(name: str) -> Lab:
    """Returns the running lab called `name`. Raises LabError if it does not exist."""
    try:
        return Lab(name, json.loads((lab_state_dir(validate_name(name)) / "layout.json").read_text()))
    except OSError:
        raise LabError(f"lab {name!r} not found") from None


def remove(name: str) -> None:
    """Removes all resources of the lab called `name`, if any. Raises LabError if some remain."""
    prefix = resource_name(validate_name(name))
    cgroups.remove(prefix)
    _kill_processes(prefix)
    for path in _list_namespaces(prefix):
        run_command("ip", "netns", "delete", path.name)
    if lab_state_dir(name).exists():
        shutil.rmtree(lab_state_dir(name))
    if remaining := list_resources(name):
        raise LabError(f"failed to remove resources of lab {name}: {', '.join(remaining)}")


def list_resources(name: str) -> list[str]:
    """Returns a description of each existing resource of a lab: namespaces, processes, mounts, cgroups and files."""
    prefix = resource_name(validate_name(name))
    resources = [f"namespace {path.name}" for path in _list_namespaces(prefix)]
    resources += [f"process {pid}" for path in _list_namespaces(prefix) for pid in _list_pids(path.name)]
    resources += [
        f"mount {line.split()[1]}"
        for line in Path("/proc/mounts").read_text().splitlines()
        if _is_lab_mount(name, line)
    ]
    resources += [f"cgroup {path}" for path in cgroups.find_by_prefix(prefix)]
    return resources + ([f"directory {lab_state_dir(name)}"] if lab_state_dir(name).exists() else [])


def list_labs() -> list[str]:
    """Returns the names of all labs that are running or have leftover resources."""
    names = {path.name for path in STATE_DIR.iterdir()} if STATE_DIR.is_dir() else set()
    return sorted(names | {path.name.split("-")[1] for path in _list_namespaces(resource_name("")[:-1])})


def _speedup_files(base: Path) -> dict[str, str]:
    """Returns the host files that enable the bytecode cache and stop dpkg from syncing every file that it unpacks."""
    hook = Path(bytecode.__file__).read_text()
    files = {f"etc/{python.name}/sitecustomize.py": hook for python in base.glob("etc/python3.*")}
    return files | {"etc/dpkg/dpkg.cfg.d/lab": "force-unsafe-io\n"}


def _prepare_bytecode_cache() -> None:
    """Creates the bytecode cache and expires old entries, since each changed source file adds one."""
    BYTECODE_DIR.mkdir(parents=True, exist_ok=True)
    for entry in BYTECODE_DIR.iterdir():
        with suppress(FileNotFoundError):  # another lab renamed or expired it
            if entry.stat().st_mtime < time.time() - BYTECODE_AGE_MAX_S:
                entry.unlink()


def _is_lab_mount(name: str, line: str) -> bool:
    return line.split()[1].startswith(f"{lab_state_dir(name)}/")


def _list_namespaces(prefix: str) -> list[Path]:
    return sorted(path for path in NETNS_DIR.iterdir() if path.name.startswith(prefix)) if NETNS_DIR.is_dir() else []


def _list_pids(namespace: str) -> list[int]:
    return [int(pid) for pid in run_command("ip", "netns", "pids", namespace).split()]


def _kill_processes(prefix: str) -> None:
    """Kills the processes still running in the lab's namespaces, such as persistent ssh connections and test
    clients."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while pids := [pid for path in _list_namespaces(prefix) for pid in _list_pids(path.name)]:
        if time.monotonic() > deadline:
            raise LabError(f"timed out killing processes: {pids}")
        for pid in pids:
            if pid == os.getpid():
                raise LabError("cannot remove a lab from inside its own network namespace")
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        time.sleep(0.05)  # poll: there is no notification when they exit


def _validate_lab(lab: Lab) -> None:
    validate_name(lab.name)
    names = [name for datacenter, hosts in lab.layout.items() for name in (datacenter, *hosts)]
    for name in names:
        validate_name(name)
    if len(set(names)) != len(names) or {ROUTER, OPERATOR} & set(names):
        raise LabError(f"names must be unique and must not be {ROUTER} or {OPERATOR}: {', '.join(names)}")
    if list_resources(lab.name):
        raise LabError(f"lab {lab.name!r} already exists or has leftover resources: remove it first")


def _netns_exec_prefix(lab: str, part: str) -> list[str]:
    return ["ip", "netns", "exec", resource_name(lab, part)]
