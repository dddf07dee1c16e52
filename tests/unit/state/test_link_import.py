"""Tests that the changes of a linked origin are imported exactly once and in order, even if they are resent, and that
its flows expire by the source's clock on every read path.

Several leaders, including deposed ones, can pull the same flows concurrently, and their commands can be lost, delayed
or duplicated. These tests model the log by applying some of the commands, in any order and more than once. The replica
must only ever contain records that the source had, and a final puller must bring it fully up to date."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, ResourceExhausted, RocinanteError
from rocinante.flows import FlowFilter, encode_batch, packed, times_ms
from rocinante.state.command import Kind
from rocinante.state.links.commands import (
    ImportFlags,
    checked_changes,
    encode_changes,
    encode_import,
    encode_incarnation,
)
from rocinante.state.machine import StateMachine
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.flow_commands import Rows, encode_expire, encode_put
from rocinante.tables.links import CHANGES_PART, Imported, LinkPlace
from tests.unit.state.harness import Driver, content, digest
from tests.unit.state.link_helpers import (
    Cluster,
    Link,
    delete,
    driver,
    flow,
    gone,
    imports,
    linked,
    place,
    put,
    puts,
    table,
)


def test_packed_batches_travel_as_they_are_and_are_told_to_watchers() -> None:
    here = driver()
    (batch,) = encode_batch([flow(number * 10, updated_ms=number << 28) for number in range(200)])
    written = bytes(packed(batch))
    assert len(written) < len(batch) / 2
    assert imports(here, [FlowChanges(FlowChange.PUT, "dc1", written)]) == 1
    assert here.events is not None
    assert here.events.flows[0].batch == batch
    assert here.machine.flow_records_written == 200


def test_a_deletion_says_when_its_records_were_written() -> None:
    here = driver()
    imports(here, puts(flow(1, updated_ms=5), flow(2, updated_ms=6)))
    imports(here, gone(flow(2, updated_ms=6), flow(3, updated_ms=9)))
    assert here.events is not None
    assert here.events.flows == tuple(gone(flow(2, updated_ms=6)))
    assert list(table(here.machine)) == [flow(1).key]


def test_a_command_that_comes_again_or_from_another_place_changes_nothing() -> None:
    here = driver()
    changes, _ = encode_changes(puts(flow(1)))
    body = encode_import(
        "dc1", "dc1", LinkPlace(), LinkPlace(7, 5), source_ms=9, here_ms=8, flags=ImportFlags.NONE, changes=changes
    )
    assert here.do(Kind.LINK_IMPORT, body) == 1
    delete_there = gone(flow(1))
    assert imports(here, delete_there) == 1
    before = here.machine.imports
    assert here.do(Kind.LINK_IMPORT, body) == 0
    assert not here.changed()
    assert here.machine.imports == before
    assert here.machine.flows_count() == 0


def test_time_alone_may_move_and_never_goes_back() -> None:
    here = driver()
    imports(here, puts(flow(1)), source_ms=1000, here_ms=50)
    assert imports(here, (), place(here), source_ms=2000, here_ms=60) == 1
    assert imports(here, (), place(here), source_ms=1500, here_ms=70) == 1
    assert (here.machine.imports["dc1"].source_ms, here.machine.imports["dc1"].here_ms) == (2000, 70)
    with pytest.raises(InvalidArgument, match="twice"):
        imports(here, puts(flow(1)), place(here))


def test_a_change_that_is_none_is_left_out_and_counted() -> None:
    here = driver()
    good, _ = encode_changes(puts(flow(1)))
    better, _ = encode_changes(puts(flow(2)))
    bad = [
        good[:5] + b"X" + good[6:],  # not a batch
        b"\x02" + good[1:],  # expirations are not replicated
        b"\x01\0\0\0\x03\x10ab",  # truncated key
        b"\x01\0\0\0\0",
        b"\0\0\0\0\0",
    ]
    assert imports(here, b"".join([good, *bad, better]) + better[:-1]) == 1
    assert here.machine.imports["dc1"].refused == len(bad) + 1
    assert sorted(table(here.machine)) == sorted([flow(1).key, flow(2).key])


def test_what_came_over_a_network_is_looked_at_record_by_record() -> None:
    here = driver()
    many = [flow(number * 10, updated_ms=number << 28) for number in range(200)]
    good = encode_changes([*puts(flow(1), flow(7)), *gone(flow(1)), *puts(flow(2, backend_name="web"))])[0]
    (batch,) = encode_batch(many)
    bad = bytearray(batch)
    bad[12 + 90 * 5 + 16 + 22] = 99  # the sixth record's TCP state
    fixed, packed_too = ([FlowChanges(FlowChange.PUT, "dc1", bytes(some))] for some in (bad, packed(bytes(bad))))
    assert checked_changes(good) is good
    assert imports(here, checked_changes(good + encode_changes([*fixed, *packed_too])[0] + good + good[:20])) == 1
    assert here.machine.imports["dc1"].refused == 3
    assert sorted(table(here.machine)) == sorted([flow(2).key, flow(7).key])


def test_a_full_table_refuses_all_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 10)
    here = driver()
    before = digest(here.machine)
    with pytest.raises(ResourceExhausted, match="at most 10"):
        imports(here, [*puts(flow(1)), *puts(*(flow(number) for number in range(10)))])
    assert not here.changed()
    assert here.machine.imports == {}
    assert here.machine.flows_count() == 0
    assert digest(here.machine) != before, "the log position still advances"


def test_nobody_else_writes_under_a_linked_origin() -> None:
    here = driver()
    put(here, "dc1", flow(1))
    assert "dc1" not in here.machine.imports
    imports(here, puts(flow(2)))
    assert "dc1" in here.machine.imports
    with pytest.raises(FailedPrecondition, match="dc1"):
        here.do(Kind.FLOW_PUT, encode_put("dc1", encode_batch([flow(3)])[0]))
    put(here, "dc2", flow(3))


def test_a_cluster_gets_one_incarnation() -> None:
    here = driver()
    assert here.machine.incarnation == 0
    assert here.do(Kind.LINK_INCARNATION, encode_incarnation(99)) == 1
    assert here.do(Kind.LINK_INCARNATION, encode_incarnation(100)) == 0
    assert here.machine.incarnation == 99
    with pytest.raises(InvalidArgument, match="incarnation"):
        here.do(Kind.LINK_INCARNATION, encode_incarnation(0))


@pytest.mark.parametrize("kind", [kind for kind in Kind if kind >= Kind.LINK_INCARNATION])
def test_the_first_rules_do_not_know_links(kind: Kind) -> None:
    older = Driver()
    with pytest.raises(InvalidArgument, match=f"{int(kind)} is not a command that this version knows"):
        older.do(kind, encode_incarnation(1))


def test_a_table_is_exported_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 16)
    monkeypatch.setattr("rocinante.state.links.reads.EXPORT_OUTSIDE_BYTES", 400)
    source, here = driver(), driver()
    put(source, "dc1", *(flow(number) for number in range(100)))
    put(source, "dc1", *(flow(number, backend_name="x" * 50) for number in range(30, 50)))
    put(source, "dc2", flow(1))
    delete(source, "dc1", *(flow(number) for number in range(0, 100, 7)))
    cursor, pieces, records = b"", 0, 0
    while True:
        piece = source.machine.export_piece("dc1", cursor, now_ms=5)
        assert (piece.index, piece.now_ms) == (source.machine.position.index, 5)
        assert imports(here, piece.changes) == 1
        pieces, records, cursor = pieces + 1, records + piece.records, piece.cursor
        if not cursor:
            break
    assert pieces > 8
    assert table(here.machine) == table(source.machine)
    assert records == len(table(here.machine))
    assert source.machine.export_piece("dc9").cursor == b""


def test_who_has_the_last_change_of_an_origin_has_all_there_is_of_it() -> None:
    source = driver()
    put(source, "dc1", flow(1, deadline_ms=5))
    written = source.machine.position.index
    source.put(b"name", b"value")
    put(source, "dc2", flow(1))
    now = source.machine.position.index
    assert source.machine.index_to_have("dc1", now) == written
    assert source.machine.index_to_have("dc1", written - 1) == written - 1
    assert source.machine.index_to_have("dc1", now + 1) == now + 1, "the content of a future entry is unknown"
    source.do(Kind.FLOW_EXPIRE, encode_expire(9, Rows("dc1", 16, 0, 9)))
    assert table(source.machine) == {}
    assert source.machine.index_to_have("dc1", source.machine.position.index) == written, "expiry is not replicated, since every datacenter expires flows itself"
    delete(source, "dc2", flow(1))
    now = source.machine.position.index
    source.machine.restore(content(source.machine))
    assert source.machine.index_to_have("dc2", now) == now, "a snapshot does not store the index of the last change"


HOUR = 3_600_000
NOW = 10 * HOUR
"""Current time of the local cluster. The source's clock is one hour behind."""


