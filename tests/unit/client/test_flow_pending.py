"""Model-based test of the flow writer's buffer: the latest record of each flow is sent, with at most one in flight per
flow."""

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from rocinante.client.writer.pending import OutgoingBatch, UnsentFlowBuffer, encode_records_by_format
from rocinante.flows import Backend, FlowRecord, FlowTuple, decode_batch, encode_batch

FLOWS = [
    *(FlowTuple.from_text("tcp", f"10.0.0.{number}:1", "10.0.0.9:2") for number in range(1, 5)),
    FlowTuple.from_text("tcp", "[::1]:1", "[::2]:2"),
]
SHAPES = [{}, {}, {"backend_name": "web"}, {"backend": Backend(bytes(16), 1)}]


class RecordBufferModel(RuleBasedStateMachine):
    """State machine that compares `UnsentFlowBuffer` with a simple model. Each record carries its sequence number."""

    def __init__(self) -> None:
        super().__init__()
        self.pending = UnsentFlowBuffer()
        self.puts = 0
        self.waiting: dict[FlowTuple, FlowRecord] = {}
        self.in_flight: list[tuple[OutgoingBatch, set[FlowTuple]]] = []
        self.last_sent: dict[FlowTuple, int] = {}
        self.added = self.replaced = self.sent = 0

    @rule(
        flows=st.lists(st.tuples(st.sampled_from(FLOWS), st.sampled_from(SHAPES)), min_size=1, max_size=6),
        encoded=st.booleans(),
    )
    def put(self, flows: list[tuple[FlowTuple, dict[str, object]]], encoded: bool) -> None:
        records = []
        for flow, shape in flows:
            self.puts += 1
            records.append(FlowRecord(flow, packets_original=self.puts, **shape))  # type: ignore[arg-type]
        if encoded:  # add pre-encoded batches one at a time
            for batch in encode_batch(records):
                self.waiting |= {record.original: record for record in decode_batch(batch)}
                self._add(batch)
        else:
            self.waiting |= {record.original: record for record in records}
            self._add(records)

    def _add(self, flows: bytes | list[FlowRecord]) -> None:
        for part in encode_records_by_format(flows):
            self.added += part.input_count
            self.replaced += self.pending.add(part)

    @rule(records_max=st.integers(1, 4))
    def take(self, records_max: int) -> None:
        outgoing = self.pending.take_batch(records_max, 1 << 20)
        in_flight_flows = {flow for _, flows in self.in_flight for flow in flows}
        if outgoing is None:
            assert not self.waiting.keys() - in_flight_flows, "a sendable record was held back"
            return
        records = decode_batch(outgoing.batch)
        assert 0 < len(records) <= records_max
        assert [record.key for record in records] == outgoing.keys
        for record in records:
            assert record == self.waiting.pop(record.original), "the latest record of the flow must be sent"
            assert record.original not in in_flight_flows, "two records of one flow are in flight"
            assert record.packets_original > self.last_sent.get(record.original, 0)
            self.last_sent[record.original] = record.packets_original
        self.sent += len(records)
        self.in_flight.append((outgoing, {record.original for record in records}))

    @rule(position=st.integers(0, 5))
    def acknowledge(self, position: int) -> None:
        if position < len(self.in_flight):
            outgoing, _ = self.in_flight.pop(position)
            self.pending.unblock_flows(outgoing.keys, len(outgoing.batch))

    @invariant()
    def counters_match_model(self) -> None:
        assert len(self.pending) == len(self.waiting) == self.added - self.replaced - self.sent
        assert self.pending.keys() == {flow.key() for flow in self.waiting}
        assert self.pending.size_bytes == sum(len(batch) - 12 for batch in encode_batch(self.waiting.values()))
        assert self.pending.in_flight_count == sum(len(flows) for _, flows in self.in_flight)
        assert self.pending.in_flight_bytes == sum(len(outgoing.batch) for outgoing, _ in self.in_flight)


TestRecordBuffer = pytest.mark.slow(RecordBufferModel.TestCase)
TestRecordBuffer.settings = settings(
    max_examples=60, stateful_step_count=25, deadline=None, suppress_health_check=list(HealthCheck)
)
