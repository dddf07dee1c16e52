"""Differential tests: flow writes that are applied as runs must have the same effect as when applied one by one."""

from __future__ import annotations

import pytest

from rocinante import limits
from rocinante.flows import FlowFilter, iter_pairs, unpacked, validate_batch
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.filter import BackendMatch
from rocinante.state import applier, constants
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.state.command import CommandKind, encode_command, encode_outcome
from rocinante.state.datacenter_links.commands import encode_incarnation
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, encode_flow_update
from rocinante.tables.flow_commands import encode_delete, encode_flow_end, encode_put
from tests.support.native_backends import require_c_extension
from tests.unit.state.flow_workload import SESSIONS, UNKNOWN_SESSION, Workload
from tests.unit.state.harness import state_digest, upgrade_driver
from tests.unit.state.link_helpers import Cluster, flow, import_changes, new_cluster, put, put_changes


@pytest.fixture(autouse=True)
def _c_extension():
    require_c_extension()


def observe(applied):
    """Returns the outcomes and the changes of an entry, as watchers receive them."""

    def pairs(batch):
        return iter_pairs(batch, validate_batch(batch, records_max=4096, bytes_max=1 << 20)) if batch else ()

    changes = applied.events.flows if applied.events else ()
    return (
        [(outcome.session, outcome.seq, encode_outcome(outcome.result)) for outcome in applied.outcomes],
        [(change.origin, item) for change in changes for item in change.keys or pairs(unpacked(change.raw_batch))],
        [write.batch for change in changes for write in change.split_writes()],
        [pair for change in changes for pair in pairs(change.reassigned)],
    )


def run_workload(seed, version):
    """Returns the cluster after a random workload, and what was observable after each of its entries."""
    workload = Workload(seed)
    cluster = Cluster()
    upgrade_driver(cluster, version)
    cluster.machine.track_reassignments()
    for session in SESSIONS:
        cluster.do(CommandKind.SESSION_OPEN, session=session)
    is_linked = seed % 2
    if is_linked:
        cluster.do(CommandKind.LINK_INCARNATION, encode_incarnation(7))
    observed = []
    for step in range(40):
        workload.now_ms += 10
        cluster.do(CommandKind.CLOCK, workload.now_ms.to_bytes(8))
        applied = cluster.apply_entry(*[workload.command() for _ in range(workload.rng.choice([1, 4, 12]))])
        observed.append((*observe(applied), state_digest(cluster.machine)))
        if is_linked and step % 2:
            origin = workload.rng.choice(["dc1", "dc3"])
            changes = put_changes(*workload.records(), origin=origin)
            import_changes(cluster, changes, origin=origin, source_ms=workload.now_ms - 20, local_ms=workload.now_ms)
    return cluster, observed


@pytest.mark.slow
@pytest.mark.parametrize("version", [5, LATEST_CLUSTER_VERSION.number])
@pytest.mark.parametrize("seed", range(6))
def test_runs_match_sequential_application(seed, version, monkeypatch):
    if seed % 3 == 2:
        monkeypatch.setattr(constants, "SESSION_RESULT_BYTES_MAX", 3000)
        monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 200 + 500 * (seed % 2))
    with_runs, observed = run_workload(seed, version)
    monkeypatch.setattr(applier, "RUN_KINDS", frozenset())
    sequential, expected = run_workload(seed, version)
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


def test_corrupt_commands_match_sequential_application(monkeypatch):
    def apply_corrupt_claims():
        cluster = new_cluster()
        put(cluster, "dc2", flow(1, backend="10.9.9.9:1"))
        body = encode_claim(1, "10.9.9.9:1")
        bodies = [body[:length] for length in range(len(body))]
        bodies += [body[:offset] + b"\x7f" + body[offset + 1 :] for offset in range(len(body))]
        outcomes = [encode_outcome(cluster.outcome(CommandKind.FLOW_UPDATE, corrupt)) for corrupt in bodies]
        return outcomes, state_digest(cluster.machine)

    with_runs = apply_corrupt_claims()
    monkeypatch.setattr(applier, "RUN_KINDS", frozenset())
    assert with_runs == apply_corrupt_claims()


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
        outcomes, removed, _, _ = observe(applied)
        observed.append(
            (outcomes, sorted(removed), sorted(cluster.machine.list_flows(FlowFilter(), 999, b"", 0).flows))
        )
        event_count += len(applied.events.flows) if applied.events else 0
    return observed, event_count


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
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
