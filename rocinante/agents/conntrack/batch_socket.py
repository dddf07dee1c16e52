"""A socket that receives many small datagrams in one system call, for which Python has no function."""

import ctypes
import mmap
import os
import socket
from functools import cached_property
from typing import Final

from rocinante.agents.conntrack.constants import RECEIVED_DATAGRAMS_MAX, SMALL_DATAGRAM_BYTES

_libc: Final = ctypes.CDLL(None, use_errno=True)


class _Vector(ctypes.Structure):
    """`struct iovec`."""

    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


class _Header(ctypes.Structure):
    """`struct msghdr`."""

    _fields_ = (
        ("name", ctypes.c_void_p),
        ("name_length", ctypes.c_uint),
        ("vectors", ctypes.POINTER(_Vector)),
        ("vector_count", ctypes.c_size_t),
        ("control", ctypes.c_void_p),
        ("control_length", ctypes.c_size_t),
        ("flags", ctypes.c_int),
    )


class _Message(ctypes.Structure):
    """`struct mmsghdr`."""

    _fields_ = (("header", _Header), ("length", ctypes.c_uint))


class _Slots:
    """The memory for one call of recvmmsg(2)."""

    def __init__(self) -> None:
        self.data = mmap.mmap(-1, RECEIVED_DATAGRAMS_MAX * SMALL_DATAGRAM_BYTES, flags=mmap.MAP_PRIVATE)
        self.starts = range(0, len(self.data), SMALL_DATAGRAM_BYTES)
        base = ctypes.addressof(ctypes.c_char.from_buffer(self.data))
        self.messages = (_Message * RECEIVED_DATAGRAMS_MAX)()
        for message, start in zip(self.messages, self.starts, strict=True):
            message.header.vectors = ctypes.pointer(_Vector(base + start, SMALL_DATAGRAM_BYTES))
            message.header.vector_count = 1
        words = memoryview(self.messages).cast("B").cast("I")
        self.lengths = words[_Message.length.offset // words.itemsize :: ctypes.sizeof(_Message) // words.itemsize]


class BatchSocket(socket.socket):
    """Must be non-blocking."""

    @cached_property
    def _slots(self) -> _Slots:
        return _Slots()

    def receive_many(self, limit: int) -> list[bytes]:
        """Receives at least one datagram and at most `limit`, or raises the errors of `recv`. One that is longer than
        `SMALL_DATAGRAM_BYTES` is truncated."""
        slots = self._slots
        count = _libc.recvmmsg(self.fileno(), slots.messages, min(limit, RECEIVED_DATAGRAMS_MAX), 0, None)
        if count < 0:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code))
        data = slots.data
        return [
            data[start : start + length] for start, length in zip(slots.starts, slots.lengths[:count], strict=False)
        ]
