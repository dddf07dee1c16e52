"""Vectorized conversion of flow keys and values between IPv4 and IPv4-mapped IPv6 addresses (`::ffff:192.0.2.1`).

IPv4 flows may be stored or sent in either form. `key.alternate_key` converts a single key.

A mapped address is ten zero bytes, two 0xFF bytes and the IPv4 address. Mapped endpoints sort in the same order as
their IPv4 equivalents, so only the addresses change."""

from __future__ import annotations

from typing import Final

import numpy as np

from rocinante.flows.batch import (
    KEY_FIELDS,
    VALUE_FIELDS,
    BatchKind,
    Buffer,
    Mask,
    Raw,
    fixed_batch,
    keys_of,
    payload,
    split,
    values_of,
)
from rocinante.flows.columnar import PACKED_V6, is_packed, packed, same_in_all, unpacked
from rocinante.flows.key import FAMILY_V4, FAMILY_V6, KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.flows.record import FlowFlag
from rocinante.flows.value import NARROW_BYTES, WIDE_BYTES

_FRONT: Final = np.uint64(0xFFFF << 32)
"""The lower 64 bits of ::ffff:0.0.0.0. The upper 64 bits are zero."""
_LOW32: Final = np.uint64(0xFFFFFFFF)
_HALF: Final = np.uint64(32)
_HAS_BACKEND: Final = np.uint16(FlowFlag.HAS_BACKEND)
_HAS_REPLY: Final = np.uint16(FlowFlag.HAS_REPLY)
_BACKEND_V4: Final = np.uint16(FlowFlag.BACKEND_V4)
_REPLY_V4: Final = np.uint16(FlowFlag.REPLY_V4)
_PLAIN_KEY: Final = ("zone", "protocol", "a_port", "b_port")
_ADDRESSES: Final = ("backend", "reply_source", "reply_destination")
_PLAIN_VALUE: Final = tuple(
    name for name in VALUE_FIELDS[NARROW_BYTES].names or () if name not in (*_ADDRESSES, "flags")
)


def are_mapped(keys: Raw) -> Mask:
    """Returns a mask of the 40-byte packed keys in which both addresses are IPv4-mapped."""
    key = keys_of(keys)
    found: Mask = (key["a"] == 0) & (key["b"] == 0)
    if found.any():
        for end in ("a_low", "b_low"):
            found &= (key[end].astype(np.uint64) & ~_LOW32) == _FRONT
    return found


def with_mapped(keys: Raw) -> Raw:
    """Converts packed IPv4 keys to IPv6 keys with IPv4-mapped addresses."""
    key, made = keys_of(keys), np.zeros(len(keys), KEY_FIELDS[KEY_V6_BYTES])
    made["family"] = FAMILY_V6
    for name in _PLAIN_KEY:
        made[name] = key[name]
    for end in ("a", "b"):
        made[f"{end}_low"] = key[end].astype(np.uint64) | _FRONT
    return made.view(f"V{KEY_V6_BYTES}")


def without_mapped(keys: Raw) -> Raw:
    """Converts packed keys with IPv4-mapped addresses (see `find_mapped_keys`) to IPv4 keys."""
    key, made = keys_of(keys), np.empty(len(keys), KEY_FIELDS[KEY_V4_BYTES])
    made["family"] = FAMILY_V4
    for name in _PLAIN_KEY:
        made[name] = key[name]
    for end in ("a", "b"):
        made[end] = key[f"{end}_low"].astype(np.uint64) & _LOW32
    return made.view(f"V{KEY_V4_BYTES}")


def narrowed(values: Raw) -> tuple[Mask, Raw]:
    """Converts wide (IPv6) values to the narrow (IPv4) layout.

    Returns a mask of the values that have only IPv4 or IPv4-mapped addresses, and all converted values. Values outside
    the mask are invalid."""
    value, made = values_of(values), np.empty(len(values), VALUE_FIELDS[NARROW_BYTES])
    flags = value["flags"].astype(np.uint16)
    for name in _PLAIN_VALUE:
        made[name] = value[name]
    made["flags"] = flags & ~(_BACKEND_V4 | _REPLY_V4)
    fits: Mask = np.ones(len(values), np.bool_)
    for name in _ADDRESSES:
        has, is_v4 = (_HAS_BACKEND, _BACKEND_V4) if name == "backend" else (_HAS_REPLY, _REPLY_V4)
        high, low = value[name].astype(np.uint64), value[f"{name}_low"].astype(np.uint64)
        marked = (flags & is_v4) != 0
        fits &= marked | ((flags & has) == 0) | ((high == 0) & ((low & ~_LOW32) == _FRONT))
        made[name] = np.where(marked, high >> _HALF, low & _LOW32)
    return fits, made.view(f"V{NARROW_BYTES}")


def widened(values: Raw) -> Raw:
    """Converts narrow (IPv4) values to the wide (IPv6) layout."""
    value, made = values_of(values), np.zeros(len(values), VALUE_FIELDS[WIDE_BYTES])
    flags = value["flags"].astype(np.uint16)
    for name in _PLAIN_VALUE:
        made[name] = value[name]
    for name in _ADDRESSES:
        made[name] = value[name].astype(np.uint64) << _HALF
    flags |= np.where(flags & _HAS_BACKEND, _BACKEND_V4, np.uint16(0))
    flags |= np.where(flags & _HAS_REPLY, _REPLY_V4, np.uint16(0))
    made["flags"] = flags
    return made.view(f"V{WIDE_BYTES}")


def plain_batch(batch: Buffer) -> Buffer:
    """Converts a valid fixed-kind batch to an IPv4 batch if all its flows are between IPv4-mapped addresses.

    A packed batch stays packed. Any other batch is returned unchanged, because splitting one that also has native IPv6
    flows would cost more than it saves."""
    if is_packed(batch):
        if batch[5] != PACKED_V6 or same_in_all(batch, "a") != 0 or same_in_all(batch, "b") != 0:
            return batch
        plain = plain_batch(unpacked(batch))
        return batch if plain[5] == BatchKind.V6 else packed(plain)
    if batch[5] != BatchKind.V6:
        return batch
    keys, values = split(payload(batch), KEY_V6_BYTES)
    if not are_mapped(keys[:1]).all() or not are_mapped(keys).all():
        return batch
    fits, narrow = narrowed(values)
    return fixed_batch(without_mapped(keys), narrow) if fits.all() else batch
