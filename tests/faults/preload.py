"""Injects disk faults into one process. Compiles the LD_PRELOAD library faulty_disk.c once, and controls it through a
shared file.

    disk = FaultyDisk(node.data, directory / "node1.control")
    node.environment.update(disk.environment())
    …
    rule = disk.fail(Operation.SYNC, errno.EIO, match="log/")     # until `clear` is called
    disk.slow(Operation.SYNC, 0.2)
    disk.kill_at(FaultAction.KILL_PARTIAL, Operation.WRITE, match="log/", skip=7)
    disk.power_cut(random)                                        # after the process was killed

The library has no effect until a rule is added. Its layout of the control file must match the one in this module."""

import mmap
import os
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterator
from enum import IntEnum, IntFlag
from functools import cache
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Final

from tests.unit.storage.crash_fs import lose_writes

SOURCE: Final = Path(__file__).with_name("faulty_disk.c")
RULES_MAX: Final = 16
FILES_MAX: Final = 8192
MATCH_BYTES: Final = 64
_MAGIC: Final = b"FAULTY01"
_HEADER: Final = struct.Struct("=8s")
_RULE: Final = struct.Struct(f"=IIIiIIqqqq{MATCH_BYTES}s")
_ACTIVE: Final = struct.Struct("=I")
_COUNT: Final = struct.Struct("=q")
_FILE: Final = struct.Struct("=QQ")
_UNDO: Final = struct.Struct("=QQ")
_MATCHES_OFFSET: Final = 40
_HITS_OFFSET: Final = 48
_FILES_OFFSET: Final = _HEADER.size + RULES_MAX * _RULE.size
_CONTROL_BYTES: Final = _FILES_OFFSET + FILES_MAX * _FILE.size


class Operation(IntFlag):
    WRITE = 1
    SYNC = 2
    RENAME = 4
    OPEN = 8
    """Opening a file for writing. Opening it for reading counts as READ."""
    READ = 16
    UNLINK = 32
    """Removing a file or a directory."""
    DESCRIPTOR = 64
    """Any call that allocates a file descriptor: opening a directory, or a file in any mode."""
    MAKE = 128
    """Creating a directory or a hard link."""
    ROOM = 256
    """Allocating or releasing space for a file."""
    MAP = 512
    """Mapping a file into memory."""


class FaultAction(IntEnum):
    NOTHING = 0
    """Applies only the delay; the call succeeds."""
    FAIL = 1
    PARTIAL = 2
    """Writes half of the data, and fails the next write."""
    KILL_BEFORE = 3
    KILL_AFTER = 4
    KILL_PARTIAL = 5


@cache
def build_library() -> Path:
    """Compiles the library if necessary and returns its path. Raises LookupError if gcc is missing, and
    CalledProcessError with the compiler output if the build fails."""
    compiler = shutil.which("gcc")
    if compiler is None:
        raise LookupError("gcc is not installed; run apt-get install gcc libc6-dev")
    name = f"rocinante-faulty-disk-{os.geteuid()}-{sha256(SOURCE.read_bytes()).hexdigest()[:16]}.so"
    library_path = Path("/tmp") / name
    if not library_path.exists() or library_path.stat().st_uid != os.geteuid():
        temporary_path = library_path.with_suffix(f".{os.getpid()}")
        command = [
            compiler,
            "-O2",
            "-Wall",
            "-Wextra",
            "-Werror",
            "-shared",
            "-fPIC",
            "-o",
            str(temporary_path),
            str(SOURCE),
        ]
        subprocess.run([*command, "-ldl"], check=True, capture_output=True, text=True)
        temporary_path.replace(library_path)
    return library_path


