"""Tests for the full sync of a flow table from another datacenter, and for flows that move between datacenters.

Old flows stay visible until the source reports that the sync is complete. A flow that moved to another datacenter and
ended there must not reappear through its old record."""

from __future__ import annotations

import random

import numpy as np
import pytest

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.flows import FlowFilter, FlowRecord, unpack_record
from rocinante.flows.record import U64_MAX
from rocinante.state.command import Kind
from rocinante.state.links.commands import (
    ImportFlags,
    LinkSet,
    encode_incarnation,
    encode_link_set,
    encode_sweep,
    encode_take,
)
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState
from rocinante.state.snapshot.format import SnapshotError
from rocinante.tables.flow_commands import Rows, encode_delete, encode_expire
from rocinante.tables.links import LinkPlace
from tests.unit.state.harness import content, copy, digest
from tests.unit.state.link_helpers import (
    Cluster,
    Link,
    delete,
    delete_where,
    driver,
    flow,
    imports,
    place,
    put,
    puts,
    table,
)

BEGIN, WHOLE = ImportFlags.BEGIN, ImportFlags.WHOLE


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 32)
    monkeypatch.setattr(limits, "EXPIRE_ROWS", 16)


def filled(*numbers: int) -> Cluster:
    here = driver()
    imports(here, puts(*(flow(number) for number in numbers or range(100))))
    return here


def test_only_what_did_not_come_is_swept_and_only_in_the_end() -> None:
    here = filled()
    assert imports(here, puts(*(flow(number) for number in range(50))), LinkPlace(0, 99, 1), flags=BEGIN) == 1
    assert len(table(here.machine)) == 100
    assert here.machine.flows_marked("dc1").rows is None, "nothing is swept before the sync completes"
    assert here.do(Kind.LINK_SWEEP, encode_sweep(Rows("dc1", 16, 0, 100))) == 0
    assert imports(here, puts(flow(60), flow(200)), LinkPlace(8, 1000), flags=WHOLE) == 1
    assert len(table(here.machine)) == 101
    assert here.machine.imports["dc1"].sweeping
    source = driver()
    Link(source, here, "dc1").sweep()
    assert sorted(table(here.machine)) == sorted(flow(number).key for number in (*range(50), 60, 200))
    assert not here.machine.imports["dc1"].sweeping


def test_a_sync_that_breaks_off_deletes_nothing_and_the_next_one_marks_again() -> None:
    here = filled(1, 2, 3)
    imports(here, puts(flow(1)), LinkPlace(0, 99, 1), flags=BEGIN)
    imports(here, puts(flow(4)), LinkPlace(0, 100, 1), flags=BEGIN)
    assert len(table(here.machine)) == 4
    imports(here, puts(flow(2)), LinkPlace(8, 7), flags=WHOLE)
    Link(driver(), here, "dc1").sweep()
    assert sorted(table(here.machine)) == sorted([flow(2).key, flow(4).key])


def is_sweeping(here: Cluster) -> bool:
    return here.machine.imports["dc1"].sweeping


def test_a_sync_in_which_everything_came_needs_no_sweep() -> None:
    here = filled(1, 2, 3)
    imports(here, puts(flow(1), flow(2), flow(3)), LinkPlace(8, 7), flags=BEGIN | WHOLE)
    assert not is_sweeping(here)
    imports(here, puts(flow(1), flow(2)), LinkPlace(8, 8), flags=BEGIN | WHOLE)
    assert is_sweeping(here)
    assert digest(copy(here.machine)) == digest(here.machine)
    here.do(Kind.FLOW_EXPIRE, encode_expire(1, Rows("dc1", 16, 0, 9)))
    assert is_sweeping(here)
    imports(here, puts(flow(3)))
    assert not is_sweeping(here), "any command that clears the last mark ends the sweep"


