"""The times of a record: when it was updated, and how long its flow lives without an update. There are timeouts by
zone, protocol, TCP state, and whether replies were seen.

A record without an update time (0) or a deadline (0) gets them before it goes into the log, many records at a time. If
several datacenters have written a flow, the update time shows the newest record. The timeout counts from that time. It
counts from now if the time is in the future, or if the flow would have ended already: a writer that updates a flow
keeps it alive. With NO_DEADLINE a flow never ends.
"""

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
"""A value of `deadline_ms`: the flow stays until it is deleted, whatever the timeouts are."""
_STATES: Final = len(TcpState)
_PLACES: Final = 256 * _STATES * 2
"""Entries in the table of one zone: one for each protocol, TCP state, and whether a reply was seen."""
_SEEN_REPLY: Final = int(FlowFlag.SEEN_REPLY)
_REPLY_BIT: Final = _SEEN_REPLY.bit_length() - 1
_TIMES: Final = struct.Struct(">QQ")
_TCP, _UDP, _DCCP, _GRE, _SCTP, _UDPLITE = 6, 17, 33, 47, 132, 136


TIMEOUT_NAMES: Final = (
    *(f"tcp_{state.name.lower()}" for state in TcpState),
    "udp", "udp_stream", "gre", "gre_stream", "sctp", "dccp", "icmp", "icmpv6", "generic",
)  # fmt: skip
"""The timeouts of a zone, in seconds. `udp` (also for UDP-Lite) and `gre` hold until a reply is seen, `…_stream` after
that. `generic` is for any other protocol."""


def _milliseconds(seconds: Mapping[str, int]) -> NDArray[np.uint64]:
    """The timeouts as an array, indexed by (protocol × states + state) × 2 + seen reply."""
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
    """The timeouts of all zones. Any thread may call `stamp`."""

    def __init__(self, default: Mapping[str, int] | None, zones: Mapping[int, Mapping[str, int]] | None = None) -> None:
        """Both parameters have seconds by the names of TIMEOUT_NAMES. `default` is for zones without timeouts of their
        own, `zones` for the others. None: no record gets a deadline."""
        self._are_on, zones = default is not None, zones or {}
        default = default or dict.fromkeys(TIMEOUT_NAMES, 0)
        self._tables: NDArray[np.uint64] = np.concatenate([_milliseconds(one) for one in (default, *zones.values())])
        self._starts: NDArray[np.int64] = np.zeros(1 << 16, np.int64)
        """Zone → the start of its table in `_tables`."""
        for number, zone in enumerate(zones, 1):
            self._starts[zone] = number * _PLACES

    def timeout_ms(self, zone: int, protocol: int, state: int, *, seen_reply: bool) -> int:
        """The timeout of one kind of flow."""
        return int(self._tables[int(self._starts[zone]) + (protocol * _STATES + state) * 2 + seen_reply])

    def stamp_any(self, batch: Buffer, now_ms: int, *, records_max: int, bytes_max: int, ahead_ms: int = 0) -> Buffer:
        """As `stamp`, for a valid batch within these bounds that may be packed. It stays packed, and is returned
        unchanged if all records have both times."""
        if is_packed(batch) and least(batch, "updated_ms") and (least(batch, "deadline_ms") or not self._are_on):
            return batch
        fixed = unpacked(batch, records_max=records_max, bytes_max=bytes_max)
        info = validate_batch(fixed, records_max=records_max, bytes_max=bytes_max)
        changed = self.stamp(fixed, info, now_ms, ahead_ms)
        return packed(changed) if is_packed(batch) else changed

    def stamp(self, batch: Buffer, info: BatchInfo, now_ms: int, ahead_ms: int = 0) -> Buffer:
        """Gives each record the times that it lacks. Returns the same object if all have both. Update times are
        `ahead_ms` later than `now_ms`, to follow the clock of a linked datacenter; deadlines are not.

        The batch must be valid (`validate_batch`, `check_records`).
        """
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
