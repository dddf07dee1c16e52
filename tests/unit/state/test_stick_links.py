"""Tests that stick tables converge across datacenters when changes arrive late, twice or through a full sync."""

from __future__ import annotations

from typing import NamedTuple

from hypothesis import example, given
from hypothesis import strategies as st

from rocinante.state.links.commands import encode_sticks, read_changes
from rocinante.state.sticks import bounds
from rocinante.state.sticks.commands import StickChange
from rocinante.state.sticks.link_codec import read_change
from rocinante.sticks.batch import StickEntry, read_columns
from tests.unit.state.harness import Driver, copy, digest
from tests.unit.state.link_helpers import imports
from tests.unit.state.stick_datacenters import KEYS, TABLE, Datacenter, Linked
from tests.unit.state.stick_helpers import NOW_MS, clear, driver, expire, listed, put


class Write(NamedTuple):
    where: int
    keys: list[int]
    data: bytes


class Clear(NamedTuple):
    where: int
    key: int | None


class Follow(NamedTuple):
    where: int
    whom: int
    most: int
    again: int


class TakeAll(NamedTuple):
    where: int
    whom: int


PLACE = st.integers(0, 2)
STEPS = st.lists(
    st.one_of(
        st.builds(Write, PLACE, st.lists(st.integers(0, 3), min_size=1, max_size=3), st.binary(max_size=70)),
        st.builds(Clear, PLACE, st.one_of(st.none(), st.integers(0, 3))),
        st.builds(Follow, PLACE, PLACE, st.integers(0, 3), st.integers(0, 3)),
        st.builds(TakeAll, PLACE, PLACE),
    ),
    max_size=30,
)


@given(STEPS, st.lists(st.sampled_from((2, 3)), min_size=3, max_size=3))
def test_all_datacenters_end_with_the_same(steps: list[Write | Clear | Follow | TakeAll], rules: list[int]) -> None:
    every = [
        Datacenter(name, ahead_ms, each)
        for name, ahead_ms, each in zip(("dc1", "dc2", "dc3"), (0, 3_000, -3_000), rules, strict=True)
    ]
    for now_ms, step in zip(range(NOW_MS, NOW_MS + 12_000, 400), steps, strict=False):  # some changes arrive late
        here = every[step.where]
        match step:
            case Write(_, keys, data):
                put(here.driver, TABLE, *(StickEntry(KEYS[key], data) for key in keys), now_ms=now_ms + here.ahead_ms)
                here.keep()
            case Clear(_, key):
                keys_given = () if key is None else ((int(TABLE.key_type), KEYS[key]),)
                clear(here.driver, TABLE.name, *keys_given, now_ms=now_ms + here.ahead_ms)
                here.keep()
            case Follow(_, whom, most, again) if whom != step.where:
                here.follow(every[whom], now_ms, most, again)
            case TakeAll(_, whom) if whom != step.where:
                here.take_all(every[whom], now_ms)
            case _:
                pass
    now_ms = NOW_MS + 12_000
    for here in every:
        for other in every:
            if other is not here:
                here.follow(other, now_ms, len(other.told), 0)
    tables = [{key: data for key, (data, _) in listed(here.driver.machine, now_ms).items()} for here in every]
    assert tables[0] == tables[1] == tables[2]


class RingStep(NamedTuple):
    where: int
    what: Write | Clear | int
    """An integer is the number of changes to request from an origin. 0 requests a full sync."""
    whose: int


class InRing(Linked):
    """Replica that receives the changes of both other datacenters from its neighbor."""

    def keep(self) -> None:
        if self.driver.events is not None:
            self.told += self.driver.events.sticks

    def stream(self, origin: str) -> list[StickChange]:
        return [change for change in self.told if change.told_as == ("" if origin == self.name else origin)]

    def take(self, neighbour: InRing, origin: str, changes: bytes, part: int, now_ms: int) -> None:
        self.imports(origin, neighbour.name, changes, now_ms, part)
        self.keep()

    def follow(self, neighbour: InRing, origin: str, most: int, now_ms: int) -> None:
        stream, at = neighbour.stream(origin), self.reached.get(origin, 0)
        self.take(neighbour, origin, neighbour.driver.machine.encode_sticks(stream[at : at + most], now_ms), 0, now_ms)
        self.reached[origin] = min(len(stream), at + most)

    def take_all(self, neighbour: InRing, origin: str, now_ms: int) -> None:
        piece = neighbour.driver.machine.stick_piece(None, now_ms)
        self.take(neighbour, origin, piece.changes, 1, now_ms)
        while piece.place is not None:
            piece = neighbour.driver.machine.stick_piece(piece.place, now_ms)
            self.take(neighbour, origin, piece.changes, 1, now_ms)
        self.reached[origin] = len(neighbour.stream(origin))


