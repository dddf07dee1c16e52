"""Builds the classic BPF program (linux/filter.h) with which the kernel drops the events that the agent does not need.

| Event | Why it is dropped |
| --- | --- |
| caused by the agent itself | installing half a million entries in a takeover would overflow the socket's buffer |
| of a TCP handshake, optionally | they are two thirds of a new connection's events, and all events of a SYN flood |
| the expiry of an entry in TIME_WAIT | its record expires too, and a scan then removes the flow (local_flows.py) |
"""

import struct
from typing import Final, NamedTuple

from rocinante.agents.conntrack.layout import CT_DELETE, TIME_WAIT
from rocinante.agents.conntrack.record_conversion import HALF_OPEN_STATES

_BPF_INSTRUCTION: Final = struct.Struct("=HBBI")
BPF_INSTRUCTION_BYTES: Final = _BPF_INSTRUCTION.size
_LOAD_WORD: Final = 0x20
_LOAD_BYTE: Final = 0x30
_LOAD_BYTE_AT_X: Final = 0x50
_LOAD: Final = 0x00
_LOAD_X: Final = 0x01
_COPY_A_TO_X: Final = 0x07
_JUMP_IF_EQUAL: Final = 0x15
_RETURN: Final = 0x06
_SKF_AD_NLATTR: Final = 0xFFFF_F000 + 12
"""BPF extension that returns the offset of the first attribute of type X, searching from offset A, or 0 if there is
none."""
_SKF_AD_NLATTR_NEST: Final = 0xFFFF_F000 + 16
"""BPF extension that returns the offset of the first attribute of type X nested in the attribute at offset A, or 0."""
_TYPE_AND_FLAGS_OFFSET: Final = 4
_PORT_OFFSET: Final = 12
_ATTRIBUTES_OFFSET: Final = 20
_STATE_PATH: Final = (4, _SKF_AD_NLATTR), (1, _SKF_AD_NLATTR_NEST), (1, _SKF_AD_NLATTR_NEST)
"""The attributes CTA_PROTOINFO, CTA_PROTOINFO_TCP and CTA_PROTOINFO_TCP_STATE."""
_ACCEPT: Final = 0xFFFF_FFFF
_DROP: Final = 0


class _Instruction(NamedTuple):
    code: int
    operand: int
    if_equal: int | None = None
    otherwise: int | None = None
    """The verdicts of a comparison. With None, the program continues."""


def build_event_filter(ignored_port: int, *, half_open: bool) -> bytes:
    """Builds the program for an agent whose requests have the port ID `ignored_port`. It keeps the events of TCP
    handshakes if `half_open` is set."""
    instructions = [
        _Instruction(_LOAD_WORD, _PORT_OFFSET),
        _Instruction(_JUMP_IF_EQUAL, int.from_bytes(struct.pack("=I", ignored_port)), _DROP),
        _Instruction(_LOAD, _ATTRIBUTES_OFFSET),
    ]
    for kind, extension in _STATE_PATH:
        instructions += [
            _Instruction(_LOAD_X, kind),
            _Instruction(_LOAD_BYTE, extension),
            _Instruction(_JUMP_IF_EQUAL, 0, _ACCEPT),
        ]
    instructions += [
        _Instruction(_COPY_A_TO_X, 0),
        _Instruction(_LOAD_BYTE_AT_X, 4),
        *(_Instruction(_JUMP_IF_EQUAL, state, _DROP) for state in HALF_OPEN_STATES if not half_open),
        _Instruction(_JUMP_IF_EQUAL, TIME_WAIT, otherwise=_ACCEPT),
        _Instruction(_LOAD_WORD, _TYPE_AND_FLAGS_OFFSET),
        _Instruction(_JUMP_IF_EQUAL, int.from_bytes(struct.pack("=HH", CT_DELETE, 0)), otherwise=_ACCEPT),
        _Instruction(_LOAD_WORD, _PORT_OFFSET),
        _Instruction(_JUMP_IF_EQUAL, 0, _DROP),
        _Instruction(_RETURN, _ACCEPT),
        _Instruction(_RETURN, _DROP),
    ]
    program = b""
    for index, (code, operand, if_equal, otherwise) in enumerate(instructions):
        remaining = len(instructions) - index - 1
        jumps = {None: 0, _ACCEPT: remaining - 2, _DROP: remaining - 1}
        program += _BPF_INSTRUCTION.pack(code, jumps[if_equal], jumps[otherwise], operand)
    return program