@pytest.mark.parametrize("seed", range(6))
def test_tables_are_equal_after_a_sync_under_writes_and_so_are_replicas(seed: int) -> None:
    """`local` has a second replica that is repeatedly restored from a snapshot, and a third that is frozen."""
    some = random.Random(seed)
    source, here = driver(), driver()
    link = Link(source, here, "dc1")
    replica, applied = StateMachine(), 1
    replica.restore(content(here.machine))
    held: list[tuple[FrozenState, bytes]] = []

    def write() -> None:
        flows = [flow(some.randrange(400), some.randrange(9)) for _ in range(some.randint(1, 60))]
        if some.random() < 0.3:
            flows.append(flow(some.randrange(400), 1, backend_name="x" * 20))
        put(source, "dc1", *flows)
        delete(source, "dc1", *(flow(some.randrange(400)) for _ in range(some.randrange(40))))

    for _ in range(4):
        for _ in range(6):
            write()
        link.live()
        source.history.clear()
        write()
        for step, _ in enumerate(link.whole()):
            write()
            if some.random() < 0.3:
                held.append((here.machine.freeze(), digest(copy(here.machine))))
            for data in here.log[applied - 1 :]:
                applied += 1
                replica.apply(applied, 1, data)
            assert digest(replica) == digest(here.machine)
            replica = copy(replica) if some.random() < 0.4 else replica
            if len(held) > 1:
                frozen, expected = held.pop(0)
                assert frozen.digest() == expected, f"seed {seed}, step {step}"
                frozen.close()
        link.live()
        link.sweep()
        assert table(here.machine) == table(source.machine)
    assert len(table(here.machine)) > 50
    for frozen, expected in held:
        assert frozen.digest() == expected
        frozen.close()


def test_pause_resume_resync_and_forget() -> None:
    here = filled(1, 2)
    before = place(here)
    assert here.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.PAUSE)) == 1
    assert imports(here, puts(flow(3))) == 0
    assert (place(here), here.machine.imports["dc1"].paused) == (before, True)
    assert here.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.RESUME)) == 1
    assert here.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.RESUME)) == 0
    assert imports(here, puts(flow(3))) == 1
    assert here.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.RESYNC)) == 1
    assert place(here) == LinkPlace()
    assert len(table(here.machine)) == 3
    assert here.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.FORGET)) == 1
    assert here.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.FORGET)) == 0
    assert here.machine.imports == {}
    assert delete_all(here, "dc1") == 3
    with pytest.raises(InvalidArgument, match="action"):
        here.do(Kind.LINK_SET, b"\x09\x03dc1")


def delete_all(here: Cluster, origin: str) -> int:
    return delete_where(here, FlowFilter(origin=origin)).deleted


def test_a_deletion_by_filter_leaves_linked_flows_alone() -> None:
    here = filled(1, 2)
    put(here, "dc2", flow(3), flow(4))
    put(here, "dc0", flow(5))
    assert delete_all(here, "") == 3
    assert len(table(here.machine)) == 2
    assert delete_all(here, "dc1") == 2, "a filter that names the origin deletes its flows"
    assert not table(here.machine)


def test_a_copy_that_nobody_wants_is_dropped_and_ends_nothing() -> None:
    here = filled(1, 2)
    imports(here, puts(flow(1, 9), flow(2, 9)))
    put(here, "dc2", flow(1, 5), flow(3, 20))
    imports(here, [*puts(flow(3, 10)), *puts(flow(4, 10))])
    put(here, "dc2", flow(4, 11))
    delete(here, "dc2", flow(4))
    assert here.machine._state.tables.count_over()
    here.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.PAUSE))
    assert delete_all(here, "dc1") == 3
    assert here.machine.flows_counts() == {"dc2": 2}
    assert place(here) == LinkPlace(), "a resumed link must start with a full sync, however short the pause"


def test_a_snapshot_has_the_links_and_a_restored_cluster_is_another_one() -> None:
    here = filled(1, 2, 3)
    here.do(Kind.LINK_INCARNATION, encode_incarnation(5))
    here.do(Kind.LINK_SET, encode_link_set("dc3", LinkSet.PAUSE))
    imports(here, puts(flow(1)) * 2, LinkPlace(0, 99, 1), flags=BEGIN, source_ms=4, here_ms=3)
    other = copy(here.machine)
    assert other.imports == here.machine.imports
    assert other.incarnation == 5
    assert digest(other) == digest(here.machine)
    other.links.hold_ms = 9
    other.skip(1, 1)
    other.restore(content(other))
    assert (other.incarnation, other.links.hold_ms) == (0, 9)
    assert other.imports == here.machine.imports


