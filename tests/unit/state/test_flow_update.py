"""Tests for conditional and partial flow writes in the state machine."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.flows import FlowFlag, FlowRecord, FlowTuple, TcpState, encode_batch, packed, unpack_record
from rocinante.flows.batch import encode_together, fixed_batch, parts_of
from rocinante.flows.field_mask import FIELD_NAMES, parse_fields
from rocinante.flows.filter import BackendMatch
from rocinante.flows.ipv4_mapped import widened, with_mapped
from rocinante.server.api.handlers.flow_updates import live_entries
from rocinante.state import flow_update
from rocinante.state.command import Kind
from rocinante.state.flow_update import Existence, FlowUpdate, encode_update
from rocinante.state.versions import encode_rules
from rocinante.tables.flow_commands import encode_put
from tests.unit.state.harness import digest
from tests.unit.state.link_helpers import Cluster, driver, flow, imports, linked, put, puts

NOW_MS = 1000
ANY = Existence.ABSENT | Existence.PRESENT
CLAIM = FlowUpdate(Existence.ABSENT, now_ms=NOW_MS)
A, B = "10.0.0.1:80", "10.0.0.2:80"


def update(cluster, options, records, origin="dc2"):
    """Applies a flow update and returns (applied, origin, record) for each record."""
    batch = records if isinstance(records, bytes) else encode_together(records)
    response = cluster.do(Kind.FLOW_UPDATE, encode_update(options, encode_put(origin, batch)))
    return [
        (bool(applied), entry and entry.origin, entry and unpack_record(entry.key, entry.value))
        for applied, entry in zip(response.applied, live_entries(response), strict=True)
    ]


def ipv4(count, **fields):
    return [flow(10 * number, **fields) for number in range(count)]


def backends(results):
    return {(applied, str(record.backend)) for applied, _, record in results}


@pytest.mark.parametrize("count", [1, 100])
def test_claim_keeps_the_first_backend_until_it_expires(count):
    cluster = driver()
    assert backends(update(cluster, CLAIM._replace(deadline_ms=2000), ipv4(count, backend=A))) == {(True, A)}
    events = len(cluster.history)
    assert backends(update(cluster, CLAIM._replace(now_ms=1999), ipv4(count, backend=B))) == {(False, A)}
    assert len(cluster.history) == events, "a lost claim produces no event"
    assert backends(update(cluster, CLAIM._replace(now_ms=2000), ipv4(count, backend=B))) == {(True, B)}


@pytest.mark.parametrize("count", [1, 100])
def test_claim_repeated_in_one_batch_has_one_winner(count):
    results = update(driver(), CLAIM, ipv4(count, backend=A) + ipv4(count, backend=B))
    assert (backends(results[:count]), backends(results[count:])) == ({(True, A)}, {(False, A)})


@pytest.mark.parametrize("count", [1, 100])
def test_claim_loses_to_a_flow_stored_with_mapped_addresses(count):
    cluster = driver()
    keys, values = parts_of(encode_batch(ipv4(count, backend=A))[0], 1)
    mapped = fixed_batch(with_mapped(keys), widened(values))
    cluster.do(Kind.FLOW_PUT, encode_put("dc2", mapped))
    assert backends(update(cluster, CLAIM, ipv4(count, backend=B))) == {(False, A)}
    other = driver()
    put(other, "dc2", *ipv4(count, backend=B))
    assert backends(update(other, CLAIM, mapped)) == {(False, B)}


@pytest.mark.parametrize("count", [1, 100])
def test_linked_copy_blocks_a_claim_and_can_be_moved(count):
    cluster = linked()
    imports(cluster, puts(*ipv4(count, updated_ms=9_000_000, backend=A)))
    assert {result[:2] for result in update(cluster, CLAIM, ipv4(count, backend=B))} == {(False, "dc1")}
    move = FlowUpdate(Existence(0), BackendMatch.parse(A), now_ms=NOW_MS)
    moved = update(cluster, move, ipv4(count, backend=B))
    assert {(applied, origin, str(record.backend)) for applied, origin, record in moved} == {(True, "dc2", B)}
    assert backends(update(cluster, move, ipv4(count, backend="10.0.0.3:80"))) == {(False, B)}


@pytest.mark.parametrize("count", [1, 100])
def test_result_does_not_depend_on_the_hold_time_of_the_applying_node(count):
    digests = set()
    for hold_ms in (0, 1_000_000):
        cluster = linked()
        cluster.machine.links.hold_ms = hold_ms
        imports(cluster, puts(*ipv4(count, deadline_ms=2000, backend=A)), source_ms=1000, here_ms=1000)
        claim = CLAIM._replace(now_ms=5000, hold_ms=60_000)
        assert backends(update(cluster, claim, ipv4(count, backend=B))) == {(False, A)}
        assert backends(update(cluster, claim._replace(hold_ms=0), ipv4(count, backend=B))) == {(True, B)}
        digests.add(digest(cluster.machine))
    assert len(digests) == 1


def test_update_in_the_opposite_direction_swaps_the_counters():
    cluster, stored = driver(), flow(1, backend=A, bytes_original=1, bytes_reply=2)
    put(cluster, "dc2", stored)
    given = FlowRecord(stored.original.turned(), updated_ms=5, bytes_original=70)
    options = FlowUpdate(Existence.PRESENT, fields=parse_fields(["bytes_original", "original"]))
    assert update(cluster, options, [given])[0][2] == replace(stored, updated_ms=5, bytes_reply=70)
    put(cluster, "dc2", replace(stored, backend=None))
    assert update(cluster, options, [given])[0][2] == replace(given, bytes_reply=1)


def test_update_is_refused_before_rules_5():
    cluster = Cluster()
    cluster.machine.move_on(next(cluster._indexes), 1, encode_rules(4))
    with pytest.raises(InvalidArgument, match="not a command"):
        update(cluster, CLAIM, [flow(1)])
    assert cluster.machine.flows_count() == 0


def test_update_of_a_linked_origin_is_refused():
    cluster = linked()
    imports(cluster)
    with pytest.raises(FailedPrecondition):
        update(cluster, CLAIM, [flow(1)], origin="dc1")


def test_truncated_command_changes_nothing():
    cluster = driver()
    options = FlowUpdate(ANY, BackendMatch.parse(A), parse_fields(["mark"]))
    body = encode_update(options, encode_put("dc2", encode_together([flow(1), flow(7, backend_name="web")])))
    for length in range(len(body)):
        with pytest.raises(InvalidArgument):
            cluster.do(Kind.FLOW_UPDATE, body[:length])
    assert cluster.machine.flows_count() == 0


# --- comparison with a model that works on record objects

FLAGS = {f"flags.{flag.name.lower()}": flag for flag in FlowFlag if f"flags.{flag.name.lower()}" in FIELD_NAMES}
ALL_FLAGS = FlowFlag(sum(FLAGS.values()))


def random_record(rng, number, family, is_fixed):
    def endpoint(host, is_v6):
        return f"[2001:db8::{host + 1:x}]:80" if is_v6 else f"10.1.0.{host + 1}:80"

    def is_v6():
        return rng.random() < 0.3 and (family == 6 or not is_fixed)

    reply_v6 = is_v6()
    return FlowRecord(
        FlowTuple.from_text("tcp", endpoint(number, family == 6), endpoint(200, family == 6)),
        tcp_state=rng.choice(list(TcpState)),
        flags=FlowFlag(rng.randrange(32)) & ALL_FLAGS,
        deadline_ms=rng.choice([0, NOW_MS + 50, NOW_MS + 5000]),
        updated_ms=rng.randrange(1, 100),
        mark=rng.getrandbits(32),
        backend=rng.choice([None, endpoint(0, False), endpoint(1, is_v6())]),
        backend_name="" if is_fixed else rng.choice(["", "web", "db"]),
        reply=rng.choice([None, FlowTuple.from_text("tcp", endpoint(3, reply_v6), endpoint(number, reply_v6))]),
        application_data=b"" if is_fixed else rng.randbytes(rng.randrange(3)),
        **{name: rng.getrandbits(64) for name in FIELD_NAMES if name.startswith(("packets", "bytes"))},
    )


def merged(live, given, names):
    changes = {name: getattr(given, name) for name in names if not name.startswith("flags")}
    mask = ALL_FLAGS if "flags" in names else FlowFlag(sum(FLAGS.get(name, 0) for name in names))
    return replace(live, **changes, flags=live.flags & ~mask | given.flags & mask)


def model_update(table, options, backend, names, records):
    def live(key):
        return table[key] if key in table and not 0 < table[key].deadline_ms <= options.now_ms else None

    applied = []
    for given in records:
        old, new = live(given.key), replace(given, deadline_ms=options.deadline_ms or given.deadline_ms)
        if old is None:
            passes = Existence.ABSENT in options.existence
        else:
            passes = Existence.PRESENT in options.existence or backend in (str(old.backend), old.backend_name)
            passes |= Existence.UNASSIGNED in options.existence and old.backend is None
            new = replace(merged(old, new, names) if names else new, updated_ms=max(new.updated_ms, old.updated_ms + 1))
        if passes:
            table[given.key] = new
        applied.append(passes)
    return [(passes, live(given.key)) for passes, given in zip(applied, records, strict=True)]


@pytest.mark.parametrize("seed", range(8))
def test_random_updates_match_the_model(seed, monkeypatch):
    rng, cluster, table = random.Random(seed), driver(), {}
    bulk, in_bulk = [], flow_update._Updater.in_bulk
    monkeypatch.setattr(flow_update._Updater, "in_bulk", lambda *args: bulk.append(in_bulk(*args)) or bulk[-1])
    for step in range(60):
        family, is_fixed = rng.choice([4, 6]), seed % 2 == 0 or step < 30 or rng.random() < 0.5
        numbers = rng.sample(range(120), 40) if rng.random() < 0.7 else rng.choices(range(20), k=rng.choice([1, 30]))
        records = [random_record(rng, number, family, is_fixed) for number in numbers]
        backend = rng.choice([None, None, "10.1.0.1:80", "[2001:db8::2]:80", "web"])
        names = rng.sample(FIELD_NAMES, rng.choice([0, 1, 2, 6]))
        options = FlowUpdate(
            Existence(rng.randrange(8)),
            backend and BackendMatch.parse(backend),
            parse_fields(names),
            deadline_ms=rng.choice([0, NOW_MS + 9000]),
            now_ms=NOW_MS + 2 * step,
        )
        batch = encode_together(records)
        results = update(cluster, options, bytes(packed(batch)) if is_fixed and step % 2 else batch)
        expected = model_update(table, options, backend, names, records)
        assert [(applied, record) for applied, _, record in results] == expected
    assert any(bulk)
    assert not all(bulk)
