"""Tests of the peers protocol codec with captured and generated messages, and of the conversion from the cluster
client's changes to the agent's."""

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

from rocinante.agents.haproxy.cluster import ClientStickTableCluster, WatchedTableChange
from rocinante.agents.haproxy.constants import FALLBACK_TTL_MS
from rocinante.agents.haproxy.entry_codec import get_entry_layout
from rocinante.agents.haproxy.peer import HaproxyPeer
from rocinante.agents.haproxy.protocol import (
    PeerEvent,
    PeersProtocolDecoder,
    PeersProtocolError,
    PushedUpdates,
    StickFrameType,
    TableAnnouncement,
    UpdateAck,
    encode_ack,
    encode_frame,
    encode_table_definition,
)
from rocinante.agents.haproxy.tables import TableReplica
from rocinante.agents.haproxy.update_codec import find_invalid_data
from rocinante.agents.haproxy.update_sender import UpdateSender
from rocinante.client import Client, EventKind
from rocinante.client.stick_tables import StickChange, decode_stick_changes
from rocinante.pb.v1 import stick_pb2
from rocinante.ratelimit import COUNTS_TABLE
from rocinante.stick_tables import (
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
from rocinante.stick_tables.batch import (
    USE_TABLE_TTL,
    StickEntry,
    StickEntryColumns,
    decode_stick_columns,
    encode_entries,
    encode_stick_columns,
)
from rocinante.stick_tables.layout import DELETED_LENGTH
from rocinante.stick_tables.packed_bytes import PackedBytes
from tests.integration.agents.haproxy.fake_peer import COUNTERS
from tests.integration.agents.haproxy.processes import WAIT_S

DEFINE = bytes.fromhex("0a8213 02 03776562 04 04 f1f69e01 f0d9dc0c 10f0971c")
UPDATE = bytes.fromhex("0a8017 00000005 7f000001 01 01 01 f7c78a9902 00 00 04 01 02 7331")
ACK = bytes.fromhex("0a84 05 01 00000002")


def test_decoder_parses_captured_haproxy_messages() -> None:
    announced, pushed = PeersProtocolDecoder().feed(DEFINE + UPDATE)
    assert isinstance(announced, TableAnnouncement)
    table = announced.table.table
    assert (table.name, table.key_type, table.expire_ms) == ("web", KeyType.IPV4, 3_600_000)
    assert [column.type.number for column in table.columns] == [0, 4, 6, 16, 19]
    assert isinstance(pushed, PushedUpdates)
    assert pushed.update_id == 5
    values = decode_data(table, pushed.entries[bytes((127, 0, 0, 1))])
    assert values["server_key"] == "s1"
    assert values["conn_cnt"] == 1
    assert encode_table_definition(2, table_bytes(table)) == DEFINE


def test_encoder_matches_messages_accepted_by_haproxy() -> None:
    table = StickTable("web", KeyType.IPV4, 4, 600_000, (Column(TYPES[0]), Column(TYPES[19])))
    replica = TableReplica(table)
    replica.put([bytes((203, 0, 113, 7))], [encode_data(table, {"server_id": 2, "server_key": "s2"})], 0, None)
    sender = UpdateSender(HaproxyPeer("lb1", "1"), timed=True)
    sent = sender.build_next_chunk([replica], 0)
    assert sent.startswith(encode_table_definition(1, table_bytes(table)))
    expected = encode_frame(StickFrameType.TIMED_UPDATE, bytes.fromhex("00000001 000927c0 cb007107 02 04 01 02 7332"))
    assert sent.removeprefix(encode_table_definition(1, table_bytes(table))) == expected
    assert encode_ack(1, 2) == ACK
    assert list(PeersProtocolDecoder().feed(ACK)) == [UpdateAck(1, 2)]


NUMBERS = st.one_of(st.integers(0, 300), st.integers(0, 2**64 - 1))
NAMES = st.text(st.characters(codec="ascii", exclude_characters="\0"), max_size=12)


@st.composite
def tables(draw: st.DrawFn) -> StickTable:
    types = sorted(draw(st.sets(st.sampled_from(list(TYPES.values())), min_size=1, max_size=6)))
    columns = tuple(
        Column(
            data_type,
            draw(st.integers(1, 4)) if data_type.is_array else 1,
            draw(st.integers(1, 100_000)) if data_type.shape is Shape.RATE else 0,
        )
        for data_type in types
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
    result = {}
    for key in draw(st.lists(keys, max_size=8)):
        values: dict[str, Value] = {}
        for column in table.columns:
            items = tuple(draw(column_item_strategy(column)) for _ in range(column.items))
            values[column.type.name] = items if column.type.is_array else items[0]
        result[key] = encode_data(table, values)
    return result


def column_item_strategy(column: Column) -> st.SearchStrategy[int | str | Rate]:
    if column.type.shape is Shape.TEXT:
        return NAMES
    return st.builds(Rate, NUMBERS, NUMBERS, NUMBERS) if column.type.shape is Shape.RATE else NUMBERS


@pytest.mark.slow
@given(st.data())
def test_updates_round_trip_through_codec(data: st.DataObject) -> None:
    """The round trip works for any table and any fragmentation of the byte stream."""
    table = data.draw(tables())
    expected = data.draw(entries(table))
    replica = TableReplica(table)
    replica.put(list(expected), list(expected.values()), 0, None)
    sender = UpdateSender(HaproxyPeer("lb1", "1"), timed=data.draw(st.booleans()))
    sent = b""
    while chunk := sender.build_next_chunk([replica], 0):
        sent += chunk
    split_offsets = sorted(data.draw(st.lists(st.integers(0, len(sent)), max_size=5)))
    decoder, decoded = PeersProtocolDecoder(), dict[bytes, bytes]()
    for start, end in zip([0, *split_offsets], [*split_offsets, len(sent)], strict=True):
        for event in decoder.feed(sent[start:end]):
            if isinstance(event, PushedUpdates):
                assert event.table.table == table
                decoded |= event.entries
    assert decoded == expected


@given(st.binary(max_size=200), st.data())
def test_arbitrary_bytes_yield_events_or_protocol_error(noise: bytes, data: st.DataObject) -> None:
    sent = DEFINE + data.draw(st.sampled_from((b"", UPDATE, b"\x0a\x80", b"\x0a\x85\x14"))) + noise
    events: list[PeerEvent] = []
    with suppress(PeersProtocolError, StickError):
        events.extend(PeersProtocolDecoder().feed(sent))
    for event in events:
        if isinstance(event, PushedUpdates):
            for value in event.entries.values():
                decode_data(event.table.table, value)


def test_server_name_ids_wrap_around() -> None:
    """A connection caches at most 128 server names."""
    table = StickTable("t", KeyType.IPV4, 4, 1000, (Column(TYPES[0]), Column(TYPES[19])))
    replica, sender = TableReplica(table), UpdateSender(HaproxyPeer("lb1", "1"), timed=True)
    decoder, keys = PeersProtocolDecoder(), [number.to_bytes(4) for number in range(400)]
    for server_id in range(3):
        data = [encode_data(table, {"server_id": server_id, "server_key": f"s{number // 2}"}) for number in range(400)]
        replica.put(keys, data, 0, None)
        *_, pushed = decoder.feed(sender.build_next_chunk([replica], 0))
        assert isinstance(pushed, PushedUpdates)
        assert pushed.entries == dict(zip(keys, data, strict=True))


def test_server_name_from_ignored_table_is_known_in_other_tables() -> None:
    """`type string len 1024` has keys of 1,025 bytes."""
    sent = b""
    for table_id, name, key_bytes, server_field in ((1, "urls", 1025, b"\x04\x01\x02s1"), (2, "app", 33, b"\x01\x01")):
        table = StickTable(name, KeyType.STRING, key_bytes, 1000, (Column(TYPES[19]),))
        sent += encode_table_definition(table_id, table_bytes(table))
        sent += encode_frame(StickFrameType.UPDATE, table_id.to_bytes(4) + b"\x01k" + server_field)
    decoder = PeersProtocolDecoder()
    _, pushed = decoder.feed(sent)
    assert isinstance(pushed, PushedUpdates)
    assert (pushed.table.table.name, pushed.entries) == ("app", {b"k": b"\x02s1"})
    assert decoder.warnings == ["ignoring a table: urls: its keys are too long: set `len 1023` or less"]


def test_unknown_data_types_are_ignored_and_reported_once() -> None:
    known = table_bytes(StickTable("t", KeyType.IPV4, 4, 1000, (Column(TYPES[1]),)))
    bits = known.index(varint(1 << 1), 4)
    newer = known[:bits] + varint(1 << 1 | 1 << 40) + known[bits + 1 :]
    decoder = PeersProtocolDecoder()
    sent = encode_frame(StickFrameType.DEFINE, b"\x01" + newer) + encode_frame(
        StickFrameType.UPDATE, bytes.fromhex("00000001 7f000001 05 f001")
    )
    _, pushed, repeated = decoder.feed(sent * 2)  # the second definition repeats the first
    assert isinstance(pushed, PushedUpdates)
    assert pushed.entries == {bytes((127, 0, 0, 1)): b"\x05"}
    assert repeated == pushed
    assert len(decoder.warnings) == 1
    assert "40" in decoder.warnings[0]


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"\x0a\x82\xff\xff\xff\xff\xff\xff\x01", "frame exceeds the limit"),
        (b"\x0a\x82\xff\xff\xff\x01", "frame of"),
        (b"\x01\x00", "reported a protocol error"),
        (DEFINE + bytes.fromhex("0a8005 00000001 7f"), "truncated update"),
        (DEFINE + bytes.fromhex("0a800a 00000001 7f000001 01 01"), "truncated update"),
        (DEFINE + UPDATE[:-3] + b"\x09s1", "is truncated"),
    ],
    ids=["endless", "long", "error", "key", "data", "name"],
)
def test_malformed_frame_raises_descriptive_error(sent: bytes, reason: str) -> None:
    with pytest.raises((PeersProtocolError, StickError), match=reason):
        list(PeersProtocolDecoder().feed(sent))


