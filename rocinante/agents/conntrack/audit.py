"""Checks whether the cluster answers, and its time (`Pulse`), and whether it has this kernel's flows (`Audit`).

The agent's own notes would not show that somebody deleted records, that a datacenter lost its data, or that there is a
bug. So the audit compares some flows with the cluster's own answer. Records that differ are written again.

A watch whose node has become unreachable ends only after several seconds. A standby gateway writes little, so its
writes do not show the outage either. So it also looks up a flow that does not exist, every second."""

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
    """The result of the last comparison of this kernel's flows with the cluster's."""

    asked: int = 0
    missing: int = 0
    """Flows that the cluster does not have."""
    differing: int = 0
    """Flows for which the cluster has another translation or mark, or a record that has ended."""

    @property
    def share(self) -> float:
        """Returns the share of the compared flows that another gateway could continue."""
        return 1 - (self.missing + self.differing) / self.asked if self.asked else 1.0


class Audit:
    """Compares a sample of this kernel's flows with the cluster's. Only one thread may use it. `look_up` is that of a
    cluster (agents/writer.py)."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._asked: list[tuple[list[tuple[Flow, bytes]], Future[FlowsFound]]] = []
        self.found = Found()

    @property
    def is_asking(self) -> bool:
        """Whether a look-up is in flight, or its answer is not compared yet."""
        return bool(self._asked)

    @property
    def answered(self) -> bool:
        """Whether all answers have arrived, so that `end` can compare them."""
        return bool(self._asked) and all(answer.done() for _, answer in self._asked)

    def begin(self, look_up: Callable[[Sequence[bytes]], Future[FlowsFound]]) -> None:
        """Looks up a random selection of flows."""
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
                    self._asked = []  # the cluster cannot be reached, which other parts report
                    return

    def end(self) -> None:
        """Compares the answers."""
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
                    continue  # the flow has changed since
                known = there.get(flow.key)
                if self._table.was_deleted(flow.key) or (known is not None and _is_cut(flow, known)):
                    continue  # the surveys decide it, or the watch will report it
                if known is not None and begins_anew(known, value):
                    continue  # it is of a new connection with the same ports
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
    """Whether somebody has cut this connection off, and not an earlier one with the same addresses and ports."""
    cut_ms = cut_ms_of(known)
    return cut_ms is not None and not flow.began_after(cut_ms) and flow.written_ms < times_ms(known)[1]


def _pairs(told: FlowsFound) -> Iterator[tuple[bytes, bytes]]:
    for batch in (told.packed.batch, told.packed.variable):
        if batch:
            yield from iter_pairs(batch, validate_batch(batch, records_max=1 << 20, bytes_max=GRPC_MESSAGE_BYTES_MAX))


_NO_FLOW: Final = FlowTuple.from_text("tcp", "0.0.0.0:0", "0.0.0.0:0").key()
"""The key of a flow that does not exist."""


class Pulse:
    """Looks up a flow that does not exist, every second. An answer shows that the cluster can be reached, and its time,
    to which this sets the `clock`. `look_up` is that of a cluster (agents/writer.py). `now_s` is monotonic."""

    def __init__(
        self, look_up: Callable[[Sequence[bytes]], Future[FlowsFound]], clock: HostClock, now_s: float
    ) -> None:
        self._look_up, self._clock = look_up, clock
        self._answer: Future[FlowsFound] | None = None
        self._due_s = self._heard_s = now_s
        self._asked_ms = 0
        """The time of the last look-up, by this gateway's estimate of the cluster's time."""
        self.has_heard = False
        """Whether the cluster has answered at least once. An error that a node sends is an answer, too."""

    @property
    def is_asking(self) -> bool:
        """Whether a look-up is in flight."""
        return self._answer is not None

    def go_on(self, now_s: float) -> int:
        """Handles an answer that has arrived, and sends the next look-up if it is due. Returns by how many ms the clock
        was moved."""
        moved_ms = 0
        if self._answer is not None and self._answer.done():
            answer, self._answer = self._answer, None
            if (error := answer.exception()) is None:
                self._heard_s = now_s
                moved_ms = self._set_clock(answer.result().now_ms)
            self.has_heard = self.has_heard or not isinstance(error, Unavailable | OutcomeUnknown)
        if self._answer is None and now_s >= self._due_s:
            self._due_s, self._asked_ms = now_s + PULSE_S, self._clock.cluster_ms()
            with suppress(RocinanteError):  # the cluster cannot be reached
                self._answer = self._look_up([_NO_FLOW])
        return moved_ms

    def _set_clock(self, told_ms: int) -> int:
        """Sets the clock to the time of an answer, unless that fits. A slow answer must not set it back behind this
        agent's own records."""
        before_ms = self._clock.cluster_ms()
        if not self.has_heard or not self._asked_ms <= told_ms <= before_ms:
            self._clock.heard(told_ms)
        return self._clock.cluster_ms() - before_ms

    def is_silent(self, now_s: float) -> bool:
        """Whether no answer has arrived for so long that this gateway may lack new flows."""
        return now_s - self._heard_s > SILENT_S
