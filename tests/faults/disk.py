"""Small per-node file systems that can be filled up or lose power. Requires root.

`ScratchVolume.tmpfs` is fast and can be filled up. `ScratchVolume.ext4` is a real ext4 file system on a loop device.
`cut_power` shuts it down in the kernel (like godown in xfstests): from then on, neither the page cache nor the open
journal transaction reaches the disk. `restore_power` mounts it again, which replays the journal. All synced data
survives, and most unsynced data is lost.

`close` removes a volume, and `remove_stale_volumes` removes those left over from earlier runs."""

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
_OWNER_PATTERN: Final = re.compile(rf"{_PREFIX}(\d+)-\d+")
_EXT4_SHUTDOWN: Final = 0x8004587D
"""EXT4_IOC_SHUTDOWN, defined as _IOR('X', 125, __u32) in fs/ext4/ext4.h."""
_NO_LOG_FLUSH: Final = 2
"""Shutdown flag that skips flushing the journal, as in a power failure."""
BALLAST_FILE: Final = "ballast"
COMMAND_TIMEOUT_S: Final = 60.0


class VolumeError(Exception):
    """A system command for managing a volume failed. The message contains its output."""


def _run_command(*command: str | Path) -> str:
    result = subprocess.run(
        [str(part) for part in command], capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    if result.returncode:
        raise VolumeError(
            f"{' '.join(str(part) for part in command)}: {result.stderr.strip() or result.stdout.strip()}"
        )
    return result.stdout.strip()


class ScratchVolume:
    """A temporary tmpfs or ext4 file system, mounted at `path`, that a test can fill up or cut off from power."""

    _name_counter = 0

    def __init__(self, path: Path, device: str, *, kind: str, image_fd: int = -1) -> None:
        self.path = path
        self.kind = kind
        self._device = device
        self._image_fd = image_fd
        """File descriptor of the unlinked disk image (ext4 only)."""
        self._mounted = False
        self._closed = False

    @classmethod
    def _next_name(cls) -> str:
        ScratchVolume._name_counter += 1
        return f"{_PREFIX}{os.getpid()}-{ScratchVolume._name_counter}"

    @classmethod
    def tmpfs(cls, path: Path, size_bytes: int) -> ScratchVolume:
        path.mkdir(parents=True, exist_ok=True)
        disk = cls(path, cls._next_name(), kind="tmpfs")
        _run_command("mount", "-t", "tmpfs", "-o", f"size={size_bytes},mode=0700", disk._device, path)
        disk._mounted = True
        return disk

    @classmethod
    def ext4(cls, path: Path, size_bytes: int) -> ScratchVolume:
        """Creates and mounts an ext4 volume. Its sparse image is created next to `path` and unlinked as soon as it is
        open."""
        path.mkdir(parents=True, exist_ok=True)
        image = path.parent / f"{cls._next_name()}.img"
        try:
            with image.open("xb") as file:
                file.truncate(size_bytes)
            _run_command("mkfs.ext4", "-q", "-m", "0", "-E", "nodiscard,lazy_itable_init=1", "-J", "size=4", image)
            disk = cls(path, "", kind="ext4", image_fd=os.open(image, os.O_RDWR | os.O_CLOEXEC))
        finally:
            image.unlink(missing_ok=True)
        try:
            disk.restore_power()
        except VolumeError:
            disk.close()
            raise
        return disk

    # --- free space

    def fill(self) -> None:
        """Grows the ballast file until the file system has no free blocks."""
        with (self.path / BALLAST_FILE).open("ab") as file:
            for chunk_bytes in (16 * MIB, MIB, 64 * 1024, 4096):
                with suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, chunk_bytes)

    def free(self) -> None:
        """Removes the ballast file to free the space again."""
        (self.path / BALLAST_FILE).unlink(missing_ok=True)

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
        self._device = _run_command("losetup", "--find", "--show", f"/proc/{os.getpid()}/fd/{self._image_fd}")
        _run_command("mount", "-t", "ext4", self._device, self.path)
        self._mounted = True

    # --- cleanup

    def _unmount(self) -> None:
        _run_command("umount", self.path)
        self._mounted = False

    def close(self) -> None:
        """Unmounts the volume, even if it is still in use, and releases its storage."""
        if self._closed:
            return
        self._closed = True
        if self._mounted:
            try:
                self._unmount()
            except VolumeError:
                _run_command("umount", "--lazy", self.path)
        if self.kind == "ext4":
            self._detach()
            os.close(self._image_fd)

    def _detach(self) -> None:
        """Detaches the loop device. The kernel removes it once it is no longer mounted in any namespace."""
        if self._device:
            _run_command("losetup", "--detach", self._device)
            self._device = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _is_stale(text: str) -> bool:
    """Returns whether `text` contains the name of a volume whose owning process has exited."""
    match = _OWNER_PATTERN.search(text)
    return match is not None and not Path(f"/proc/{match[1]}").exists()


def remove_stale_volumes() -> list[str]:
    """Unmounts and detaches volumes left over from earlier runs. Returns one line for each action."""
    actions = []
    loops = {}
    for backing in Path("/sys/block").glob("loop*/loop/backing_file"):
        try:
            loops[f"/dev/{backing.parent.parent.name}"] = backing.read_text()
        except OSError:
            continue
    for line in Path("/proc/mounts").read_text().splitlines():
        device, mount_point, *_ = line.split()
        if _is_stale(device) or _is_stale(loops.get(device, "")):
            _run_command("umount", "--lazy", mount_point.encode().decode("unicode_escape"))
            actions.append(f"unmounted {mount_point}")
    for device, image in loops.items():
        if _is_stale(image) and Path(f"/sys/block/{Path(device).name}/loop/backing_file").exists():
            _run_command("losetup", "--detach", device)
            actions.append(f"detached {device}")
    return actions


def ext4_unavailable_reason() -> str:
    """Returns the reason why ext4 volumes are unavailable on this host, or "" if they are available."""
    if os.geteuid() != 0:
        return "mounting file systems requires root"
    if not Path("/dev/loop-control").exists():
        return "loop devices are not available"
    if "\text4\n" not in Path("/proc/filesystems").read_text():
        return "the kernel does not support ext4"
    return ""
