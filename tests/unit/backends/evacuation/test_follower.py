"""Tests when a balancer is evacuated, and the records from which it decides that."""

from dataclasses import replace

import pytest

from rocinante.backends.evacuation.follower import MoveFollower
from rocinante.backends.evacuation.handover import HANDOVER_S, Handover
from rocinante.backends.evacuation.records import (
    LEASE_S,
    TEXT_BYTES_MAX,
    MoveRecord,
    RecordRole,
    decode_move_record,
    encode_move_record,
)
from rocinante.backends.records import decode_enable_marker, decode_intent
from rocinante.backends.view import ServiceView
from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, TrafficMove
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX
from tests.unit.backends.evacuation.packets import TCP, UNDELIVERED, WORKS, Meter

MOVE = TrafficMove("1", MoveAction.EVACUATE, "dc1")
EVACUATED = MoveRecord(RecordRole.STATE, replace(MOVE, updated_ms=1))
RETURNED = MoveRecord(RecordRole.STATE, replace(MOVE, action=MoveAction.RETURN, updated_ms=2))


def make_view(*records):
    return ServiceView(is_loaded=True, move_records=records, datacenter="dc1")


def show(follower, now_s, phase, **fields):
    move = replace(MOVE, phase=phase, updated_ms=round(1000 * now_s), **fields)
    follower.update({"web": make_view(MoveRecord(RecordRole.PROGRESS, move))}, now_s)
    return follower.is_evacuated


def test_move_is_followed_only_from_its_beginning():
    assert not show(MoveFollower("lb1", {}), 0, MovePhase.WITHDRAWING)


def test_expired_move_is_never_resumed():
    follower = MoveFollower("lb1", {})
    show(follower, 0, MovePhase.PREPARING)
    assert show(follower, 1, MovePhase.WITHDRAWING)
    assert not show(follower, 1 + LEASE_S, MovePhase.WITHDRAWING)
    show(follower, 7, MovePhase.PREPARING)
    assert not show(follower, 8, MovePhase.WITHDRAWING)


@pytest.mark.parametrize("view", [ServiceView(), make_view()], ids=["not-loaded", "renamed"])
def test_evacuation_ends_only_with_a_later_return(view):
    follower = MoveFollower("lb1", {"dc1": 3})
    follower.update({"web": view}, 0)
    assert follower.is_evacuated
    follower.update({"web": make_view(RETURNED)}, 0)
    assert follower.is_evacuated
    follower.update({"web": make_view(RETURNED._replace(move=replace(RETURNED.move, updated_ms=4)))}, 0)
    assert not follower.is_evacuated


@pytest.mark.parametrize(("other", "is_evacuated"), [((), True), ((RETURNED,), False)])
def test_newest_state_of_any_service_applies(other, is_evacuated):
    follower = MoveFollower("lb1", {})
    follower.update({"db": make_view(*other), "web": make_view(EVACUATED)}, 0)
    assert follower.is_evacuated is is_evacuated


def test_largest_record_fits_and_is_no_state_of_a_backend():
    name, time_ms = "x" * 64, 2**48 - 2**40
    move = TrafficMove(
        "1" * 32, MoveAction.EVACUATE, name, MovePhase.WITHDRAWING, MoveOutcome.NOT_VERIFIED, True, True, "é" * 2000,
        name, name, time_ms, time_ms, 2**32,
    )  # fmt: skip
    data = encode_move_record(
        "web", MoveRecord(RecordRole.VERIFICATION, move, 2**20, MovePhase.WITHDRAWING)
    ).application_data
    assert len(data) <= FLOW_APPLICATION_DATA_BYTES_MAX
    assert decode_move_record(data).move.message == "é" * (TEXT_BYTES_MAX // 2) + "..."
    assert decode_intent(data) is None
    assert decode_enable_marker(data) is None


@pytest.mark.parametrize(
    ("place", "last_phase", "is_abandoned"),
    [("lb2", MovePhase.WITHDRAWING, True), ("lb1", MovePhase.WITHDRAWING, False), ("lb2", MovePhase.SETTLING, False)],
)
def test_move_is_abandoned_only_at_its_target_while_it_is_provisional(place, last_phase, is_abandoned):
    follower = MoveFollower("lb1", {})
    show(follower, 0, MovePhase.PREPARING, place=place)
    show(follower, 1, last_phase, place=place)
    follower.update({}, 1 + LEASE_S)
    assert (follower.abandoned_s == 1 + LEASE_S) == is_abandoned


@pytest.mark.parametrize(("working", "is_handed_over"), [(1, True), (2, False)])
def test_master_gives_an_abandoned_move_back_only_if_most_connections_stall(working, is_handed_over):
    meter, handover = Meter(), Handover()
    for name, events in enumerate([UNDELIVERED] * 2 + [WORKS] * working):
        meter.record(name, TCP, events, 0)
    for now_s in 1, 5:
        handover.observe([meter.read(now_s)])
    assert bool(handover.get_reason(5, 6)) == is_handed_over
    assert not handover.get_reason(5, 5 + HANDOVER_S)