@given(
    st.lists(
        st.builds(
            RingStep,
            PLACE,
            st.one_of(
                st.builds(Write, PLACE, st.lists(st.integers(0, 3), min_size=1, max_size=2), st.binary(max_size=3)),
                st.builds(Clear, PLACE, st.one_of(st.none(), st.integers(0, 3))),
                st.integers(0, 3),
            ),
            st.integers(1, 2),
        ),
        max_size=30,
    ),
    st.sampled_from((2, 3)),
)
@example([RingStep(1, Write(0, [0], b"1"), 1), RingStep(0, 0, 2)], 2)
def test_what_came_with_a_whole_table_goes_on_to_all_in_a_ring(steps: list[RingStep], rules: int) -> None:
    every = [InRing(f"dc{number}", rules) for number in range(3)]
    now_ms = NOW_MS
    for where, what, whose in steps:
        now_ms += 1
        here, neighbour, origin = every[where], every[(where + 1) % 3], every[(where + whose) % 3].name
        match what:
            case Write(_, keys, data):
                put(here.driver, TABLE, *(StickEntry(KEYS[key], data) for key in keys), now_ms=now_ms)
                here.keep()
            case Clear(_, key):
                keys_given = () if key is None else ((int(TABLE.key_type), KEYS[key]),)
                clear(here.driver, TABLE.name, *keys_given, now_ms=now_ms)
                here.keep()
            case 0:
                here.take_all(neighbour, origin, now_ms)
            case most:
                here.follow(neighbour, origin, most, now_ms)
    for _ in range(6):  # two full rounds
        for where, here in enumerate(every):
            for whose in (1, 2):
                here.follow(every[(where + 1) % 3], every[(where + whose) % 3].name, 1_000_000, now_ms)
    tables = [{key: data for key, (data, _) in listed(here.driver.machine, now_ms).items()} for here in every]
    assert tables[0] == tables[1] == tables[2]


def test_what_comes_by_a_link_lives_as_long_as_its_writer_said_and_is_passed_on_once() -> None:
    here, there = Datacenter("dc1", 0), Datacenter("dc2", -3_600_000)
    put(there.driver, TABLE, StickEntry(KEYS[1], b"1", 30_000), writer="lb", now_ms=NOW_MS - 3_600_000)
    there.keep()
    here.follow(there, NOW_MS + 500, 1, 0)
    assert here.driver.events is not None
    (change,) = here.driver.events.sticks
    assert (change.via, change.writer) == ("dc2", "lb")
    assert listed(here.driver.machine, NOW_MS + 500) == {(TABLE, "", KEYS[1]): (b"1", 30_000)}
    here.follow(there, NOW_MS + 21_000, 1, 1)
    assert not here.driver.changed()
    fresh = Datacenter("dc3", 0)
    fresh.take_all(here, NOW_MS + 10_500)
    assert listed(fresh.driver.machine, NOW_MS + 10_500) == {(TABLE, "", KEYS[1]): (b"1", 20_000)}


def test_what_was_cleared_does_not_come_back_until_nobody_can_have_it_any_more() -> None:
    here, there = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(there.driver, TABLE, *(StickEntry(key, b"old") for key in KEYS))
    there.keep()
    here.follow(there, NOW_MS, 1, 0)
    assert clear(here.driver, TABLE.name, (int(TABLE.key_type), KEYS[0]), now_ms=NOW_MS + 1) == 1
    here.driver = Driver(copy(here.driver.machine))
    here.take_all(there, NOW_MS + 59_000)
    assert len(listed(here.driver.machine, NOW_MS)) == 3
    there.take_all(here, NOW_MS + 2)
    assert len(listed(there.driver.machine, NOW_MS)) == 3
    assert clear(here.driver, TABLE.name, now_ms=NOW_MS + 3) == 3
    here.take_all(there, NOW_MS + 4)
    assert listed(here.driver.machine, NOW_MS) == {}
    ends_ms = NOW_MS + TABLE.expire_ms + bounds.CLEARED_BEYOND_MS
    expire(here.driver, ends_ms - 1_000)
    assert here.driver.machine.sticks_tables() != []
    expire(here.driver, ends_ms + bounds.TABLE_IDLE_MS)
    expire(here.driver, ends_ms + bounds.TABLE_IDLE_MS)
    assert here.driver.machine.sticks_tables() == []


def test_what_ended_while_the_link_was_down_does_not_come_back() -> None:
    """By then, no datacenter remembers that the entry was cleared or rewritten."""
    here, there = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(there.driver, TABLE, StickEntry(KEYS[0], b"old"), StickEntry(KEYS[1], b"old"), now_ms=NOW_MS)
    there.keep()
    clear(here.driver, TABLE.name, now_ms=NOW_MS)
    put(here.driver, TABLE, StickEntry(KEYS[0], b"new"), now_ms=NOW_MS + 1_000)
    here.keep()
    clear(here.driver, TABLE.name, (int(TABLE.key_type), KEYS[0]), now_ms=NOW_MS + 2_000)
    here.keep()
    now_ms = NOW_MS + 180_000
    for each in (here, there):
        expire(each.driver, now_ms)
    here.follow(there, now_ms, 9, 0)
    there.follow(here, now_ms, 9, 0)
    assert listed(here.driver.machine, now_ms) == listed(there.driver.machine, now_ms) == {}


