"""Vectorized conversion of flow keys and values between IPv4 and IPv4-mapped IPv6 addresses (`::ffff:192.0.2.1`).

IPv4 flows may be stored or sent in either form. `key.alternate_key` converts a single key.

A mapped address is ten zero bytes, two 0xFF bytes and the IPv4 address. Mapped endpoints sort in the same order as
their IPv4 equivalents, so only the addresses change."""

from typing import Final

import numpy as np

from rocinante.flows.batch import (
    BatchKind,
    Buffer,
    Mask,
    RawArray,
    build_fixed_width_batch,
    payload,
    split_payload,
    view_key_fields,
    view_value_fields,
)
from rocinante.flows.columnar import PACKED_V6, column_constant, is_columnar, packed, unpacked
from rocinante.flows.dtypes import KEY_DTYPES, VALUE_DTYPES
from rocinante.flows.key import IPV4_MAPPED_PREFIX
from rocinante.flows.layout import FAMILY_V4, FAMILY_V6, KEY_V4_BYTES, KEY_V6_BYTES, NARROW_BYTES, WIDE_BYTES
from rocinante.flows.record import FlowFlag

_MAPPED_PREFIX_LOW: Final = np.uint64(0xFFFF << 32)
"""The lower 64 bits of ::ffff:0.0.0.0. The upper 64 bits are zero."""
_FIRST_ADDRESS_PREFIX: Final = slice(16, 28)
"""The start of the first address in an IPv6 batch."""
_LOW32: Final = np.uint64(0xFFFFFFFF)
_HALF_WORD_BITS: Final = np.uint64(32)
_HAS_BACKEND: Final = np.uint16(FlowFlag.HAS_BACKEND)
_HAS_REPLY: Final = np.uint16(FlowFlag.HAS_REPLY)
_BACKEND_V4: Final = np.uint16(FlowFlag.BACKEND_V4)
_REPLY_V4: Final = np.uint16(FlowFlag.REPLY_V4)
_VERBATIM_KEY_FIELDS: Final = ("zone", "protocol", "a_port", "b_port")
_ADDRESS_FIELDS: Final = ("backend", "reply_source", "reply_destination")
_VERBATIM_VALUE_FIELDS: Final = tuple(
    name for name in VALUE_DTYPES[NARROW_BYTES].names or () if name not in (*_ADDRESS_FIELDS, "flags")
)


def find_mapped_keys(keys: RawArray) -> Mask:
    """Returns a mask of the 40-byte packed keys in which both addresses are IPv4-mapped."""
    key = view_key_fields(keys)
    is_mapped: Mask = (key["a"] == 0) & (key["b"] == 0)
    if is_mapped.any():
        for field in ("a_low", "b_low"):
            is_mapped &= (key[field].astype(np.uint64) & ~_LOW32) == _MAPPED_PREFIX_LOW
    return is_mapped


def to_mapped_keys(keys: RawArray) -> RawArray:
    """Converts packed IPv4 keys to IPv6 keys with IPv4-mapped addresses."""
    key, converted = view_key_fields(keys), np.zeros(len(keys), KEY_DTYPES[KEY_V6_BYTES])
    converted["family"] = FAMILY_V6
    for name in _VERBATIM_KEY_FIELDS:
        converted[name] = key[name]
    for field in ("a", "b"):
        converted[f"{field}_low"] = key[field].astype(np.uint64) | _MAPPED_PREFIX_LOW
    return converted.view(f"V{KEY_V6_BYTES}")


def to_ipv4_keys(keys: RawArray) -> RawArray:
    """Converts packed keys with IPv4-mapped addresses (see `find_mapped_keys`) to IPv4 keys."""
    key, converted = view_key_fields(keys), np.empty(len(keys), KEY_DTYPES[KEY_V4_BYTES])
    converted["family"] = FAMILY_V4
    for name in _VERBATIM_KEY_FIELDS:
        converted[name] = key[name]
    for field in ("a", "b"):
        converted[field] = key[f"{field}_low"].astype(np.uint64) & _LOW32
    return converted.view(f"V{KEY_V4_BYTES}")


def narrow_values(values: RawArray) -> tuple[Mask, RawArray]:
    """Converts wide (IPv6) values to the narrow (IPv4) layout.

    Returns a mask of the values that have only IPv4 or IPv4-mapped addresses, and all converted values. Values outside
    the mask are invalid."""
    value, converted = view_value_fields(values), np.empty(len(values), VALUE_DTYPES[NARROW_BYTES])
    flags = value["flags"].astype(np.uint16)
    for name in _VERBATIM_VALUE_FIELDS:
        converted[name] = value[name]
    converted["flags"] = flags & ~(_BACKEND_V4 | _REPLY_V4)
    convertible: Mask = np.ones(len(values), np.bool_)
    for name in _ADDRESS_FIELDS:
        present_flag, v4_flag = (_HAS_BACKEND, _BACKEND_V4) if name == "backend" else (_HAS_REPLY, _REPLY_V4)
        high, low = value[name].astype(np.uint64), value[f"{name}_low"].astype(np.uint64)
        is_flagged_v4 = (flags & v4_flag) != 0
        convertible &= (
            is_flagged_v4 | ((flags & present_flag) == 0) | ((high == 0) & ((low & ~_LOW32) == _MAPPED_PREFIX_LOW))
        )
        converted[name] = np.where(is_flagged_v4, high >> _HALF_WORD_BITS, low & _LOW32)
    return convertible, converted.view(f"V{NARROW_BYTES}")


def widen_values(values: RawArray) -> RawArray:
    """Converts narrow (IPv4) values to the wide (IPv6) layout."""
    value, converted = view_value_fields(values), np.zeros(len(values), VALUE_DTYPES[WIDE_BYTES])
    flags = value["flags"].astype(np.uint16)
    for name in _VERBATIM_VALUE_FIELDS:
        converted[name] = value[name]
    for name in _ADDRESS_FIELDS:
        converted[name] = value[name].astype(np.uint64) << _HALF_WORD_BITS
    flags |= np.where(flags & _HAS_BACKEND, _BACKEND_V4, np.uint16(0))
    flags |= np.where(flags & _HAS_REPLY, _REPLY_V4, np.uint16(0))
    converted["flags"] = flags
    return converted.view(f"V{WIDE_BYTES}")


def unmap_batch(batch: Buffer) -> Buffer:
    """Converts a valid batch of fixed-width flow records to an IPv4 batch if all its flows are between IPv4-mapped
    addresses.

    A packed batch stays packed. Any other batch is returned unchanged, because splitting one that also has native IPv6
    flows would cost more than it saves."""
    if is_columnar(batch):
        if batch[5] != PACKED_V6 or column_constant(batch, "a") != 0 or column_constant(batch, "b") != 0:
            return batch
        converted = unmap_batch(unpacked(batch))
        return batch if converted[5] == BatchKind.V6 else packed(converted)
    if batch[5] != BatchKind.V6 or batch[_FIRST_ADDRESS_PREFIX] != IPV4_MAPPED_PREFIX:
        return batch
    keys, values = split_payload(payload(batch), KEY_V6_BYTES)
    if not find_mapped_keys(keys).all():
        return batch
    convertible, narrow = narrow_values(values)
    return build_fixed_width_batch(to_ipv4_keys(keys), narrow) if convertible.all() else batch
