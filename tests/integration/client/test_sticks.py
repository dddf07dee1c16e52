"""Tests of `client.sticks` against a real server and state machine."""

import pytest

from rocinante.client import Client, EventKind
from rocinante.client.stick_tables import StickChange
from rocinante.errors import InvalidArgument, NotFound, OutOfRange
from rocinante.pb.v1.stick_pb2 import StickBatch
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.stick_tables import split_batches
from rocinante.stick_tables import TYPES, Column, KeyType, Rate, StickTable, encode_data
from rocinante.stick_tables import constants as stick_constants
from rocinante.stick_tables.batch import StickEntry
from tests.integration.client.servers import InProcessCluster

COLUMNS = (Column(TYPES[4]), Column(TYPES[10], period_ms=10_000), Column(TYPES[19]))
WEB = StickTable("mypeers/wéb", KeyType.IPV4, 4, 3_600_000, COLUMNS)


def make_entry(address: str, server: str, count: int = 1, ttl_ms: int | None = None) -> StickEntry:
    data = encode_data(WEB, {"conn_cnt": count, "http_req_rate": Rate(5, 2, 3), "server_key": server})
    return StickEntry(WEB.key(address), data, ttl_ms)


def test_stick_entries_round_trip(client: Client) -> None:
    entries = [make_entry(f"192.0.2.{number}", "s1", number) for number in range(1, 100)]
    result = client.sticks.put(WEB, entries)
    assert result.entries == 99
    client.sticks.put(WEB, [make_entry("192.0.2.7", "s2")], source="lb1")
    local, other = client.sticks.get("mypeers/wéb", "192.0.2.7")
    assert (local.source, local.key_text, local.values()) == (
        "",
        "192.0.2.7",
        {"conn_cnt": 7, "http_req_rate": Rate(5, 2, 3), "server_key": "s1"},
    )
    assert (other.source, other.values()["server_key"]) == ("lb1", "s2")
    assert local.ttl_ms is not None
    assert 3_500_000 < local.ttl_ms <= 3_600_000
    assert 0 <= client.sticks.tables()[0].written_ms - local.written_ms < 60_000
    assert client.sticks.get("mypeers/wéb", "192.0.2.200") == ()
    assert len({stored.key for stored in client.sticks.list("mypeers/wéb", source="", page=10)}) == 99
    assert [stored.source for stored in client.sticks.list(source="lb1")] == ["lb1"]
    assert [(info.source, info.entries) for info in client.sticks.tables("mypeers/wéb")] == [("", 99), ("lb1", 1)]


ADDRESSES = ("192.0.2.7", "::ffff:192.0.2.7", "[2001:db8::7]", "2001:0DB8:0:0:0:0:0:0007", "2001:db8::7")


def test_stick_key_is_found_by_any_text_representation(client: Client) -> None:
    v6 = StickTable("v6", KeyType.IPV6, 16, 0, ())
    for address in ADDRESSES:
        client.sticks.put(v6, [StickEntry(v6.key(ADDRESSES[0]), b""), StickEntry(v6.key(ADDRESSES[2]), b"")])
        (stored,) = client.sticks.get("v6", address)
        assert stored.key == v6.key(address)
        assert client.sticks.clear("v6", address).cleared == 1
        (other,) = client.sticks.list("v6")
        assert client.sticks.clear("v6", other.key_text).cleared == 1
    users = StickTable("users", KeyType.STRING, 9, 0, ())
    keys = [b"", b" a ", b"caf\xe9", "café".encode(), b"caf\\xe9", b"a\tb\x1b", b"\\", b"\xff" * 8]
    client.sticks.put(users, [StickEntry(key, b"") for key in keys])
    remaining = {stored.key: stored.key_text for stored in client.sticks.list("users")}
    assert set(remaining) == set(keys)
    assert [stored.key for stored in client.sticks.get("users", "caf\\xe9")] == [b"caf\\xe9", b"caf\xe9"], (
        "both keys have the same string form"
    )
    assert client.sticks.get("users", "caf\udce9")[0].key == b"caf\\xe9", (
        "surrogate escapes from a command line must work"
    )
    while remaining:
        key, text = remaining.popitem()
        cleared = {key} | {item for item in remaining if remaining[item] == text}
        assert client.sticks.clear("users", text).cleared == len(cleared)
        remaining = {item: text for item, text in remaining.items() if item not in cleared}
        assert {stored.key for stored in client.sticks.list("users")} == set(remaining)


