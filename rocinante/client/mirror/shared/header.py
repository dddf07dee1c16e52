"""Header page of a shared mirror, which holds the published table's version, age and error state for all processes.

The page consists of 8-byte words. The updater process writes each word atomically, and all processes read them:

    0  version: the table number in the upper 32 bits and its generation (update count) in the lower 32 bits; the
       lowest bit selects the active buffer. 0 if no table is published
    1  the log index that the table has reached
    2  the time as of which the table contains all of the cluster's writes, in monotonic nanoseconds (this clock is
       the same for all processes on a host)
    3  a counter of changes to this page, on which waiting processes sleep
    4  the time until which a starved reader wants updates paused, on the same clock as word 2
    5  (two words) the history token of the table, for the next updater. A torn one only causes a reload

The words are followed by the current error, stored as JSON with a checksum."""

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

HEADER_PAGE_BYTES: Final = 4096
GENERATION_MASK: Final = 0xFFFFFFFF
"""Mask for the generation (update count) in the lower half of the version word."""
GENERATION_BITS: Final = 32
"""Number of low bits of the version word that hold the generation."""
_VERSION_WORD, _INDEX_WORD, _FRESHNESS_WORD, _CHANGE_COUNT_WORD, _PAUSE_WORD = range(5)
_HISTORY_SLICE: Final = slice(8 * 5, 8 * 7)
_NO_HISTORY: Final = bytes(16)
_ERROR_INFO_WORD: Final = 8
"""Index of the word that holds the stored error's length and checksum. The word is 0 if there is no error."""
_ERROR_OFFSET: Final = 8 * _ERROR_INFO_WORD
_ERROR_HEADER: Final = struct.Struct("=II")
_ERROR_CHARACTERS_MAX: Final = 500
HAS_STRONG_MEMORY_ORDER: Final = platform.machine() in {"x86_64", "AMD64", "i686"}
"""Whether this CPU architecture preserves the order of stores and of loads, so that no memory barrier is needed."""
_barrier_lock: Final = threading.Lock()


def memory_barrier() -> bool:
    """Issues a memory barrier between earlier and later reads and writes. Always returns True."""
    if not HAS_STRONG_MEMORY_ORDER:
        with _barrier_lock:  # releasing and then acquiring a lock is a full barrier on any CPU
            pass
        with _barrier_lock:
            pass
    return True