def test_what_comes_late_has_the_time_left_that_it_has_where_it_was_written() -> None:
    here, there = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(there.driver, TABLE, *(StickEntry(key, b"1", 50_000) for key in KEYS[:2]))
    there.keep()
    clear(there.driver, TABLE.name, (int(TABLE.key_type), KEYS[1]), now_ms=NOW_MS + 1)
    there.keep()
    here.follow(there, NOW_MS + 20_000, 1, 0)
    assert listed(here.driver.machine, NOW_MS + 20_000) == {(TABLE, "", KEYS[0]): (b"1", 30_000)}


def test_what_comes_late_is_told_by_the_name_of_its_last_writer() -> None:
    here, there = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(there.driver, TABLE, *(StickEntry(key, b"1") for key in KEYS[:2]), writer="lb1")
    there.keep()
    put(there.driver, TABLE, StickEntry(KEYS[1], b"2"), now_ms=NOW_MS + 10, writer="lb2")
    there.keep()
    here.follow(there, NOW_MS + 20_000, 2, 0)
    assert here.driver.events is not None
    told = [(change.writer, read_columns(change.batch).pairs()) for change in here.driver.events.sticks]
    assert told == [("lb1", ([KEYS[0]], [b"1"])), ("lb2", ([KEYS[1]], [b"2"]))]


def test_an_entry_that_was_written_often_while_the_link_was_cut_is_sent_once() -> None:
    here, there = Datacenter("dc1", 0), Datacenter("dc2", 0)
    for number in range(1, 100):
        writer = f"lb{number % 2}"
        put(there.driver, TABLE, *(StickEntry(key, bytes([number])) for key in KEYS[: number % 3 + 1]), writer=writer)
        there.keep()
    sent = there.driver.machine.encode_sticks(there.told, NOW_MS + 20_000)
    frames = [read_change(content, "dc2") for _, content in read_changes(memoryview(sent)) if content is not None]
    entries = [entry for frame in frames for entry in read_columns(frame.batch).entries()]
    assert sorted((entry.key, entry.data) for entry in entries) == [(KEYS[0], b"c"), (KEYS[1], b"b"), (KEYS[2], b"b")]
    here.take(there, sent, NOW_MS + 20_000)
    assert listed(here.driver.machine, NOW_MS + 20_000) == listed(there.driver.machine, NOW_MS + 20_000)


def test_watchers_hear_which_entries_went_where_newer_ones_stay() -> None:
    here, there = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(there.driver, TABLE, *(StickEntry(key, b"1") for key in KEYS[:3]))
    there.keep()
    here.follow(there, NOW_MS, 1, 0)
    clear(there.driver, TABLE.name, now_ms=NOW_MS + 10)
    there.keep()
    put(here.driver, TABLE, StickEntry(KEYS[2], b"2"), StickEntry(KEYS[3], b"2"), now_ms=NOW_MS + 20)
    here.follow(there, NOW_MS + 30, 1, 0)
    assert here.driver.events is not None
    (change,) = here.driver.events.sticks
    (watched,) = change.watched()
    gone = list(read_columns(watched.batch).entries())
    assert [(entry.key, entry.is_gone) for entry in gone] == [(KEYS[0], True), (KEYS[1], True)]
    assert watched.via == "dc2"
    assert not change.batch, "other datacenters receive a clear of the entire table"
    assert {key for _, _, key in listed(here.driver.machine, NOW_MS + 30)} == {KEYS[2], KEYS[3]}

    clear(there.driver, TABLE.name, now_ms=NOW_MS + 40)
    there.keep()
    here.follow(there, NOW_MS + 50, 1, 0)
    assert here.driver.events is not None
    (change,) = here.driver.events.sticks
    assert change.watched() == (change,)
    assert listed(here.driver.machine, NOW_MS + 50) == {}


def test_a_change_that_is_none_is_refused_and_the_others_are_taken() -> None:
    here, there = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(there.driver, TABLE, StickEntry(KEYS[0], b"1"))
    there.keep()
    (good,) = there.told
    bad = good._replace(batch=bytes(good.batch)[:-1])
    changes = encode_sticks([bad, good]) + encode_sticks([good._replace(definition=b"\1")])
    assert imports(here.driver, changes, origin="dc2", here_ms=NOW_MS) == 1
    assert here.driver.machine.imports["dc2"].refused == 2
    assert len(listed(here.driver.machine)) == 1
    again = driver()
    assert imports(again, changes, origin="dc2", here_ms=NOW_MS) == 1
    assert digest(again.machine) == digest(here.driver.machine)
    assert read_columns(good.batch).size == 1