@pytest.fixture
def here() -> Cluster:
    """Returns a cluster in which local flow 1 and dc1's flow 2 expire in 30 s, each by its origin's clock. dc1's flow
    12 never expires."""
    made = driver()
    made.machine.links.hold_ms = 120_000
    put(made, "dc2", flow(1, 5, NOW + 30_000))
    imports(made, puts(flow(2, 5, NOW - HOUR + 30_000), flow(12, 5)), source_ms=NOW - HOUR, here_ms=NOW)
    return made


def seen(machine: StateMachine, now_ms: int) -> set[int]:
    """Returns the numbers of the visible flows, and checks that all read paths agree."""
    numbers = (1, 2, 12)
    keys = [flow(number).key for number in numbers]
    every = FlowFilter()
    one_by_one = [machine.flows_get([key], now_ms)[0] for key in keys]
    together = machine.flows_get(keys * 4, now_ms)[:3]
    packed = machine.flows_lookup(b"".join(keys), now_ms)
    found = {number for number, entry in zip(numbers, one_by_one, strict=True) if entry}
    assert [bool(entry) for entry in together] == [bool(entry) for entry in one_by_one]
    assert [bool(byte) for byte in packed.found] == [bool(entry) for entry in one_by_one]
    assert len(machine.flows_list(every, 100, b"", now_ms).flows) == len(found)
    assert machine.flows_survey(every, now_ms).total() == len(found)
    assert len(machine.flows_first(every, "updated", 10, now_ms)) == len(found)
    batches, cursor = 0, b""
    while True:
        _, some, cursor = machine.flows_batches(every, cursor, now_ms)
        batches += sum(int.from_bytes(batch[8:12]) for batch in some)
        if not cursor:
            break
    assert batches == len(found)
    return found


