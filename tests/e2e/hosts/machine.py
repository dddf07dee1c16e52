"""A test host: an overlay on the cached base file system, with systemd as PID 1, in a network namespace that outlives
it.

The overlay is mounted only in the host's mount namespace, so it disappears when the last process exits. Files that the
host writes are stored in the lab's state directory. A host that reboots keeps its launcher process, its address and its
files. A host that powers off can be started again."""

import os
import shutil
import signal
import subprocess
import time
import uuid
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.e2e.hosts import bytecode, cgroups
from tests.e2e.hosts.names import (
    BYTECODE_DIR,
    NETNS_DIR,
    LabError,
    lab_state_dir,
    resource_name,
    run_command,
    validate_name,
)

BOOT_TIMEOUT_S: Final = 90.0
_LAUNCH_SCRIPT: Final = """\
set -e
for directory in {cgroups}; do echo $$ >$directory/cgroup.procs; done
mount -t overlay overlay -o lowerdir={lower},upperdir={upper},workdir={work} {root}
# As on a real host, root may reconfigure the network and its sysctls.
export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
# Exit status 133 requests a reboot, which --keep-unit leaves to the caller.
while :; do
    systemd-nspawn --quiet --directory={root} --hostname={name} --network-namespace-path={netns} \
        --capability=CAP_NET_ADMIN --register=no --keep-unit --resolv-conf=off --timezone=off --link-journal=no \
        --console=pipe {binds} --boot && exit
    status=$?
    [ $status = 133 ] || exit $status
done
"""


