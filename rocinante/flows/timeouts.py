"""Flow timeouts, and the assignment of update times and deadlines to records.

A timeout is how long a flow lives without an update. It depends on the zone, protocol, TCP state, and whether a reply
was seen.

A missing (zero) update time or deadline is filled in, a batch at a time, before the record is appended to the log. If
several datacenters write the same flow, the update time identifies the newest record. The timeout runs from the update
time. It runs from the current time instead if the update time is in the future or the flow would already have expired,
so an update always keeps a flow alive. A flow with `NO_DEADLINE` never expires."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Final

import numpy as np
from numpy.typing import NDArray

from rocinante.flows.batch import (
    FRAME,
    HEADER_BYTES,
    BatchInfo,
    BatchKind,
    Buffer,
    keys_of,
    parts_of,
    validate_batch,
    values_of,
)
from rocinante.flows.columnar import is_packed, least, packed, unpacked
from rocinante.flows.key import PROTOCOL_ICMP, PROTOCOL_ICMPV6
from rocinante.flows.record import U64_MAX, FlowFlag, TcpState

NO_DEADLINE: Final = U64_MAX
"""The `deadline_ms` of a flow that never expires and stays until it is deleted."""
_STATES: Final = len(TcpState)
_PLACES: Final = 256 * _STATES * 2
"""Number of entries in one zone's timeout table: one per combination of protocol, TCP state and SEEN_REPLY flag."""
_SEEN_REPLY: Final = int(FlowFlag.SEEN_REPLY)
_REPLY_BIT: Final = _SEEN_REPLY.bit_length() - 1
_TIMES: Final = struct.Struct(">QQ")
_TCP, _UDP, _DCCP, _GRE, _SCTP, _UDPLITE = 6, 17, 33, 47, 132, 136


TIMEOUT_NAMES: Final = (
    *(f"tcp_{state.name.lower()}" for state in TcpState),
    "udp", "udp_stream", "gre", "gre_stream", "sctp", "dccp", "icmp", "icmpv6", "generic",
)  # fmt: skip
"""Names of the timeouts of a zone, whose values are in seconds.

`udp` (also used for UDP-Lite) and `gre` apply until a reply is seen, and their `…_stream` variants afterward. `generic`
applies to all other protocols."""


def _milliseconds(seconds: Mapping[str, int]) -> NDArray[np.uint64]:
    """Builds one zone's lookup table of timeouts in milliseconds, indexed by (protocol × states + state) × 2 + seen
    reply."""
    table = np.full((256, _STATES, 2), seconds["generic"], np.uint64)
    for state in TcpState:
        table[_TCP, state] = seconds[f"tcp_{state.name.lower()}"]
    for protocol, name in ((_UDP, "udp"), (_UDPLITE, "udp"), (_GRE, "gre")):
        table[protocol, :, 0], table[protocol, :, 1] = seconds[name], seconds[f"{name}_stream"]
    for protocol, name in ((_SCTP, "sctp"), (_DCCP, "dccp"), (PROTOCOL_ICMP, "icmp"), (PROTOCOL_ICMPV6, "icmpv6")):
        table[protocol] = seconds[name]
    flat: NDArray[np.uint64] = table.reshape(-1) * np.uint64(1000)
    return flat


