"""Random flow commands for differential tests."""

from __future__ import annotations

import random
from dataclasses import replace

from rocinante.flows.batch import BatchKind, build_fixed_width_batch, encode_single_batch, split_batch
from rocinante.flows.field_mask import FIELD_NAMES, parse_fields
from rocinante.flows.filter import BackendMatch
from rocinante.flows.ipv4_mapped import to_mapped_keys, widen_values
from rocinante.state.command import CommandKind, encode_command
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, encode_flow_update
from rocinante.tables.flow_commands import encode_deadline_sources, encode_flow_end, encode_put
from tests.unit.state.random_flows import random_record

SESSIONS = (1, 2, 3)
UNKNOWN_SESSION = 4


class Workload:
    """Generates flow commands, most of which qualify for a run."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.now_ms = 1000
        self._families = self.rng.choice([[4], [6], [4, 4, 4, 6]])
        self._seq = 0

    def records(self):
        rng = self.rng
        family = rng.choice(self._families)
        count = rng.choice([1, 1, 1, 2, 5, 23, 24])
        numbers = rng.sample(range(190), count) if rng.random() < 0.95 else rng.choices(range(9), k=count)
        is_fixed = count > 1 or rng.random() < 0.98
        records = [
            replace(
                random_record(rng, number, family, is_fixed),
                updated_ms=self.now_ms - rng.choice([0] * 30 + [30, 200]),
                deadline_ms=rng.choice([0, self.now_ms + 30, self.now_ms + 200]),
            )
            for number in numbers
        ]
        if rng.random() < 0.03:
            records[0] = replace(records[0], original=records[0].original.turned())
        return records

    def command(self):
        rng = self.rng
        records = self.records()
        batch = encode_single_batch(records)
        if rng.random() < 0.02 and len(records) == 1 and batch[5] == BatchKind.V4:
            keys, values = split_batch(batch, BatchKind.V4)
            batch = build_fixed_width_batch(to_mapped_keys(keys), widen_values(values))
        kind = rng.choices([CommandKind.FLOW_UPDATE, CommandKind.FLOW_PUT, CommandKind.FLOW_END], [14, 4, 1])[0]
        body = encode_put(rng.choices(["dc2", "dc1", "other"], [20, 1, 1])[0], batch)
        mixed = bytes(rng.randrange(2) for _ in records)
        body = encode_deadline_sources(rng.choices([b"", b"\1", mixed], [10, 10, 1])[0]) + body
        if kind is CommandKind.FLOW_UPDATE:
            body = encode_flow_update(self._options(), body)
        elif kind is CommandKind.FLOW_END:
            body = encode_flow_end(self.now_ms, "", [record.key for record in records])
        if rng.random() < 0.03:
            body = body[: rng.randrange(len(body))]
        self._seq += 1
        seq = max(0, self._seq - rng.choice([0] * 20 + [1, 2, 9]))
        session = rng.choice([*SESSIONS * 10, 0, UNKNOWN_SESSION])
        return encode_command(kind, session, seq, max(0, seq - rng.randrange(8)), body)

    def _options(self):
        rng = self.rng
        backend = rng.choice([None] * 6 + ["10.1.0.1:80", "10.1.0.1:81", "10.1.0.2/31", "[2001:db8::2]:80", "web"])
        return FlowUpdateOptions(
            ExistenceCondition(rng.randrange(8)),
            backend and BackendMatch.parse(backend),
            parse_fields(rng.choice([[], ["deadline_ms"], ["backend", "deadline_ms"], rng.sample(FIELD_NAMES, 5)])),
            deadline_ms=rng.choice([0, self.now_ms + 100] * 10 + [self.now_ms]),
            now_ms=self.now_ms,
        )
