"""The sniffer: capture → tracker → writer, in turns of one loop (agents/runner.py).

One thread reads packets, keeps the flows and decides when to flush. The client's threads wait for the cluster. So a
slow cluster never stops the capture, and only the hand-over of a batch needs a lock.

The cluster's own traffic, TCP to or from its gRPC endpoints, is left out, in the kernel where possible. Recording it
would never end, because each write of a flow's counters is traffic of a flow whose counters have to be written. With
`--include-own` it is recorded, and the refresh interval limits it to one record for each flow in that time."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import ClassVar, Final

from rocinante.agents.bounds import AGENT_RETRY_PAUSE_S
from rocinante.agents.clock import HostClock
from rocinante.agents.errors import AgentError
from rocinante.agents.health import Health
from rocinante.agents.metrics import Figures
from rocinante.agents.runner import Agent
from rocinante.agents.sniffer import bounds
from rocinante.agents.sniffer.capture import Endpoint, Source
from rocinante.agents.sniffer.flow import Flow
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import Cluster, ClusterWriter
from rocinante.errors import EXIT_USAGE
from rocinante.flows import parse_address
from rocinante.flows.key import plain_address
from rocinante.identity import is_ip
from rocinante.net.resolver import RESOLVER, Addresses, Resolver

_EXPIRE_INTERVAL_S = 0.5
_ANSWER_INTERVAL_S = 0.02
"""How often the sniffer checks for the answer to a look-up while no packets arrive."""


@dataclass(frozen=True, slots=True)
class Options:
    flush_ms: int
    live: bool
    """Whether the packets are captured live, with the time of this host. Otherwise they have the time of the file."""
    idle_s: float = 0.0
    """End after this time without a packet; 0: never."""


@dataclass(frozen=True, slots=True)
class SnifferFigures(Figures):
    """Totals since the start; `flows`, `waiting` and the two times are current values."""

    agent: ClassVar = "sniff"

    packets: int
    flows: int
    waiting: int
    """Flows whose latest state has not been written."""
    records: int
    batches: int
    dropped: int
    """Packets that the kernel dropped because its buffer was full."""
    malformed: int
    other: int
    """Packets that are neither TCP nor UDP."""
    evicted: int
    lag_s: float
    """The age of the oldest change that is not committed."""
    write_s: float
    """The duration of the last batch."""

    @property
    def counted(self) -> tuple[int, ...]:
        return self.packets, self.records

    def line(self, *per_s: float) -> str:
        packets_per_s, records_per_s = per_s
        text = (
            f"{packets_per_s:,.0f} packets/s · {self.flows:,} flows · {records_per_s:,.0f} records/s in "
            f"{self.batches:,} batches ({self.write_s * 1e3:.0f} ms) · "
            f"{self.waiting:,} waiting · lag {self.lag_s:.1f} s"
        )
        return text + self.but_zeros("dropped", "malformed", "evicted")

    def health(self) -> Health:
        dropped = f", {self.dropped:,} packets dropped" if self.dropped else ""
        return Health(True, "", f"{self.flows:,} flows{dropped}", self.waiting, max(self.lag_s, self.write_s))

    def totals(self) -> dict[str, int]:
        return {field.name: getattr(self, field.name) for field in fields(self) if not field.name.endswith("_s")}


class Sniffer(Agent[Cluster]):
    """Writes the flows of a capture (`frame.Agent`). `endpoints()` returns the cluster's present endpoints, whose
    traffic is not recorded. None: it is recorded. The caller closes `source`."""

    def __init__(
        self,
        source: Source,
        tracker: FlowTracker,
        writer: ClusterWriter[Flow],
        options: Options,
        clock: HostClock,
        endpoints: Callable[[], Sequence[str]] | None = None,
    ) -> None:
        self._source = source
        self._tracker = tracker
        self._writer = writer
        self._options = options
        self._clock = clock
        self._endpoints = endpoints
        self._own = OwnEndpoints()
        self._behind_since: float | None = None
        self._flush_s = options.flush_ms / 1_000
        self._packet_at = self._flush_at = self._expire_at = self._members_at = 0.0
        """The time of the last packet, and the times at which the next tasks are due."""
        self._has_ended = False
        """Whether the capture has ended by itself."""

    @property
    def others(self) -> Mapping[str, int]:
        """The number of packets that are neither TCP nor UDP, by their kind."""
        return self._source.tally.others

    def figures(self) -> SnifferFigures:
        written = self._writer.written
        return SnifferFigures(
            packets=self._tracker.packets,
            flows=len(self._tracker),
            waiting=self._tracker.waiting + self._writer.outstanding,
            records=written.records,
            batches=written.batches,
            dropped=self._source.dropped(),
            malformed=self._source.tally.malformed,
            other=self._source.tally.others.total(),
            evicted=self._tracker.evicted,
            lag_s=0.0 if self._behind_since is None else time.monotonic() - self._behind_since,
            write_s=written.last_s,
        )

    async def start(self) -> None:
        self._packet_at = self._members_at = now = time.monotonic()
        self._flush_at, self._expire_at = now + self._flush_s, now + _EXPIRE_INTERVAL_S

    async def turn(self) -> bool:
        """Reads packets, and writes the flows that are due. Raises AgentError when the capture fails; the flows that
        were captured before are still written."""
        now = time.monotonic()
        if now >= self._members_at:
            self._leave_out_own()
            # Until the first write the client knows only the endpoints that it was given, so look again soon.
            self._members_at = now + (bounds.MEMBERS_INTERVAL_S if self._writer.written.batches else self._flush_s)
        patience_s = _ANSWER_INTERVAL_S if self._writer.asking else self._flush_s
        if self._must_pause():
            self._flush(everything=True)
            self._writer.wait(patience_s)
            self._packet_at = time.monotonic()
        elif self._source.read(self._tracker.add, min(patience_s, max(self._flush_at - now, 0.0))):
            self._packet_at = time.monotonic()
        now = time.monotonic()
        self._write_answered()
        if now >= self._flush_at:
            self._flush_at = now + self._flush_s
            self._flush()
        if now >= self._expire_at:
            self._expire_at = now + _EXPIRE_INTERVAL_S
            self._expire()
        self._has_ended = self._source.ended or 0 < self._options.idle_s <= now - self._packet_at
        return not self._has_ended

    def exchange(self, cluster: Cluster) -> None:
        self._writer.exchange(cluster)
        self._members_at = 0.0

    async def stop(self, is_urgent: Callable[[], bool]) -> None:
        """Writes all remaining flows, in bounded time. If the capture has ended by itself, the time starts again with
        each written batch."""
        deadline = time.monotonic() + bounds.FINAL_FLUSH_S
        batches = self._writer.written.batches
        while (left_s := deadline - time.monotonic()) > 0 and not is_urgent():
            self._write_answered()
            self._flush(everything=True)
            if batches != self._writer.written.batches and self._has_ended:
                batches = self._writer.written.batches
                deadline = time.monotonic() + bounds.FINAL_FLUSH_S
            if not self._writer.outstanding and not self._tracker.waiting:
                break
            self._writer.wait(min(left_s, AGENT_RETRY_PAUSE_S))
        self._writer.close()

    def _must_pause(self) -> bool:
        """Whether reading has to pause until the captured flows are written. A file can wait; otherwise the tracker
        would evict flows before they are written."""
        if not self._source.can_wait or not self._tracker.crowded:
            return False
        return bool(self._tracker.waiting or self._writer.outstanding)

    def _expire(self) -> None:
        if self._options.live:
            self._tracker.expire(self._clock.now_ms())
        elif not self._tracker.waiting and not self._writer.outstanding:
            # A file is read faster than it was captured, so its flows are forgotten only after all of them are written.
            self._tracker.expire(self._tracker.now_ms)

    def _flush(self, *, everything: bool = False) -> None:
        """Passes a batch to the writer if it accepts one. Flows count as unwritten until the cluster has confirmed
        them."""
        now = time.monotonic()
        self._tracker.give_back(self._writer.collect())
        if not self._writer.idle:
            return
        if not self._writer.away:
            self._behind_since = None
        taken = self._tracker.take(bounds.BATCH_RECORDS_MAX, everything=everything)
        if taken:
            self._writer.ask(taken, self._tracker.keys(taken))
            if self._behind_since is None:
                self._behind_since = now

    def _write_answered(self) -> None:
        """Merges the cluster's records into the flows that have been looked up, and writes these flows."""
        for batch in self._writer.answered():
            self._clock.heard(batch.cluster_ms)
            cluster_ms = self._clock.cluster_ms()
            ahead_ms = cluster_ms - self._clock.now_ms() if self._options.live else 0
            for flow, known in batch.known:
                self._tracker.learn(flow, known, known.updated_ms - ahead_ms if known else 0)
            as_of_ms = None if self._options.live else cluster_ms
            self._writer.write(batch, self._tracker.records(batch.flows, ahead_ms=ahead_ms, as_of_ms=as_of_ms))

    def _leave_out_own(self) -> None:
        if self._endpoints is None:
            return
        own = self._own.look(self._endpoints())
        if own != self._tracker.ignore:
            self._tracker.ignore = own
            self._source.leave_out(own)