def test_a_state_without_links_is_written_as_before_and_damage_is_told() -> None:
    plain, here = driver(), filled(1)
    whole = b"".join(content(here.machine))
    assert whole.count(b"dc1") == b"".join(content(plain.machine)).count(b"dc1") + 4
    at = whole.index(b"\x03dc1\x03dc1")
    with pytest.raises(SnapshotError):
        StateMachine().restore([whole[:at] + b"\x40" + whole[at + 1 :]])


class Pair:
    """Two datacenters, each linked to the other."""

    def __init__(self) -> None:
        self.one, self.two = driver(), driver()
        self.links = (Link(self.one, self.two, "dc1"), Link(self.two, self.one, "dc2"))

    def live(self) -> None:
        for _ in range(3):
            for link in self.links:
                link.live()

    def whole(self) -> None:
        """Runs a full sync in both directions, as when the histories no longer reach back to the partition."""
        self.one.history.clear()
        self.two.history.clear()
        for link in self.links:
            for _ in link.whole():
                pass
            link.sweep()

    def found(self, record: FlowRecord, now_ms: int = 0) -> list[str]:
        """Looks up the flow in both datacenters and returns the origin of each result."""
        entries = [cluster.machine.flows_get([record.key], now_ms)[0] for cluster in (self.one, self.two)]
        many = [cluster.machine.flows_get([record.key] * 9, now_ms)[5] for cluster in (self.one, self.two)]
        packed = [cluster.machine.flows_lookup(record.key, now_ms) for cluster in (self.one, self.two)]
        assert entries == many
        assert [bool(answer.found[0]) for answer in packed] == [entry is not None for entry in entries]
        return [entry.origin if entry else "" for entry in entries]


@pytest.fixture
def pair() -> Pair:
    made = Pair()
    put(made.one, "dc1", flow(1, 10, 9000), flow(2, 10, 9000, backend_name="web"), flow(3, 10))
    made.live()
    return made


@pytest.mark.parametrize("number", [1, 2, 17])
@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("ends", ["deleted", "expired"])
def test_a_flow_that_moved_and_ended_does_not_reappear(pair: Pair, number: int, is_cut: bool, ends: str) -> None:
    put(pair.one, "dc1", flow(number, 10, 9000, backend_name="web" if number == 2 else ""))
    pair.live()
    assert pair.found(flow(number)) == ["dc1", "dc1"]
    put(pair.two, "dc2", flow(number, 20, 100))
    if not is_cut:
        pair.live()
        assert pair.found(flow(number), 50) == ["dc2", "dc2"]
        assert pair.found(flow(number), 100) == ["", ""], "the flow is hidden even before the expiry command is applied"
    key_bytes = len(flow(number).key)
    if ends == "deleted":
        delete(pair.two, "dc2", flow(number))
    else:
        for cluster in (pair.two,) if is_cut else (pair.two, pair.one):
            assert cluster.do(Kind.FLOW_EXPIRE, encode_expire(100, Rows("dc2", key_bytes, 0, 9))) == 1
    assert pair.found(flow(number))[1] == ""
    if is_cut:
        pair.links[0].live()
        assert pair.found(flow(number)) == ["dc1", ""], "dc1 cannot know about the move yet"
        pair.whole()
    assert pair.found(flow(number))[1] == ""
    pair.live()
    assert pair.found(flow(number)) == ["", ""]
    for cluster in (pair.one, pair.two):
        assert not any(flow(number).key in table(cluster.machine, origin) for origin in ("dc1", "dc2"))
        assert not cluster.machine._state.tables.count_over(), "no superseded record remains"
        assert digest(copy(cluster.machine)) == digest(cluster.machine)


def test_the_old_record_is_not_taken_again_before_its_datacenter_knows(pair: Pair) -> None:
    put(pair.two, "dc2", flow(1, 20))
    delete(pair.two, "dc2", flow(1))
    pair.one.history.clear()
    to_two, to_one = pair.links
    for _ in range(2):
        for _ in to_two.whole():
            assert pair.found(flow(1)) == ["dc1", ""]
        assert not pair.two.machine.imports["dc1"].sweeping, "the source still has all of the flows"
    put(pair.one, "dc1", flow(1, 30))
    to_two.live()
    assert pair.found(flow(1)) == ["dc1", "dc1"], "the flow moved back to dc1"
    for _ in to_one.whole():
        pass
    pair.live()
    assert pair.found(flow(1)) == ["dc1", "dc1"]