class SharedHeader:
    """The memory-mapped header page of a flow table replica that processes share. Only the process that updates the
    table calls `publish_version` and `publish_status`."""

    def __init__(self, file: IO[bytes]) -> None:
        """Allocates and maps the header page. Raises OSError, including when memory is exhausted."""
        os.posix_fallocate(file.fileno(), 0, HEADER_PAGE_BYTES)
        self._mapping = mmap.mmap(file.fileno(), HEADER_PAGE_BYTES)
        self.words = memoryview(self._mapping).cast("Q")
        base_address = ctypes.addressof(ctypes.c_char.from_buffer(self._mapping))
        self._futex_address = base_address + 8 * _CHANGE_COUNT_WORD + (0 if sys.byteorder == "little" else 4)
        self._change_counter = itertools.count(self.words[_CHANGE_COUNT_WORD] + 1)

    # --- used by all processes

    @property
    def version(self) -> int:
        return self.words[_VERSION_WORD]

    @property
    def index(self) -> int:
        """The published log index. Any subsequent read of the table sees at least this index."""
        return self.words[_INDEX_WORD]

    @property
    def fresh_as_of_s(self) -> float:
        """Monotonic time as of which the table contains all of the cluster's writes, or negative infinity if no table
        is published."""
        return self.words[_FRESHNESS_WORD] / 1e9 if self.words[_VERSION_WORD] else -math.inf

    @property
    def error(self) -> RocinanteError | None:
        """The error that currently prevents updates to the shared table, as published by the updating process, or
        None."""
        if not self.words[_ERROR_INFO_WORD]:
            return None
        for _ in range(10):  # retry in case the error is being written concurrently
            length, checksum = _ERROR_HEADER.unpack_from(self._mapping, _ERROR_OFFSET)
            start = _ERROR_OFFSET + _ERROR_HEADER.size
            text = self._mapping[start : start + length]
            if zlib.crc32(text) == checksum:
                if not text:
                    return None
                code, message = json.loads(text)
                return error_of(Code(code), message)
        return None

    @property
    def change_count(self) -> int:
        """The page's change counter, to pass to `wait`. Read it before checking the condition that you wait for."""
        return self.words[_CHANGE_COUNT_WORD] & GENERATION_MASK

    def has_reached(self, index: int) -> bool:
        """Returns whether a table is published and has reached this log index."""
        return self.words[_INDEX_WORD] >= index and self.words[_VERSION_WORD] != 0

    def wait(self, change_count: int, timeout_s: float) -> None:
        """Sleeps until the header page changes or the timeout expires. May wake spuriously."""
        futex_wait(self._futex_address, change_count, timeout_s)

    def request_pause(self, seconds: float) -> None:
        """Asks the process that updates the shared table to pause, on behalf of a reader whose lookups keep failing
        because the table changes too fast."""
        self.words[_PAUSE_WORD] = time.monotonic_ns() + int(seconds * 1e9)

    # --- used by the updater process

    @property
    def requested_pause_s(self) -> float:
        """Remaining duration of the update pause that a reader has requested."""
        return (self.words[_PAUSE_WORD] - time.monotonic_ns()) / 1e9

    @property
    def history(self) -> bytes:
        token = self._mapping[_HISTORY_SLICE]
        return b"" if token == _NO_HISTORY else token

    @history.setter
    def history(self, token: bytes) -> None:
        self._mapping[_HISTORY_SLICE] = token if len(token) == len(_NO_HISTORY) else _NO_HISTORY

    def publish_version(self, version: int, index: int) -> None:
        """Publishes a table version and its log index to readers. Version 0 means that there is no table."""
        memory_barrier()
        self.words[_VERSION_WORD] = version
        memory_barrier()
        self.words[_INDEX_WORD] = index
        self.wake_waiters()

    def publish_status(self, fresh_as_of_s: float, error: RocinanteError | None) -> None:
        self.words[_FRESHNESS_WORD] = int(fresh_as_of_s * 1e9) if fresh_as_of_s > 0 else 0
        text = b""
        if error is not None:
            error_fields = [error.code, error.message[:_ERROR_CHARACTERS_MAX]]
            text = json.dumps(error_fields, ensure_ascii=False).encode(errors="replace")
        error_header = (len(text), zlib.crc32(text))
        if error_header != _ERROR_HEADER.unpack_from(self._mapping, _ERROR_OFFSET):
            start = _ERROR_OFFSET + _ERROR_HEADER.size
            self._mapping[start : start + len(text)] = text
            _ERROR_HEADER.pack_into(self._mapping, _ERROR_OFFSET, *error_header)
            self.wake_waiters()

    def wake_waiters(self) -> None:
        self.words[_CHANGE_COUNT_WORD] = next(self._change_counter)
        futex_wake(self._futex_address)


# --- Waiting for a shared memory word to change, with the Linux futex system call. Where it is unavailable (other
# operating systems, or a system call filter), the word is polled.

_FUTEX_SYSCALL_NUMBERS: Final = {"x86_64": 202, "aarch64": 98, "riscv64": 98, "ppc64le": 221, "s390x": 238}
"""The futex system call number for each CPU architecture."""
_FUTEX_SYSCALL: Final = _FUTEX_SYSCALL_NUMBERS.get(platform.machine()) if ctypes.sizeof(ctypes.c_void_p) == 8 else None
_FUTEX_WAIT: Final = 0
_FUTEX_WAKE: Final = 1
_WAKE_ALL: Final = 0x7FFFFFFF
_POLL_INTERVAL_S: Final = 0.002
_EXPECTED_ERRNOS: Final = {errno.EAGAIN, errno.EINTR, errno.ETIMEDOUT}


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


_syscall: Final = ctypes.CDLL(None, use_errno=True).syscall
_syscall.argtypes = (
    ctypes.c_long, ctypes.c_void_p, ctypes.c_int, ctypes.c_uint32, ctypes.POINTER(_Timespec), ctypes.c_void_p,
    ctypes.c_uint32,
)  # fmt: skip


def futex_wait(address: int, expected: int, timeout_s: float) -> None:
    """Sleeps until the 32-bit word at `address` differs from `expected`, or the timeout expires. May wake
    spuriously."""
    if _FUTEX_SYSCALL is not None and timeout_s > 0:
        timeout = _Timespec(int(timeout_s), int(timeout_s % 1 * 1e9))
        if (
            not _syscall(_FUTEX_SYSCALL, address, _FUTEX_WAIT, expected, timeout, None, 0)
            or ctypes.get_errno() in _EXPECTED_ERRNOS
        ):
            return
    time.sleep(max(0.0, min(timeout_s, _POLL_INTERVAL_S)))


def futex_wake(address: int) -> None:
    """Wakes all threads and processes that are waiting on the futex at `address`."""
    if _FUTEX_SYSCALL is not None:
        _syscall(_FUTEX_SYSCALL, address, _FUTEX_WAKE, _WAKE_ALL, None, None, 0)
