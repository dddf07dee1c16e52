"""Compares what a mirror receives with `packed` against the plain encoding, and checks its size."""

import random
from collections import defaultdict
from types import SimpleNamespace

import pytest

from rocinante.flows import Backend, FlowRecord, FlowTuple, decode_batch, encode_batch, session_flow, unpacked
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChangeKind, FlowKeyBuffer
from tests.unit.server.watch_helpers import make_run, make_view, parse_events
from tests.unit.state.link_helpers import delete_changes, flow, new_cluster, put, put_changes

NOW_MS = 1_800_000_000_000


def encode(entries, after_index=0, **options):
    history = [AppliedEvents(index, (), tuple(changes), 0) for index, changes in enumerate(entries, 1)]
    return list(make_view(pb.FlowFilter(), **{"merged": True} | options).encode_changes(make_run(history), after_index))


def list_changes_by_flow(bodies):
    changes = defaultdict(list)
    for event in parse_events(bodies):
        for record in decode_batch(bytes(unpacked(event.batch))) if event.batch else ():
            changes[record.key].append((event.origin, record))
        for key in FlowKeyBuffer(event.packed_keys, event.key_bytes or 1):
            changes[key].append((event.origin, event.type, event.expired))
    return changes


def count_bytes(bodies):
    return sum(len(part) for body in bodies for part in body.parts)


def make_claim(rng, kind, number):
    original = {
        "IPv4": lambda: FlowTuple(0, 6, rng.randbytes(4), rng.getrandbits(16), bytes((198, 51, 100, 7)), 443),
        "session": lambda: session_flow("web", rng.randbytes(16)),
        "one client": lambda: FlowTuple(0, 6, bytes((192, 0, 2, 1)), 1024 + number, bytes((198, 51, 100, 7)), 443),
    }[kind]()
    host = 0 if kind == "one client" else rng.randrange(100)
    backend = Backend(bytes((10, host % 3, host % 7, host)), 8443)
    updated_ms = NOW_MS + number // 4
    return FlowRecord(original, backend=backend, updated_ms=updated_ms, deadline_ms=updated_ms + 900_000)


@pytest.mark.parametrize("seed", range(5))
def test_each_flow_has_the_changes_of_the_plain_encoding(seed):
    rng = random.Random(seed)
    entries = []
    stored = defaultdict(dict)
    for index in range(1, 200):
        origin = rng.choices(["dc1", "dc2"], (9, 1))[0]
        name = rng.choices(["", "web"], (19, 1))[0]
        records = [flow(number, index, backend_name=name) for number in rng.sample(range(60), rng.choice([1, 2, 9]))]
        cause = rng.choice([{}, {}, {"is_expired": True}, {"kind": FlowChangeKind.EXPIRE}])
        if rng.random() < 0.6:
            stored[origin] |= {record.key: record for record in records}
            entries.append(put_changes(*records, origin=origin))
        else:
            removed = [stored[origin].pop(record.key) for record in records if record.key in stored[origin]]
            entries.append([change._replace(**cause) for change in delete_changes(*removed, origin=origin)])
    plain, packed = encode(entries, seed), encode(entries, seed, packed=True)
    assert list_changes_by_flow(packed) == list_changes_by_flow(plain)
    assert packed[-1].last_index == plain[-1].last_index
    assert count_bytes(packed) < count_bytes(plain)


@pytest.mark.parametrize(("kind", "bytes_max"), [("IPv4", 25), ("session", 35), ("one client", 10)])
def test_claims_between_releases_are_packed(kind, bytes_max):
    rng = random.Random(1)
    claims = [make_claim(rng, kind, number) for number in range(400)]
    old, new = claims[:200], claims[200:]
    entries = [[*delete_changes(ended), *put_changes(claimed)] for ended, claimed in zip(old, new, strict=True)]
    bodies = encode(entries, packed=True)
    assert list_changes_by_flow(bodies) == list_changes_by_flow(encode(entries))
    assert count_bytes(bodies) / len(new) <= bytes_max + len(old[0].key)


def test_write_stays_one_event_unless_the_watch_is_merged():
    records = [make_claim(random.Random(1), "one client", number) for number in range(1000)]
    (event,) = parse_events(encode([put_changes(*records)], packed=True, merged=False))
    assert unpacked(event.batch) == encode_batch(records)[0]


def test_snapshot_is_packed():
    rng = random.Random(1)
    cluster = new_cluster()
    put(cluster, "dc1", *(make_claim(rng, "IPv4", number) for number in range(500)))
    node = SimpleNamespace(state=cluster.machine, now_ms=lambda: NOW_MS)
    plain, packed = (
        list(make_view(pb.FlowFilter(), packed=option).encode_snapshot(node, 1)) for option in (False, True)
    )
    assert list_changes_by_flow(packed) == list_changes_by_flow(plain)
    assert count_bytes(packed) <= 25 * 500
