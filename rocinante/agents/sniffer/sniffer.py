"""Main loop of the sniffer agent, which passes packets from the capture to the flow tracker and flows to the cluster
writer. `agents/runner.py` drives it.

One thread reads packets, tracks the flows and decides when to flush, while the client's threads wait for the cluster. A
slow cluster therefore never stalls the capture, and only the handoff of a batch needs a lock.

The cluster's own traffic (TCP to or from its gRPC endpoints) is excluded, in the kernel where possible. Recording it
would cause a feedback loop, because each write of a flow's counters is itself traffic whose counters must be written.
With `--include-own` it is recorded, and the refresh interval limits it to one record per flow and interval."""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import ClassVar, Final

from rocinante.agents.clock import HostClock
from rocinante.agents.constants import AGENT_RETRY_PAUSE_S
from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics
from rocinante.agents.runner import Agent
from rocinante.agents.sniffer import constants
from rocinante.agents.sniffer.capture import Endpoint, PacketSource
from rocinante.agents.sniffer.flow import TrackedFlow
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import ClusterWriter, FlowCluster
from rocinante.flows import parse_address
from rocinante.flows.key import unmap_address
from rocinante.identity import is_ip, split_endpoint
from rocinante.net.resolver import RESOLVER, HostResolver, IpAddresses

_EXPIRE_INTERVAL_S = 0.5
_LOOKUP_POLL_INTERVAL_S = 0.02
"""Interval at which the sniffer polls for the result of a lookup while no packets arrive."""


@dataclass(frozen=True, slots=True)
class SnifferOptions:
    """Configuration of the sniffer agent."""

    flush_ms: int
    live: bool
    """Whether packets are captured live and timestamped with this host's clock. Otherwise the timestamps come from the
    file."""
    idle_timeout_s: float = 0.0
    """Time without packets after which the sniffer exits, or 0 to run indefinitely."""


@dataclass(frozen=True, slots=True)
class SnifferMetrics(AgentMetrics):
    """Snapshot of the sniffer's metrics. `flows`, `waiting`, `lag_s` and `write_s` are current values, and the others
    are totals since startup."""

    agent: ClassVar = "sniff"

    packets: int
    flows: int
    waiting: int
    """Number of flows whose latest state has not been written."""
    records: int
    batches: int
    dropped: int
    """Number of packets that the kernel dropped because its buffer was full."""
    malformed: int
    other: int
    """Number of packets that are neither TCP nor UDP."""
    evicted: int
    lag_s: float
    """Age of the oldest uncommitted change."""
    write_s: float
    """Duration of the last batch write."""
    denial: str = ""
    """The permission for which that write failed."""

    @property
    def rate_counters(self) -> tuple[int, ...]:
        return self.packets, self.records

    def format_line(self, *per_s: float) -> str:
        packets_per_s, records_per_s = per_s
        text = (
            f"{packets_per_s:,.0f} packets/s · {self.flows:,} flows · {records_per_s:,.0f} records/s in "
            f"{self.batches:,} batches ({self.write_s * 1e3:.0f} ms) · "
            f"{self.waiting:,} waiting · lag {self.lag_s:.1f} s"
        )
        return text + self.format_nonzero_metrics("dropped", "malformed", "evicted")

    def health(self) -> AgentHealth:
        dropped = f", {self.dropped:,} packets dropped" if self.dropped else ""
        summary = f"{self.flows:,} flows{dropped}"
        return AgentHealth(not self.denial, self.denial, summary, self.waiting, max(self.lag_s, self.write_s))

    def totals(self) -> dict[str, int]:
        return {name: value for name, value in asdict(self).items() if not name.endswith("_s") and name != "denial"}


