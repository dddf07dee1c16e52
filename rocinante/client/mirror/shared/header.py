"""Header page of a shared mirror, which holds the published table's version, age and error state for all processes.

The page consists of 8-byte words. The updater process writes each word atomically, and all processes read them:

    0  version: the table number in the upper 32 bits and its generation (update count) in the lower 32 bits; the
       lowest bit selects the active buffer. 0 if no table is published
    1  the log index that the table has reached
    2  the time as of which the table contains all of the cluster's writes, in monotonic nanoseconds (this clock is
       the same for all processes on a host)
    3  a counter of changes to this page, on which waiting processes sleep
    4  the time until which a starved reader wants updates paused, on the same clock as word 2

The words are followed by the current error, stored as JSON with a checksum."""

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
"""Mask for the generation (update count) in the lower half of the version word."""
FIRST_TURNS: Final = 32
"""Number of low bits of the version word that hold the generation."""
_VERSION, _INDEX, _FRESH, _TOLD, _QUIET = range(5)
_ABOUT: Final = 8
"""Index of the word that holds the stored error's length and checksum. The word is 0 if there is no error."""
_PROBLEM_AT: Final = 8 * _ABOUT
_PROBLEM: Final = struct.Struct("=II")
_PROBLEM_CHARACTERS_MAX: Final = 500
IN_ORDER: Final = platform.machine() in {"x86_64", "AMD64", "i686"}
"""Whether this CPU architecture preserves the order of stores and of loads, so that no memory barrier is needed."""
_barrier: Final = threading.Lock()


def fence() -> bool:
    """Issues a memory barrier between earlier and later reads and writes. Always returns True."""
    if not IN_ORDER:
        with _barrier:  # releasing and then acquiring a lock is a full barrier on any CPU
            pass
        with _barrier:
            pass
    return True


class Head:
    """The memory-mapped header page of a shared mirror. Only the updater process calls `publish_version` and
    `publish_status`."""

    def __init__(self, file: IO[bytes]) -> None:
        """Allocates and maps the header page. Raises OSError, including when memory is exhausted."""
        os.posix_fallocate(file.fileno(), 0, HEAD_BYTES)
        self._space = mmap.mmap(file.fileno(), HEAD_BYTES)
        self.words = memoryview(self._space).cast("Q")
        first = ctypes.addressof(ctypes.c_char.from_buffer(self._space))
        self._address = first + 8 * _TOLD + (0 if sys.byteorder == "little" else 4)
        self._told = itertools.count(self.words[_TOLD] + 1)

    # --- used by all processes

    @property
    def version(self) -> int:
        return self.words[_VERSION]

    @property
    def index(self) -> int:
        """The published log index. Any subsequent read of the table sees at least this index."""
        return self.words[_INDEX]

    @property
    def fresh_s(self) -> float:
        """Monotonic time as of which the table contains all of the cluster's writes, or negative infinity if no table
        is published."""
        return self.words[_FRESH] / 1e9 if self.words[_VERSION] else -math.inf

    @property
    def problem(self) -> RocinanteError | None:
        if not self.words[_ABOUT]:
            return None
        for _ in range(10):  # retry in case the error is being written concurrently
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
        """The page's change counter, to pass to `wait`. Read it before checking the condition that you wait for."""
        return self.words[_TOLD] & TURNS

    def has(self, index: int) -> bool:
        """Returns whether a table is published and has reached this log index."""
        return self.words[_INDEX] >= index and self.words[_VERSION] != 0

    def wait(self, told: int, timeout_s: float) -> None:
        """Sleeps until the header page changes or the timeout expires. May wake spuriously."""
        sleep(self._address, told, timeout_s)

    def ask_for_quiet(self, seconds: float) -> None:
        """Asks the updater to pause, on behalf of a reader whose lookups keep failing because the table changes too
        fast."""
        self.words[_QUIET] = time.monotonic_ns() + int(seconds * 1e9)

    # --- used by the updater process

    @property
    def quiet_s(self) -> float:
        """Remaining duration of the update pause that a reader has requested."""
        return (self.words[_QUIET] - time.monotonic_ns()) / 1e9

    def show(self, version: int, index: int) -> None:
        """Publishes a table version and its log index to readers. Version 0 means that there is no table."""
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


# --- Waiting for a shared memory word to change, with the Linux futex system call. Where it is unavailable (other
# operating systems, or a system call filter), the word is polled.

_NUMBERS: Final = {"x86_64": 202, "aarch64": 98, "riscv64": 98, "ppc64le": 221, "s390x": 238}
"""The futex system call number for each CPU architecture."""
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
    """Sleeps until the 32-bit word at `address` differs from `expected`, or the timeout expires. May wake
    spuriously."""
    if _NUMBER is not None and timeout_s > 0:
        until = _Timespec(int(timeout_s), int(timeout_s % 1 * 1e9))
        if not _syscall(_NUMBER, address, _WAIT, seen, until, None, 0) or ctypes.get_errno() in _EXPECTED:
            return
    time.sleep(max(0.0, min(timeout_s, _AGAIN_S)))


def wake(address: int) -> None:
    """Wakes all threads and processes that are waiting on the futex at `address`."""
    if _NUMBER is not None:
        _syscall(_NUMBER, address, _WAKE, _ALL, None, None, 0)
