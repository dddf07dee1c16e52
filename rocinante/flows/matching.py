"""Vectorized filter matching and zone extraction on batches, tables and packed keys, without decoding the flows."""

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
    RawArray,
    build_batch,
    build_variable_length_batch,
    iter_pairs,
    payload,
    split_batch,
    validate_batch,
    view_key_fields,
    view_value_fields,
)
from rocinante.flows.columnar import unpacked
from rocinante.flows.filter import BackendMatch, FlowFilter, NetworkPrefix
from rocinante.flows.layout import (
    ADDRESS_OFFSET,
    BACKEND_V4,
    HAS_BACKEND,
    HEADER_BYTES,
    KEY_V4_BYTES,
    KEY_V6_BYTES,
    KIND_OFFSET,
    NARROW_BYTES,
    PROTOCOL_OFFSET,
)
from rocinante.flows.session import mask_status_keys, may_contain_status_key

_LOW64: Final = (1 << 64) - 1
_LOW96: Final = (1 << 96) - 1
PATTERNS_MAX: Final = 16
"""Maximum number of search patterns for a filter. Beyond this, evaluating each condition in turn is faster."""
_SCALAR_RECORDS_MAX: Final = 32
"""A batch of up to this many records is filtered faster record by record."""
_COMPARED_VALUES_MAX: Final = 8
_ZONE_SLICE = slice(0, 2)
_STRIDES: Final[dict[int, int]] = {BatchKind.V6: PAIRS[BatchKind.V6].size, BatchKind.VARIABLE: 0}
"""The distance between the keys in each kind of batch that can contain a status record, or 0 if it varies."""


def match_records(flow_filter: FlowFilter, keys: RawArray, values: RawArray) -> Mask:
    """Returns a mask of the records that match a filter, ignoring its origin condition.

    A value that is longer than its slot must be passed truncated to the slot. Backend conditions are unreliable for
    such values, so use `FlowFilter.matches` for them."""
    matched, value = match_keys(flow_filter, keys), view_value_fields(values)
    if flow_filter.states:
        matched &= _is_in(value["tcp_state"], list(flow_filter.states))
    if flow_filter.backend is not None:
        matched &= _match_backend(value, flow_filter.backend)
    return matched


def match_keys(flow_filter: FlowFilter, keys: RawArray) -> Mask:
    """Returns a mask of the keys that match a filter's zone, protocol, port and address conditions. All keys must have
    the same width."""
    key = view_key_fields(keys)
    matched: Mask = np.ones(len(keys), np.bool_)
    if flow_filter.zone is not None:
        matched &= key["zone"] == flow_filter.zone
    if flow_filter.protocols:
        matched &= _is_in(key["protocol"], list(flow_filter.protocols))
    if flow_filter.ports:
        ports = list(flow_filter.ports)
        matched &= _is_in(key["a_port"], ports) | _is_in(key["b_port"], ports)
    if flow_filter.networks:
        in_network: Mask = np.zeros(len(keys), np.bool_)
        for network in flow_filter.networks:
            if network.key_bytes == keys.dtype.itemsize:
                in_network |= _match_network(key, "a", network) | _match_network(key, "b", network)
        matched &= in_network
    if flow_filter.hides_status and keys.dtype.itemsize == KEY_V6_BYTES:
        matched &= ~mask_status_keys(keys)
    return matched


def _is_in(column: RawArray, values: list[int]) -> Mask:
    """Works like `np.isin`, whose setup takes longer than comparing a thousand records with a few values."""
    if len(values) > _COMPARED_VALUES_MAX:
        return np.isin(column, values)
    matched: Mask = column == values[0]
    for value in values[1:]:
        matched |= column == value
    return matched


def _match_network(key: RawArray, field: str, network: NetworkPrefix) -> Mask:
    if network.key_bytes == KEY_V4_BYTES:
        ipv4_matched: Mask = (key[field].astype(np.uint32) & np.uint32(network.mask)) == np.uint32(network.base)
        return ipv4_matched
    high, low = np.uint64(network.mask >> 64), np.uint64(network.mask & _LOW64)
    ipv6_matched: Mask = (key[field].astype(np.uint64) & high) == np.uint64(network.base >> 64)
    if not low:
        return ipv6_matched
    ipv6_matched &= (key[f"{field}_low"].astype(np.uint64) & low) == np.uint64(network.base & _LOW64)
    return ipv6_matched


