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

from __future__ import annotations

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
RULES: Final = 16
FILES: Final = 8192
MATCH_BYTES: Final = 64
_MAGIC: Final = b"FAULTY01"
_HEAD: Final = struct.Struct("=8s")
_RULE: Final = struct.Struct(f"=IIIiIIqqqq{MATCH_BYTES}s")
_ACTIVE: Final = struct.Struct("=I")
_COUNT: Final = struct.Struct("=q")
_FILE: Final = struct.Struct("=QQ")
_UNDO: Final = struct.Struct("=QQ")
_SEEN_OFFSET: Final = 40
_HITS_OFFSET: Final = 48
_FILES_OFFSET: Final = _HEAD.size + RULES * _RULE.size
_BYTES: Final = _FILES_OFFSET + FILES * _FILE.size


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


class Act(IntEnum):
    NOTHING = 0
    """Applies only the delay; the call succeeds."""
    FAIL = 1
    PARTIAL = 2
    """Writes half of the data, and fails the next write."""
    KILL_BEFORE = 3
    KILL_AFTER = 4
    KILL_PARTIAL = 5


@cache
def library() -> Path:
    """Compiles the library if necessary and returns its path. Raises LookupError if gcc is missing, and
    CalledProcessError with the compiler output if the build fails."""
    compiler = shutil.which("gcc")
    if compiler is None:
        raise LookupError("gcc is not installed; run apt-get install gcc libc6-dev")
    name = f"rocinante-faulty-disk-{os.geteuid()}-{sha256(SOURCE.read_bytes()).hexdigest()[:16]}.so"
    built = Path("/tmp") / name
    if not built.exists() or built.stat().st_uid != os.geteuid():
        making = built.with_suffix(f".{os.getpid()}")
        command = [compiler, "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", str(making), str(SOURCE)]
        subprocess.run([*command, "-ldl"], check=True, capture_output=True, text=True)
        making.replace(built)
    return built


class Rule:
    """A handle to one rule slot in the control file, valid while the rule is active."""

    def __init__(self, memory: mmap.mmap, number: int) -> None:
        self._memory = memory
        self._at = _HEAD.size + number * _RULE.size

    @property
    def active(self) -> bool:
        return bool(_ACTIVE.unpack_from(self._memory, self._at)[0])

    @property
    def hits(self) -> int:
        """Number of calls that this rule has delayed, failed or killed the process in."""
        return int(_COUNT.unpack_from(self._memory, self._at + _HITS_OFFSET)[0])

    @property
    def seen(self) -> int:
        """Number of calls that matched this rule, regardless of `skip` and `times`."""
        return int(_COUNT.unpack_from(self._memory, self._at + _SEEN_OFFSET)[0])

    def clear(self) -> None:
        _ACTIVE.pack_into(self._memory, self._at, 0)

    def write(
        self, operations: Operation, act: Act, error: int, delay_us: int, skip: int, times: int, m: bytes
    ) -> None:
        _RULE.pack_into(self._memory, self._at, 0, operations, act, error, delay_us, 0, skip, times, 0, 0, m)
        # Activate the rule last and in a separate write, because the process may read it at any time.
        _ACTIVE.pack_into(self._memory, self._at, 1)