_FIRST_S: Final = 2.0
"""How long the sniffer waits for the first address of a host name. Without it the agent would record its own writes."""
_AGAIN_S: Final = 0.05
"""How long it waits if it already has an address. A later answer is used in the next call."""


def split_endpoint(text: str) -> tuple[str, int]:
    """Splits `HOST:PORT` or `[IPv6]:PORT`. Raises AgentError."""
    host, colon, port = text.strip().rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not host or not port.isdecimal() or not 0 < int(port) < 65_536:
        raise AgentError(f"--cluster {text!r}: expected HOST:PORT", EXIT_USAGE)
    return host, int(port)


class OwnEndpoints:
    """The present addresses of endpoints, some of which may have host names."""

    def __init__(self, resolver: Resolver = RESOLVER) -> None:
        self._resolver = resolver
        self._last: dict[str, Addresses] = {}

    def look(self, endpoints: Iterable[str]) -> frozenset[Endpoint]:
        """Returns the present addresses of these endpoints. If the resolver does not answer in time, a host name keeps
        its last addresses, because packets wait. A name that does not resolve has none; the client reports it."""
        found: set[Endpoint] = set()
        for text in endpoints:
            host, port = split_endpoint(text)
            for address in (host,) if is_ip(host) else self._addresses(host):
                found.add((plain_address(parse_address(address.partition("%")[0], "address")), port))
        return frozenset(found)

    def _addresses(self, host: str) -> Addresses:
        try:
            self._last[host] = self._resolver.resolve_now(host, _AGAIN_S if host in self._last else _FIRST_S)
        except OSError:
            self._last.setdefault(host, ())
        return self._last[host]