def _match_backend(value: RawArray, backend: BackendMatch) -> Mask:
    if backend.name:
        return np.zeros(len(value), np.bool_)  # a value with a backend name does not fit in a slot
    flags = value["flags"].astype(np.uint16)
    matched: Mask = (flags & HAS_BACKEND) != 0
    if backend.port is not None:
        matched &= value["backend_port"] == backend.port
    networks = backend.networks
    if backend.address:
        v4 = len(backend.address) == 4
        bits, key_bytes = (32, KEY_V4_BYTES) if v4 else (128, KEY_V6_BYTES)
        networks = (*networks, NetworkPrefix(key_bytes, int.from_bytes(backend.address), (1 << bits) - 1))
    in_network: Mask = np.zeros(len(value), np.bool_)
    for network in networks:
        in_network |= _match_backend_network(value, flags, network)
    return matched & in_network


def _match_backend_network(value: RawArray, flags: RawArray, network: NetworkPrefix) -> Mask:
    is_v4 = network.key_bytes == KEY_V4_BYTES
    if value.dtype.itemsize == NARROW_BYTES:
        if not is_v4:
            return np.zeros(len(value), np.bool_)
        matched: Mask = (value["backend"].astype(np.uint32) & np.uint32(network.mask)) == np.uint32(network.base)
        return matched
    in_network: Mask = ((flags & BACKEND_V4) != 0) == is_v4
    # The remaining 12 bytes of an IPv4 address are zero.
    base, mask = (network.base << 96, network.mask << 96 | _LOW96) if is_v4 else (network.base, network.mask)
    in_network &= (value["backend"].astype(np.uint64) & np.uint64(mask >> 64)) == np.uint64(base >> 64)
    in_network &= (value["backend_low"].astype(np.uint64) & np.uint64(mask & _LOW64)) == np.uint64(base & _LOW64)
    return in_network


def may_contain_status_records(batch: bytes) -> bool:
    """Returns False if it is certain that a valid batch, which is not packed, contains no status record."""
    stride = _STRIDES.get(batch[KIND_OFFSET])
    return stride is not None and may_contain_status_key(batch, HEADER_BYTES, stride)


def may_match_kind(flow_filter: FlowFilter, kind: BatchKind) -> bool:
    """Returns False if a filter's networks exclude the address family of a kind of batch. The watches of services
    select IPv6 keys, so this spares them the IPv4 flows of busy gateways."""
    if kind == BatchKind.VARIABLE or not flow_filter.networks:
        return True
    key_bytes = KEY_V4_BYTES if kind == BatchKind.V4 else KEY_V6_BYTES
    return any(network.key_bytes == key_bytes for network in flow_filter.networks)


def filter_batch(batch: bytes, info: BatchInfo, flow_filter: FlowFilter) -> bytes:
    """Returns a batch with the records of a valid batch that match a filter, ignoring its origin condition.

    Returns the batch itself if all records match, and empty bytes if none do."""
    if flow_filter.origin:
        flow_filter = replace(flow_filter, origin="")
    if flow_filter.is_empty and not (flow_filter.hides_status and may_contain_status_records(batch)):
        return batch
    if not may_match_kind(flow_filter, info.kind):
        return b""
    if info.count <= _SCALAR_RECORDS_MAX and info.kind in PAIRS:
        kept = [key + value for key, value in iter_pairs(batch, info) if flow_filter.matches(key, value, "")]
        if len(kept) in (0, info.count):
            return batch if kept else b""
        return build_batch(info.kind, len(kept), kept)
    if info.kind is BatchKind.VARIABLE:
        return _filter_variable_length_batch(batch, info, flow_filter)
    matched = match_records(flow_filter, *split_batch(batch, info.kind))
    count = int(np.count_nonzero(matched))
    if count in (0, info.count):
        return batch if count else b""
    records: NDArray[np.void] = np.frombuffer(payload(batch), f"V{PAIRS[info.kind].size}")
    return build_batch(info.kind, count, (records[matched].tobytes(),))


