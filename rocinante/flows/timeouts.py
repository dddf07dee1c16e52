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

from rocinante import native
from rocinante.flows.batch import (
    FRAME_HEADER,
    HEADER_BYTES,
    BatchInfo,
    BatchKind,
    Buffer,
    RawArray,
    split_batch,
    validate_batch,
    view_key_fields,
    view_value_fields,
)
from rocinante.flows.columnar import column_min, is_columnar, packed, unpacked
from rocinante.flows.key import PROTOCOL_ICMP, PROTOCOL_ICMPV6
from rocinante.flows.record import U64_MAX, FlowFlag, TcpState

NO_DEADLINE: Final = U64_MAX
"""The `deadline_ms` of a flow that never expires and stays until it is deleted."""
_STATE_COUNT: Final = len(TcpState)
_ENTRIES_PER_ZONE: Final = 256 * _STATE_COUNT * 2
"""Number of entries in one zone's timeout table: one per combination of protocol, TCP state and SEEN_REPLY flag."""
_SEEN_REPLY: Final = int(FlowFlag.SEEN_REPLY)
_SEEN_REPLY_BIT: Final = _SEEN_REPLY.bit_length() - 1
_TIMES: Final = struct.Struct(">QQ")
_TCP = 6
_UDP = 17
_DCCP = 33
_GRE = 47
_SCTP = 132
_UDPLITE = 136


TIMEOUT_NAMES: Final = (
    *(f"tcp_{state.name.lower()}" for state in TcpState),
    "udp", "udp_stream", "gre", "gre_stream", "sctp", "dccp", "icmp", "icmpv6", "generic",
)  # fmt: skip
"""Names of the timeouts of a zone, whose values are in seconds.

`udp` (also used for UDP-Lite) and `gre` apply until a reply is seen, and their `…_stream` variants afterward. `generic`
applies to all other protocols."""


def _build_zone_table(seconds: Mapping[str, int]) -> NDArray[np.uint64]:
    """Builds one zone's lookup table of timeouts in milliseconds, indexed by (protocol × states + state) × 2 + seen
    reply."""
    table = np.full((256, _STATE_COUNT, 2), seconds["generic"], np.uint64)
    for state in TcpState:
        table[_TCP, state] = seconds[f"tcp_{state.name.lower()}"]
    for protocol, name in ((_UDP, "udp"), (_UDPLITE, "udp"), (_GRE, "gre")):
        table[protocol, :, 0], table[protocol, :, 1] = seconds[name], seconds[f"{name}_stream"]
    for protocol, name in ((_SCTP, "sctp"), (_DCCP, "dccp"), (PROTOCOL_ICMP, "icmp"), (PROTOCOL_ICMPV6, "icmpv6")):
        table[protocol] = seconds[name]
    flat: NDArray[np.uint64] = table.reshape(-1) * np.uint64(1000)
    return flat


