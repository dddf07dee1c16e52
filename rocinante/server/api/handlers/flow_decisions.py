"""Converts the `decisions` of a delayed request to the times in its command (`state/flow_decisions.py`)."""

from collections.abc import Sequence

from rocinante.errors import InvalidArgument
from rocinante.flows import iter_pairs, times_ms, unpacked
from rocinante.flows.batch import BatchInfo, BatchKind, Buffer, peek_header
from rocinante.flows.layout import U64_MAX
from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1.flow_pb2 import FlowDecision
from rocinante.server.interfaces import NodeInterface
from rocinante.state.flow_decisions import DecisionTimes, check_decision_count, date_decision
from rocinante.tables.datacenter_links import LinkImportState


def date_decisions(
    node: NodeInterface, decisions: Sequence[FlowDecision], flow_count: int, valid_batch: Buffer = b""
) -> list[DecisionTimes]:
    """Returns the times of each flow, or none if the request has no decisions. `valid_batch` has the records
    of a write. Raises InvalidArgument."""
    if not decisions:
        return []
    check_decision_count(len(decisions), flow_count)
    now_ms = node.now_ms()
    skew_ms = node.state.links.max_skew_ms
    complete_ms = _get_complete_until_ms(node)
    chosen_ms = _read_timestamps(valid_batch) if valid_batch else [0] * flow_count
    times = []
    for position, decision in enumerate(decisions):
        if not (decision.decided_ms or decision.known_ms):
            raise InvalidArgument(f"decisions[{position}]", "must have decided_ms or known_ms")
        decided_ms = decision.decided_ms and min(decision.decided_ms, now_ms) + skew_ms
        guessed_ms = min(complete_ms, chosen_ms[position] + skew_ms) if chosen_ms[position] else complete_ms
        times.append(date_decision(decided_ms, decision.known_ms, guessed_ms if decision.guessed else U64_MAX))
    return times


def _read_timestamps(valid_batch: Buffer) -> list[int]:
    batch = unpacked(valid_batch)
    kind, count = peek_header(batch)
    return [times_ms(value)[1] for _, value in iter_pairs(batch, BatchInfo(BatchKind(kind), count))]


def _get_complete_until_ms(node: NodeInterface) -> int:
    """Returns a timestamp that precedes the writes that have yet to arrive from the linked datacenters."""
    state = node.state
    complete_ms = U64_MAX
    for view in node.links.link_statuses():
        if view.state is not LinkState.PAUSED:
            link = state.imports.get(view.datacenter, LinkImportState())
            is_recovering = view.out_ahead or not state.incarnation
            if is_recovering or link.incomplete or not link.epoch_position.epoch:
                return 0
            complete_ms = min(complete_ms, max(0, link.source_ms - 1))
    return complete_ms
