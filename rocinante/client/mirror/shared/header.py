"""The page that the processes of a shared mirror have in common: the version of the shown table, its age, its problem.

It has words of eight bytes. The process that follows the cluster writes each of them atomically, and all processes
read:

    0  version: the table's number in the upper half, its number of changes in the lower one; the lowest bit is the side
       that is shown. 0: there is no table
    1  the log index that the table has reached
    2  the time at which it had everything of the cluster, in monotonic nanoseconds, which are the same for all
       processes of a host
    3  a counter of all changes of this page; waiting processes sleep on it
    4  the time until which a busy reader wants the table to stay as it is, as in 2

The problem follows, as JSON with its checksum.
"""

from __future__ import annotations

import ctypes
import errno
import itertools
import json
import math
import mmap
import os
import platform
import struct
import sys
import threading
import time
import zlib
from typing import IO, Final

from rocinante.errors import Code, RocinanteError, error_of

HEAD_BYTES: Final = 4096
TURNS: Final = 0xFFFFFFFF
"""The lower half of the version."""
FIRST_TURNS: Final = 32
"""Changes that the lower half of the version can count."""
_VERSION, _INDEX, _FRESH, _TOLD, _QUIET = range(5)
_ABOUT: Final = 8
"""The word at `_PROBLEM_AT`; 0: there is no problem."""
_PROBLEM_AT: Final = 8 * _ABOUT
_PROBLEM: Final = struct.Struct("=II")
_PROBLEM_CHARACTERS_MAX: Final = 500
IN_ORDER: Final = platform.machine() in {"x86_64", "AMD64", "i686"}
"""Whether this processor makes writes visible in order, and reads in order."""
_barrier: Final = threading.Lock()


def fence() -> bool:
    """A memory barrier between earlier and later reads and writes. Returns True."""
    if not IN_ORDER:
        with _barrier:  # releasing and taking a lock is a barrier on any processor
            pass
        with _barrier:
            pass
    return True


class Head:
    """See the module. Only the process that follows the cluster calls `show`, `tell` and `complain`."""

    def __init__(self, file: IO[bytes]) -> None:
        """Maps the page. Raises OSError, also without free memory."""
        os.posix_fallocate(file.fileno(), 0, HEAD_BYTES)
        self._space = mmap.mmap(file.fileno(), HEAD_BYTES)
        self.words = memoryview(self._space).cast("Q")
        first = ctypes.addressof(ctypes.c_char.from_buffer(self._space))
        self._address = first + 8 * _TOLD + (0 if sys.byteorder == "little" else 4)
        self._told = itertools.count(self.words[_TOLD] + 1)

    # --- for all processes

    @property
    def version(self) -> int:
        return self.words[_VERSION]

    @property
    def index(self) -> int:
        """A later look at the table finds at least this index."""
        return self.words[_INDEX]

    @property
    def fresh_s(self) -> float:
        """Monotonic; minus infinity without a table."""
        return self.words[_FRESH] / 1e9 if self.words[_VERSION] else -math.inf

    @property
    def problem(self) -> RocinanteError | None:
        if not self.words[_ABOUT]:
            return None
        for _ in range(10):  # the problem may be written at this moment
            length, checksum = _PROBLEM.unpack_from(self._space, _PROBLEM_AT)
            first = _PROBLEM_AT + _PROBLEM.size
            text = self._space[first : first + length]
            if zlib.crc32(text) == checksum:
                if not text:
                    return None
                code, message = json.loads(text)
                return error_of(Code(code), message)
        return None

    @property
    def told(self) -> int:
        """The counter for `wait`. Read it before you check the condition that you wait for."""
        return self.words[_TOLD] & TURNS

    def has(self, index: int) -> bool:
        """Whether there is a table that has reached this index."""
        return self.words[_INDEX] >= index and self.words[_VERSION] != 0

    def wait(self, told: int, timeout_s: float) -> None:
        """Sleeps until the page changes. May also return without a reason."""
        sleep(self._address, told, timeout_s)

    def ask_for_quiet(self, seconds: float) -> None:
        """Asks for a pause, for a reader whose look-ups fail because the table changes too fast."""
        self.words[_QUIET] = time.monotonic_ns() + int(seconds * 1e9)

    # --- for the process that follows the cluster

    @property
    def quiet_s(self) -> float:
        """How long a reader wants the table to stay as it is."""
        return (self.words[_QUIET] - time.monotonic_ns()) / 1e9

    def show(self, version: int, index: int) -> None:
        """Shows a table at this version and log index; version 0: there is no table any more."""
        fence()
        self.words[_VERSION] = version
        fence()
        self.words[_INDEX] = index
        self.wake()

    def tell(self, fresh_s: float, problem: RocinanteError | None) -> None:
        self.words[_FRESH] = int(fresh_s * 1e9) if fresh_s > 0 else 0
        text = b""
        if problem is not None:
            what = [problem.code, problem.message[:_PROBLEM_CHARACTERS_MAX]]
            text = json.dumps(what, ensure_ascii=False).encode(errors="replace")
        about = (len(text), zlib.crc32(text))
        if about != _PROBLEM.unpack_from(self._space, _PROBLEM_AT):
            first = _PROBLEM_AT + _PROBLEM.size
            self._space[first : first + len(text)] = text
            _PROBLEM.pack_into(self._space, _PROBLEM_AT, *about)
            self.wake()

    def wake(self) -> None:
        self.words[_TOLD] = next(self._told)
        wake(self._address)


# --- sleeping until a word of shared memory changes, by Linux's futex. Without it (on another system, or with a filter
# for system calls) the word is checked regularly.

_NUMBERS: Final = {"x86_64": 202, "aarch64": 98, "riscv64": 98, "ppc64le": 221, "s390x": 238}
"""Numbers of the system call, by processor."""
_NUMBER: Final = _NUMBERS.get(platform.machine()) if ctypes.sizeof(ctypes.c_void_p) == 8 else None
_WAIT: Final = 0
_WAKE: Final = 1
_ALL: Final = 0x7FFFFFFF
_AGAIN_S: Final = 0.002
_EXPECTED: Final = {errno.EAGAIN, errno.EINTR, errno.ETIMEDOUT}


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


_syscall: Final = ctypes.CDLL(None, use_errno=True).syscall
_syscall.argtypes = (
    ctypes.c_long, ctypes.c_void_p, ctypes.c_int, ctypes.c_uint32, ctypes.POINTER(_Timespec), ctypes.c_void_p,
    ctypes.c_uint32,
)  # fmt: skip


def sleep(address: int, seen: int, timeout_s: float) -> None:
    """Sleeps until the 32 bits at the address differ from `seen`, or until the time is up. May also return without a
    reason."""
    if _NUMBER is not None and timeout_s > 0:
        until = _Timespec(int(timeout_s), int(timeout_s % 1 * 1e9))
        if not _syscall(_NUMBER, address, _WAIT, seen, until, None, 0) or ctypes.get_errno() in _EXPECTED:
            return
    time.sleep(max(0.0, min(timeout_s, _AGAIN_S)))


def wake(address: int) -> None:
    """Wakes all that sleep on the address."""
    if _NUMBER is not None:
        _syscall(_NUMBER, address, _WAKE, _ALL, None, None, 0)
