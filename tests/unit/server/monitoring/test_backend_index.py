"""Tests that the index of the status records follows the state machine, and what a change costs."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from rocinante.backends import index as backend_index
from rocinante.backends.records import parse_backend_address
from rocinante.backends.votes import BackendEntry, Vote, tally_ballots
from rocinante.flows import FlowRecord, FlowTuple, encode_batch, packed
from rocinante.flows.session import SESSION_ZONE, StatusKind, listing_flow, session_flow, status_flow
from rocinante.formats.backends import BackendHealth, BackendState
from rocinante.server.monitoring.backend_feed import StatusFeed, find_record_keys, scan_record_keys
from rocinante.state.command import CommandKind
from rocinante.state.time_correction import TimeCorrection
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_commands import encode_expire
from tests.unit.server.monitoring.status_records import DEAD, UP, A, B, StatusNode

ADDRESSES = [f"10.0.0.{number}:80" for number in range(1, 81)]
"""Too many for one part of a report."""


def dump_index(feed):
    with feed.open_index() as index:
        return (
            feed.record_count,
            index.hosts.processes,
            {
                name: (
                    service.name,
                    service.record_count,
                    service.balancers,
                    service.get_intents(),
                    service.get_listings(),
                    service.check_groups,
                    service.verdict_records,
                    service.observers,
                    service.inactive,
                    service.cookie_scopes,
                    service.response_wait_ms,
                    {
                        address: (tally.statements, tally.failures, tally.oldest_failures)
                        for address, tally in service.backends.items()
                    },
                )
                for name, service in index.services.items()
            },
        )


def draw_entries(rng):
    entries = dict.fromkeys(ADDRESSES[: rng.choice([2, 80])], UP)
    for address in rng.sample(ADDRESSES[:3] + ADDRESSES[-2:], rng.randrange(3)):
        vote = rng.choice(list(Vote))
        entries[address] = BackendEntry(vote, rng.random() < 0.2, since_ms=rng.randrange(3), is_flapping=vote % 2 == 0)
    return entries


def change_randomly(node, rng):
    origin = rng.choice(["dc1", "dc1", "dc2"])
    keys = list(scan_record_keys(node.state))
    action = rng.randrange(12)
    if action < 5:
        fields = {"check_timeout_ms": rng.choice([0, 1000, 1000, 2000]), "check_group": rng.randrange(2)}
        fields |= {"cookie_scopes": (rng.randrange(2),), "host": rng.choice("ab"), "started_ms": rng.randrange(2)}
        node.report(rng.randint(1, 4), draw_entries(rng), origin, **(fields if rng.random() < 0.3 else {}))
    elif action == 5:
        node.set_state(rng.choice(ADDRESSES[:3]), rng.choice(list(BackendState)), origin)
    elif action == 6:
        node.list_backend(rng.choice(ADDRESSES[:3]), origin)
    elif action == 7:
        node.delete(*rng.sample(keys, min(len(keys), 3)), origin=rng.choice(["", origin]))
    elif action == 8:
        flow = status_flow(rng.choice(["web", "api"]), rng.choice(list(StatusKind)), f"{rng.randint(1, 4)}/0")
        node.put([FlowRecord(flow, deadline_ms=node.now_ms() + 1, application_data=rng.randbytes(rng.randrange(9)))])
    elif action == 9 and (rows := node.state.scan_expired_flows(node.now_ms()).rows):
        node.apply(CommandKind.FLOW_EXPIRE, encode_expire(node.now_ms(), rows))
    elif action == 10:
        node.publish()
    node.now_s += rng.choice([0, 0, 0, 0.5, 2, 12, -1])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_incremental_index_equals_a_rebuild(seed):
    rng = random.Random(seed)
    node = StatusNode()
    for _ in range(40):
        for _ in range(rng.randint(1, 4)):
            change_randomly(node, rng)
        assert dump_index(node.directory.feed) == dump_index(StatusFeed(node.state, node.now_ms))
        with node.directory.feed.open_index() as index:
            for service in index.services.values():
                voters = [item for item in service.balancers.values() if item.is_live and item.report.check_timeout_ms]
                expected = tally_ballots(
                    (item.report.entries for item in voters if item.datacenter == "dc1"),
                    (item.report.entries for item in voters if item.datacenter != "dc1"),
                )
                for address, tally in service.backends.items():
                    ballots = {
                        ballot: count for ballot, count in tally.count_ballots("dc1").items() if ballot.vote > Vote.UP
                    }
                    assert ballots == expected.get(address, Counter())


def test_repetition_and_confirmation_touch_no_backend(monkeypatch):
    node = StatusNode()
    entries = dict.fromkeys(ADDRESSES, UP)
    assert len(node.report(1, entries, intents_digest=1)) > 1
    node.publish()
    monkeypatch.setattr(backend_index.BackendTally, "update", None)
    monkeypatch.setattr(backend_index, "merge_report_parts", None)
    for digest in 1, 2:
        node.now_s += 9
        node.report(1, entries, intents_digest=digest)
        with node.directory.feed.open_index() as index:
            balancer = index.services["web"].balancers[1]
        assert balancer.updated_ms == node.now_ms()
        assert balancer.report.intents_digest == digest


def test_newest_record_of_any_origin_counts():
    node = StatusNode()
    node.set_state(A, BackendState.DISABLED, "dc2")
    node.now_s += 1
    node.set_state(A, BackendState.DRAINING)
    assert node.get_backend().state is BackendState.DRAINING
    node.delete(status_flow("web", StatusKind.INTENT, A).key(), origin="dc1")
    assert node.get_backend().state is BackendState.DISABLED


def test_index_follows_an_installed_snapshot():
    leader = StatusNode()
    leader.report(1, {B: UP})
    follower = StatusNode()
    follower.report(2, {A: UP})
    assert follower.get_backend(A).health is BackendHealth.UP
    with leader.state.freeze() as frozen:
        follower.state.restore(frozen.chunks())
    assert dump_index(follower.directory.feed) == dump_index(leader.directory.feed)


def test_applying_the_log_never_uses_the_index(monkeypatch):
    node = StatusNode()
    node.report(1, {A: UP})
    node.set_state(A, BackendState.DRAINING)
    monkeypatch.setattr(StatusFeed, "open_index", None)
    follower = StatusNode()
    with node.state.freeze() as frozen:
        follower.state.restore(frozen.chunks())
    follower.set_state(A, BackendState.DRAINING)
    assert not follower.directory.state_changes.has_pending_changes, "the snapshot had this state"
    monkeypatch.setattr(follower.state, "list_flows", None)  # the event loop applies a correction
    follower.apply(CommandKind.CLOCK_SET, TimeCorrection(0, node.now_ms(), node.now_ms() + 10**8).encode())


def test_index_follows_a_correction_of_the_time():
    node = StatusNode()
    node.report(1, {A: DEAD})
    assert node.get_backend().failing == 1
    wrong_ms = node.now_ms()
    node.now_s += 86_400
    node.apply(CommandKind.CLOCK_SET, TimeCorrection(0, wrong_ms, node.now_ms()).encode())
    assert node.get_backend().failing == 1, "the report has not aged"


@pytest.mark.parametrize("form", ["fixed", "packed", "variable", "removal"])
def test_only_the_keys_of_records_are_noted(form):
    backend = parse_backend_address(A)
    others = [session_flow("web", str(number)) for number in range(50)]
    others.append(FlowTuple(SESSION_ZONE, 6, b"\xff" * 16, StatusKind.INTENT, bytes(15) + b"\1", 0))
    others.append(listing_flow("web", backend)._replace(zone=0))
    wanted = [listing_flow("web", backend), status_flow("web", StatusKind.VERDICT, "dc1/0")]

    def find_keys(flows):
        if form == "removal":
            keys = FlowKeyBuffer(b"".join(flow.key() for flow in flows), 40)
            return list(find_record_keys(FlowChangeEvent(FlowChangeKind.DELETE, "dc1", keys=keys)))
        record = FlowRecord(flows[0], backend=backend, application_data=b"x" if form == "variable" else b"")
        (batch,) = encode_batch(replace(record, original=flow) for flow in flows)
        batch = memoryview(packed(batch)) if form == "packed" else batch
        return list(find_record_keys(FlowChangeEvent(FlowChangeKind.PUT, "dc1", batch)))

    assert find_keys(others) == []
    assert find_keys([wanted[0], *others, wanted[1]]) == [flow.key() for flow in wanted]


def test_record_count_is_current_without_a_query():
    node = StatusNode()
    node.list_backend(A)
    node.set_state(A, BackendState.DRAINING)
    node.set_state(A, BackendState.DRAINING, "dc2")
    assert node.directory.feed.record_count == 2
    node.delete(status_flow("web", StatusKind.INTENT, A).key(), origin="dc1")
    assert node.directory.feed.record_count == 2
    node.delete_intent(A)
    assert node.directory.feed.record_count == 1
