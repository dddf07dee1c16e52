"""Small per-node file systems that can be filled up or lose power. Requires root.

`ScratchVolume.tmpfs` is fast and can be filled up. `ScratchVolume.ext4` is a real ext4 file system on a loop device.
`cut_power` shuts it down in the kernel (like godown in xfstests): from then on, neither the page cache nor the open
journal transaction reaches the disk. `restore_power` mounts it again, which replays the journal. All synced data
survives, and most unsynced data is lost.

`close` removes a volume, and `remove_stale_volumes` removes those left over from earlier runs."""

from __future__ import annotations

import fcntl
import os
import re
import struct
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

MIB: Final = 1024 * 1024
_PREFIX: Final = "rocf-"
_OWNER: Final = re.compile(rf"{_PREFIX}(\d+)-\d+")
_EXT4_SHUTDOWN: Final = 0x8004587D
"""EXT4_IOC_SHUTDOWN, defined as _IOR('X', 125, __u32) in fs/ext4/ext4.h."""
_NO_LOG_FLUSH: Final = 2
"""Shutdown flag that skips flushing the journal, as in a power failure."""
BALLAST: Final = "ballast"
COMMAND_S: Final = 60.0


class DiskFailure(Exception):
    """A system command for managing a volume failed. The message contains its output."""


def _run(*command: str | Path) -> str:
    done = subprocess.run(
        [str(part) for part in command], capture_output=True, text=True, timeout=COMMAND_S, check=False
    )
    if done.returncode:
        raise DiskFailure(f"{' '.join(str(part) for part in command)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout.strip()


class Disk:
    """A temporary tmpfs or ext4 file system, mounted at `path`, that a test can fill up or cut off from power."""

    _number = 0

    def __init__(self, path: Path, device: str, *, kind: str, image: int = -1) -> None:
        self.path = path
        self.kind = kind
        self._device = device
        self._image = image
        """File descriptor of the unlinked disk image (ext4 only)."""
        self._mounted = False
        self._closed = False

    @classmethod
    def _name(cls) -> str:
        Disk._number += 1
        return f"{_PREFIX}{os.getpid()}-{Disk._number}"

    @classmethod
    def tmpfs(cls, path: Path, size_bytes: int) -> Disk:
        path.mkdir(parents=True, exist_ok=True)
        disk = cls(path, cls._name(), kind="tmpfs")
        _run("mount", "-t", "tmpfs", "-o", f"size={size_bytes},mode=0700", disk._device, path)
        disk._mounted = True
        return disk

    @classmethod
    def ext4(cls, path: Path, size_bytes: int) -> Disk:
        """Creates and mounts an ext4 volume. Its sparse image is created next to `path` and unlinked as soon as it is
        open."""
        path.mkdir(parents=True, exist_ok=True)
        image = path.parent / f"{cls._name()}.img"
        try:
            with image.open("xb") as file:
                file.truncate(size_bytes)
            _run("mkfs.ext4", "-q", "-m", "0", "-E", "nodiscard,lazy_itable_init=1", "-J", "size=4", image)
            disk = cls(path, "", kind="ext4", image=os.open(image, os.O_RDWR | os.O_CLOEXEC))
        finally:
            image.unlink(missing_ok=True)
        try:
            disk.restore_power()
        except DiskFailure:
            disk.close()
            raise
        return disk

    # --- free space

    def fill(self) -> None:
        """Grows the ballast file until the file system has no free blocks."""
        with (self.path / BALLAST).open("ab") as file:
            for piece in (16 * MIB, MIB, 64 * 1024, 4096):
                with suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, piece)

    def free(self) -> None:
        """Removes the ballast file to free the space again."""
        (self.path / BALLAST).unlink(missing_ok=True)

    # --- power

    def cut_power(self) -> None:
        """Simulates a power failure: no more data reaches the disk, and all writes and syncs fail. Only for ext4."""
        directory = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(directory, _EXT4_SHUTDOWN, struct.pack("=I", _NO_LOG_FLUSH))
        finally:
            os.close(directory)

    def restore_power(self) -> None:
        """Mounts or remounts the volume, which replays the journal. The process that used it must have exited.

        A new loop device is used, because mount namespaces created since the last mount hold copies of it. As long as
        one of them exists, the old device still refers to the file system that was shut down."""
        if self._mounted:
            self._unmount()
        self._detach()
        self._device = _run("losetup", "--find", "--show", f"/proc/{os.getpid()}/fd/{self._image}")
        _run("mount", "-t", "ext4", self._device, self.path)
        self._mounted = True

    # --- cleanup

    def _unmount(self) -> None:
        _run("umount", self.path)
        self._mounted = False

    def close(self) -> None:
        """Unmounts the volume, even if it is still in use, and releases its storage."""
        if self._closed:
            return
        self._closed = True
        if self._mounted:
            try:
                self._unmount()
            except DiskFailure:
                _run("umount", "--lazy", self.path)
        if self.kind == "ext4":
            self._detach()
            os.close(self._image)

    def _detach(self) -> None:
        """Detaches the loop device. The kernel removes it once it is no longer mounted in any namespace."""
        if self._device:
            _run("losetup", "--detach", self._device)
            self._device = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _gone(text: str) -> bool:
    """Returns whether `text` contains the name of a volume whose owning process has exited."""
    match = _OWNER.search(text)
    return match is not None and not Path(f"/proc/{match[1]}").exists()


def sweep() -> list[str]:
    """Unmounts and detaches volumes left over from earlier runs. Returns one line for each action."""
    said = []
    loops = {}
    for backing in Path("/sys/block").glob("loop*/loop/backing_file"):
        try:
            loops[f"/dev/{backing.parent.parent.name}"] = backing.read_text()
        except OSError:
            continue
    for line in Path("/proc/mounts").read_text().splitlines():
        device, where, *_ = line.split()
        if _gone(device) or _gone(loops.get(device, "")):
            _run("umount", "--lazy", where.encode().decode("unicode_escape"))
            said.append(f"unmounted {where}")
    for device, image in loops.items():
        if _gone(image) and Path(f"/sys/block/{Path(device).name}/loop/backing_file").exists():
            _run("losetup", "--detach", device)
            said.append(f"detached {device}")
    return said


def unusable() -> str:
    """Returns the reason why ext4 volumes are unavailable on this host, or "" if they are available."""
    if os.geteuid() != 0:
        return "mounting file systems requires root"
    if not Path("/dev/loop-control").exists():
        return "loop devices are not available"
    if "\text4\n" not in Path("/proc/filesystems").read_text():
        return "the kernel does not support ext4"
    return ""
