"""Tests of the peers protocol codec with captured and generated messages, and of the conversion from the cluster
client's changes to the agent's."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import suppress
from queue import SimpleQueue
from types import SimpleNamespace
from typing import cast

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.agents.haproxy.bounds import ENDLESS_MS
from rocinante.agents.haproxy.cluster import Change, ClientCluster
from rocinante.agents.haproxy.entry_codec import Heard, Told, layout_of
from rocinante.agents.haproxy.peer import Peer
from rocinante.agents.haproxy.protocol import (
    Ack,
    Announced,
    Event,
    FrameError,
    Pushed,
    Receiver,
    Stick,
    ack,
    define,
    frame,
)
from rocinante.agents.haproxy.tables import TableCopy
from rocinante.agents.haproxy.update_sender import Teacher
from rocinante.client import Client, EventKind
from rocinante.client.sticks import StickChange, changes_from
from rocinante.pb.v1 import stick_pb2
from rocinante.ratelimit import COUNTS
from rocinante.sticks import (
    TYPES,
    Column,
    KeyType,
    Rate,
    Shape,
    StickError,
    StickTable,
    Value,
    decode_data,
    encode_data,
    table_bytes,
    varint,
)
from rocinante.sticks.batch import AS_TABLE, GONE, Columns, StickEntry, encode_entries, read_columns, write_columns
from tests.integration.agents.haproxy.fake_peer import COUNTERS
from tests.integration.agents.haproxy.processes import WAIT_S

DEFINE = bytes.fromhex("0a8213 02 03776562 04 04 f1f69e01 f0d9dc0c 10f0971c")
UPDATE = bytes.fromhex("0a8017 00000005 7f000001 01 01 01 f7c78a9902 00 00 04 01 02 7331")
OURS = bytes.fromhex("0a8513 00000001 000927c0 cb007107 02 29 04 01 02 7332")
ACK = bytes.fromhex("0a84 05 01 00000002")


def test_what_a_stock_haproxy_sent() -> None:
    announced, pushed = Receiver().feed(DEFINE + UPDATE)
    assert isinstance(announced, Announced)
    table = announced.table.table
    assert (table.name, table.key_type, table.expire_ms) == ("web", KeyType.IPV4, 3_600_000)
    assert [column.type.number for column in table.columns] == [0, 4, 6, 16, 19]
    assert isinstance(pushed, Pushed)
    assert pushed.update == 5
    values = decode_data(table, pushed.entries[bytes((127, 0, 0, 1))])
    assert values["server_key"] == "s1"
    assert values["conn_cnt"] == 1
    assert define(2, table_bytes(table)) == DEFINE


def test_what_a_stock_haproxy_accepted() -> None:
    table = StickTable("web", KeyType.IPV4, 4, 600_000, (Column(TYPES[0]), Column(TYPES[19])))
    copy = TableCopy(table)
    copy.put([bytes((203, 0, 113, 7))], [encode_data(table, {"server_id": 2, "server_key": "s2"})], 0, None)
    teacher = Teacher(Peer("lb1", "1"), timed=True)
    sent = teacher.next([copy], 0)
    assert sent.startswith(define(1, table_bytes(table)))
    expected = frame(Stick.TIMED_UPDATE, bytes.fromhex("00000001 000927c0 cb007107 02 04 01 02 7332"))
    assert sent.removeprefix(define(1, table_bytes(table))) == expected
    assert ack(1, 2) == ACK
    assert list(Receiver().feed(ACK)) == [Ack(1, 2)]


NUMBERS = st.one_of(st.integers(0, 300), st.integers(0, 2**64 - 1))
NAMES = st.text(st.characters(codec="ascii", exclude_characters="\0"), max_size=12)


@st.composite
def tables(draw: st.DrawFn) -> StickTable:
    types = sorted(draw(st.sets(st.sampled_from(list(TYPES.values())), min_size=1, max_size=6)))
    columns = tuple(
        Column(
            each,
            draw(st.integers(1, 4)) if each.is_array else 1,
            draw(st.integers(1, 100_000)) if each.shape is Shape.RATE else 0,
        )
        for each in types
    )
    key_type = draw(st.sampled_from(KeyType))
    key_bytes = {KeyType.INT: 4, KeyType.IPV4: 4, KeyType.IPV6: 16}.get(key_type) or draw(st.integers(2, 40))
    return StickTable("t", key_type, key_bytes, draw(st.integers(1, 10**9)), columns)


@st.composite
def entries(draw: st.DrawFn, table: StickTable) -> dict[bytes, bytes]:
    if table.key_type is KeyType.STRING:
        keys = st.binary(max_size=table.key_bytes - 1).filter(lambda key: 0 not in key)
    else:
        keys = st.binary(min_size=table.key_bytes, max_size=table.key_bytes)
    found = {}
    for key in draw(st.lists(keys, max_size=8)):
        values: dict[str, Value] = {}
        for column in table.columns:
            items = tuple(draw(_item(column)) for _ in range(column.items))
            values[column.type.name] = items if column.type.is_array else items[0]
        found[key] = encode_data(table, values)
    return found


def _item(column: Column) -> st.SearchStrategy[int | str | Rate]:
    if column.type.shape is Shape.TEXT:
        return NAMES
    return st.builds(Rate, NUMBERS, NUMBERS, NUMBERS) if column.type.shape is Shape.RATE else NUMBERS


@given(st.data())
def test_what_one_is_taught_another_would_push(data: st.DataObject) -> None:
    """The round trip works for any table and any fragmentation of the byte stream."""
    table = data.draw(tables())
    there = data.draw(entries(table))
    copy = TableCopy(table)
    copy.put(list(there), list(there.values()), 0, None)
    teacher = Teacher(Peer("lb1", "1"), timed=data.draw(st.booleans()))
    sent = b""
    while made := teacher.next([copy], 0):
        sent += made
    cuts = sorted(data.draw(st.lists(st.integers(0, len(sent)), max_size=5)))
    receiver, heard = Receiver(), dict[bytes, bytes]()
    for begin, end in zip([0, *cuts], [*cuts, len(sent)], strict=True):
        for event in receiver.feed(sent[begin:end]):
            if isinstance(event, Pushed):
                assert event.table.table == table
                heard |= event.entries
    assert heard == there


@given(st.binary(max_size=200), st.data())
def test_any_bytes_give_events_or_a_reason(noise: bytes, data: st.DataObject) -> None:
    sent = DEFINE + data.draw(st.sampled_from((b"", UPDATE, b"\x0a\x80", b"\x0a\x85\x14"))) + noise
    found: list[Event] = []
    with suppress(FrameError, StickError):
        found.extend(Receiver().feed(sent))
    for event in found:
        if isinstance(event, Pushed):
            for value in event.entries.values():
                decode_data(event.table.table, value)


def test_names_of_servers_go_round() -> None:
    """A connection caches at most 128 server names."""
    table = StickTable("t", KeyType.IPV4, 4, 1000, (Column(TYPES[0]), Column(TYPES[19])))
    layout, told, heard = layout_of(table), Told(), Heard()
    for turn in range(3):
        for number in range(200):
            data = encode_data(table, {"server_id": turn, "server_key": f"s{number}"})
            for _ in range(2):
                said = told.known(layout).get(data) or told.said(layout, data)
                assert (heard.known(layout).get(said) or heard.stored(layout, said)) == data


def test_data_of_unknown_types_is_left_out_and_named_once() -> None:
    known = table_bytes(StickTable("t", KeyType.IPV4, 4, 1000, (Column(TYPES[1]),)))
    bits = known.index(varint(1 << 1), 4)
    newer = known[:bits] + varint(1 << 1 | 1 << 40) + known[bits + 1 :]
    receiver = Receiver()
    sent = frame(Stick.DEFINE, b"\x01" + newer) + frame(Stick.UPDATE, bytes.fromhex("00000001 7f000001 05 f001"))
    _, pushed, again = receiver.feed(sent * 2)  # the second definition repeats the first
    assert isinstance(pushed, Pushed)
    assert pushed.entries == {bytes((127, 0, 0, 1)): b"\x05"}
    assert again == pushed
    assert len(receiver.problems) == 1
    assert "40" in receiver.problems[0]


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"\x0a\x82\xff\xff\xff\xff\xff\xff\x01", "frame exceeds the limit"),
        (b"\x0a\x82\xff\xff\xff\x01", "frame of"),
        (b"\x01\x00", "reported a protocol error"),
        (DEFINE + bytes.fromhex("0a8005 00000001 7f"), "truncated update"),
        (DEFINE + bytes.fromhex("0a800a 00000001 7f000001 01 01"), "is truncated"),
        (DEFINE + UPDATE[:-3] + b"\x09s1", "is truncated"),
    ],
    ids=["endless", "long", "error", "key", "data", "name"],
)
def test_what_cannot_be_ends_with_a_reason(sent: bytes, reason: str) -> None:
    with pytest.raises((FrameError, StickError), match=reason):
        list(Receiver().feed(sent))


def test_who_only_writes_leaves_nothing_behind() -> None:
    """A HAProxy is not sent its own entries and so never acknowledges them. The agent must not retain them for it."""
    table = StickTable("t", KeyType.INT, 4, 60_000, (Column(TYPES[2]),))
    peer, copy = Peer("lb1", "1"), TableCopy(table)
    teacher = Teacher(peer, timed=True)
    for number in range(1, 6):
        copy.put([number.to_bytes(4)], [b"\1"], 0, peer)
        assert not teacher.next([copy], 0)
        assert peer.seen[copy].change == number
    copy.put([bytes(4)], [b"\1"], 0, None)
    assert teacher.next([copy], 0)
    copy.put([bytes(4)], [b"\2"], 0, peer)
    assert not teacher.next([copy], 0)
    assert peer.seen[copy].change == 5
    teacher.acknowledged(1, 1, 0.0)
    assert peer.seen[copy].change == 7
    assert not teacher.crossed(copy, {bytes(4): b"\3"})


@pytest.mark.parametrize("number", [0, 240, 2**60, 2**64 - 1])
def test_a_number_has_64_bits_at_most(number: int) -> None:
    """Accepted integers are later used to compute sums and ages, so they must be decodable."""
    layout = layout_of(StickTable("web", KeyType.IPV4, 4, 0, (Column(TYPES[13]),)))
    layout.check(varint(number))
    for more in (b"\xff" * 9 + b"\x0e", b"\xf0" + b"\xfe" * 8 + b"\x0e", b"\xff" * 9 + b"\x7f"):
        with pytest.raises(StickError):
            layout.check(more)


ENDLESS = COUNTERS._replace(expire_ms=0)


class Watch:
    """A fake watch that yields the given changes and then blocks until it is closed."""

    def __init__(self, *changes: StickChange) -> None:
        self._changes, self._closed = changes, threading.Event()
        self.close = self._closed.set

    def __iter__(self) -> Iterator[StickChange]:
        yield from self._changes
        self._closed.wait(WAIT_S)


@pytest.mark.parametrize("as_batch", [True, False], ids=["batch", "entries"])
@pytest.mark.parametrize(("table", "lives_ms"), [(COUNTERS, 60_000), (ENDLESS, ENDLESS_MS)], ids=["expire", "endless"])
def test_the_time_that_is_left_says_how_old_an_entry_is(table: StickTable, lives_ms: int, *, as_batch: bool) -> None:
    entries = tuple(
        StickEntry(bytes((0, 0, 0, number)), b"\1", left_ms)
        for number, left_ms in enumerate((lives_ms, lives_ms - 25_000, None))  # None: the writer did not specify a TTL
    )
    change = StickChange(EventKind.PUT, 1, table, entries=entries)
    if as_batch:
        change = change._replace(entries=(), batch=read_columns(encode_entries(entries)))
    watch = Watch(StickChange(EventKind.PUT, 1, COUNTS, entries=(StickEntry(bytes(32), b"\1\0"),)), change)
    client = SimpleNamespace(sticks=SimpleNamespace(watch=lambda **_: watch), close=lambda: None)
    cluster = ClientCluster(cast(Client, client), WAIT_S)
    heard: SimpleQueue[Change] = SimpleQueue()
    cluster.follow(heard.put)
    try:
        assert heard.get(timeout=WAIT_S).ages_ms == [0, 25_000, 0], "rate limit counters are skipped"
    finally:
        cluster.close()


def test_each_clear_in_a_snapshot_keeps_its_stamp() -> None:
    """The agent needs the stamp to determine which clears it has already seen."""
    keys = [bytes((0, 0, 0, number)) for number in range(3)]
    stamps, left_ms = np.array([5, 7, 5], np.uint64), np.full(3, AS_TABLE, np.uint32)
    lengths, gone = np.full(3, 4, np.uint16), np.full(3, GONE, np.uint16)
    batch = write_columns(Columns(stamps, left_ms, lengths, gone, b"".join(keys), b""))
    message = stick_pb2.StickBatch(definition=table_bytes(COUNTERS), batch=batch)
    found = [(change.keys, change.stamp) for change in changes_from(message, 1, batches=True)]
    assert found == [((keys[0], keys[2]), 5), ((keys[1],), 7)]