class FaultRule:
    """A handle to one rule slot in the control file, valid while the rule is active."""

    def __init__(self, memory: mmap.mmap, number: int) -> None:
        self._memory = memory
        self._offset = _HEADER.size + number * _RULE.size

    @property
    def active(self) -> bool:
        return bool(_ACTIVE.unpack_from(self._memory, self._offset)[0])

    @property
    def hits(self) -> int:
        """Number of calls that this rule has delayed, failed or killed the process in."""
        return int(_COUNT.unpack_from(self._memory, self._offset + _HITS_OFFSET)[0])

    @property
    def matches(self) -> int:
        """Number of calls that matched this rule, regardless of `skip` and `times`."""
        return int(_COUNT.unpack_from(self._memory, self._offset + _MATCHES_OFFSET)[0])

    def clear(self) -> None:
        _ACTIVE.pack_into(self._memory, self._offset, 0)

    def write(
        self, operations: Operation, action: FaultAction, error: int, delay_us: int, skip: int, times: int, match: bytes
    ) -> None:
        _RULE.pack_into(self._memory, self._offset, 0, operations, action, error, delay_us, 0, skip, times, 0, 0, match)
        # Activate the rule last and in a separate write, because the process may read it at any time.
        _ACTIVE.pack_into(self._memory, self._offset, 1)