def test_deletion_of_a_concurrent_older_record_keeps_the_flow(pair: Pair) -> None:
    put(pair.one, "dc1", flow(5, 10), flow(4, 10))
    put(pair.two, "dc2", flow(5, 10), flow(4, 9))
    pair.live()
    delete(pair.two, "dc2", flow(5), flow(4))
    pair.live()
    assert pair.found(flow(5)) == ["dc1", "dc1"]
    assert pair.found(flow(4)) == ["dc1", "dc1"]


def test_what_is_over_goes_with_its_deadline(pair: Pair) -> None:
    put(pair.two, "dc2", flow(1, 20))
    delete(pair.two, "dc2", flow(1))
    machine = pair.two.machine
    assert machine._state.tables.count_over()
    assert machine.flows_due(8999, origin="dc1").due == 0
    assert machine.flows_due(9000, origin="dc1").due == 2
    pair.two.do(Kind.FLOW_EXPIRE, encode_expire(9000, Rows("dc1", 16, 0, 9)))
    assert pair.two.events is not None
    assert [list(change.keys) for change in pair.two.events.flows] == [[flow(2).key]], "the deletion of flow 1 was already published"
    assert not machine._state.tables.count_over()


def test_behind_a_hub_the_table_of_a_third_one_says_what_ended_there(pair: Pair) -> None:
    """While its link to dc1 was down, the hub learned that the flow moved to dc3 and ended there."""
    third, hub = driver(), pair.two
    to_hub = Link(third, hub, "dc3")
    put(third, "dc3", flow(1, 20))
    to_hub.live()
    delete(third, "dc3", flow(1))
    to_hub.live()
    assert pair.found(flow(1)) == ["dc1", ""], "dc1 cannot know about the move yet"
    for _ in Link(hub, pair.one, "dc3").whole():
        pass
    assert pair.found(flow(1)) == ["", ""]


def test_a_sweep_ends_nobody_elses_flows(pair: Pair) -> None:
    """A source that restarts empty has not ended the flows that once moved to it."""
    put(pair.two, "dc2", flow(1, 20))
    pair.live()
    fresh = driver()
    link = Link(fresh, pair.one, "dc2", incarnation=8)
    for _ in link.whole():
        pass
    link.sweep()
    assert pair.found(flow(1))[0] == "dc1"


def test_a_takeover_makes_flows_ones_own(pair: Pair) -> None:
    two = pair.two
    put(two, "dc2", flow(3, 11), flow(4, 1))
    with pytest.raises(FailedPrecondition):
        two.do(Kind.LINK_TAKE, encode_take(Rows("dc2", 16, 0, 9), "dc1"))
    two.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.PAUSE))
    assert two.do(Kind.LINK_TAKE, encode_take(Rows("dc1", 16, 0, 9), "dc2", 500)) == 2
    assert two.events is not None
    assert [change.origin for change in two.events.flows] == ["dc2", "dc2"]
    mine = {key: unpack_record(key, value) for key, value in table(two.machine, "dc2").items()}
    assert mine[flow(1).key] == flow(1, 11, 9500)
    assert mine[flow(2).key] == flow(2, 11, 9500, backend_name="web")
    assert mine[flow(3).key] == flow(3, 11), "a newer local record is kept"
    assert two.machine.flows_shown() == len(table(two.machine, "dc2")), "this is the count in the node status"
    assert two.do(Kind.LINK_TAKE, encode_take(Rows("dc1", 16, 0, 9), "dc2", 500)) == 0
    two.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.RESUME))
    pair.whole()
    assert pair.found(flow(1)) == ["dc2", "dc2"], "dc1 has returned with its old records"
    delete(two, "dc2", flow(1))
    pair.live()
    assert pair.found(flow(1)) == ["", ""]


