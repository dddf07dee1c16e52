"""Computes the bucket of a client as the kernel does for the rules of ruleset.py. Performs no I/O.

The hash is Bob Jenkins' lookup3, as in linux/jhash.h."""

import struct
from typing import Final

from rocinante.agents.gateway.buckets import BUCKETS, HASH_SEED
from rocinante.backends.settings import Balance
from rocinante.flows import Backend

_MASK: Final = 0xFFFF_FFFF
_INITIAL_VALUE: Final = 0xDEAD_BEEF
_BLOCK: Final = struct.Struct("=III")
_LAST_BLOCK: Final = struct.Struct("<III")
_MIX_ROTATIONS: Final = (4, 6, 8, 16, 19, 4)
_FINAL_ROTATIONS: Final = (14, 11, 25, 16, 4, 14, 24)


def find_bucket(client: Backend, balance: Balance) -> int:
    key = client.address
    if balance is Balance.CONNECTION:
        key += client.port.to_bytes(2) + bytes(2)  # each part of a concatenation fills whole registers
    return (_hash(key) * BUCKETS) >> 32


def _hash(key: bytes) -> int:
    state = [_INITIAL_VALUE + len(key) + HASH_SEED] * 3
    while len(key) > _BLOCK.size:
        state = _add_block(state, _BLOCK.unpack_from(key))
        for bits in _MIX_ROTATIONS:  # each step has the same form if the three words take turns
            a, b, c = state
            state = [b, (c + b) & _MASK, ((a - c) & _MASK) ^ _rotate(c, bits)]
        key = key[_BLOCK.size :]
    state = _add_block(state, _LAST_BLOCK.unpack(key.ljust(_BLOCK.size, b"\0")))
    for bits in _FINAL_ROTATIONS:
        a, b, c = state
        state = [b, ((c ^ b) - _rotate(b, bits)) & _MASK, a]
    return state[1]


def _add_block(state: list[int], words: tuple[int, ...]) -> list[int]:
    return [(value + word) & _MASK for value, word in zip(state, words, strict=True)]


def _rotate(value: int, bits: int) -> int:
    return (value << bits | value >> (32 - bits)) & _MASK