class FaultyDisk:
    """Controls the disk faults of one data directory. The control file must be outside that directory."""

    def __init__(self, root: Path, control: Path) -> None:
        self.root = root
        self.control = control
        with control.open("w+b") as file:
            file.truncate(_CONTROL_BYTES)
            self._memory = mmap.mmap(file.fileno(), _CONTROL_BYTES)
        _HEADER.pack_into(self._memory, 0, _MAGIC)
        self._rules = [FaultRule(self._memory, number) for number in range(RULES_MAX)]

    def environment(self) -> dict[str, str]:
        """Returns the environment variables that enable fault injection in a process."""
        return {
            "LD_PRELOAD": str(build_library()),
            "FAULTY_DISK_ROOT": str(self.root),
            "FAULTY_DISK_CONTROL": str(self.control),
        }

    # --- rules

    def _add_rule(
        self,
        operations: Operation,
        action: FaultAction,
        match: str,
        *,
        error: int = 0,
        delay_s: float = 0.0,
        skip: int,
        times: int,
    ) -> FaultRule:
        encoded = match.encode()
        if len(encoded) >= MATCH_BYTES:
            raise ValueError(f"match: {match!r} is longer than {MATCH_BYTES - 1} bytes")
        free_rule = next((rule for rule in self._rules if not rule.active), None)
        if free_rule is None:
            raise ValueError(f"too many active rules: the limit is {RULES_MAX}")
        free_rule.write(operations, action, error, int(delay_s * 1_000_000), skip, times, encoded)
        return free_rule

    def fail(
        self,
        operations: Operation,
        error: int,
        *,
        match: str = "",
        skip: int = 0,
        times: int = -1,
        partial: bool = False,
        delay_s: float = 0.0,
    ) -> FaultRule:
        """Makes these operations fail with errno `error` on files whose path below the root contains `match`."""
        action = FaultAction.PARTIAL if partial else FaultAction.FAIL
        return self._add_rule(operations, action, match, error=error, delay_s=delay_s, skip=skip, times=times)

    def count(self, operations: Operation) -> FaultRule:
        """Adds a rule that only counts these operations (see `FaultRule.matches`)."""
        return self._add_rule(operations, FaultAction.NOTHING, "", skip=0, times=0)

    def slow(
        self, operations: Operation, delay_s: float, *, match: str = "", skip: int = 0, times: int = -1
    ) -> FaultRule:
        return self._add_rule(operations, FaultAction.NOTHING, match, delay_s=delay_s, skip=skip, times=times)

    def kill_at(self, action: FaultAction, operations: Operation, *, match: str = "", skip: int = 0) -> FaultRule:
        """Kills the process at the first matching call after `skip` others."""
        return self._add_rule(operations, action, match, skip=skip, times=1)

    def clear(self) -> None:
        """Deactivates all rules, so that the disk works normally again."""
        for rule in self._rules:
            rule.clear()

    # --- power failure simulation

    def _synced_lengths(self) -> dict[int, int]:
        entries = _FILE.iter_unpack(self._memory[_FILES_OFFSET:_CONTROL_BYTES])
        return {inode: length for inode, length in entries if inode}

    def unsynced_files(self) -> Iterator[tuple[Path, int, int]]:
        """Yields (path, synced bytes, total bytes) for each file with unsynced data. The process must not be
        running."""
        synced_lengths = self._synced_lengths()
        for path in sorted(self.root.rglob("*")):
            if path.is_file() and not path.is_symlink():
                stat = path.stat()
                # A file that the library has not seen was opened through stdio (LevelDB's info log) or predates the
                # control file.
                synced = synced_lengths.get(stat.st_ino, stat.st_size)
                if synced < stat.st_size:
                    yield path, synced, stat.st_size

    def power_cut(self, random: Random, *, keep: float | None = None) -> list[str]:
        """Simulates a power failure by discarding all, none or part (a torn write) of each file's unsynced data.

        The process must have been killed. `keep` is the fraction to keep; if None, it is chosen at random for each
        file. Returns one line for each file that lost data."""
        losses = []
        for path, synced, size in list(self.unsynced_files()):
            fraction = keep if keep is not None else random.choice((0.0, 0.0, random.random(), 1.0))
            kept_bytes = synced + int((size - synced) * fraction)
            if kept_bytes == size:
                continue
            if kept_bytes == 0 and random.random() < 0.5:
                path.unlink()  # the directory entry did not reach the disk either
            else:
                os.truncate(path, kept_bytes)
            losses.append(f"{path.relative_to(self.root)}: kept {kept_bytes} of {size} bytes, {synced} were synced")
        losses += self._revert_overwrites(random, keep)
        losses += self._revert_mark(random, keep)
        self.mark_all_synced()
        return losses

    def _undo_files(self) -> Iterator[Path]:
        return self.control.parent.glob(f"{self.control.name}.*.undo")

    def _revert_overwrites(self, random: Random, keep: float | None) -> Iterator[str]:
        """Reverts unsynced overwrites sector by sector, and yields one line for each affected file."""
        inodes = {path.stat().st_ino: path for path in self.root.rglob("*") if path.is_file()}
        for undo in sorted(self._undo_files()):
            path = inodes.get(int(undo.name.split(".")[-2]))
            if path is None:
                continue
            undo_data, overwrites = undo.read_bytes(), []
            while undo_data:
                offset, size = _UNDO.unpack_from(undo_data)
                overwrites.append((offset, undo_data[_UNDO.size : _UNDO.size + size]))
                undo_data = undo_data[_UNDO.size + size :]
            fraction = keep if keep is not None else random.choice((0.0, 0.5, 1.0))
            lose_writes(overwrites, _make_writer(path), random, fraction)
            yield f"{path.relative_to(self.root)}: kept {fraction:.0%} of {len(overwrites)} writes"

    def _revert_mark(self, random: Random, keep: float | None) -> list[str]:
        """Randomly resets the high-water mark file to its initial content. It is overwritten in place and never synced
        after its creation, so any earlier content may survive a power failure."""
        marks = [mark for mark in (self.root / "mark", self.root / "log" / "mark") if mark.exists()]
        if not marks or (keep if keep is not None else random.random()) >= 0.5:
            return []
        from rocinante.storage.wal_files import WalHighWaterMark

        marks[0].unlink()
        WalHighWaterMark(marks[0], create=True).close()
        return ["mark: reset to its initial content"]

    def mark_all_synced(self) -> None:
        """Treats all data written so far as synced. After a power failure, whatever remains is on the disk."""
        self._memory[_FILES_OFFSET:_CONTROL_BYTES] = bytes(_CONTROL_BYTES - _FILES_OFFSET)
        for undo in self._undo_files():
            undo.unlink()

    def close(self) -> None:
        self._memory.close()
        for undo in self._undo_files():
            undo.unlink()
        self.control.unlink(missing_ok=True)


def _make_writer(path: Path) -> Callable[[int, bytes], None]:
    def write(offset: int, content: bytes) -> None:
        with path.open("r+b", buffering=0) as file:
            file.seek(offset)
            file.write(content)

    return write
