"""Tests for conditional and partial flow writes in the state machine."""

import random
from dataclasses import replace

import pytest

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.flows import FlowFlag, FlowRecord, encode_batch, packed
from rocinante.flows.batch import build_fixed_width_batch, encode_single_batch, split_batch
from rocinante.flows.field_mask import FIELD_NAMES, parse_fields
from rocinante.flows.filter import BackendMatch
from rocinante.flows.ipv4_mapped import to_mapped_keys, widen_values
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, encode_flow_update
from rocinante.tables.flow_commands import encode_put
from tests.unit.state.harness import state_digest
from tests.unit.state.link_helpers import (
    Cluster,
    apply_update,
    flow,
    import_changes,
    linked_cluster,
    new_cluster,
    put,
    put_changes,
)
from tests.unit.state.random_flows import ALL_FLAGS, FLAGS, NOW_MS, random_record

ANY = ExistenceCondition.ABSENT | ExistenceCondition.PRESENT
CLAIM = FlowUpdateOptions(ExistenceCondition.ABSENT, now_ms=NOW_MS)
A, B = "10.0.0.1:80", "10.0.0.2:80"


def ipv4_flows(count, **fields):
    return [flow(10 * number, **fields) for number in range(count)]


def result_backends(results):
    return {(applied, str(record.backend)) for applied, _, record in results}


@pytest.mark.parametrize("count", [1, 100])
def test_put_if_absent_keeps_first_backend_until_flow_expires(count):
    cluster = new_cluster()
    assert result_backends(apply_update(cluster, CLAIM._replace(deadline_ms=2000), ipv4_flows(count, backend=A))) == {
        (True, A)
    }
    events = len(cluster.history)
    assert result_backends(apply_update(cluster, CLAIM._replace(now_ms=1999), ipv4_flows(count, backend=B))) == {
        (False, A)
    }
    assert len(cluster.history) == events, "a lost claim produces no event"
    assert result_backends(apply_update(cluster, CLAIM._replace(now_ms=2000), ipv4_flows(count, backend=B))) == {
        (True, B)
    }


@pytest.mark.parametrize("count", [1, 100])
def test_put_if_absent_applies_once_for_duplicate_keys_in_batch(count):
    results = apply_update(new_cluster(), CLAIM, ipv4_flows(count, backend=A) + ipv4_flows(count, backend=B))
    assert (result_backends(results[:count]), result_backends(results[count:])) == ({(True, A)}, {(False, A)})


@pytest.mark.parametrize("count", [1, 100])
def test_put_if_absent_fails_if_flow_exists_with_ipv4_mapped_addresses(count):
    cluster = new_cluster()
    keys, values = split_batch(encode_batch(ipv4_flows(count, backend=A))[0], 1)
    mapped = build_fixed_width_batch(to_mapped_keys(keys), widen_values(values))
    cluster.do(CommandKind.FLOW_PUT, encode_put("dc2", mapped))
    assert result_backends(apply_update(cluster, CLAIM, ipv4_flows(count, backend=B))) == {(False, A)}
    other = new_cluster()
    put(other, "dc2", *ipv4_flows(count, backend=B))
    assert result_backends(apply_update(other, CLAIM, mapped)) == {(False, B)}


@pytest.mark.parametrize("count", [1, 100])
def test_replicated_flow_fails_put_if_absent_but_allows_compare_and_swap(count):
    cluster = linked_cluster()
    import_changes(cluster, put_changes(*ipv4_flows(count, updated_ms=9_000_000, backend=A)))
    assert {result[:2] for result in apply_update(cluster, CLAIM, ipv4_flows(count, backend=B))} == {(False, "dc1")}
    move = FlowUpdateOptions(ExistenceCondition(0), BackendMatch.parse(A), now_ms=NOW_MS)
    moved = apply_update(cluster, move, ipv4_flows(count, backend=B))
    assert {(applied, origin, str(record.backend)) for applied, origin, record in moved} == {(True, "dc2", B)}
    assert result_backends(apply_update(cluster, move, ipv4_flows(count, backend="10.0.0.3:80"))) == {(False, B)}


@pytest.mark.parametrize("count", [1, 100])
def test_conditional_update_ignores_node_local_expiry_grace_period(count):
    digests = set()
    for hold_ms in (0, 1_000_000):
        cluster = linked_cluster()
        cluster.machine.links.hold_ms = hold_ms
        import_changes(
            cluster, put_changes(*ipv4_flows(count, deadline_ms=2000, backend=A)), source_ms=1000, local_ms=1000
        )
        claim = CLAIM._replace(now_ms=5000, hold_ms=60_000)
        assert result_backends(apply_update(cluster, claim, ipv4_flows(count, backend=B))) == {(False, A)}
        assert result_backends(apply_update(cluster, claim._replace(hold_ms=0), ipv4_flows(count, backend=B))) == {
            (True, B)
        }
        digests.add(state_digest(cluster.machine))
    assert len(digests) == 1