class Timeouts:
    """The flow timeouts of all zones, used to fill in missing deadlines. `fill_times` is thread-safe."""

    def __init__(self, default: Mapping[str, int] | None, zones: Mapping[int, Mapping[str, int]] | None = None) -> None:
        """Builds the lookup tables from mappings of `TIMEOUT_NAMES` to seconds.

        `zones` has per-zone timeouts, and `default` applies to all other zones. If `default` is None, no deadlines are
        assigned."""
        self._are_on, zones = default is not None, zones or {}
        default = default or dict.fromkeys(TIMEOUT_NAMES, 0)
        self._tables: NDArray[np.uint64] = np.concatenate([_milliseconds(one) for one in (default, *zones.values())])
        self._starts: NDArray[np.int64] = np.zeros(1 << 16, np.int64)
        """For each zone, the offset of its table in `_tables`."""
        for number, zone in enumerate(zones, 1):
            self._starts[zone] = number * _PLACES

    def timeout_ms(self, zone: int, protocol: int, state: int, *, seen_reply: bool) -> int:
        """Returns the timeout of a flow with this zone, protocol, TCP state and reply status."""
        return int(self._tables[int(self._starts[zone]) + (protocol * _STATES + state) * 2 + seen_reply])

    def stamp_any(self, batch: Buffer, now_ms: int, *, records_max: int, bytes_max: int, ahead_ms: int = 0) -> Buffer:
        """Fills in missing update times and deadlines like `fill_times`, but also accepts a packed batch, which stays
        packed.

        The batch must be valid and within the given limits. It is returned unchanged if no time is missing."""
        if is_packed(batch) and least(batch, "updated_ms") and (least(batch, "deadline_ms") or not self._are_on):
            return batch
        fixed = unpacked(batch, records_max=records_max, bytes_max=bytes_max)
        info = validate_batch(fixed, records_max=records_max, bytes_max=bytes_max)
        changed = self.stamp(fixed, info, now_ms, ahead_ms)
        return packed(changed) if is_packed(batch) else changed

    def stamp(self, batch: Buffer, info: BatchInfo, now_ms: int, ahead_ms: int = 0) -> Buffer:
        """Fills in the missing update times and deadlines of a batch. Returns the batch itself if none are missing.

        Update times are set to `now_ms + ahead_ms`, to keep up with the clock of a linked datacenter. Deadlines do not
        include `ahead_ms`. The batch must have passed `validate_batch` and `check_records`."""
        if info.kind is BatchKind.VARIABLE:
            return self._stamp_variable(batch, info.count, now_ms, ahead_ms)
        _, raw = parts_of(batch, info.kind)
        untimed = np.flatnonzero(values_of(raw)["updated_ms"] == 0)
        without = np.flatnonzero(values_of(raw)["deadline_ms"] == 0) if self._are_on else untimed[:0]
        if not (untimed.size or without.size):
            return batch
        changed = bytearray(batch)
        raw_keys, raw = parts_of(memoryview(changed), info.kind)
        key, value = keys_of(raw_keys), values_of(raw)
        value["updated_ms"][untimed] = now_ms + ahead_ms
        if without.size < len(raw):
            key, value_of = key[without], value[without]
        else:
            value_of = value
        seen_reply = (value_of["flags"] >> _REPLY_BIT) & 1
        place = (key["protocol"].astype(np.int64) * _STATES + value_of["tcp_state"]) * 2 + seen_reply
        timeouts = self._tables[self._starts[key["zone"]] + place]
        value["deadline_ms"][without] = _deadlines(value_of["updated_ms"].astype(np.uint64), timeouts, now_ms)
        return bytes(changed)

    def _stamp_variable(self, batch: Buffer, count: int, now_ms: int, ahead_ms: int) -> Buffer:
        changed: bytearray | None = None
        at = HEADER_BYTES
        for _ in range(count):
            key_bytes, value_bytes = FRAME.unpack_from(batch, at)
            key_at = at + FRAME.size
            at = key_at + key_bytes
            deadline_ms, updated_ms = _TIMES.unpack_from(batch, at)
            if not updated_ms or (self._are_on and not deadline_ms):
                changed = bytearray(batch) if changed is None else changed
                if self._are_on and not deadline_ms:
                    timeout_ms = self.timeout_ms(
                        int.from_bytes(batch[key_at : key_at + 2]),
                        batch[key_at + 3],
                        batch[at + 22],
                        seen_reply=bool(batch[at + 21] & _SEEN_REPLY),
                    )
                    deadline_ms = timeout_ms + (updated_ms if now_ms - timeout_ms < updated_ms <= now_ms else now_ms)
                _TIMES.pack_into(changed, at, deadline_ms, updated_ms or now_ms + ahead_ms)
            at += value_bytes
        return batch if changed is None else bytes(changed)


def _deadlines(updated: NDArray[np.uint64], timeouts: NDArray[np.uint64], now_ms: int) -> NDArray[np.uint64]:
    now = np.uint64(now_ms)
    believed = (updated <= now) & (updated + timeouts > now)
    begin = np.where(believed, updated, now)
    deadlines: NDArray[np.uint64] = begin + timeouts
    return deadlines