class SnifferAgent(Agent[FlowCluster]):
    """Agent that writes the flows of a packet capture to the cluster.

    `endpoints()` returns the cluster's current endpoints, whose traffic is not recorded. If `endpoints` is None, that
    traffic is recorded too. The caller closes `source`."""

    def __init__(
        self,
        source: PacketSource,
        tracker: FlowTracker,
        writer: ClusterWriter[TrackedFlow],
        options: SnifferOptions,
        clock: HostClock,
        endpoints: Callable[[], Sequence[str]] | None = None,
    ) -> None:
        self._source = source
        self._tracker = tracker
        self._writer = writer
        self._options = options
        self._clock = clock
        self._endpoints = endpoints
        self._endpoint_resolver = ClusterEndpointResolver()
        self._lagging_since: float | None = None
        self._flush_interval_s = options.flush_ms / 1_000
        self._last_packet_at = self._flush_at = self._expire_at = self._refresh_endpoints_at = 0.0
        """Time of the last packet, and the times at which the periodic tasks are next due."""
        self._has_ended = False
        """Whether the capture ended on its own, as opposed to being stopped."""

    @property
    def other_packet_counts(self) -> Mapping[str, int]:
        """Number of packets that are neither TCP nor UDP, by kind."""
        return self._source.skipped.others

    def collect_metrics(self) -> SnifferMetrics:
        totals = self._writer.totals
        return SnifferMetrics(
            packets=self._tracker.packets,
            flows=len(self._tracker),
            waiting=self._tracker.unwritten_count + self._writer.unacked_flow_count,
            records=totals.records,
            batches=totals.batches,
            dropped=self._source.count_dropped(),
            malformed=self._source.skipped.malformed,
            other=self._source.skipped.others.total(),
            evicted=self._tracker.evicted,
            lag_s=0.0 if self._lagging_since is None else time.monotonic() - self._lagging_since,
            write_s=totals.last_s,
            denial=self._writer.denial,
        )

    async def start(self) -> None:
        self._last_packet_at = self._refresh_endpoints_at = now = time.monotonic()
        self._flush_at, self._expire_at = now + self._flush_interval_s, now + _EXPIRE_INTERVAL_S

    async def run_iteration(self) -> bool:
        """Reads packets and writes the flows that are due. Raises AgentError if the capture fails; flows captured
        before the failure are still written."""
        now = time.monotonic()
        if now >= self._refresh_endpoints_at:
            self._exclude_cluster_traffic()
            # Until its first write the client knows only the configured endpoints, so check again soon.
            self._refresh_endpoints_at = now + (
                constants.ENDPOINT_REFRESH_INTERVAL_S if self._writer.totals.batches else self._flush_interval_s
            )
        timeout_s = _LOOKUP_POLL_INTERVAL_S if self._writer.has_pending_lookups else self._flush_interval_s
        if self._must_pause_reading():
            self._flush_due_flows(flush_all=True)
            self._writer.wait(timeout_s)
            self._last_packet_at = time.monotonic()
        elif self._source.read(self._tracker.add_packet, min(timeout_s, max(self._flush_at - now, 0.0))):
            self._last_packet_at = time.monotonic()
        now = time.monotonic()
        self._write_looked_up_flows()
        if now >= self._flush_at:
            self._flush_at = now + self._flush_interval_s
            self._flush_due_flows()
        if now >= self._expire_at:
            self._expire_at = now + _EXPIRE_INTERVAL_S
            self._expire_flows()
        self._has_ended = self._source.is_exhausted or 0 < self._options.idle_timeout_s <= now - self._last_packet_at
        return not self._has_ended

    def replace_cluster(self, cluster: FlowCluster) -> None:
        self._writer.replace_cluster(cluster)
        self._refresh_endpoints_at = 0.0

    async def stop(self, should_abort: Callable[[], bool]) -> None:
        """Writes all remaining flows within `FINAL_FLUSH_S`. If the capture ended on its own, each written batch
        restarts that timeout."""
        deadline = time.monotonic() + constants.FINAL_FLUSH_S
        batches = self._writer.totals.batches
        while (remaining_s := deadline - time.monotonic()) > 0 and not should_abort():
            self._write_looked_up_flows()
            self._flush_due_flows(flush_all=True)
            if batches != self._writer.totals.batches and self._has_ended:
                batches = self._writer.totals.batches
                deadline = time.monotonic() + constants.FINAL_FLUSH_S
            if not self._writer.unacked_flow_count and not self._tracker.unwritten_count:
                break
            self._writer.wait(min(remaining_s, AGENT_RETRY_PAUSE_S))
        self._writer.close()

    def _must_pause_reading(self) -> bool:
        """Returns whether reading must pause until the captured flows are written. Only a file can be paused. Without
        the pause, the tracker would evict unwritten flows."""
        if not self._source.is_pausable or not self._tracker.is_half_full:
            return False
        return bool(self._tracker.unwritten_count or self._writer.unacked_flow_count)

    def _expire_flows(self) -> None:
        if self._options.live:
            self._tracker.expire(self._clock.now_ms())
        elif not self._tracker.unwritten_count and not self._writer.unacked_flow_count:
            # A file is read faster than real time, so expire its flows only after all of them are written.
            self._tracker.expire(self._tracker.now_ms)

    def _flush_due_flows(self, *, flush_all: bool = False) -> None:
        """Submits a batch of flows to the writer if it is idle. Flows count as unwritten until the cluster confirms
        them."""
        now = time.monotonic()
        self._tracker.requeue(self._writer.take_failed_flows())
        if not self._writer.can_write:
            return
        if not self._writer.is_failing:
            self._lagging_since = None
        flows = self._tracker.take_due_flows(constants.BATCH_RECORDS_MAX, flush_all=flush_all)
        if flows:
            self._writer.start_lookup(flows, self._tracker.build_keys(flows))
            if self._lagging_since is None:
                self._lagging_since = now

    def _write_looked_up_flows(self) -> None:
        """Merges the results of completed lookups into their flows and writes those flows to the cluster."""
        for batch in self._writer.completed_lookups():
            self._clock.set_cluster_time(batch.cluster_ms)
            cluster_ms = self._clock.cluster_ms()
            clock_offset_ms = cluster_ms - self._clock.now_ms() if self._options.live else 0
            for flow, stored in batch.remote_records:
                self._tracker.merge_record(flow, stored, stored.updated_ms - clock_offset_ms if stored else 0)
            as_of_ms = None if self._options.live else cluster_ms
            self._writer.write(
                batch, self._tracker.build_records(batch.flows, clock_offset_ms=clock_offset_ms, as_of_ms=as_of_ms)
            )

    def _exclude_cluster_traffic(self) -> None:
        if self._endpoints is None:
            return
        excluded = self._endpoint_resolver.resolve_endpoints(self._endpoints())
        if excluded != self._tracker.excluded_endpoints:
            self._tracker.excluded_endpoints = excluded
            self._source.exclude_endpoints(excluded)


