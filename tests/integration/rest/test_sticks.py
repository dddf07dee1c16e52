"""Tests the REST endpoints for stick tables."""

from __future__ import annotations

import json
from urllib.parse import quote

import pytest

from rocinante.server.api.handlers.sticks import clear_bodies
from rocinante.state.command import Kind
from rocinante.sticks import TYPES, Column, KeyType, Rate, StickTable
from rocinante.sticks.batch import StickEntry
from tests.integration.rest.harness import Rest, interrupt
from tests.integration.rest.stick_helpers import WEB, entry, put

TEXTS = StickTable("texts", KeyType.STRING, 33, 0, (Column(TYPES[4]),))
PATH = f"/v1/stick/{quote(WEB.name, safe='')}"


def test_tables_and_their_entries(rest: Rest) -> None:
    put(rest, WEB, entry("192.0.2.7", conn_cnt=7, http_req_rate=Rate(0, 20, 0), server_key="s\udcff1", gpc=(1, 2)))
    put(rest, TEXTS, StickEntry(b"", b"\x01"), StickEntry("ü/".encode(), b"\x02"))
    tables = rest.json("GET", "/v1/stick")["tables"]
    assert [(table["table"], table["key_type"], table["key_bytes"], table["entries"]) for table in tables] == [
        ("texts", "string", 32, 2),
        (WEB.name, "ipv4", 4, 1),
    ]
    assert tables[1]["columns"][1:] == [
        {"name": "http_req_rate", "period_ms": 10_000},
        {"name": "server_key"},
        {"name": "gpc", "items": 2},
    ]
    (found,) = rest.json("GET", PATH)["entries"]
    rate = found["values"].pop("http_req_rate")
    assert (found["key"], found["source"], found["values"]) == (
        "192.0.2.7",
        "",
        {"conn_cnt": 7, "server_key": "s\\xff1", "gpc": [1, 2]},
    )
    assert (rate["per_period"], rate["current"], rate["previous"]) == (20, 20, 0)
    assert 0 < found["left_ms"] <= 3_600_000
    assert rest.json("GET", "/v1/stick/texts?key=%C3%BC%2F")["entries"][0]["left_ms"] is None
    assert rest.json("GET", "/v1/stick/texts?key=")["entries"][0]["values"] == {"conn_cnt": 1}


def test_a_name_may_begin_with_a_slash(rest: Rest) -> None:
    """Tables declared in HAProxy's `peers` section have such names."""
    put(rest, TEXTS._replace(name="/web"), StickEntry(b"a", b"\x01"))
    assert [each["key"] for each in rest.json("GET", "/v1/stick/%2Fweb")["entries"]] == ["a"]


def test_pages_filters_and_sums(rest: Rest) -> None:
    for source, count in (("lb1", 30), ("lb2", 20)):
        entries = [
            entry(f"192.0.2.{n}", conn_cnt=n, server_key=f"s{n % 2}", http_req_rate=Rate(0, n, 0)) for n in range(count)
        ]
        put(rest, WEB, *entries, source=source)
    seen = [entry for page in rest.pages("GET", PATH, sum=True, limit=7) for entry in page["entries"]]
    assert len(seen) == len({found["key"] for found in seen}) == 30
    sums = {found["key"]: (found["sources"], found["values"]["conn_cnt"]) for found in seen}
    assert (sums["192.0.2.5"], sums["192.0.2.25"]) == ((["lb1", "lb2"], 10), (["lb1"], 25))
    assert len(rest.json("GET", f"{PATH}?source=lb2")["entries"]) == 20
    assert len(rest.json("GET", f"{PATH}?server=s1&source=lb1")["entries"]) == 15
    busy = rest.json("GET", f"{PATH}?sum&above=http_req_rate:30,conn_cnt:1")["entries"]
    assert {found["key"] for found in busy} == {f"192.0.2.{n}" for n in range(16, 20)}
    (one,) = rest.json("GET", f"{PATH}?sum&key=192.0.2.19")["entries"]
    assert (one["values"]["conn_cnt"], one["values"]["http_req_rate"]["per_period"]) == (38, 38)
    assert rest.json("DELETE", f"{PATH}?key=192.0.2.19&source=lb1")["cleared"] == 1
    assert rest.json("DELETE", PATH)["cleared"] == 49
    assert rest.json("GET", PATH)["entries"] == []