def test_a_silent_source_stands_still_for_a_while(here: Cluster) -> None:
    machine = here.machine
    assert seen(machine, NOW) == {1, 2, 12}
    assert seen(machine, NOW + 60_000) == {2, 12}
    assert seen(machine, NOW + 149_999) == {2, 12}, "30 s of lifetime plus 120 s of hold time"
    assert seen(machine, NOW + 150_000) == {12}
    assert seen(machine, 0) == {1, 2, 12}, "time 0 disables deadline checks"
    assert machine.origin_now_ms("dc1", NOW + 121_000) == NOW - HOUR + 1_000
    assert machine.origin_now_ms("dc2", NOW) == NOW


def test_with_what_is_heard_time_moves(here: Cluster) -> None:
    imports(here, (), place(here), source_ms=NOW - HOUR + 30_000, here_ms=NOW + 1)
    assert seen(here.machine, NOW + 1) == {1, 12}


def test_expiry_uses_the_same_time(here: Cluster) -> None:
    machine = here.machine
    assert machine.flows_due(NOW + 149_999, origin="dc1").due == 0
    page = machine.flows_due(NOW + 150_000, origin="dc1")
    assert page.due == 1
    assert page.rows is not None
    assert here.do(Kind.FLOW_EXPIRE, encode_expire(machine.origin_now_ms("dc1", NOW + 150_000), page.rows)) == 1
    assert here.events is not None
    assert [change.kind for change in here.events.flows] == [FlowChange.EXPIRE]
    assert seen(machine, 0) == {1, 12}


def test_time_in_which_nobody_listened_was_no_silence(here: Cluster) -> None:
    """All nodes were down and restarted with a clock that is one hour ahead."""
    machine = here.machine
    machine.links.began_ms = NOW + HOUR
    assert machine.origin_now_ms("dc1", NOW + HOUR) == NOW - HOUR
    assert machine.flows_due(NOW + HOUR + 149_999, origin="dc1").due == 0
    assert machine.flows_due(NOW + HOUR + 150_000, origin="dc1").due == 1
    with machine.freeze() as frozen:
        snapshot = list(frozen.chunks())
    machine.restore(snapshot)
    assert machine.origin_now_ms("dc1", NOW + HOUR) == NOW - HOUR, "the start time is node-local and survives a restore"


INCARNATION = 7


