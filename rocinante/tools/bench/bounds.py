"""Limits and intervals of the benchmarks, each with its unit."""

from __future__ import annotations

from typing import Final

from rocinante.errors import InvalidArgument
from rocinante.limits import MIB

BENCH_CLIENTS_MAX: Final = 10_000
BENCH_PROCESSES_MAX: Final = 64
BENCH_KEYS_MAX: Final = 1_000_000
BENCH_CALLS_MAX: Final = 5_000_000
"""Calls of one stage. The latency of each is kept (8 bytes), so that percentiles are exact."""
BENCH_SECONDS_MAX: Final = 3_600.0
BENCH_ERROR_PAUSE_S: Final = 0.05
"""Pause of a client after a failed call, so that it does not flood a cluster that is away."""
BENCH_START_TIMEOUT_S: Final = 120.0
"""How long the load processes may take to connect and to make their requests."""
BENCH_FLOWS_MAX: Final = 1 << 30
"""Different flows that the load can make."""
BENCH_TABLE_MAX: Final = 32_000_000
"""Flows that are put before a measurement."""
BENCH_IN_FLIGHT_MAX: Final = 1_024
"""Batches of one writer in flight."""
BENCH_OPEN_IN_FLIGHT_MAX: Final = 64
"""The same in an open loop. Beyond it a batch is sent late, but its latency still counts from when it was due."""
BENCH_STAGES_MAX: Final = 64
BENCH_PREPARED_BYTES_MAX: Final = 384 * MIB
"""Requests that a load process prepares before it is measured …"""
BENCH_PREPARED_BATCHES_MAX: Final = 16_384
"""… and their number, since small requests cost little to send."""
BENCH_PREPARED_RECORDS_PER_S: Final = 1_500_000
BENCH_PREPARED_BATCHES_PER_S: Final = 2_000
"""Batches per second for which a closed loop prepares requests, at most."""
BENCH_FILL_RECORDS: Final = 8_192
"""Records of a batch while a table is filled (fewer if they are large) …"""
BENCH_FILL_IN_FLIGHT: Final = 4
"""… and batches in flight then."""
BENCH_FILL_TIMEOUT_S: Final = 600.0
BENCH_SETTLE_SHARE: Final = 0.15
"""After a table was filled, the measurement waits until no node uses more than this share of a processor, because nodes
write snapshots then, …"""
BENCH_SETTLE_POLL_S: Final = 0.5
BENCH_SETTLE_MAX_S: Final = 60.0
"""… but no longer than this: a given cluster may have other work."""
BENCH_ZONE: Final = 65_000
"""The zone of the benchmarks' flows, by which they are deleted again."""
BENCH_FLOW_LIFE_MS: Final = 3_600_000
"""Flows that a benchmark could not delete end by themselves after this time."""
BENCH_READY_TIMEOUT_S: Final = 120.0
"""How long a node may take to be ready."""
BENCH_STOP_TIMEOUT_S: Final = 60.0
BENCH_POLL_S: Final = 0.02
BENCH_WRITE_TIMEOUT_S: Final = 60.0
"""Timeout of a write of `bench failover` with all its attempts."""
BENCH_WATCH_END_S: Final = 30.0
"""How long the watcher of `bench failover` may take to see the last write."""
BENCH_ROUNDS_MAX: Final = 1_000
BENCH_COLUMN_KEYS: Final = 8_192
"""Flows that a mirror looks up at a time."""
BENCH_TURN_CALLS: Final = 20
"""Single look-ups between two readings of the clock."""
BENCH_COPIED_FLOWS: Final = 50_000
"""Size of the table that many processes mirror."""
BENCH_COPY_WAIT_S: Final = 0.2
"""How often a process that waits for a mirror checks whether it must stop."""


def within(option: str, value: float, least: float, most: float) -> None:
    """Raises InvalidArgument, which names the option."""
    if not least <= value <= most:
        raise InvalidArgument(option, f"{value:g} is not between {least:g} and {most:g}")