def test_what_sticks_to_a_server_is_cleared(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.limits.FLOW_DELETE_CALL_S", 0.0)
    monkeypatch.setattr("rocinante.server.api.handlers.sticks._STEP_ENTRIES", 2)
    names = ("s1", "s\udcff1", "s1", "s\udcff1", "s1", "s1")
    put(rest, WEB, *[entry(f"192.0.2.{n}", server_key=name) for n, name in enumerate(names)])
    (found, _) = rest.json("GET", f"{PATH}?server=s%5Cxff1")["entries"]
    assert found["values"]["server_key"] == "s\\xff1"
    assert rest.json("DELETE", f"{PATH}?server=s%5Cxff1")["cleared"] == 2
    assert [done["cleared"] for done in rest.pages("DELETE", PATH, server="s1")][:2] == [2, 2]
    assert rest.json("GET", PATH)["entries"] == []
    for wrong in ("server=", "server=s1&key=192.0.2.1", "cursor=AAAA"):
        rest.error("DELETE", f"{PATH}?{wrong}", 400)


def test_a_clearing_that_is_interrupted_says_how_far_it_came(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.server.api.handlers.sticks._STEP_ENTRIES", 2)
    put(rest, WEB, *[entry(f"192.0.2.{n}", server_key="s1") for n in range(5)])
    interrupt(rest, monkeypatch, Kind.STICK_CLEAR)
    first = rest.json("DELETE", f"{PATH}?server=s1")
    assert first["cleared"] == 2
    assert rest.json("DELETE", f"{PATH}?server=s1&cursor={first['cursor']}")["cleared"] == 3


def test_a_client_that_has_moved_meanwhile_keeps_its_new_server(rest: Rest) -> None:
    put(rest, WEB, *[entry(f"192.0.2.{n}", server_key="s2") for n in range(3)])
    bodies, _ = clear_bodies(rest.node, WEB.name, "s2", None, b"")
    put(rest, WEB, entry("192.0.2.1", server_key="s1"))
    assert sum(rest.node.propose(Kind.STICK_CLEAR, body).result(30).result for body in bodies) == 2  # type: ignore[misc]
    assert [found["key"] for found in rest.json("GET", PATH)["entries"]] == ["192.0.2.1"]


@pytest.mark.parametrize(
    ("path", "status", "problem"),
    [
        ("/v1/stick/none", 404, "stick table 'none' does not exist"),
        ("/v1/stick/%FF", 400, "UTF-8"),
        (f"{PATH}?key=nobody", 400, "expected an IPv4 address"),
        (f"{PATH}?above=many", 400, "above"),
        (f"{PATH}?above=conn_cnt:-1", 400, "above"),
        (f"{PATH}?cursor=AAAA", 400, "cursor"),
        (f"{PATH}?sum&source=lb1", 400, "source"),
        (f"{PATH}?what=1", 400, "what"),
    ],
    ids=lambda value: str(value).partition("?")[2] or None,
)
def test_what_cannot_be_is_said(shared: Rest, path: str, status: int, problem: str) -> None:
    put(shared, WEB, entry("192.0.2.7"))
    assert problem in shared.error("GET", path, status)


def test_an_entry_that_cannot_be_read_is_shown_as_it_is(rest: Rest) -> None:
    put(rest, WEB, StickEntry(WEB.key("192.0.2.1"), b"\x01"), entry("192.0.2.2"))
    broken, whole = rest.json("GET", PATH)["entries"]
    assert (broken["values"], broken["data"]) == ({}, "01")
    assert "cut off" in broken["problem"]
    assert whole["values"]["conn_cnt"] == 0


def test_events_tell_what_is_written(rest: Rest) -> None:
    with rest.http.stream("GET", "/v1/events", params={"types": "stick", "table": WEB.name}) as answer:
        lines = answer.iter_lines()
        while not next(lines).startswith("id:"):
            pass
        put(rest, TEXTS, StickEntry(b"a", b"\x01"))
        put(rest, WEB, entry("192.0.2.7", conn_cnt=7), source="lb1")
        rest.json("DELETE", f"{PATH}?key=192.0.2.7")
        told = []
        for line in lines:
            if line.startswith("data:"):
                told.append(json.loads(line.removeprefix("data:")))
            if len(told) == 2:
                break
    assert [(one["type"], one["table"], one["source"]) for one in told] == [
        ("put", WEB.name, "lb1"),
        ("clear", WEB.name, "lb1"),
    ]
    assert told[0]["entries"][0]["values"]["conn_cnt"] == 7
    assert told[1]["keys"] == ["192.0.2.7"]
