"""Compares the agent's flat entry store, and the updates that are encoded from it, with a dict."""

from random import Random

import pytest

from rocinante.agents.haproxy import constants, entry_store
from rocinante.agents.haproxy.entry_store import ReplicaEntry, ReplicaEntryStore
from rocinante.agents.haproxy.peer import HaproxyPeer
from rocinante.agents.haproxy.protocol import PeersProtocolDecoder, PushedUpdates
from rocinante.agents.haproxy.tables import TableReplica
from rocinante.agents.haproxy.update_sender import UpdateSender
from rocinante.stick_tables import TYPES, Column, KeyType, Rate, StickTable, decode_data, encode_data
from rocinante.stick_tables.packed_bytes import PackedBytes

SERVERS = StickTable("t", KeyType.STRING, 12, 60_000, (Column(TYPES[0]), Column(TYPES[19])))


def encode_server(name: str) -> bytes:
    return encode_data(SERVERS, {"server_id": 1, "server_key": name})


@pytest.mark.parametrize("key_type", [KeyType.STRING, KeyType.BINARY])
def test_store_behaves_like_dict(key_type: KeyType, monkeypatch: pytest.MonkeyPatch) -> None:
    """The writes include duplicate keys, oversized data and clears, and the store grows after rows were freed."""
    for name, rows in (("_INITIAL_CAPACITY_ROWS", 64), ("_GROWN_CAPACITY_ROWS", 1), ("_COPY_ROWS", 16)):
        monkeypatch.setattr(entry_store, name, rows)
    rng, store, expected = (
        Random(1),
        ReplicaEntryStore(SERVERS._replace(key_type=key_type)),
        dict[bytes, ReplicaEntry](),
    )
    all_keys = [b"k%d" % n if key_type is KeyType.STRING else n.to_bytes(12, "little") for n in range(600)]
    for change in range(1, 80):
        now_ms, keys = change * 10_000, rng.choices(all_keys[: 8 * change], k=rng.choice((0, 1, 5, change)))
        data = [encode_server("s" * rng.choice((0, 2, 2, 24, 25, 300))) for _ in keys]
        times_ms, author = [now_ms - rng.randrange(50_000) for _ in keys], rng.randrange(3)
        if change % 3:
            store.put(PackedBytes.pack(keys), PackedBytes.pack(data), times_ms, change, author)
            written = list[bytes | None](data)
        else:
            written = [rng.choice((item, None)) for item in data]
            store.put(keys, written, times_ms, change, author)
        expected |= {key: (item, ms, change, author) for key, item, ms in zip(keys, written, times_ms, strict=True)}
        store.delete(store.find_expired(0, store.row_count, now_ms))
        expected = {
            key: entry
            for key, entry in expected.items()
            if entry[1] + (constants.TOMBSTONE_TTL_MS if entry[0] is None else SERVERS.expire_ms) >= now_ms
        }
        assert len(store) == len(expected)
        assert store.get_many(all_keys) == expected
    assert store.row_count > 64
    assert dict(store) == expected


def receive(sender: UpdateSender, replicas: list[TableReplica], now_ms: int) -> list[PushedUpdates]:
    """Returns all pending updates, as HAProxy would decode them."""
    frames = b"".join(iter(lambda: sender.build_next_chunk(replicas, now_ms), b""))
    return [event for event in PeersProtocolDecoder().feed(frames) if isinstance(event, PushedUpdates)]


def test_updates_include_oversized_and_cleared_entries_but_not_expired_ones() -> None:
    replica, entries = TableReplica(SERVERS), {b"": encode_server("s1"), b"long": encode_server("s" * 400)}
    replica.put([*entries, b"expired"], [*entries.values(), encode_server("s1")], [1, 20_000, 0], None)
    replica.clear([b"cleared"], 0)
    (pushed,) = receive(UpdateSender(HaproxyPeer("lb1", "1"), timed=True), [replica], 60_000)
    assert pushed.entries == entries | {b"cleared": replica.layout.empty_data}
    assert pushed.ttls_ms == {b"": 1, b"long": 20_000, b"cleared": 1}


@pytest.mark.parametrize(("age_ms", "rate_age_ms"), [(100, 2**32 - 1), (101, 100), (5_000, 4_999)])
def test_entry_age_is_added_to_rates(age_ms: int, rate_age_ms: int) -> None:
    table = StickTable("t", KeyType.INT, 4, 60_000, (Column(TYPES[9]), Column(TYPES[10], 1, 10_000)))
    replica = TableReplica(table)
    replica.put([bytes(4)], [encode_data(table, {"http_req_cnt": 3, "http_req_rate": Rate(2**32 - 1, 4, 5)})], 0, None)
    (pushed,) = receive(UpdateSender(HaproxyPeer("lb1", "1"), timed=True), [replica], age_ms)
    assert decode_data(table, pushed.entries[bytes(4)]) == {"http_req_cnt": 3, "http_req_rate": Rate(rate_age_ms, 4, 5)}


def test_entry_is_skipped_if_other_definition_has_newer_one() -> None:
    old, new = TableReplica(SERVERS), TableReplica(SERVERS._replace(expire_ms=90_000))
    old.siblings, new.siblings = [new], [old]
    old.put([b"a", b"b", b"c"], [encode_server("s1")] * 3, 10, None)
    new.put([b"a", b"b"], [encode_server("s2")] * 2, [20, 5], None)
    updates = receive(UpdateSender(HaproxyPeer("lb1", "1"), timed=True), [old, new], 30)
    assert [list(pushed.entries) for pushed in updates] == [[b"b", b"c"], [b"a"]]


def test_queued_entry_is_skipped_after_its_row_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "SEND_BATCH_ENTRIES", 1)
    replica, sender = TableReplica(SERVERS), UpdateSender(HaproxyPeer("lb1", "1"), timed=True)
    replica.put([b"first"], [encode_server("s1")], 0, None)
    replica.clear([b"cleared"], 0)
    assert b"first" in sender.build_next_chunk([replica], 0)
    replica.sweep_expired_entries(constants.TOMBSTONE_TTL_MS + 1, 10)
    assert not sender.build_next_chunk([replica], constants.TOMBSTONE_TTL_MS + 1)
