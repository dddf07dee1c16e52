"""Tests that flow writes have the same effect together as one by one, and as in release 0.10.0."""

from dataclasses import replace
from hashlib import sha256

import pytest

from rocinante import limits
from rocinante.errors import ResourceExhausted
from rocinante.flows import FlowFilter
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.filter import BackendMatch
from rocinante.state import applier, constants
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.state.command import CommandKind, encode_command
from rocinante.state.flow_decisions import DecisionTimes
from rocinante.state.flow_lifetimes import UpdateLifetimes
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, encode_flow_update
from rocinante.tables import constants as table_constants
from rocinante.tables.flow_commands import encode_delete, encode_flow_end, encode_put
from tests.support.seed_parameters import list_seeds
from tests.unit.state.flow_workload import (
    SESSIONS,
    TIMEOUTS,
    UNKNOWN_SESSION,
    Workload,
    map_backends,
    map_flows,
    observe,
    run_workload,
)
from tests.unit.state.harness import upgrade_driver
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

PUT, UPDATE = CommandKind.FLOW_PUT, CommandKind.FLOW_UPDATE
RELEASED_HASHES = {
    0: "d130f8d6a6bf538d",
    1: "061c3a340984c032",
    2: "b542821a223852ec",
    3: "d9b9a37eea8da6cc",
    4: "7afabb2366eb2bf5",
    5: "6a7e4cd709cd91b6",
    6: "db51ec636394e1aa",
    7: "2103269bbbf58f5d",
    8: "0d1584d03100ee49",
    9: "3122b7a5d55f3053",
    10: "70b9c34a6d770011",
    11: "1060bf862e9b688d",
}
"""The hash of `run_workload` for each seed, as computed by release 0.10.0. A change of the workload needs new hashes
from a checkout of that release, never from this code."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", RELEASED_HASHES)
def test_outcomes_events_and_digests_are_those_of_the_release(seed):
    _, observed = run_workload(seed, 8)
    assert sha256(repr(observed).encode()).hexdigest()[:16] == RELEASED_HASHES[seed]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "build_entry"),
    [
        (5, Workload.mixed_entry),
        (LATEST_CLUSTER_VERSION.number, Workload.mixed_entry),
        (LATEST_CLUSTER_VERSION.number, Workload.uniform_entry),
    ],
)
@pytest.mark.parametrize("seed", list_seeds(6, in_ci=2))
def test_runs_match_sequential_application(seed, version, build_entry, monkeypatch):
    if seed % 3 == 2:
        monkeypatch.setattr(constants, "SESSION_RESULT_BYTES_MAX", 3000)
        monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 200 + 500 * (seed % 2))
    if seed % 3 == 1:
        monkeypatch.setattr(table_constants, "TOMBSTONES_MIN", 40)
        monkeypatch.setattr(table_constants, "TOMBSTONE_CHUNK_BYTES", 200)
    with_runs, observed = run_workload(seed, version, build_entry)
    monkeypatch.setattr(applier, "RUN_KINDS", frozenset())
    sequential, expected = run_workload(seed, version, build_entry)
    for entry, expected_entry in zip(observed, expected, strict=True):
        assert entry == expected_entry
    assert with_runs.machine.flow_records_written == sequential.machine.flow_records_written


def encode_claim(number, backend):
    options = FlowUpdateOptions(ExistenceCondition.ABSENT, BackendMatch.parse("10.9.9.9:1"), now_ms=1)
    return encode_flow_update(options, encode_put("dc2", encode_single_batch([flow(number, backend=backend)])))


def test_claims_of_different_sessions_share_one_write_and_retries_write_nothing():
    cluster = new_cluster()
    put(cluster, "dc2", flow(0))
    for session in SESSIONS:
        cluster.do(CommandKind.SESSION_OPEN, session=session)
    claims = [
        encode_command(CommandKind.FLOW_UPDATE, session, 1, 1, encode_claim(session, "10.0.0.1:80"))
        for session in SESSIONS
    ]
    first = cluster.apply_entry(*claims)
    assert [outcome.result.records for outcome in first.outcomes] == [1, 1, 1]
    assert len(first.events.flows) == 1
    cluster.do(CommandKind.FLOW_END, encode_flow_end(5, "", [flow(session).key for session in SESSIONS]))
    retried = cluster.apply_entry(*claims)
    assert retried.outcomes == first.outcomes
    assert retried.events is None


def encode_flows(*records):
    return encode_put("dc2", encode_single_batch(records))


def apply_together(cluster, *commands):
    applied = cluster.apply_entry(*[encode_command(kind, 0, 0, 0, body) for kind, body in commands])
    return [outcome.result for outcome in applied.outcomes]


def test_claim_finds_a_flow_in_a_store_that_its_run_has_created():
    cluster = new_cluster()
    put(cluster, "dc2", flow(0))
    mapped = encode_put("dc2", map_flows(encode_single_batch([flow(2)])))
    first, second = ((UPDATE, encode_claim(number, "10.0.0.1:80")) for number in (1, 2))
    results = apply_together(cluster, first, (PUT, mapped), second)
    assert (results[0].records, results[2].records) == (1, 0)


def test_collected_records_count_toward_the_table_limit(monkeypatch):
    monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 3)
    cluster = new_cluster()
    put(cluster, "dc2", flow(0))
    *accepted, rejected = apply_together(cluster, *[(PUT, encode_flows(flow(number))) for number in (1, 2, 3)])
    assert accepted == [1, 1]
    assert isinstance(rejected, ResourceExhausted)


def test_surplus_row_of_a_repeated_key_is_reused_by_the_next_command():
    cluster = new_cluster()
    put(cluster, "dc2", flow(0))
    apply_together(cluster, (PUT, encode_flows(flow(1), flow(1))), (PUT, encode_flows(flow(2))))
    assert cluster.machine.count_flow_rows("dc2") == 3


def test_delayed_write_does_not_see_a_tombstone_that_its_run_has_discarded(monkeypatch):
    monkeypatch.setattr(table_constants, "TOMBSTONES_MIN", 1)
    monkeypatch.setattr(table_constants, "TOMBSTONE_CHUNK_BYTES", 1)
    cluster = linked_cluster()
    put(cluster, "dc2", flow(1), flow(2))
    cluster.do(CommandKind.FLOW_END, encode_flow_end(500, "", [flow(1).key]))
    options = FlowUpdateOptions(ExistenceCondition.ABSENT, decisions=[DecisionTimes(100, 100)])
    delayed = UPDATE, encode_flow_update(options, encode_flows(flow(1)))
    assert apply_together(cluster, delayed)[0].records == 0
    assert apply_together(cluster, (PUT, encode_flows(flow(2, deadline_ms=9000))), delayed)[1].records == 1


@pytest.mark.parametrize(("count", "deadline_ms"), [(23, 0), (24, 9000)])
def test_only_a_bulk_update_takes_another_spelling_of_the_backend_for_a_move(count, deadline_ms):
    """Release 0.10.0 does the same."""
    cluster = new_cluster()
    stored = [flow(10 * number + 7, deadline_ms=9000, backend="10.0.0.1:80") for number in range(count)]
    cluster.do(PUT, encode_put("dc2", map_backends(encode_single_batch(stored))))
    batch = encode_single_batch([replace(record, deadline_ms=0) for record in stored])
    options = FlowUpdateOptions(ExistenceCondition.PRESENT, lifetimes=UpdateLifetimes.for_batch(batch, TIMEOUTS))
    assert {record.deadline_ms for _, _, record in apply_update(cluster, options, batch)} == {deadline_ms}


def apply_two_updates(count, options, is_together):
    """Moves the deadlines of stored flows earlier, with timestamps that must be raised above those of dc1."""
    cluster = linked_cluster()
    stored = [flow(10 * number, deadline_ms=9000, updated_ms=5) for number in range(2 * count)]
    put(cluster, "dc2", *stored)
    import_changes(cluster, put_changes(replace(stored[1], updated_ms=700), origin="dc1"), origin="dc1")
    cluster.do(CommandKind.FLOW_END, encode_flow_end(900, "", [stored[1].key]))
    records = [replace(record, deadline_ms=8000, updated_ms=6) for record in stored]
    bodies = [encode_flow_update(options, encode_flows(*part)) for part in (records[:count], records[count:])]
    entries = [bodies] if is_together else [[body] for body in bodies]
    return [result for entry in entries for result in apply_together(cluster, *[(UPDATE, body) for body in entry])]


@pytest.mark.parametrize(
    ("count", "options"),
    [
        (1, {}),
        (24, {}),
        (1, {"decisions": [DecisionTimes(1000, 1000)]}),
        (1, {"lifetimes": UpdateLifetimes.for_batch(encode_single_batch([flow(1)]), TIMEOUTS)}),
    ],
)
def test_similar_updates_have_the_same_outcomes_in_a_group(count, options):
    options = FlowUpdateOptions(ExistenceCondition.ABSENT | ExistenceCondition.PRESENT, **options)
    assert apply_two_updates(count, options, True) == apply_two_updates(count, options, False)


def run_deletions(seed):
    """Returns the outcomes, the removed flows and the remaining ones of each entry, and the number of events."""
    workload = Workload(seed)
    rng = workload.rng
    cluster = new_cluster()
    cluster.do(CommandKind.SESSION_OPEN, session=1)
    observed, event_count = [], 0
    for step in range(30):
        put(cluster, "dc2", *workload.records())
        if seed % 2:
            import_changes(cluster, put_changes(*workload.records(), origin="dc1"), origin="dc1")
        is_end = rng.random() < 0.5
        commands = []
        for seq in range(20 * step + 2, 20 * step + 14):
            keys = [record.key for record in workload.records()]
            origin = rng.choice(["" if is_end else "dc2"] * 20 + ["", "dc1", "dc2"])
            body = encode_flow_end(2000, origin, keys) if is_end else encode_delete(origin, keys)
            body = body[: rng.randrange(len(body))] if rng.random() < 0.05 else body
            kind = CommandKind.FLOW_END if is_end else CommandKind.FLOW_DELETE
            session = rng.choice([1] * 20 + [0, UNKNOWN_SESSION])
            commands.append(encode_command(kind, session, seq - (rng.random() < 0.05), 0, body))
        applied = cluster.apply_entry(*commands)
        outcomes, removed, _ = observe(applied)
        observed.append(
            (outcomes, sorted(removed), sorted(cluster.machine.list_flows(FlowFilter(), 999, b"", 0).flows))
        )
        event_count += len(applied.events.flows) if applied.events else 0
    return observed, event_count


@pytest.mark.slow
@pytest.mark.parametrize("seed", list_seeds(6, in_ci=2))
def test_deletion_runs_match_sequential_application(seed, monkeypatch):
    observed, event_count = run_deletions(seed)
    monkeypatch.setattr(applier, "DELETION_KINDS", frozenset())
    expected, sequential_event_count = run_deletions(seed)
    assert observed == expected
    assert event_count < sequential_event_count


def test_deletions_stay_separate_at_previous_cluster_version():
    cluster = Cluster()
    upgrade_driver(cluster, 6)
    put(cluster, "dc2", flow(1), flow(2))
    bodies = [encode_delete("dc2", [flow(number).key]) for number in (1, 2)]
    applied = cluster.apply_entry(*[encode_command(CommandKind.FLOW_DELETE, 0, 0, 0, body) for body in bodies])
    assert len(applied.events.flows) == 2
