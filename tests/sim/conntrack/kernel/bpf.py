"""A classic BPF interpreter for netlink socket filters (linux/filter.h). Supports only the instructions that the agent
uses."""

from __future__ import annotations

import struct
from functools import cache
from typing import Final

_STEP: Final = struct.Struct("=HBBI")
_FIND: Final = 0xFFFF_F00C
_FIND_INSIDE: Final = 0xFFFF_F010


@cache
def _steps(program: bytes) -> tuple[tuple[int, int, int, int], ...]:
    return tuple(_STEP.iter_unpack(program))


def _found(data: bytes, at: int, end: int, kind: int) -> int:
    """Returns the offset of the first netlink attribute of type `kind`, or 0 if there is none."""
    while at + 4 <= end:
        length, here = struct.unpack_from("=HH", data, at)
        if length < 4:
            return 0
        if here & 0x3FFF == kind:
            return at
        at += length + 3 & ~3
    return 0


def passes(program: bytes, data: bytes) -> bool:
    """Returns whether the filter accepts a message. A read past the end of the message drops it."""
    steps, at, a, x = _steps(program), 0, 0, 0
    while True:
        code, if_true, if_false, operand = steps[at]
        at += 1
        if code == 0x06:  # return
            return bool(operand)
        if code == 0x15:  # jump if equal
            at += if_true if a == operand else if_false
        elif code == 0x00:
            a = operand
        elif code == 0x01:
            x = operand
        elif code == 0x07:
            x = a
        elif code == 0x30 and operand == _FIND:
            a = _found(data, a, len(data), x)
        elif code == 0x30 and operand == _FIND_INSIDE:
            (length,) = struct.unpack_from("=H", data, a)
            a = _found(data, a + 4, a + length, x)
        elif code in (0x20, 0x30, 0x50):
            where, width = operand + (x if code == 0x50 else 0), 4 if code == 0x20 else 1
            if where + width > len(data):
                return False
            a = int.from_bytes(data[where : where + width])
        else:
            raise NotImplementedError(f"unsupported BPF opcode {code:#x}")