def test_sender_keeps_no_backlog_for_write_only_peer() -> None:
    """A HAProxy is not sent its own entries and so never acknowledges them. The agent must not retain them for it."""
    table = StickTable("t", KeyType.INT, 4, 60_000, (Column(TYPES[2]),))
    peer, replica = HaproxyPeer("lb1", "1"), TableReplica(table)
    sender = UpdateSender(peer, timed=True)
    for number in range(1, 6):
        replica.put([number.to_bytes(4)], [b"\1"], 0, peer)
        assert not sender.build_next_chunk([replica], 0)
        assert peer.progress[replica].change == number
    replica.put([bytes(4)], [b"\1"], 0, None)
    assert sender.build_next_chunk([replica], 0)
    replica.put([bytes(4)], [b"\2"], 0, peer)
    assert not sender.build_next_chunk([replica], 0)
    assert peer.progress[replica].change == 5
    sender.on_ack(1, 1, 0.0)
    assert peer.progress[replica].change == 7
    assert not sender.find_concurrent_keys(replica, {bytes(4): b"\3"})


@pytest.mark.parametrize("number", [0, 240, 2**60, 2**64 - 1])
def test_layout_rejects_integers_over_64_bits(number: int) -> None:
    """Accepted integers are later used to compute sums and ages, so they must be decodable."""
    layout = get_entry_layout(StickTable("web", KeyType.IPV4, 4, 0, (Column(TYPES[13]),)))
    oversized = (b"\xff" * 9 + b"\x0e", b"\xf0" + b"\xfe" * 8 + b"\x0e", b"\xff" * 9 + b"\x7f")
    assert find_invalid_data(PackedBytes.pack([varint(number), *oversized]), layout.format) == [1, 2, 3]


