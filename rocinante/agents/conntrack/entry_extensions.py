"""Converts the optional parts of a conntrack entry between the kernel's attributes and a record's extensions
(flows/extensions.py). Performs no I/O.

Few entries have any: sequence number adjustments, the SYNPROXY state, a helper, labels, or a timeout policy."""

import struct
from collections.abc import Sequence
from typing import Final

from rocinante.agents.conntrack import layout
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry, default_timeout_index
from rocinante.agents.conntrack.netlink import encode_attribute, encode_nested
from rocinante.flows.extensions import ExtensionKind, pack_extensions, unpack_extensions

_OFFLOAD_TIMEOUT_S: Final = 86_400
"""Timeout assumed for offloaded entries when the kernel's timeout settings are unknown."""
_POLICY_ROUNDING_S: Final = 5
"""Policy timeouts are rounded up to a multiple of this value. The kernel reports only the remaining time, so each scan
would otherwise see a different timeout."""
_TRIPLE: Final = struct.Struct(">III")


def pack_kernel_extensions(numbers: Sequence[int], helper: bytes, labels: bytes) -> bytes:
    """Returns an entry's `extras`. `numbers` are the adjustments of both directions, and the SYNPROXY state."""
    parts: dict[int, bytes] = {
        ExtensionKind.SEQ_ADJUST: _TRIPLE.pack(*numbers[:3]) + _TRIPLE.pack(*numbers[3:6]),
        ExtensionKind.SYNPROXY: _TRIPLE.pack(*numbers[6:]),
        ExtensionKind.HELPER: helper.partition(b"\0")[0][:255],
        ExtensionKind.LABELS: labels,
    }
    return pack_extensions({kind: part for kind, part in parts.items() if any(part)})


def complete_entry(entry: ConntrackEntry, default_timeouts_s: Sequence[int]) -> ConntrackEntry:
    """Adds what a message only implies: the state of an offloaded entry, and the timeout policy that explains a timeout
    above the kernel's default."""
    if entry.status & layout.OFFLOAD:
        entry = _complete_offloaded_entry(entry, default_timeouts_s)
    if entry.timeout_s <= default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]:
        return entry
    policy_s = min(-(-entry.timeout_s // _POLICY_ROUNDING_S) * _POLICY_ROUNDING_S, UNKNOWN_TIMEOUTS[0])
    extensions = unpack_extensions(entry.extras) | {ExtensionKind.TIMEOUT: policy_s.to_bytes(4)}
    return entry._replace(extras=pack_extensions(extensions))


def _complete_offloaded_entry(entry: ConntrackEntry, default_timeouts_s: Sequence[int]) -> ConntrackEntry:
    """Fills in the timeout and state of an entry that is offloaded to a flowtable.

    For such entries the kernel reports either no timeout and state, or a fixed timeout of one day. Only established
    connections are offloaded, and only while packets arrive, so the entry gets the timeout that the last packet would
    have set.

    Offloaded packets bypass conntrack, so a UDP flow with replies never becomes assured. The kernel still gives it the
    timeout of an assured flow when it leaves the flowtable."""
    if entry.protocol == layout.UDP and entry.status & layout.SEEN_REPLY:
        entry = entry._replace(status=entry.status | layout.ASSURED)
    default_s = default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]
    return entry._replace(
        timeout_s=default_s if default_s != UNKNOWN_TIMEOUTS[0] else _OFFLOAD_TIMEOUT_S,
        tcp_state=layout.ESTABLISHED if entry.protocol == layout.TCP else entry.tcp_state,
    )


def get_policy_timeout_s(extras: bytes) -> int:
    """Returns the timeout of an entry's `ct timeout` policy, or 0."""
    return int.from_bytes(unpack_extensions(extras).get(ExtensionKind.TIMEOUT, b""))


def strip_conntrack_helper(entry: ConntrackEntry) -> ConntrackEntry | None:
    """Returns the entry without its conntrack helper, for a kernel that lacks that helper, or None if the entry has
    none."""
    extensions = unpack_extensions(entry.extras)
    if extensions.pop(ExtensionKind.HELPER, None) is None:
        return None
    return entry._replace(extras=pack_extensions(extensions))


def encode_extension_attributes(extras: bytes, *, is_new: bool) -> bytes:
    """Returns the attributes for the extensions that the kernel accepts. Only a new entry can get a helper."""
    extensions, attributes = unpack_extensions(extras), []
    if len(seqadj := extensions.get(ExtensionKind.SEQ_ADJUST, b"")) == 2 * _TRIPLE.size:
        attributes.append(_encode_triple(layout.CTA_SEQ_ADJ_ORIG, seqadj[: _TRIPLE.size]))
        attributes.append(_encode_triple(layout.CTA_SEQ_ADJ_REPLY, seqadj[_TRIPLE.size :]))
    if len(synproxy := extensions.get(ExtensionKind.SYNPROXY, b"")) == _TRIPLE.size:
        attributes.append(_encode_triple(layout.CTA_SYNPROXY, synproxy))
    if is_new and ExtensionKind.HELPER in extensions:
        name = encode_attribute(layout.CTA_HELP_NAME, extensions[ExtensionKind.HELPER] + b"\0")
        attributes.append(encode_nested(layout.CTA_HELP, [name]))
    if ExtensionKind.LABELS in extensions:
        attributes.append(encode_attribute(layout.CTA_LABELS, extensions[ExtensionKind.LABELS]))
    return b"".join(attributes)


def _encode_triple(kind: int, numbers: bytes) -> bytes:
    """Encodes a nested attribute that contains three u32 values."""
    return encode_nested(kind, [encode_attribute(index + 1, numbers[4 * index : 4 * index + 4]) for index in range(3)])
