"""Decides which sessions and listings a full flow table still accepts, so that one service cannot break the others.

The *reserve* is a tenth of the limit, and lies beyond it. A service may add sessions while it would have no more than
the reserve has left. The service that has filled the table therefore gets none of it, and one that starts with nothing
gets at most half. For example, with a limit of 1,000,000 flows, a service with 20,000 sessions can add 40,000.

Listings have a reserve of their own, like status records (`status_records.py`), because the users of a backend
without one are sent elsewhere.

A node decides this before it proposes a command. The result therefore need not be the same on all nodes, and can rest
on estimates."""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol

from rocinante.tables import constants
from rocinante.tables.flow_reads import FlowReadMixin
from rocinante.tables.service_sizes import LISTINGS

_RESERVE_PERCENT: Final = 10
_ESTIMATE_AGE_S_MAX: Final = 1.0
_ESTIMATE_DRIFT_MAX: Final = 1 / 16
"""Share of the reserve by which the table may grow or shrink before the services' sizes are estimated again."""


class FlowLimits(Protocol):
    @property
    def max_records(self) -> int: ...
    @property
    def max_bytes(self) -> int: ...


class _Estimate(NamedTuple):
    sizes: Counter[bytes]
    records: int
    time_s: float


def compute_flow_capacity(options: FlowLimits, records: int, size_bytes: int) -> int:
    """Returns the number of flows in a full table, if further ones have the average size."""
    return min(options.max_records, options.max_bytes * records // size_bytes) if size_bytes else options.max_records


class SessionReserve:
    """Thread-safe. Services are given by their labels (`service_sizes.py`)."""

    def __init__(self, flows: FlowReadMixin, monotonic: Callable[[], float]) -> None:
        self._flows = flows
        self._monotonic = monotonic
        self._estimate = _Estimate(Counter(), 0, -math.inf)

    def select_admitted(
        self, new_flows: Mapping[bytes, int], added_bytes: int, options: FlowLimits, limit_percent: int = 100
    ) -> set[bytes]:
        """Returns the labels whose new flows fit. `limit_percent` is the share of the table that the writer may fill
        without the reserve."""
        if not any(new_flows):
            return set()
        records, size_bytes = self._flows.get_flow_usage()
        limit = compute_flow_capacity(options, records, size_bytes) * limit_percent // 100
        reserve = limit * _RESERVE_PERCENT // 100
        sizes = self._estimate_sizes(records, reserve)
        admitted = set()
        if LISTINGS in new_flows and sizes[LISTINGS] + new_flows[LISTINGS] <= constants.STATUS_RESERVE_RECORDS:
            admitted.add(LISTINGS)
        if size_bytes + added_bytes > options.max_bytes * (100 + _RESERVE_PERCENT) // 100:
            return admitted
        # Batches in flight can take the table far beyond its limit. Only small services can have used the reserve.
        used = min(records - limit, sum(size for label, size in sizes.items() if label != LISTINGS and size <= reserve))
        for count, label in sorted((new_flows[label], label) for label in new_flows.keys() - {b"", LISTINGS}):
            if sizes[label] + count <= reserve - max(0, used + count):
                admitted.add(label)
                used += count
        return admitted

    def _estimate_sizes(self, records: int, reserve: int) -> Counter[bytes]:
        estimate = self._estimate
        now_s = self._monotonic()
        has_drifted = abs(records - estimate.records) > _ESTIMATE_DRIFT_MAX * reserve
        if has_drifted or now_s - estimate.time_s >= _ESTIMATE_AGE_S_MAX:
            estimate = self._estimate = _Estimate(self._flows.estimate_service_sizes(), records, now_s)
        return estimate.sizes
