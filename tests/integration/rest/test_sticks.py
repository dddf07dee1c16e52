"""Tests the REST endpoints for stick tables."""

import json
from urllib.parse import quote

import pytest

from rocinante.server.api.handlers.stick_tables import build_clear_bodies
from rocinante.state.command import CommandKind
from rocinante.stick_tables import TYPES, Column, KeyType, Rate, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.integration.rest.harness import RestHarness, fail_one_proposal
from tests.integration.rest.stick_helpers import WEB_TABLE, make_entry, put_entries

STRING_TABLE = StickTable("texts", KeyType.STRING, 33, 0, (Column(TYPES[4]),))
WEB_TABLE_PATH = f"/v1/stick/{quote(WEB_TABLE.name, safe='')}"


def test_tables_and_entries_are_listed(rest: RestHarness) -> None:
    put_entries(
        rest,
        WEB_TABLE,
        make_entry("192.0.2.7", conn_cnt=7, http_req_rate=Rate(0, 20, 0), server_key="s\udcff1", gpc=(1, 2)),
    )
    put_entries(rest, STRING_TABLE, StickEntry(b"", b"\x01"), StickEntry("ü/".encode(), b"\x02"))
    tables = rest.json("GET", "/v1/stick")["tables"]
    assert [(table["table"], table["key_type"], table["key_bytes"], table["entries"]) for table in tables] == [
        ("texts", "string", 32, 2),
        (WEB_TABLE.name, "ipv4", 4, 1),
    ]
    assert tables[1]["columns"][1:] == [
        {"name": "http_req_rate", "period_ms": 10_000},
        {"name": "server_key"},
        {"name": "gpc", "items": 2},
    ]
    (item,) = rest.json("GET", WEB_TABLE_PATH)["entries"]
    rate = item["values"].pop("http_req_rate")
    assert (item["key"], item["source"], item["values"]) == (
        "192.0.2.7",
        "",
        {"conn_cnt": 7, "server_key": "s\\xff1", "gpc": [1, 2]},
    )
    assert (rate["per_period"], rate["current"], rate["previous"]) == (20, 20, 0)
    assert 0 < item["left_ms"] <= 3_600_000
    assert rest.json("GET", "/v1/stick/texts?key=%C3%BC%2F")["entries"][0]["left_ms"] is None
    assert rest.json("GET", "/v1/stick/texts?key=")["entries"][0]["values"] == {"conn_cnt": 1}


def test_table_name_can_start_with_slash(rest: RestHarness) -> None:
    """Tables declared in HAProxy's `peers` section have such names."""
    put_entries(rest, STRING_TABLE._replace(name="/web"), StickEntry(b"a", b"\x01"))
    assert [item["key"] for item in rest.json("GET", "/v1/stick/%2Fweb")["entries"]] == ["a"]


def test_stick_table_api_supports_filtered_queries_and_deletion(rest: RestHarness) -> None:
    for source, count in (("lb1", 30), ("lb2", 20)):
        entries = [
            make_entry(f"192.0.2.{n}", conn_cnt=n, server_key=f"s{n % 2}", http_req_rate=Rate(0, n, 0))
            for n in range(count)
        ]
        put_entries(rest, WEB_TABLE, *entries, source=source)
    seen = [entry for page in rest.pages("GET", WEB_TABLE_PATH, sum=True, limit=7) for entry in page["entries"]]
    assert len(seen) == len({item["key"] for item in seen}) == 30
    sums = {item["key"]: (item["sources"], item["values"]["conn_cnt"]) for item in seen}
    assert (sums["192.0.2.5"], sums["192.0.2.25"]) == ((["lb1", "lb2"], 10), (["lb1"], 25))
    assert len(rest.json("GET", f"{WEB_TABLE_PATH}?source=lb2")["entries"]) == 20
    assert len(rest.json("GET", f"{WEB_TABLE_PATH}?server=s1&source=lb1")["entries"]) == 15
    busy = rest.json("GET", f"{WEB_TABLE_PATH}?sum&above=http_req_rate:30,conn_cnt:1")["entries"]
    assert {item["key"] for item in busy} == {f"192.0.2.{n}" for n in range(16, 20)}
    (item,) = rest.json("GET", f"{WEB_TABLE_PATH}?sum&key=192.0.2.19")["entries"]
    assert (item["values"]["conn_cnt"], item["values"]["http_req_rate"]["per_period"]) == (38, 38)
    assert rest.json("DELETE", f"{WEB_TABLE_PATH}?key=192.0.2.19&source=lb1")["cleared"] == 1
    assert rest.json("DELETE", f"{WEB_TABLE_PATH}?all=true")["cleared"] == 49
    assert rest.json("GET", WEB_TABLE_PATH)["entries"] == []


