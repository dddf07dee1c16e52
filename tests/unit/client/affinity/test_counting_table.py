"""Tests that a mirror's session counts follow its records."""

import random
from collections import Counter

from rocinante.client.affinity.counting_table import SessionCountingTable
from rocinante.flows import Backend, FlowFilter, FlowRecord, encode_batch, session_flow
from rocinante.flows.session import listing_flow

BACKENDS = (Backend("10.0.0.5", 80), Backend("10.0.0.5", 81), Backend("2001:db8::5", 80))
SESSIONS = [session_flow("web", str(number)) for number in range(12)]
LISTINGS = [listing_flow("web", backend) for backend in BACKENDS]


def test_counts_equal_the_newest_records_after_any_change():
    rng = random.Random(1)
    table = SessionCountingTable(FlowFilter())
    for step in range(1, 400):
        origin = rng.choice(("dc1", "dc2")) if step > 100 else "dc1"
        flows = rng.choices(SESSIONS + LISTINGS, k=rng.choice((1, 3, 40)))
        if rng.random() < 0.4:
            table.delete(origin, b"".join(flow.key() for flow in flows), len(flows[0].key()))
        else:
            records = [FlowRecord(flow, backend=rng.choice((*BACKENDS, None)), updated_ms=step) for flow in flows]
            for batch in encode_batch(records):
                table.put(origin, batch)
        newest = filter(None, (table.find_newest_record(flow.key()) for flow in SESSIONS))
        assert table.session_counts == dict(Counter(entry.backend for entry in newest if entry.backend))
