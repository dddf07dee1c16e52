"""A classic BPF interpreter for netlink socket filters (linux/filter.h). Supports only the instructions that the agent
uses."""

import struct
from functools import cache
from typing import Final

_INSTRUCTION: Final = struct.Struct("=HBBI")
_SKF_AD_NLATTR: Final = 0xFFFF_F00C
_SKF_AD_NLATTR_NEST: Final = 0xFFFF_F010


@cache
def _decode_program(program: bytes) -> tuple[tuple[int, int, int, int], ...]:
    return tuple(_INSTRUCTION.iter_unpack(program))


def _find_attribute(data: bytes, offset: int, end: int, kind: int) -> int:
    """Returns the offset of the first netlink attribute of type `kind`, or 0 if there is none."""
    while offset + 4 <= end:
        length, attribute_type = struct.unpack_from("=HH", data, offset)
        if length < 4:
            return 0
        if attribute_type & 0x3FFF == kind:
            return offset
        offset += length + 3 & ~3
    return 0


def filter_accepts(program: bytes, data: bytes) -> bool:
    """Returns whether the filter accepts a message. A read past the end of the message drops it."""
    instructions, pc, a, x = _decode_program(program), 0, 0, 0
    while True:
        code, if_true, if_false, operand = instructions[pc]
        pc += 1
        if code == 0x06:  # return
            return bool(operand)
        if code == 0x15:  # jump if equal
            pc += if_true if a == operand else if_false
        elif code == 0x00:
            a = operand
        elif code == 0x01:
            x = operand
        elif code == 0x07:
            x = a
        elif code == 0x30 and operand == _SKF_AD_NLATTR:
            a = _find_attribute(data, a, len(data), x)
        elif code == 0x30 and operand == _SKF_AD_NLATTR_NEST:
            (length,) = struct.unpack_from("=H", data, a)
            a = _find_attribute(data, a + 4, a + length, x)
        elif code in (0x20, 0x30, 0x50):
            offset, width = operand + (x if code == 0x50 else 0), 4 if code == 0x20 else 1
            if offset + width > len(data):
                return False
            a = int.from_bytes(data[offset : offset + width])
        else:
            raise NotImplementedError(f"unsupported BPF opcode {code:#x}")