def test_delete_by_backend_server_removes_its_stick_table_entries(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.limits.FLOW_DELETE_CALL_S", 0.0)
    monkeypatch.setattr("rocinante.server.api.handlers.stick_tables._CLEAR_STEP_ENTRIES", 2)
    names = ("s1", "s\udcff1", "s1", "s\udcff1", "s1", "s1")
    put_entries(rest, WEB_TABLE, *[make_entry(f"192.0.2.{n}", server_key=name) for n, name in enumerate(names)])
    (item, _) = rest.json("GET", f"{WEB_TABLE_PATH}?server=s%5Cxff1")["entries"]
    assert item["values"]["server_key"] == "s\\xff1"
    assert rest.json("DELETE", f"{WEB_TABLE_PATH}?server=s%5Cxff1")["cleared"] == 2
    assert [page["cleared"] for page in rest.pages("DELETE", WEB_TABLE_PATH, server="s1")][:2] == [2, 2]
    assert rest.json("GET", WEB_TABLE_PATH)["entries"] == []
    for invalid_query in ("server=", "server=s1&key=192.0.2.1", "cursor=AAAA"):
        rest.error("DELETE", f"{WEB_TABLE_PATH}?{invalid_query}", 400)


def test_interrupted_clear_reports_progress(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.server.api.handlers.stick_tables._CLEAR_STEP_ENTRIES", 2)
    put_entries(rest, WEB_TABLE, *[make_entry(f"192.0.2.{n}", server_key="s1") for n in range(5)])
    fail_one_proposal(rest, monkeypatch, CommandKind.STICK_CLEAR)
    first = rest.json("DELETE", f"{WEB_TABLE_PATH}?server=s1")
    assert first["cleared"] == 2
    assert rest.json("DELETE", f"{WEB_TABLE_PATH}?server=s1&cursor={first['cursor']}")["cleared"] == 3


def test_delete_by_backend_server_keeps_concurrently_reassigned_entry(rest: RestHarness) -> None:
    put_entries(rest, WEB_TABLE, *[make_entry(f"192.0.2.{n}", server_key="s2") for n in range(3)])
    bodies, _ = build_clear_bodies(rest.node, WEB_TABLE.name, "s2", None, b"")
    put_entries(rest, WEB_TABLE, make_entry("192.0.2.1", server_key="s1"))
    assert sum(rest.node.propose(CommandKind.STICK_CLEAR, body).result(30).result for body in bodies) == 2  # type: ignore[misc]
    assert [item["key"] for item in rest.json("GET", WEB_TABLE_PATH)["entries"]] == ["192.0.2.1"]


@pytest.mark.parametrize(
    ("path", "status", "expected"),
    [
        ("/v1/stick/none", 404, "stick table 'none' does not exist"),
        ("/v1/stick/%FF", 400, "UTF-8"),
        (f"{WEB_TABLE_PATH}?key=nobody", 400, "expected an IPv4 address"),
        (f"{WEB_TABLE_PATH}?above=many", 400, "above"),
        (f"{WEB_TABLE_PATH}?above=conn_cnt:-1", 400, "above"),
        (f"{WEB_TABLE_PATH}?cursor=AAAA", 400, "cursor"),
        (f"{WEB_TABLE_PATH}?sum&source=lb1", 400, "source"),
        (f"{WEB_TABLE_PATH}?what=1", 400, "what"),
    ],
    ids=lambda value: str(value).partition("?")[2] or None,
)
def test_invalid_request_reports_cause(shared: RestHarness, path: str, status: int, expected: str) -> None:
    put_entries(shared, WEB_TABLE, make_entry("192.0.2.7"))
    assert expected in shared.error("GET", path, status)


def test_undecodable_entry_is_returned_as_raw_data(rest: RestHarness) -> None:
    put_entries(rest, WEB_TABLE, StickEntry(WEB_TABLE.key("192.0.2.1"), b"\x01"), make_entry("192.0.2.2"))
    broken, intact = rest.json("GET", WEB_TABLE_PATH)["entries"]
    assert (broken["values"], broken["data"]) == ({}, "01")
    assert "truncated" in broken["problem"]
    assert intact["values"]["conn_cnt"] == 0


def test_event_stream_reports_puts_and_clears(rest: RestHarness) -> None:
    with rest.http.stream("GET", "/v1/events", params={"types": "stick", "table": WEB_TABLE.name}) as response:
        lines = response.iter_lines()
        while not next(lines).startswith("id:"):
            pass
        put_entries(rest, STRING_TABLE, StickEntry(b"a", b"\x01"))
        put_entries(rest, WEB_TABLE, make_entry("192.0.2.7", conn_cnt=7), source="lb1")
        rest.json("DELETE", f"{WEB_TABLE_PATH}?key=192.0.2.7")
        events = []
        for line in lines:
            if line.startswith("data:"):
                events.append(json.loads(line.removeprefix("data:")))
            if len(events) == 2:
                break
    assert [(item["type"], item["table"], item["source"]) for item in events] == [
        ("put", WEB_TABLE.name, "lb1"),
        ("clear", WEB_TABLE.name, "lb1"),
    ]
    assert events[0]["entries"][0]["values"]["conn_cnt"] == 7
    assert events[1]["keys"] == ["192.0.2.7"]
