"""Vectorized filter matching and zone extraction on batches, tables and packed keys, without decoding the flows."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import lru_cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

from rocinante.flows.batch import (
    BYTES_MAX,
    PAIRS,
    RECORDS_MAX,
    BatchInfo,
    BatchKind,
    Buffer,
    Mask,
    Raw,
    iter_pairs,
    joined,
    keys_of,
    parts_of,
    payload,
    validate_batch,
    values_of,
    variable_batch,
)
from rocinante.flows.columnar import unpacked
from rocinante.flows.filter import BackendMatch, FlowFilter, Network
from rocinante.flows.key import KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.flows.record import BACKEND_V4, HAS_BACKEND
from rocinante.flows.value import NARROW_BYTES

_LOW64: Final = (1 << 64) - 1
_LOW96: Final = (1 << 96) - 1
PATTERNS_MAX: Final = 16
"""Maximum number of search patterns for a filter. Beyond this, evaluating each condition in turn is faster."""
_ZONE, _PROTOCOL, _ADDRESS = slice(0, 2), 3, 4


def matches(asked: FlowFilter, keys: Raw, values: Raw) -> Mask:
    """Returns a mask of the records that match a filter, ignoring its origin condition.

    A value that is longer than its slot must be passed truncated to the slot. Backend conditions are unreliable for
    such values, so use `FlowFilter.matches` for them."""
    found, value = matches_keys(asked, keys), values_of(values)
    if asked.states:
        found &= np.isin(value["tcp_state"], list(asked.states))
    if asked.backend is not None:
        found &= _has_backend(value, asked.backend)
    return found


def matches_keys(asked: FlowFilter, keys: Raw) -> Mask:
    """Returns a mask of the keys that match a filter's zone, protocol, port and address conditions. All keys must have
    the same width."""
    key = keys_of(keys)
    found: Mask = np.ones(len(keys), np.bool_)
    if asked.zone is not None:
        found &= key["zone"] == asked.zone
    if asked.protocols:
        found &= np.isin(key["protocol"], list(asked.protocols))
    if asked.ports:
        ports = list(asked.ports)
        found &= np.isin(key["a_port"], ports) | np.isin(key["b_port"], ports)
    if asked.networks:
        inside: Mask = np.zeros(len(keys), np.bool_)
        for network in asked.networks:
            if network.key_bytes == keys.dtype.itemsize:
                inside |= _in_network(key, "a", network) | _in_network(key, "b", network)
        found &= inside
    return found


def _in_network(key: Raw, end: str, network: Network) -> Mask:
    if network.key_bytes == KEY_V4_BYTES:
        near: Mask = (key[end].astype(np.uint32) & np.uint32(network.mask)) == np.uint32(network.base)
        return near
    high, low = np.uint64(network.mask >> 64), np.uint64(network.mask & _LOW64)
    upper: Mask = (key[end].astype(np.uint64) & high) == np.uint64(network.base >> 64)
    if not low:
        return upper
    upper &= (key[f"{end}_low"].astype(np.uint64) & low) == np.uint64(network.base & _LOW64)
    return upper


def _has_backend(value: Raw, backend: BackendMatch) -> Mask:
    if backend.name:
        return np.zeros(len(value), np.bool_)  # a value with a backend name does not fit in a slot
    flags = value["flags"].astype(np.uint16)
    found: Mask = (flags & HAS_BACKEND) != 0
    if backend.port is not None:
        found &= value["backend_port"] == backend.port
    networks = backend.networks
    if backend.address:
        v4 = len(backend.address) == 4
        bits, key_bytes = (32, KEY_V4_BYTES) if v4 else (128, KEY_V6_BYTES)
        networks = (*networks, Network(key_bytes, int.from_bytes(backend.address), (1 << bits) - 1))
    inside: Mask = np.zeros(len(value), np.bool_)
    for network in networks:
        inside |= _backend_in(value, flags, network)
    return found & inside


def _backend_in(value: Raw, flags: Raw, network: Network) -> Mask:
    is_v4 = network.key_bytes == KEY_V4_BYTES
    if value.dtype.itemsize == NARROW_BYTES:
        if not is_v4:
            return np.zeros(len(value), np.bool_)
        near: Mask = (value["backend"].astype(np.uint32) & np.uint32(network.mask)) == np.uint32(network.base)
        return near
    family: Mask = ((flags & BACKEND_V4) != 0) == is_v4
    # The remaining 12 bytes of an IPv4 address are zero.
    base, mask = (network.base << 96, network.mask << 96 | _LOW96) if is_v4 else (network.base, network.mask)
    family &= (value["backend"].astype(np.uint64) & np.uint64(mask >> 64)) == np.uint64(base >> 64)
    family &= (value["backend_low"].astype(np.uint64) & np.uint64(mask & _LOW64)) == np.uint64(base & _LOW64)
    return family


def select_batch(batch: bytes, info: BatchInfo, asked: FlowFilter) -> bytes:
    """Returns a batch with the records of a valid batch that match a filter, ignoring its origin condition.

    Returns the batch itself if all records match, and empty bytes if none do."""
    asked = replace(asked, origin="")
    if asked.is_empty:
        return batch
    if info.kind is BatchKind.VARIABLE:
        return _select_variable(batch, info, asked)
    wanted = matches(asked, *parts_of(batch, info.kind))
    count = int(np.count_nonzero(wanted))
    if count in (0, info.count):
        return batch if count else b""
    records: NDArray[np.void] = np.frombuffer(payload(batch), f"V{PAIRS[info.kind].size}")
    return joined(info.kind, count, (records[wanted].tobytes(),))


def _select_variable(batch: bytes, info: BatchInfo, asked: FlowFilter) -> bytes:
    pairs = [(key, value) for key, value in iter_pairs(batch, info) if asked.matches(key, value, "")]
    if len(pairs) in (0, info.count):
        return batch if pairs else b""
    return variable_batch(pairs)


def select_keys(packed: bytes, key_bytes: int, asked: FlowFilter) -> bytes:
    """Returns the keys in `packed` that may match a filter, ignoring its origin, TCP state and backend conditions.

    `packed` and the result are concatenated keys of `key_bytes` each."""
    asked = replace(asked, origin="", states=frozenset(), backend=None)
    if asked.is_empty:
        return packed
    keys: NDArray[np.void] = np.frombuffer(packed, f"V{key_bytes}")
    wanted = matches_keys(asked, keys)
    return packed if wanted.all() else keys[wanted].tobytes()


@lru_cache(maxsize=64)
def patterns_of(asked: FlowFilter, key_bytes: int) -> bytes | None:
    """Builds the concatenated search patterns for a filter. Each pattern is a key followed by a mask of the bits to
    compare.

    The patterns are a prefilter: a key that matches none of them cannot match the filter. Returns None if a pattern
    search is not worthwhile, because the filter has no addresses or ports, or too many."""
    if not asked.networks and not asked.ports:
        return None
    address_bytes = 4 if key_bytes == KEY_V4_BYTES else 16
    ends: list[tuple[int, bytes, bytes]] = []
    """The offset in the key, the expected bytes and the mask of each pattern."""
    for network in asked.networks:
        if network.key_bytes == key_bytes:
            base, mask = network.base.to_bytes(address_bytes), network.mask.to_bytes(address_bytes)
            ends += ((at, base, mask) for at in (_ADDRESS, _ADDRESS + address_bytes))
    for port in () if asked.networks else asked.ports:
        ends += ((at, port.to_bytes(2), b"\xff\xff") for at in (key_bytes - 4, key_bytes - 2))
    if len(ends) > PATTERNS_MAX:
        return None
    return b"".join(_pattern(asked, key_bytes, *end) for end in ends)


def _pattern(asked: FlowFilter, key_bytes: int, at: int, part: bytes, part_mask: bytes) -> bytes:
    key, mask = bytearray(key_bytes), bytearray(key_bytes)
    if asked.zone is not None:
        key[_ZONE], mask[_ZONE] = asked.zone.to_bytes(2), b"\xff\xff"
    if len(asked.protocols) == 1:
        (key[_PROTOCOL],), mask[_PROTOCOL] = asked.protocols, 0xFF
    key[at : at + len(part)], mask[at : at + len(part)] = part, part_mask
    return bytes(key + mask)


def zones_of_keys(keys: Iterable[bytes]) -> set[int]:
    return {int.from_bytes(key[:2]) for key in keys}


def zones_of_array(keys: Raw) -> set[int]:
    """Returns the distinct zones in an array of packed keys."""
    return set(np.unique(keys_of(keys)["zone"]).tolist())


def zones_of_batch(batch: Buffer) -> set[int]:
    """Returns the distinct zones in a validated batch, which may be packed."""
    plain = unpacked(batch)
    info = validate_batch(plain, records_max=RECORDS_MAX, bytes_max=BYTES_MAX)
    if info.kind not in PAIRS:
        return zones_of_keys(key for key, _ in iter_pairs(plain, info))
    return zones_of_array(parts_of(plain, info.kind)[0])
