"""Flow timeouts, and the assignment of update times and deadlines to records.

A timeout is how long a flow lives without an update. It depends on the zone, protocol, TCP state, and whether a reply
was seen.

A missing (zero) update time or deadline is filled in, a batch at a time, before the record is appended to the log. If
several datacenters write the same flow, the update time identifies the newest record. The timeout runs from the update
time. It runs from the current time instead if the update time is in the future or the flow would already have expired,
so an update always keeps a flow alive. A flow with `NO_DEADLINE` never expires."""

from collections.abc import Mapping
from typing import Final

import numpy as np
from numpy.typing import NDArray

from rocinante.flows.batch import Buffer, RawArray
from rocinante.flows.batch_bytes import TimeFiller
from rocinante.flows.columnar import ColumnarBatch, column_min, is_columnar, packed
from rocinante.flows.key import PROTOCOL_ICMP, PROTOCOL_ICMPV6
from rocinante.flows.layout import STATE_COUNT, U64_MAX
from rocinante.flows.record import TcpState

NO_DEADLINE: Final = U64_MAX
"""The `deadline_ms` of a flow that never expires and stays until it is deleted."""
_ENTRIES_PER_ZONE: Final = 256 * STATE_COUNT * 2
"""Number of entries in one zone's timeout table: one per combination of protocol, TCP state and SEEN_REPLY flag."""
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
    table = np.full((256, STATE_COUNT, 2), seconds["generic"], np.uint64)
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
        self._filler = TimeFiller(self._tables.tobytes() if self._enabled else b"", self._zone_offsets.tobytes())

    def timeout_ms(self, zone: int, protocol: int, state: int, *, seen_reply: bool) -> int:
        """Returns the timeout of a flow with this zone, protocol, TCP state and reply status."""
        return int(self._tables[int(self._zone_offsets[zone]) + (protocol * STATE_COUNT + state) * 2 + seen_reply])

    def classify(self, zones: RawArray, protocols: RawArray) -> tuple[RawArray, RawArray]:
        """Groups flows that share their timeouts. Returns the class of each flow, and the timeouts in milliseconds by
        class, TCP state and whether a reply was seen."""
        tables = self._tables.reshape(-1, STATE_COUNT, 2)
        distinct, classes = np.unique(self._zone_offsets[zones] // tables[0].size + protocols, return_inverse=True)
        return classes, tables[distinct]

    def fill_times(self, valid_batch: Buffer, now_ms: int, ahead_ms: int = 0) -> Buffer:
        """Fills in the missing update times and deadlines of a batch, which keeps its encoding. Returns the batch
        itself if none are missing.

        Update times are set to `now_ms + ahead_ms`, to keep up with the clock of a linked datacenter. Deadlines do not
        include `ahead_ms`."""
        if not is_columnar(valid_batch):
            return self._filler.fill(valid_batch, now_ms, now_ms + ahead_ms)
        if column_min(valid_batch, "updated_ms") and (column_min(valid_batch, "deadline_ms") or not self._enabled):
            return valid_batch
        return packed(self._filler.fill(ColumnarBatch(valid_batch).unpack(), now_ms, now_ms + ahead_ms))
