"""Limits, timeouts and polling intervals of the benchmarks."""

from typing import Final

from rocinante.errors import InvalidArgument
from rocinante.limits import MIB

BENCH_CLIENTS_MAX: Final = 10_000
BENCH_PROCESSES_MAX: Final = 64
BENCH_KEYS_MAX: Final = 1_000_000
BENCH_CALLS_MAX: Final = 5_000_000
"""Maximum number of calls in one stage. The latency of every call is stored (8 bytes) so that percentiles are exact."""
BENCH_SECONDS_MAX: Final = 3_600.0
BENCH_ERROR_PAUSE_S: Final = 0.05
"""Delay after a failed call, so that a client does not flood an unavailable cluster."""
BENCH_START_TIMEOUT_S: Final = 120.0
"""Time allowed for the load processes to connect and prepare their requests."""
BENCH_FLOWS_MAX: Final = 1 << 30
"""Number of distinct flows that the load generator can produce."""
BENCH_TABLE_MAX: Final = 32_000_000
"""Maximum number of flows that are preloaded before a measurement."""
BENCH_IN_FLIGHT_MAX: Final = 1_024
"""Maximum number of in-flight batches per writer."""
BENCH_OPEN_LOOP_IN_FLIGHT_MAX: Final = 64
"""Maximum number of in-flight batches per writer in an open loop. Further batches are sent late, but their latency
still counts from their scheduled time."""
BENCH_STAGES_MAX: Final = 64
BENCH_PREPARED_BYTES_MAX: Final = 384 * MIB
"""Maximum total size of the requests that a load process prepares before the measurement."""
BENCH_PREPARED_BATCHES_MAX: Final = 16_384
"""Maximum number of prepared requests per load process. Small requests are cheap to send, so their number needs its own
limit."""
BENCH_PREPARED_RECORDS_PER_S: Final = 1_500_000
BENCH_PREPARED_BATCHES_PER_S: Final = 2_000
"""Highest batch rate for which a closed loop prepares requests."""
BENCH_FILL_BATCH_RECORDS: Final = 8_192
"""Records per batch when preloading a table (fewer if the records are large)."""
BENCH_FILL_IN_FLIGHT: Final = 4
"""Number of in-flight batches when preloading a table."""
BENCH_FILL_TIMEOUT_S: Final = 600.0
BENCH_IDLE_CPU_SHARE: Final = 0.15
"""CPU usage, as a fraction of one core, up to which a node counts as idle. Nodes write snapshots after a table is
preloaded, so the measurement waits until all of them are idle."""
BENCH_IDLE_POLL_S: Final = 0.5
BENCH_IDLE_WAIT_MAX_S: Final = 60.0
"""Maximum time to wait for the nodes to become idle. An existing cluster may have other work."""
BENCH_ZONE: Final = 65_000
"""Zone of all benchmark flows. Cleanup deletes the flows by this zone."""
BENCH_FLOW_TTL_MS: Final = 3_600_000
"""Lifetime of benchmark flows, so that they expire if cleanup fails."""
BENCH_READY_TIMEOUT_S: Final = 120.0
"""Time allowed for a node to become ready."""
BENCH_STOP_TIMEOUT_S: Final = 600.0
"""Time allowed for a node to stop, even with gigabytes of data."""
BENCH_POLL_S: Final = 0.02
BENCH_WRITE_TIMEOUT_S: Final = 60.0
"""Timeout of one `bench failover` write, including all retries."""
BENCH_WATCH_DRAIN_TIMEOUT_S: Final = 30.0
"""Time allowed for the watcher of `bench failover` to receive the last write."""
BENCH_ROUNDS_MAX: Final = 1_000
BENCH_COLUMN_KEYS: Final = 8_192
"""Number of keys in one columnar mirror lookup."""
BENCH_CALLS_PER_SAMPLE: Final = 20
"""Number of single-key lookups that are timed together as one sample."""
BENCH_MIRRORED_FLOWS: Final = 50_000
"""Size of the table in the benchmark in which many processes mirror it."""
BENCH_MIRROR_WAIT_S: Final = 0.2
"""Interval at which a process that waits for a mirror update checks whether it must stop."""


def check_range(option: str, value: float, minimum: float, maximum: float) -> None:
    """Raises `InvalidArgument` for `option` if `value` is outside the inclusive range."""
    if not minimum <= value <= maximum:
        raise InvalidArgument(option, f"must be between {minimum:g} and {maximum:g}, got {value:g}")