class Puller:
    """Simulated leader that generates consecutive import commands from its initial link position, whether or not they
    are applied."""

    def __init__(self, source: Cluster, here: Cluster, dice: random.Random) -> None:
        self._source, self._dice = source, dice
        self._place = here.machine.imports.get("dc1", Imported()).place
        self._steps = self._pull()

    def next(self) -> bytes:
        return next(self._steps)

    def _pull(self) -> Iterator[bytes]:
        history = self._source.history
        begins = history[0].index if history else self._source.machine.position.index + 1
        if self._place.part or self._place.incarnation != INCARNATION or self._place.index < begins - 1:
            is_known = self._place.incarnation == INCARNATION and not self._place.is_in_table
            yield from self._changed() if is_known else self._table()
        while True:
            to = self._source.machine.position.index
            if to > self._place.index:
                to = self._dice.randint(self._place.index + 1, to)
            yield self._command(LinkPlace(INCARNATION, to), self._source.between(self._place.index, to, "dc1"))

    def _table(self) -> Iterator[bytes]:
        yield self._command(LinkPlace(0, self._dice.getrandbits(62), 1), b"", ImportFlags.BEGIN)
        for changes, piece in self._source.pieces("dc1"):
            if piece.cursor:
                yield self._command(self._place._replace(part=self._place.part + 1), changes)
            else:
                yield self._command(LinkPlace(INCARNATION, piece.index), changes, ImportFlags.WHOLE)

    def _changed(self) -> Iterator[bytes]:
        since = self._place
        for changes, piece in self._source.pieces("dc1", since.index):
            part = self._dice.randint(CHANGES_PART + 1, 2 * CHANGES_PART - 1)
            yield self._command(
                since._replace(part=part) if piece.cursor else LinkPlace(INCARNATION, piece.index), changes
            )

    def _command(self, following: LinkPlace, changes: bytes, flags: ImportFlags = ImportFlags.NONE) -> bytes:
        expected, self._place = self._place, following
        return encode_import("dc1", "dc1", expected, following, source_ms=1, here_ms=1, flags=flags, changes=changes)


@pytest.mark.parametrize("seed", range(4))
def test_whatever_the_log_takes_the_table_is_the_sources(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 8)
    dice, source, here = random.Random(seed), linked(INCARNATION), driver()
    pullers: list[Puller] = []
    wire: list[bytes] = []
    taken = 0
    for now_ms in range(1, 500):
        if dice.random() < 0.4:
            put(source, "dc1", *(flow(dice.randrange(60), now_ms) for _ in range(dice.randint(1, 8))))
        if dice.random() < 0.2:
            delete(source, "dc1", *(flow(dice.randrange(60)) for _ in range(6)))
        if dice.random() < 0.01:
            source.history.clear()
            pullers.clear()
        if dice.random() < 0.15 or not pullers:
            pullers = [*pullers[-2:], Puller(source, here, dice)]
        wire.append(dice.choice(pullers).next())
        if dice.random() < 0.9:
            body = dice.choice(wire[-3:])
            taken += here.outcome(Kind.LINK_IMPORT, body) == 1
        if dice.random() < 0.1 and here.machine.imports.get("dc1", Imported()).sweeping:
            Link(source, here, "dc1").sweep()
        if not place(here).part:
            assert newer_than_source(here, source) == []
    dice.shuffle(wire)
    for body in wire:
        outcome = here.outcome(Kind.LINK_IMPORT, body)
        assert not isinstance(outcome, RocinanteError)
    last = Puller(source, here, dice)
    while place(here) != LinkPlace(INCARNATION, source.machine.position.index):
        assert here.do(Kind.LINK_IMPORT, last.next()) == 1
    Link(source, here, "dc1").sweep()
    assert table(here.machine) == table(source.machine)
    assert taken > 50


def newer_than_source(here: Cluster, source: Cluster) -> list[bytes]:
    """Returns the keys whose local record is newer than the source's. There must be none."""
    there = table(source.machine)
    return [
        key
        for key, value in table(here.machine).items()
        if key in there and times_ms(value)[1] > times_ms(there[key])[1]
    ]


def test_what_two_pullers_bring_of_what_changed_does_not_mix(monkeypatch: pytest.MonkeyPatch) -> None:
    """The slow puller's first part has an older version of a flow, so the other puller's remaining parts must not
    continue it."""
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 1)
    dice, source, here = random.Random(1), linked(INCARNATION), driver()
    link = Link(source, here, "dc1")
    put(source, "dc1", *map(flow, range(6)))
    link.live()
    put(source, "dc1", *(flow(number, 2) for number in range(6)))
    source.history.clear()
    late = Puller(source, here, dice).next()
    put(source, "dc1", flow(0, 3))
    other = Puller(source, here, dice)
    taken = [here.outcome(Kind.LINK_IMPORT, body) for body in (late, *(other.next() for _ in range(9)))]
    assert taken == [1] + [0] * 9
    for _ in link.changed():
        pass
    assert table(here.machine) == table(source.machine)