def test_update_in_reverse_direction_swaps_counters():
    cluster, stored = new_cluster(), flow(1, backend=A, bytes_original=1, bytes_reply=2)
    put(cluster, "dc2", stored)
    requested = FlowRecord(stored.original.turned(), updated_ms=5, bytes_original=70)
    options = FlowUpdateOptions(ExistenceCondition.PRESENT, fields=parse_fields(["bytes_original", "original"]))
    assert apply_update(cluster, options, [requested])[0][2] == replace(stored, updated_ms=5, bytes_reply=70)
    put(cluster, "dc2", replace(stored, backend=None))
    assert apply_update(cluster, options, [requested])[0][2] == replace(requested, bytes_reply=1)


def test_update_is_rejected_before_cluster_version_5():
    cluster = Cluster()
    cluster.machine.upgrade_cluster_version(next(cluster._indexes), 1, encode_cluster_version(4))
    with pytest.raises(InvalidArgument, match="not a command"):
        apply_update(cluster, CLAIM, [flow(1)])
    assert cluster.machine.count_flow_records() == 0


def test_update_of_linked_origin_is_rejected():
    cluster = linked_cluster()
    import_changes(cluster)
    with pytest.raises(FailedPrecondition):
        apply_update(cluster, CLAIM, [flow(1)], origin="dc1")


def test_truncated_command_changes_nothing():
    cluster = new_cluster()
    options = FlowUpdateOptions(ANY, BackendMatch.parse(A), parse_fields(["mark"]))
    body = encode_flow_update(options, encode_put("dc2", encode_single_batch([flow(1), flow(7, backend_name="web")])))
    for length in range(len(body)):
        with pytest.raises(InvalidArgument):
            cluster.do(CommandKind.FLOW_UPDATE, body[:length])
    assert cluster.machine.count_flow_records() == 0


# --- comparison with a model that works on record objects


def merge_fields(live, requested, names):
    changes = {name: getattr(requested, name) for name in names if not name.startswith("flags")}
    mask = ALL_FLAGS if "flags" in names else FlowFlag(sum(FLAGS.get(name, 0) for name in names))
    return replace(live, **changes, flags=live.flags & ~mask | requested.flags & mask)


def model_update(table, options, backend, names, records):
    def get_live(key):
        return table[key] if key in table and not 0 < table[key].deadline_ms <= options.now_ms else None

    applied = []
    for requested in records:
        old, new = get_live(requested.key), replace(requested, deadline_ms=options.deadline_ms or requested.deadline_ms)
        if old is None:
            passes = ExistenceCondition.ABSENT in options.existence
        else:
            passes = ExistenceCondition.PRESENT in options.existence or backend in (str(old.backend), old.backend_name)
            passes |= ExistenceCondition.UNASSIGNED in options.existence and old.backend is None
            new = replace(
                merge_fields(old, new, names) if names else new, updated_ms=max(new.updated_ms, old.updated_ms + 1)
            )
            if names == ["deadline_ms"]:
                new = replace(new, updated_ms=old.updated_ms)
        if passes:
            table[requested.key] = new
        applied.append(passes)
    return [(passes, get_live(requested.key)) for passes, requested in zip(applied, records, strict=True)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_updates_match_model(seed):
    rng, cluster, table = random.Random(seed), new_cluster(), {}
    for step in range(60):
        family, is_fixed = rng.choice([4, 6]), seed % 2 == 0 or step < 30 or rng.random() < 0.5
        numbers = rng.sample(range(120), 40) if rng.random() < 0.7 else rng.choices(range(20), k=rng.choice([1, 30]))
        records = [random_record(rng, number, family, is_fixed) for number in numbers]
        backend = rng.choice([None, None, "10.1.0.1:80", "[2001:db8::2]:80", "web"])
        names = rng.sample(FIELD_NAMES, rng.choice([0, 1, 2, 6]))
        options = FlowUpdateOptions(
            ExistenceCondition(rng.randrange(8)),
            backend and BackendMatch.parse(backend),
            parse_fields(names),
            deadline_ms=rng.choice([0, NOW_MS + 9000]),
            now_ms=NOW_MS + 2 * step,
        )
        batch = encode_single_batch(records)
        results = apply_update(cluster, options, bytes(packed(batch)) if is_fixed and step % 2 else batch)
        expected = model_update(table, options, backend, names, records)
        assert [(applied, record) for applied, _, record in results] == expected


@pytest.mark.parametrize("count", [1, 100])
def test_write_with_past_deadline_returns_the_live_record_of_another_origin(count):
    cluster = new_cluster()
    put(cluster, "dc1", *ipv4_flows(count, backend=A))
    expired = ipv4_flows(count, deadline_ms=NOW_MS - 1, backend=B)
    assert result_backends(apply_update(cluster, CLAIM._replace(existence=ANY), expired)) == {(True, A)}
