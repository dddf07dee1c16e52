"""Tests the timestamps of delayed commands. tests/integration/links/test_delayed_writes.py tests their effects."""

from types import SimpleNamespace

import pytest

from rocinante.errors import InvalidArgument
from rocinante.flows.batch import encode_single_batch
from rocinante.pb.v1.flow_pb2 import FlowDecision
from rocinante.server.api.handlers.flow_decisions import date_decisions
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import LinkSourceState
from rocinante.state.flow_decisions import DecisionTimes, encode_decisions
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, encode_flow_update
from rocinante.tables.flow_commands import encode_deadline_sources, encode_delete, encode_put
from tests.unit.state.harness import copy_machine
from tests.unit.state.link_helpers import (
    Cluster,
    apply_update,
    end_flows,
    flow,
    import_changes,
    linked_cluster,
    new_cluster,
    put,
    visible_timestamps,
)

GUESS = DecisionTimes(decided_ms=50, stamp_ms=5)
CLAIM = FlowUpdateOptions(ExistenceCondition.ABSENT | ExistenceCondition.UNASSIGNED, now_ms=500, decisions=[GUESS])
RECORD = flow(1, backend="10.0.0.1:80")
PUT_BODY = encode_deadline_sources(b"\1") + encode_put("dc2", encode_single_batch([RECORD]))
COMMANDS = [
    (CommandKind.FLOW_UPDATE, encode_flow_update(CLAIM, PUT_BODY)),
    (CommandKind.FLOW_RELEASE, encode_decisions([GUESS]) + encode_delete("", [RECORD.key])),
]


def test_decision_follows_fastest_linked_clock():
    cluster = linked_cluster()
    import_changes(cluster, source_state=LinkSourceState(skew_ms=7000))
    node = SimpleNamespace(state=cluster.machine, now_ms=lambda: 900, links=SimpleNamespace(link_statuses=tuple))
    decisions = [FlowDecision(decided_ms=100), FlowDecision(known_ms=100)]
    assert date_decisions(node, decisions, 2) == [(7100, 7100), (100, 100)]


def test_bulk_guesses_follow_earlier_releases_and_yield_to_later_ones():
    cluster = linked_cluster()
    records = [flow(number) for number in range(40) if number % 10 != 7]
    put(cluster, "dc2", *records)
    end_flows(cluster, 40, 1)
    end_flows(cluster, 60, 2)
    apply_update(cluster, CLAIM._replace(decisions=[GUESS] * len(records)), records)
    assert [visible_timestamps(cluster).get(number) for number in range(3)] == [5, 41, None]


def test_cluster_without_links_skips_a_delayed_write_after_a_release():
    cluster = new_cluster()
    put(cluster, "dc2", flow(1))
    end_flows(cluster, 60, 1)
    cluster = Cluster(copy_machine(cluster.machine))
    assert not cluster.machine.links.tracks_changes
    assert [applied for applied, _, _ in apply_update(cluster, CLAIM, [RECORD])] == [False]


@pytest.mark.parametrize("deadline_ms", [100, 600], ids=["expired", "unassigned"])
def test_later_record_with_shortened_deadline_is_not_a_release(deadline_ms):
    cluster = linked_cluster()
    put(cluster, "dc2", flow(1, 60, 900))
    put(cluster, "dc2", flow(1, 60, deadline_ms))
    assert [applied for applied, _, _ in apply_update(cluster, CLAIM, [RECORD])] == [True]


@pytest.mark.parametrize(("kind", "body"), COMMANDS, ids=["update", "release"])
def test_corrupt_command_does_not_stop_state_machine(kind, body):
    cluster = linked_cluster()
    for offset in range(len(body)):
        put(cluster, "dc2", flow(1))
        assert isinstance(cluster.outcome(kind, body[:offset]), InvalidArgument)
        cluster.outcome(kind, body[:offset] + b"\xff" + body[offset + 1 :])