_FIRST_RESOLVE_TIMEOUT_S: Final = 2.0
"""Timeout for the first resolution of a host name. Without the address, the agent would record its own writes."""
_REFRESH_RESOLVE_TIMEOUT_S: Final = 0.05
"""Timeout for resolving a host name whose address is already known. A late result is used by the next call."""


class ClusterEndpointResolver:
    """Resolves the cluster's endpoints, which may contain host names, to their current IP addresses."""

    def __init__(self, resolver: HostResolver = RESOLVER) -> None:
        self._resolver = resolver
        self._last_addresses: dict[str, IpAddresses] = {}

    def resolve_endpoints(self, endpoints: Iterable[str]) -> frozenset[Endpoint]:
        """Returns the current IP addresses and ports of the given endpoints.

        If resolution times out, a host name keeps its previous addresses, because packets are waiting. A name that does
        not resolve has no addresses; the client reports that error."""
        resolved: set[Endpoint] = set()
        for text in endpoints:
            host, port = split_endpoint(text)
            for address in (host,) if is_ip(host) else self._resolve_host(host):
                resolved.add((unmap_address(parse_address(address.partition("%")[0], "address")), port))
        return frozenset(resolved)

    def _resolve_host(self, host: str) -> IpAddresses:
        try:
            self._last_addresses[host] = self._resolver.resolve_blocking(
                host, _REFRESH_RESOLVE_TIMEOUT_S if host in self._last_addresses else _FIRST_RESOLVE_TIMEOUT_S
            )
        except OSError:
            self._last_addresses.setdefault(host, ())
        return self._last_addresses[host]