NO_EXPIRY_TABLE = COUNTERS._replace(expire_ms=0)


class FakeWatch:
    """A fake watch that yields the given changes and then blocks until it is closed."""

    def __init__(self, *changes: StickChange) -> None:
        self._changes, self._closed = changes, threading.Event()
        self.close = self._closed.set
        self.stream = SimpleNamespace(monitor_lag=lambda *_: SimpleNamespace(problem=""))
        self._lag_probe = None

    def __iter__(self) -> Iterator[StickChange]:
        yield from self._changes
        self._closed.wait(WAIT_S)


@pytest.mark.parametrize("as_batch", [True, False], ids=["batch", "entries"])
@pytest.mark.parametrize(
    ("table", "ttl_ms"), [(COUNTERS, 60_000), (NO_EXPIRY_TABLE, FALLBACK_TTL_MS)], ids=["expire", "endless"]
)
def test_entry_age_is_derived_from_remaining_ttl(table: StickTable, ttl_ms: int, *, as_batch: bool) -> None:
    entries = tuple(
        StickEntry(bytes((0, 0, 0, number)), b"\1", ttl_left_ms)
        for number, ttl_left_ms in enumerate((ttl_ms, ttl_ms - 25_000, None))  # None: the writer did not specify a TTL
    )
    change = StickChange(EventKind.PUT, 1, table, entries=entries)
    if as_batch:
        change = change._replace(entries=(), batch=decode_stick_columns(encode_entries(entries)))
    watch = FakeWatch(StickChange(EventKind.PUT, 1, COUNTS_TABLE, entries=(StickEntry(bytes(32), b"\1\0"),)), change)
    client = SimpleNamespace(sticks=SimpleNamespace(watch=lambda **_: watch), close=lambda: None)
    client._connection = SimpleNamespace(read=lambda *_: SimpleNamespace(now_ms=0))
    cluster = ClientStickTableCluster(cast(Client, client), WAIT_S)
    changes: SimpleQueue[WatchedTableChange] = SimpleQueue()
    cluster.start_watch(changes.put)
    try:
        assert np.array_equal(changes.get(timeout=WAIT_S).ages_ms, [0, 25_000, 0]), "rate limit counters are skipped"
    finally:
        cluster.close()


def test_snapshot_clears_keep_their_stamps() -> None:
    """The agent needs the stamp to determine which clears it has already seen."""
    keys = [bytes((0, 0, 0, number)) for number in range(3)]
    stamps, ttl_left_ms = np.array([5, 7, 5], np.uint64), np.full(3, USE_TABLE_TTL, np.uint32)
    lengths, deleted_lengths = np.full(3, 4, np.uint16), np.full(3, DELETED_LENGTH, np.uint16)
    batch = encode_stick_columns(StickEntryColumns(stamps, ttl_left_ms, lengths, deleted_lengths, b"".join(keys), b""))
    message = stick_pb2.StickBatch(definition=table_bytes(COUNTERS), batch=batch)
    clears = [(change.keys, change.stamp) for change in decode_stick_changes(message, 1, batches=True)]
    assert clears == [((keys[0], keys[2]), 5), ((keys[1],), 7)]
