"""Tests that the check which the simulation runs after each step notices a damaged table."""

import pytest

from rocinante.client.affinity.events import Event, On
from rocinante.client.affinity.states import Confirmed
from rocinante.client.affinity.table import AssignmentTable
from rocinante.flows import Backend, FlowTuple
from rocinante.runtime_env import RuntimeEnv

FLOW = FlowTuple.from_text("tcp 192.0.2.1:0 > 198.51.100.7:443")
BACKEND = Backend("10.0.0.5", 80)


@pytest.fixture
def table():
    table = AssignmentTable(600, 100, RuntimeEnv(), None)
    table.assign_backend(FLOW.key(), FLOW, BACKEND, None)
    table.check_invariants()
    return table


def test_impossible_event_changes_nothing_but_fails_check(table):
    claim = table.assignments[FLOW.key()]
    state = claim.state
    table.apply(claim, Event(On.RELEASED, 0))
    assert claim.state is state
    with pytest.raises(AssertionError, match="RELEASED cannot occur in Claiming"):
        table.check_invariants()


def test_event_without_effect_passes_check(table):
    table.apply(table.assignments[FLOW.key()], Event(On.DELETED, 0))
    table.check_invariants()
    assert table.stats(0).pending == 1


def test_write_is_pending_while_queued_and_in_flight(table):
    (claim,) = table.list_pending()
    assert table.dequeue_writes(0) == [claim]
    assert table.list_pending() == [claim]


def test_lost_write_fails_check(table):
    assert table.dequeue_writes(0)
    table.check_invariants()
    table.finish_writes([])
    with pytest.raises(AssertionError, match="neither queued nor in flight"):
        table.check_invariants()


def test_queued_flow_without_write_fails_check(table):
    table.assignments[FLOW.key()].state = Confirmed(BACKEND, 1)
    with pytest.raises(AssertionError, match="has no pending write"):
        table.check_invariants()


def test_served_backend_of_unconfirmed_claim_fails_check(table):
    table.assignments[FLOW.key()].backend = BACKEND
    with pytest.raises(AssertionError, match="outdated backend"):
        table.check_invariants()