def test_stick_entries_are_listed_and_cleared_by_backend_server(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.limits.FLOW_DELETE_CALL_S", 0.0)  # forces a separate call for each step
    monkeypatch.setattr("rocinante.server.api.handlers.stick_tables._CLEAR_STEP_ENTRIES", 300)
    for source in ("", "lb1"):
        entries = [
            StickEntry(number.to_bytes(4), make_entry("0.0.0.0", f"s{number % 3}").data) for number in range(1200)
        ]
        client.sticks.put(WEB, entries, source=source)
    client.sticks.put(WEB._replace(name="other"), [make_entry("192.0.2.1", "s2")])
    assert {stored.key[3] % 3 for stored in client.sticks.list("mypeers/wéb", source="", server="s0")} == {0, 1, 2}
    assert len(list(client.sticks.list("mypeers/wéb", server="s2"))) == 800
    assert client.sticks.clear("mypeers/wéb", server="s2", source="lb1").cleared == 400
    assert client.sticks.clear("mypeers/wéb", server="s2").cleared == 400
    assert client.sticks.clear("mypeers/wéb", server="s2").cleared == 0
    assert len(list(client.sticks.list("mypeers/wéb"))) == 1600
    assert len(list(client.sticks.list("other", server="s2"))) == 1
    with pytest.raises(NotFound, match="stick table 'none' does not exist"):
        client.sticks.clear("none", server="s2")
    for invalid in ({"server": ""}, {"server": "s2", "key": "192.0.2.1"}):
        with pytest.raises(InvalidArgument, match="server"):
            client.sticks.clear("other", **invalid)  # type: ignore[arg-type]
    assert len(list(client.sticks.list("other"))) == 1


def test_stick_watch_reports_changes_and_writer(client: Client) -> None:
    client.sticks.put(WEB, [make_entry("192.0.2.1", "s1")])
    with client.sticks.watch("mypeers/wéb", snapshot=True) as changes:
        assert next(changes).kind is EventKind.RESET
        assert [item.key for item in next(changes).entries] == [WEB.key("192.0.2.1")]
        synced = next(changes)
        assert synced.kind is EventKind.SYNCED
        written = client.sticks.put(WEB, [make_entry("192.0.2.2", "s2", ttl_ms=1_000)], source="lb1", writer="me")
        change = next(changes)
        assert (change.kind, change.index, change.table) == (EventKind.PUT, written.index, WEB)
        assert (change.source, change.writer, change.datacenter) == ("lb1", "me", "")
        assert [item._replace(stamp=0) for item in change.entries] == [make_entry("192.0.2.2", "s2", ttl_ms=1_000)]
        assert client.sticks.clear("mypeers/wéb", "192.0.2.1").cleared == 1
        deletions = [next(changes), next(changes)]  # one for each source
        assert [(change.kind, change.keys) for change in deletions] == [(EventKind.DELETE, (WEB.key("192.0.2.1"),))] * 2
        assert client.sticks.clear("mypeers/wéb", everything=True).cleared == 1
        assert next(changes)._replace(index=0, stamp=0) == StickChange(EventKind.DELETE, 0, WEB, "")
    with client.sticks.watch(from_index=written.index - 1) as changes:
        assert next(changes).index == written.index
    assert list(client.sticks.list()) == []


def test_snapshot_can_include_cleared_entries(client: Client) -> None:
    """A subscriber that was disconnected may still hold the cleared entry."""
    client.sticks.put(WEB, [make_entry("192.0.2.1", "s1"), make_entry("192.0.2.2", "s1")])
    client.sticks.put(WEB, [make_entry("192.0.2.1", "s1")], source="lb1")
    client.sticks.clear("mypeers/wéb", "192.0.2.1", source="")
    client.sticks.clear("mypeers/wéb", source="lb1", everything=True)
    for include_cleared in (False, True):
        received = {}
        with client.sticks.watch(snapshot=True, cleared=include_cleared) as changes:
            while (change := next(changes)).kind is not EventKind.SYNCED:
                if change.table is not None:
                    received[change.kind, change.source] = change.keys or tuple(item.key for item in change.entries)
        assert received.pop((EventKind.PUT, "")) == (WEB.key("192.0.2.2"),)
        cleared = {(EventKind.DELETE, ""): (WEB.key("192.0.2.1"),), (EventKind.DELETE, "lb1"): ()}
        assert received == (cleared if include_cleared else {})


def test_large_log_entry_spans_several_responses(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "STICK_WATCH_RESPONSE_BYTES_MAX", 1)
    for source in ("lb1", "lb2", "lb3"):
        written = client.sticks.put(WEB, [make_entry("192.0.2.1", "s1")], source=source)
    with client.sticks.watch(from_index=written.index) as changes:
        index = client.sticks.clear("mypeers/wéb", "192.0.2.1").index
        deletions = [next(changes), next(changes), next(changes)]
        assert [(change.source, change.index) for change in deletions] == [
            ("lb1", index),
            ("lb2", index),
            ("lb3", index),
        ]
        client.sticks.put(WEB, [make_entry("192.0.2.1", "s1")])
        assert next(changes).kind is EventKind.PUT
    batches = [StickBatch(source=source, batch=b"12") for source in ("lb1", "lb2")]
    assert split_batches(batches) == [[batch] for batch in batches]
    assert split_batches([]) == [[]]


def test_large_put_is_split_into_batches(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stick_constants, "BATCH_ENTRIES_MAX", 600)
    ids = StickTable("ids", KeyType.INT, 4, 0, (Column(TYPES[0]),))
    entries = [StickEntry(number.to_bytes(4), b"\x01") for number in range(700)]
    assert client.sticks.put(ids, entries).entries == 700
    assert client.sticks.tables("ids")[0].entries == 700
    assert client.sticks.get("ids", "699")[0].ttl_ms is None
    assert sum(1 for _ in client.sticks.list("ids", page=100)) == 700


@pytest.mark.slow
def test_invalid_stick_calls_raise_specific_errors(client: Client, single_node: InProcessCluster) -> None:
    assert client.sticks.put(WEB, []).entries == 0
    for call, error, message in (
        (lambda: client.sticks.put(WEB, [StickEntry(b"123", b"")]), InvalidArgument, "key: has 3 bytes"),
        (lambda: client.sticks.put(WEB._replace(name=""), [make_entry("192.0.2.1", "")]), InvalidArgument, "name"),
        (
            lambda: client.sticks.put(WEB._replace(name="\ud800"), [make_entry("192.0.2.1", "")]),
            InvalidArgument,
            "name",
        ),
        (lambda: client.sticks.put(WEB, [make_entry("192.0.2.1", "")], source="x" * 256), InvalidArgument, "source"),
        (lambda: client.sticks.get("web", "192.0.2.1"), NotFound, "stick table 'web' does not exist"),
        (lambda: client.sticks.clear("web", everything=True), NotFound, "stick table 'web' does not exist"),
        (lambda: client.sticks.page(cursor=b"x"), InvalidArgument, "cursor"),
        (lambda: next(client.sticks.watch(from_index=10**9)), OutOfRange, "no longer retained"),
    ):
        with pytest.raises(error, match=message):
            call()