class TimeoutTable:
    """The flow timeouts of all zones, used to fill in missing deadlines. `fill_times` is thread-safe."""

    def __init__(self, default: Mapping[str, int] | None, zones: Mapping[int, Mapping[str, int]] | None = None) -> None:
        """Builds the lookup tables from mappings of `TIMEOUT_NAMES` to seconds.

        `zones` has per-zone timeouts, and `default` applies to all other zones. If `default` is None, no deadlines are
        assigned."""
        self._enabled, zones = default is not None, zones or {}
        default = default or dict.fromkeys(TIMEOUT_NAMES, 0)
        self._tables: NDArray[np.uint64] = np.concatenate(
            [_build_zone_table(seconds) for seconds in (default, *zones.values())]
        )
        self._zone_offsets: NDArray[np.int64] = np.zeros(1 << 16, np.int64)
        """For each zone, the offset of its table in `_tables`."""
        for number, zone in enumerate(zones, 1):
            self._zone_offsets[zone] = number * _ENTRIES_PER_ZONE

    def timeout_ms(self, zone: int, protocol: int, state: int, *, seen_reply: bool) -> int:
        """Returns the timeout of a flow with this zone, protocol, TCP state and reply status."""
        return int(self._tables[int(self._zone_offsets[zone]) + (protocol * _STATE_COUNT + state) * 2 + seen_reply])

    def classify(self, zones: RawArray, protocols: RawArray) -> tuple[RawArray, RawArray]:
        """Groups flows that share their timeouts. Returns the class of each flow, and the timeouts in milliseconds by
        class, TCP state and whether a reply was seen."""
        tables = self._tables.reshape(-1, _STATE_COUNT, 2)
        distinct, classes = np.unique(self._zone_offsets[zones] // tables[0].size + protocols, return_inverse=True)
        return classes, tables[distinct]

    def fill_times_any_encoding(
        self, batch: Buffer, now_ms: int, *, records_max: int, bytes_max: int, ahead_ms: int = 0
    ) -> Buffer:
        """Fills in missing update times and deadlines like `fill_times`, but also accepts a compressed columnar batch,
        which keeps its encoding.

        The batch must be valid and within the given limits. It is returned unchanged if no time is missing."""
        timeouts = self._tables if self._enabled else b""
        if filled := native.compiled.fill_times(batch, now_ms, now_ms + ahead_ms, timeouts, self._zone_offsets):
            return filled
        if (
            is_columnar(batch)
            and column_min(batch, "updated_ms")
            and (column_min(batch, "deadline_ms") or not self._enabled)
        ):
            return batch
        fixed = unpacked(batch, records_max=records_max, bytes_max=bytes_max)
        info = validate_batch(fixed, records_max=records_max, bytes_max=bytes_max)
        result = self.fill_times(fixed, info, now_ms, ahead_ms)
        return packed(result) if is_columnar(batch) else result

    def fill_times(self, batch: Buffer, info: BatchInfo, now_ms: int, ahead_ms: int = 0) -> Buffer:
        """Fills in the missing update times and deadlines of a batch. Returns the batch itself if none are missing.

        Update times are set to `now_ms + ahead_ms`, to keep up with the clock of a linked datacenter. Deadlines do not
        include `ahead_ms`. The batch must have passed `validate_batch` and `check_records`."""
        if info.kind is BatchKind.VARIABLE:
            return self._fill_variable_length_times(batch, info.count, now_ms, ahead_ms)
        _, raw = split_batch(batch, info.kind)
        missing_updated = np.flatnonzero(view_value_fields(raw)["updated_ms"] == 0)
        missing_deadline = (
            np.flatnonzero(view_value_fields(raw)["deadline_ms"] == 0) if self._enabled else missing_updated[:0]
        )
        if not (missing_updated.size or missing_deadline.size):
            return batch
        result = bytearray(batch)
        raw_keys, raw = split_batch(memoryview(result), info.kind)
        key, value = view_key_fields(raw_keys), view_value_fields(raw)
        value["updated_ms"][missing_updated] = now_ms + ahead_ms
        if missing_deadline.size < len(raw):
            key, selected = key[missing_deadline], value[missing_deadline]
        else:
            selected = value
        seen_reply = (selected["flags"] >> _SEEN_REPLY_BIT) & 1
        entry_index = (key["protocol"].astype(np.int64) * _STATE_COUNT + selected["tcp_state"]) * 2 + seen_reply
        timeouts = self._tables[self._zone_offsets[key["zone"]] + entry_index]
        value["deadline_ms"][missing_deadline] = _compute_deadlines(
            selected["updated_ms"].astype(np.uint64), timeouts, now_ms
        )
        return bytes(result)

    def _fill_variable_length_times(self, batch: Buffer, count: int, now_ms: int, ahead_ms: int) -> Buffer:
        result: bytearray | None = None
        offset = HEADER_BYTES
        for _ in range(count):
            key_bytes, value_bytes = FRAME_HEADER.unpack_from(batch, offset)
            key_offset = offset + FRAME_HEADER.size
            offset = key_offset + key_bytes
            deadline_ms, updated_ms = _TIMES.unpack_from(batch, offset)
            if not updated_ms or (self._enabled and not deadline_ms):
                result = bytearray(batch) if result is None else result
                if self._enabled and not deadline_ms:
                    timeout_ms = self.timeout_ms(
                        int.from_bytes(batch[key_offset : key_offset + 2]),
                        batch[key_offset + 3],
                        batch[offset + 22],
                        seen_reply=bool(batch[offset + 21] & _SEEN_REPLY),
                    )
                    deadline_ms = timeout_ms + (updated_ms if now_ms - timeout_ms < updated_ms <= now_ms else now_ms)
                _TIMES.pack_into(result, offset, deadline_ms, updated_ms or now_ms + ahead_ms)
            offset += value_bytes
        return batch if result is None else bytes(result)


def _compute_deadlines(updated: NDArray[np.uint64], timeouts: NDArray[np.uint64], now_ms: int) -> NDArray[np.uint64]:
    now = np.uint64(now_ms)
    is_recent = (updated <= now) & (updated + timeouts > now)
    start = np.where(is_recent, updated, now)
    deadlines: NDArray[np.uint64] = start + timeouts
    return deadlines
