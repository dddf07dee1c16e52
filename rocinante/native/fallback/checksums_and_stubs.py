"""Python fallback for checksums, and stubs for the C extension's fast paths for single flows, writes, Raft messages and
WAL frames.

The stubs return None or an empty result, so the caller uses its general implementation."""

from __future__ import annotations

import zlib
from functools import cache
from queue import SimpleQueue
from typing import Final

from rocinante.native.fallback.batch_dtypes import Buffer

_CRC32C_POLYNOMIAL: Final = 0x82F63B78
_ALL_ONES: Final = 0xFFFFFFFF


def flow_key(_flow: object) -> None:
    return None


def parse_flow_objects(*_arguments: object) -> None:
    return None


def encode_flow_objects(*_arguments: object) -> None:
    return None


def expand_flow_results(_response: Buffer) -> None:
    return None


def fill_times(*_arguments: object) -> None:
    return None


def evaluate_flow_writes(*_arguments: object) -> None:
    return None


def encode_message(*_fields: object) -> None:
    return None


def decode_batch(_batch: Buffer, _classes: object) -> None:
    return None


def encode_frame(*_fields: object) -> None:
    return None


class NativeWalWriter:
    """A fallback that only wakes the WAL writer thread. `claim` always fails, so writes are never submitted
    directly."""

    def __init__(self) -> None:
        self._wakeups: SimpleQueue[None] = SimpleQueue()

    def wake(self) -> None:
        self._wakeups.put(None)

    def claim(self) -> bool:
        return False

    def release(self) -> None:
        raise RuntimeError("the writer thread was not claimed")

    def submit(self, *_write: object) -> None:
        raise RuntimeError("the writer thread was not claimed")

    def wait(self) -> None:
        self._wakeups.get()


# --- checksums


def supports_crc32() -> bool:
    return True


crc32 = zlib.crc32


def crc32c(data: bytes, value: int) -> int:
    register, table = value ^ _ALL_ONES, _crc32c_table()
    for byte in data:
        register = table[(register ^ byte) & 0xFF] ^ register >> 8
    return register ^ _ALL_ONES


@cache
def _crc32c_table() -> list[int]:
    """Returns the CRC-32C lookup table: the register after each possible byte, starting from zero."""
    table = list(range(256))
    for _ in range(8):
        table = [entry >> 1 ^ _CRC32C_POLYNOMIAL if entry & 1 else entry >> 1 for entry in table]
    return table