def test_a_flow_that_never_ends_does_not_end_by_a_takeover(pair: Pair) -> None:
    """A flow whose deadline or update time is at or near the maximum must not expire because of a takeover."""
    last = U64_MAX - 1
    put(pair.one, "dc1", flow(5, 20, U64_MAX), flow(6, 20, U64_MAX, backend_name="web"), flow(9, U64_MAX, last))
    put(pair.one, "dc1", flow(8, U64_MAX, last, backend_name="web"))
    pair.live()
    pair.two.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.PAUSE))
    assert pair.two.do(Kind.LINK_TAKE, encode_take(Rows("dc1", 16, 0, 99), "dc2", 500)) == 7
    mine = {key: unpack_record(key, value) for key, value in table(pair.two.machine, "dc2").items()}
    assert {(mine[flow(n).key].deadline_ms, mine[flow(n).key].updated_ms) for n in (5, 6)} == {(U64_MAX, 21)}
    assert {(mine[flow(n).key].deadline_ms, mine[flow(n).key].updated_ms) for n in (8, 9)} == {(U64_MAX, U64_MAX)}
    assert [pair.two.machine.flows_get([flow(n).key], 10**15)[0] is not None for n in (5, 6, 8, 9)] == [True] * 4


def test_a_takeover_of_a_forgotten_origin_leaves_nothing(pair: Pair) -> None:
    put(pair.two, "dc2", flow(4, 9), flow(1, 50))
    delete(pair.two, "dc2", flow(1))
    pair.two.do(Kind.LINK_SET, encode_link_set("dc1", LinkSet.FORGET))
    assert pair.two.do(Kind.LINK_TAKE, encode_take(Rows("dc1", 16, 0, 9), "dc2")) == 2, "flows that have ended are not taken over"
    assert pair.two.machine.flows_counts() == {"dc2": 3}


@pytest.mark.parametrize("seed", range(5))
def test_both_find_the_same_after_any_history(seed: int) -> None:
    """Flows are written, moved and deleted in both datacenters while the links are up, delayed or partitioned for a
    long time."""
    some, pair = random.Random(seed), Pair()
    pair.live()
    newest: dict[int, tuple[str, int]] = {}
    """Maps a flow number to the datacenter that wrote its last record and that record's time (0 if the flow has
    ended)."""
    sides = (("dc1", pair.one, "dc2", pair.two), ("dc2", pair.two, "dc1", pair.one))
    for now_ms in range(1, 400):
        number = some.randrange(30)
        key = flow(number).key
        origin, cluster, other, there = some.choice(sides)
        if some.random() < 0.6:
            put(cluster, origin, flow(number, now_ms, backend_name="x" * (number % 5 == 0)))
            newest[number] = (origin, now_ms)
        else:
            is_unheard = key in table(there.machine, other) and key not in rows(cluster, other)
            if cluster.do(Kind.FLOW_DELETE, encode_delete(origin, [key])) and newest.get(number, ("",))[0] == origin:
                newest[number] = (origin, 0)
                if is_unheard:  # a record that had not arrived when the flow ended can reappear after a long partition
                    del newest[number]
        draw = some.random()
        if draw < 0.2:
            some.choice(pair.links).live()
        elif draw < 0.23:
            pair.whole()
    if seed % 2:
        pair.whole()
    pair.live()
    for number, (origin, written_ms) in newest.items():
        assert pair.found(flow(number)) == [origin if written_ms else ""] * 2, f"seed {seed}, flow {number}"
    assert {bool(written_ms) for _, written_ms in newest.values()} == {True, False}


def rows(of: Cluster, origin: str) -> set[bytes]:
    """Returns the keys of all rows, including superseded ones."""
    stores = [store for table in of.machine._state.tables.of(origin) for store in table.stores.values()]
    return {key for store in stores for key in store.keys[np.flatnonzero(store.states[: store.used])].tolist()}


def test_a_flow_that_is_over_twice_counts_once(pair: Pair) -> None:
    """The flow is created and deleted a second time before the other datacenter learns of the first."""
    for updated_ms in (20, 30):
        put(pair.two, "dc2", flow(1, updated_ms))
        delete(pair.two, "dc2", flow(1, updated_ms))
    assert pair.two.machine.flows_counts() == {"dc1": 2}
    pair.live()
    assert pair.found(flow(1)) == ["", ""]
    assert pair.two.machine.flows_counts() == {"dc1": 2}