@dataclass(frozen=True, slots=True)
class Machine:
    """A test host that runs in a systemd-nspawn container. The lab creates and removes its network namespace."""

    lab: str
    name: str
    address: str

    @property
    def directory(self) -> Path:
        return lab_state_dir(self.lab) / "hosts" / self.name

    @property
    def netns(self) -> Path:
        return NETNS_DIR / resource_name(self.lab, self.name)

    @property
    def disk(self) -> Path:
        """The directory that backs the host's data disk, if it has one."""
        return self.directory / "disk"

    def add_data_disk(self) -> None:
        """Adds a data disk that looks like a new ext4 file system. It is mounted at the node's data directory from the
        next boot."""
        for path, mode in ((self.disk, 0o755), (self.disk / "lost+found", 0o700)):
            path.mkdir()
            path.chmod(mode)

    def prepare(self, tree: Path, files: dict[str, str]) -> None:
        """Creates the host's overlay directories and writes `files` (path to content). Key files get mode 0600."""
        validate_name(self.name)
        for part in ("upper", "work", "root"):
            (self.directory / part).mkdir(parents=True)
        (self.directory / "tree").write_text(str(tree))
        files = {**files, "etc/hostname": f"{self.name}\n", "etc/machine-id": f"{uuid.uuid4().hex}\n"}
        for path, content in files.items():
            target = self.directory / "upper" / path
            # overlayfs takes a directory's owner and mode from the upper layer.
            for parent in reversed(target.relative_to(self.directory / "upper").parents[:-1]):
                upper_dir = self.directory / "upper" / parent
                upper_dir.mkdir(exist_ok=True)
                upper_dir.chmod((tree / parent).stat().st_mode & 0o7777 if (tree / parent).is_dir() else 0o755)
            target.write_text(content)
            target.chmod(0o600 if path.endswith("key") else 0o644)

    def start(self) -> None:
        """Powers on the host without waiting for it to boot."""
        cgroup = resource_name(self.lab, self.name)
        cgroups.remove(cgroup + ".")
        script = _LAUNCH_SCRIPT.format(
            cgroups=" ".join(str(path) for path in cgroups.create(cgroup + ".")),
            lower=(self.directory / "tree").read_text(),
            upper=self.directory / "upper",
            work=self.directory / "work",
            root=self.directory / "root",
            name=self.name,
            netns=self.netns,
            binds=" ".join(f"--bind={source}:{target}" for source, target in self._bind_mounts().items()),
        )
        with (self.directory / "console").open("ab") as console:
            process = subprocess.Popen(
                ["unshare", "--mount", "--propagation", "private", "--", "/bin/sh", "-c", script],
                stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True, cwd="/",
            )  # fmt: skip
        (self.directory / "pid").write_text(str(process.pid))

    def _bind_mounts(self) -> dict[Path, str]:
        """Returns the directories that are bind-mounted at each boot, mapped to their mount points."""
        disk = {self.disk: f"/var/lib/rocinante/{self.name}"} if self.disk.is_dir() else {}
        return {BYTECODE_DIR: bytecode.MOUNT_POINT} | disk

    def init_pid(self) -> int | None:
        """Returns the PID of the host's init process in the caller's PID namespace, or None if it is not running."""
        try:
            pid = int((self.directory / "pid").read_text())
            children = [grandchild for child in _child_pids(pid) for grandchild in _child_pids(child)]
        except OSError, ValueError:
            return None
        for child in children:
            try:
                # The last number is the PID in the innermost namespace.
                status = Path(f"/proc/{child}/status").read_text()
                line = next(line for line in status.splitlines() if line.startswith("NSpid:"))
                if (
                    line.split()[-1] == "1"
                    and len(line.split()) > 2
                    and "systemd" in Path(f"/proc/{child}/comm").read_text()
                ):
                    return child
            except OSError, StopIteration:
                continue
        return None

    def wait_for_boot(self, timeout_s: float = BOOT_TIMEOUT_S) -> None:
        """Waits until the host has booted. On timeout, raises LabError with the last lines of the console."""
        deadline = time.monotonic() + timeout_s
        state = "no init process"
        while time.monotonic() < deadline:
            if self.init_pid() is not None:
                try:
                    if (state := self.system_state()) in {"running", "degraded"}:
                        return
                except LabError as error:
                    state = str(error)
            time.sleep(0.2)
        tail = "\n".join((self.directory / "console").read_text(errors="replace").splitlines()[-20:])
        raise LabError(f"{self.name} failed to boot ({state}):\n{tail}")

    def system_state(self) -> str:
        """Returns the output of `systemctl is-system-running`, such as running, degraded or starting."""
        return self.run("/bin/sh", "-c", "systemctl is-system-running || true").strip()

    def run(self, *command: str, stdin: str | None = None, timeout_s: float = 60.0) -> str:
        """Runs a command on the host as root and returns its stdout. Raises LabError with the output if it fails."""
        init_pid = self.init_pid()
        if init_pid is None:
            raise LabError(f"{self.name} is powered off")
        return run_command("nsenter", "--all", f"--target={init_pid}", "--", *command, stdin=stdin, timeout_s=timeout_s)

    def shut_down(self) -> None:
        """Powers off the host in an orderly way."""
        if (init_pid := self.init_pid()) is not None:
            os.kill(init_pid, signal.SIGRTMIN + 4)  # systemd's request for poweroff.target
        deadline = time.monotonic() + BOOT_TIMEOUT_S
        while self.init_pid() is not None:
            if time.monotonic() > deadline:
                raise LabError(f"{self.name} did not shut down")
            time.sleep(0.2)
        self.stop()

    def stop(self) -> None:
        """Kills all processes of the host to simulate a power loss. Its files are kept."""
        cgroups.remove(resource_name(self.lab, self.name) + ".")

    def has_checkpoint(self, checkpoint: str) -> bool:
        return (self.directory / "checkpoints" / checkpoint / "tree").exists()

    def restore_checkpoint(self, checkpoint: str) -> None:
        """Powers off the host and resets its files to a checkpoint."""
        self.stop()
        checkpoint_dir = self.directory / "checkpoints" / checkpoint
        for part in ("upper", "work"):
            shutil.rmtree(self.directory / part)
            (self.directory / part).mkdir()
        shutil.rmtree(self.disk, ignore_errors=True)
        run_command("cp", "--archive", checkpoint_dir / "tree", *checkpoint_dir.glob(self.disk.name), self.directory)

    def __str__(self) -> str:
        return f"{self.name} {self.address}"


def save_checkpoint(machines: Collection[Machine], checkpoint: str) -> None:
    """Copies the files of running hosts to a checkpoint. Only their data disks may be in active use.

    All data disks are copied during a single pause, which is equivalent to a simultaneous power loss. Copies taken at
    different times could lack writes that a majority has acknowledged. The pause must be shorter than the nodes'
    watchdog timeout."""
    checkpoint_dirs = {machine: machine.directory / "checkpoints" / checkpoint for machine in machines}
    for machine, checkpoint_dir in checkpoint_dirs.items():
        shutil.rmtree(checkpoint_dir, ignore_errors=True)
        checkpoint_dir.mkdir(parents=True)
        run_command("cp", "--archive", machine.directory / "upper", checkpoint_dir)
        # The copy becomes a read-only overlay layer, so a restore does not need to copy it back.
        (checkpoint_dir / "tree").write_text(f"{checkpoint_dir / 'upper'}:{(machine.directory / 'tree').read_text()}")
    pids = [int(pid) for machine in machines for pid in run_command("ip", "netns", "pids", machine.netns.name).split()]
    _send_signal(pids, signal.SIGSTOP)
    try:
        for machine, checkpoint_dir in checkpoint_dirs.items():
            if machine.disk.is_dir():
                run_command("cp", "--archive", machine.disk, checkpoint_dir)
    finally:
        _send_signal(pids, signal.SIGCONT)


def _send_signal(pids: list[int], signum: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)


def _child_pids(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