def _filter_variable_length_batch(batch: bytes, info: BatchInfo, flow_filter: FlowFilter) -> bytes:
    pairs = [(key, value) for key, value in iter_pairs(batch, info) if flow_filter.matches(key, value, "")]
    if len(pairs) in (0, info.count):
        return batch if pairs else b""
    return build_variable_length_batch(pairs)


def filter_keys(packed: bytes, key_bytes: int, flow_filter: FlowFilter) -> bytes:
    """Returns the keys in `packed` that may match a filter, ignoring its origin, TCP state and backend conditions.

    `packed` and the result are concatenated keys of `key_bytes` each."""
    has_status = flow_filter.hides_status and key_bytes == KEY_V6_BYTES and may_contain_status_key(packed, 0, key_bytes)
    if (
        not (has_status or flow_filter.networks or flow_filter.ports or flow_filter.protocols)
        and flow_filter.zone is None
    ):
        return packed
    keys: NDArray[np.void] = np.frombuffer(packed, f"V{key_bytes}")
    matched = match_keys(flow_filter, keys)
    return packed if matched.all() else keys[matched].tobytes()


@lru_cache(maxsize=64)
def build_search_patterns(flow_filter: FlowFilter, key_bytes: int) -> bytes | None:
    """Builds the concatenated search patterns for a filter. Each pattern is a key followed by a mask of the bits to
    compare.

    The patterns are a prefilter: a key that matches none of them cannot match the filter. Returns None if a pattern
    search is not worthwhile, because the filter has no addresses or ports, or too many."""
    if not flow_filter.networks and not flow_filter.ports:
        return None
    address_bytes = 4 if key_bytes == KEY_V4_BYTES else 16
    key_ranges: list[tuple[int, bytes, bytes]] = []
    """The offset in the key, the expected bytes and the mask of each pattern."""
    for network in flow_filter.networks:
        if network.key_bytes == key_bytes:
            base, mask = network.base.to_bytes(address_bytes), network.mask.to_bytes(address_bytes)
            key_ranges += ((offset, base, mask) for offset in (ADDRESS_OFFSET, ADDRESS_OFFSET + address_bytes))
    for port in () if flow_filter.networks else flow_filter.ports:
        key_ranges += ((offset, port.to_bytes(2), b"\xff\xff") for offset in (key_bytes - 4, key_bytes - 2))
    if len(key_ranges) > PATTERNS_MAX:
        return None
    return b"".join(_build_pattern(flow_filter, key_bytes, *key_range) for key_range in key_ranges)


def _build_pattern(
    flow_filter: FlowFilter, key_bytes: int, offset: int, expected: bytes, expected_mask: bytes
) -> bytes:
    key, mask = bytearray(key_bytes), bytearray(key_bytes)
    if flow_filter.zone is not None:
        key[_ZONE_SLICE], mask[_ZONE_SLICE] = flow_filter.zone.to_bytes(2), b"\xff\xff"
    if len(flow_filter.protocols) == 1:
        (key[PROTOCOL_OFFSET],), mask[PROTOCOL_OFFSET] = flow_filter.protocols, 0xFF
    key[offset : offset + len(expected)], mask[offset : offset + len(expected)] = expected, expected_mask
    return bytes(key + mask)


def zones_in_keys(keys: Iterable[bytes]) -> set[int]:
    return {int.from_bytes(key[:2]) for key in keys}


def zones_in_key_array(keys: RawArray) -> set[int]:
    """Returns the distinct zones in an array of packed keys."""
    return set(np.unique(view_key_fields(keys)["zone"]).tolist())


def zones_in_batch(batch: Buffer) -> set[int]:
    """Returns the distinct conntrack zones in a validated flow batch, which may be columnar."""
    unpacked_batch = unpacked(batch)
    info = validate_batch(unpacked_batch, records_max=RECORDS_MAX, bytes_max=BYTES_MAX)
    if info.kind not in PAIRS:
        return zones_in_keys(key for key, _ in iter_pairs(unpacked_batch, info))
    return zones_in_key_array(split_batch(unpacked_batch, info.kind)[0])
