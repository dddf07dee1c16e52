"""Checks that the cluster is reachable (`ClusterProbe`) and that it has the local kernel's flows (`FlowAuditor`).

The agent's own bookkeeping cannot reveal deleted records, data loss in a datacenter, or a bug. The audit therefore
looks up a sample of flows in the cluster and rewrites the records that differ.

A watch takes several seconds to fail after its node becomes unreachable, and a standby gateway writes too rarely to
notice an outage. The probe therefore looks up a nonexistent flow every second, which also yields the cluster time."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.bounds import AUDIT_FLOWS, AUDIT_SETTLED_S, PULSE_S, SILENT_S
from rocinante.agents.conntrack.convert import ENDED, begins_anew, same_way
from rocinante.agents.conntrack.flow import Flow
from rocinante.agents.conntrack.local_flows import Table
from rocinante.client import FlowsFound
from rocinante.errors import OutcomeUnknown, RocinanteError, Unavailable
from rocinante.flows import FlowTuple, iter_pairs, validate_batch
from rocinante.flows.extensions import cut_ms_of
from rocinante.flows.value import STATE_OFFSET, times_ms
from rocinante.limits import FLOW_LOOKUP_KEYS_MAX, GRPC_MESSAGE_BYTES_MAX


@dataclass(slots=True)
class Found:
    """Result of the last comparison of sampled local flows with their records in the cluster."""

    asked: int = 0
    missing: int = 0
    """Number of sampled flows that have no record in the cluster."""
    differing: int = 0
    """Number of sampled flows whose record has a different NAT mapping or mark, or shows the connection as closed."""

    @property
    def share(self) -> float:
        """Fraction of the compared flows that would survive a failover to another gateway."""
        return 1 - (self.missing + self.differing) / self.asked if self.asked else 1.0


class Audit:
    """Compares a random sample of the local kernel's flows with their records in the cluster. Not thread-safe."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._asked: list[tuple[list[tuple[Flow, bytes]], Future[FlowsFound]]] = []
        self.found = Found()

    @property
    def is_asking(self) -> bool:
        """Whether an audit lookup is in flight or its response has not been compared yet."""
        return bool(self._asked)

    @property
    def answered(self) -> bool:
        """Whether all lookup responses have arrived, so that `finish` can compare them."""
        return bool(self._asked) and all(answer.done() for _, answer in self._asked)

    def begin(self, look_up: Callable[[Sequence[bytes]], Future[FlowsFound]]) -> None:
        """Starts an audit by looking up a random sample of flows with `look_up` (see `FlowCluster`)."""
        if self._asked:
            return
        settled_ms = self._table.now_ms - int(1000 * AUDIT_SETTLED_S)
        some = random.sample(flows := self._table.flows(), min(AUDIT_FLOWS, len(flows)))
        some = [flow for flow in some if times_ms(flow.value)[1] <= settled_ms and self._table.vouches_for(flow)]
        for width in (16, 40):
            chosen = [(flow, flow.value) for flow in some if len(flow.key) == width][:FLOW_LOOKUP_KEYS_MAX]
            if chosen:
                try:
                    self._asked.append((chosen, look_up([flow.key for flow, _ in chosen])))
                except RocinanteError:
                    self._asked = []  # the cluster is unreachable, which is reported elsewhere
                    return

    def end(self) -> None:
        """Compares the lookup responses with the local flows, and marks missing or differing flows dirty."""
        found = Found()
        asked, self._asked = self._asked, []
        for chosen, answer in asked:
            try:
                told = answer.result()
            except RocinanteError:
                return
            there = dict(_pairs(told))
            for flow, value in chosen:
                if self._table.get(flow.key) is not flow or flow.value is not value:
                    continue  # the flow changed after it was sampled
                known = there.get(flow.key)
                if self._table.was_deleted(flow.key) or (known is not None and _is_cut(flow, known)):
                    continue  # left to the table scans or the watch
                if known is not None and begins_anew(known, value):
                    continue  # the record belongs to a new connection that reuses the tuple
                found.asked += 1
                if known is None:
                    found.missing += 1
                elif not same_way(value, known) or (known[STATE_OFFSET] in ENDED and value[STATE_OFFSET] not in ENDED):
                    found.differing += 1
                else:
                    continue
                self._table.news_again(flow)
        self.found = found


def _is_cut(flow: Flow, known: bytes) -> bool:
    """Returns whether `record` cuts this connection, as opposed to an earlier one with the same tuple."""
    cut_ms = cut_ms_of(known)
    return cut_ms is not None and not flow.began_after(cut_ms) and flow.written_ms < times_ms(known)[1]


def _pairs(told: FlowsFound) -> Iterator[tuple[bytes, bytes]]:
    for batch in (told.packed.batch, told.packed.variable):
        if batch:
            yield from iter_pairs(batch, validate_batch(batch, records_max=1 << 20, bytes_max=GRPC_MESSAGE_BYTES_MAX))


_NO_FLOW: Final = FlowTuple.from_text("tcp", "0.0.0.0:0", "0.0.0.0:0").key()
"""Key of a flow that never exists, which the liveness probe looks up."""


class Pulse:
    """Checks that the cluster is reachable by looking up a nonexistent flow every second.

    Each response also synchronizes `clock` with the cluster time. `look_up` is the method of a `FlowCluster`, and
    `now_s` is monotonic time."""

    def __init__(
        self, look_up: Callable[[Sequence[bytes]], Future[FlowsFound]], clock: HostClock, now_s: float
    ) -> None:
        self._look_up, self._clock = look_up, clock
        self._answer: Future[FlowsFound] | None = None
        self._due_s = self._heard_s = now_s
        self._asked_ms = 0
        """Estimated cluster time at which the last probe was sent."""
        self.has_heard = False
        """Whether the cluster has responded at least once. An error returned by a node counts as a response."""

    @property
    def is_asking(self) -> bool:
        """Whether a probe lookup is in flight."""
        return self._answer is not None

    def go_on(self, now_s: float) -> int:
        """Processes the probe response, if any, and sends the next probe when it is due. Returns the clock adjustment
        in milliseconds."""
        moved_ms = 0
        if self._answer is not None and self._answer.done():
            answer, self._answer = self._answer, None
            if (error := answer.exception()) is None:
                self._heard_s = now_s
                moved_ms = self._set_clock(answer.result().now_ms)
            self.has_heard = self.has_heard or not isinstance(error, Unavailable | OutcomeUnknown)
        if self._answer is None and now_s >= self._due_s:
            self._due_s, self._asked_ms = now_s + PULSE_S, self._clock.cluster_ms()
            with suppress(RocinanteError):  # the cluster is unreachable
                self._answer = self._look_up([_NO_FLOW])
        return moved_ms

    def _set_clock(self, told_ms: int) -> int:
        """Sets the clock to the cluster time in a response, unless the current estimate is consistent with it. Returns
        the adjustment in milliseconds.

        A slow response must not set the clock back behind this agent's own records."""
        before_ms = self._clock.cluster_ms()
        if not self.has_heard or not self._asked_ms <= told_ms <= before_ms:
            self._clock.heard(told_ms)
        return self._clock.cluster_ms() - before_ms

    def is_silent(self, now_s: float) -> bool:
        """Returns whether the cluster has been unresponsive for so long that this gateway may be missing new flows."""
        return now_s - self._heard_s > SILENT_S