class FaultyDisk:
    """Controls the disk faults of one data directory. The control file must be outside that directory."""

    def __init__(self, root: Path, control: Path) -> None:
        self.root = root
        self.control = control
        with control.open("w+b") as file:
            file.truncate(_BYTES)
            self._memory = mmap.mmap(file.fileno(), _BYTES)
        _HEAD.pack_into(self._memory, 0, _MAGIC)
        self._rules = [Rule(self._memory, number) for number in range(RULES)]

    def environment(self) -> dict[str, str]:
        """Returns the environment variables that enable fault injection in a process."""
        return {
            "LD_PRELOAD": str(library()),
            "FAULTY_DISK_ROOT": str(self.root),
            "FAULTY_DISK_CONTROL": str(self.control),
        }

    # --- rules

    def _add(
        self,
        operations: Operation,
        act: Act,
        match: str,
        *,
        error: int = 0,
        delay_s: float = 0.0,
        skip: int,
        times: int,
    ) -> Rule:
        encoded = match.encode()
        if len(encoded) >= MATCH_BYTES:
            raise ValueError(f"match: {match!r} is longer than {MATCH_BYTES - 1} bytes")
        free = next((rule for rule in self._rules if not rule.active), None)
        if free is None:
            raise ValueError(f"too many active rules: the limit is {RULES}")
        free.write(operations, act, error, int(delay_s * 1_000_000), skip, times, encoded)
        return free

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
    ) -> Rule:
        """Makes these operations fail with errno `error` on files whose path below the root contains `match`."""
        act = Act.PARTIAL if partial else Act.FAIL
        return self._add(operations, act, match, error=error, delay_s=delay_s, skip=skip, times=times)

    def count(self, operations: Operation) -> Rule:
        """Adds a rule that only counts these operations (see `FaultRule.matches`)."""
        return self._add(operations, Act.NOTHING, "", skip=0, times=0)

    def slow(self, operations: Operation, delay_s: float, *, match: str = "", skip: int = 0, times: int = -1) -> Rule:
        return self._add(operations, Act.NOTHING, match, delay_s=delay_s, skip=skip, times=times)

    def die(self, act: Act, operations: Operation, *, match: str = "", skip: int = 0) -> Rule:
        """Kills the process at the first matching call after `skip` others."""
        return self._add(operations, act, match, skip=skip, times=1)

    def clear(self) -> None:
        """Deactivates all rules, so that the disk works normally again."""
        for rule in self._rules:
            rule.clear()

    # --- power failure simulation

    def _synced(self) -> dict[int, int]:
        found = _FILE.iter_unpack(self._memory[_FILES_OFFSET:_BYTES])
        return {inode: length for inode, length in found if inode}

    def unsynced(self) -> Iterator[tuple[Path, int, int]]:
        """Yields (path, synced bytes, total bytes) for each file with unsynced data. The process must not be
        running."""
        known = self._synced()
        for path in sorted(self.root.rglob("*")):
            if path.is_file() and not path.is_symlink():
                state = path.stat()
                # A file that the library has not seen was opened through stdio (LevelDB's info log) or predates the
                # control file.
                synced = known.get(state.st_ino, state.st_size)
                if synced < state.st_size:
                    yield path, synced, state.st_size

    def power_cut(self, random: Random, *, keep: float | None = None) -> list[str]:
        """Simulates a power failure by discarding all, none or part (a torn write) of each file's unsynced data.

        The process must have been killed. `keep` is the fraction to keep; if None, it is chosen at random for each
        file. Returns one line for each file that lost data."""
        said = []
        for path, synced, size in list(self.unsynced()):
            share = keep if keep is not None else random.choice((0.0, 0.0, random.random(), 1.0))
            left = synced + int((size - synced) * share)
            if left == size:
                continue
            if left == 0 and random.random() < 0.5:
                path.unlink()  # the directory entry did not reach the disk either
            else:
                os.truncate(path, left)
            said.append(f"{path.relative_to(self.root)}: kept {left} of {size} bytes, {synced} were synced")
        said += self._written_over(random, keep)
        said += self._old_mark(random, keep)
        self.all_is_synced()
        return said

    def _undos(self) -> Iterator[Path]:
        return self.control.parent.glob(f"{self.control.name}.*.undo")

    def _written_over(self, random: Random, keep: float | None) -> Iterator[str]:
        """Reverts unsynced overwrites sector by sector, and yields one line for each affected file."""
        inodes = {path.stat().st_ino: path for path in self.root.rglob("*") if path.is_file()}
        for undo in sorted(self._undos()):
            path = inodes.get(int(undo.name.split(".")[-2]))
            if path is None:
                continue
            kept, unsynced = undo.read_bytes(), []
            while kept:
                at, size = _UNDO.unpack_from(kept)
                unsynced.append((at, kept[_UNDO.size : _UNDO.size + size]))
                kept = kept[_UNDO.size + size :]
            share = keep if keep is not None else random.choice((0.0, 0.5, 1.0))
            lose_writes(unsynced, _writer(path), random, share)
            yield f"{path.relative_to(self.root)}: kept {share:.0%} of {len(unsynced)} writes"

    def _old_mark(self, random: Random, keep: float | None) -> list[str]:
        """Randomly resets the high-water mark file to its initial content. It is overwritten in place and never synced
        after its creation, so any earlier content may survive a power failure."""
        marks = [mark for mark in (self.root / "mark", self.root / "log" / "mark") if mark.exists()]
        if not marks or (keep if keep is not None else random.random()) >= 0.5:
            return []
        from rocinante.storage.wal_files import Mark

        marks[0].unlink()
        Mark(marks[0], create=True).close()
        return ["mark: reset to its initial content"]

    def all_is_synced(self) -> None:
        """Treats all data written so far as synced. After a power failure, whatever remains is on the disk."""
        self._memory[_FILES_OFFSET:_BYTES] = bytes(_BYTES - _FILES_OFFSET)
        for undo in self._undos():
            undo.unlink()

    def close(self) -> None:
        self._memory.close()
        for undo in self._undos():
            undo.unlink()
        self.control.unlink(missing_ok=True)


def _writer(path: Path) -> Callable[[int, bytes], None]:
    def write(at: int, content: bytes) -> None:
        with path.open("r+b", buffering=0) as file:
            file.seek(at)
            file.write(content)

    return write
