"""Tests deleting flows by filter (`DELETE /v1/flows`) and cutting their connections (`POST /v1/flows/cut`)."""

from __future__ import annotations

import pytest

from rocinante import limits
from rocinante.client.rest import RestClient
from rocinante.server.api.handlers import flows
from rocinante.state.command import Kind
from rocinante.tables import bounds
from tests.integration.rest.flow_helpers import flow
from tests.integration.rest.harness import Rest, interrupt


def write(rest: Rest, *flows: object, origin: str = "") -> None:
    rest.json("POST", "/v1/flows", json=list(flows), params={"origin": origin} if origin else {})


def test_it_goes_on_by_cursor(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "FLOW_EXPIRE_ROWS_MAX", 10)
    monkeypatch.setattr(limits, "FLOW_DELETE_CALL_S", 0.0)
    write(rest, *(flow(f"192.0.2.{number}") for number in range(1, 36)))
    assert [page["deleted"] for page in rest.pages("DELETE", "/v1/flows", state="NONE")] == [10, 10, 10, 5]


@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("", "all: must be true to delete all flows without a filter"),
        ("?address=x", "address"),
        ("?all=perhaps", "all"),
        ("?all&cursor=zz", "cursor"),
        ("?all&colour=red", "colour"),
        ("?backend=&origin=*", "backend: must not be empty"),
        ("?state=NONE&address=", "address: must not be empty"),
        (f"?all&origin={'x' * 64}", "origin"),
    ],
)
def test_what_cannot_be_names_the_parameter_and_deletes_nothing(shared: Rest, query: str, text: str) -> None:
    write(shared, flow())
    assert text in shared.error("DELETE", f"/v1/flows{query}", 400)
    assert shared.node.state.flows_count() == 1


def test_a_deletion_that_is_interrupted_says_how_far_it_came(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the partial count, a client that retries would count only the remaining flows."""
    write(rest, flow(), flow("2001:db8::9"))
    interrupt(rest, monkeypatch, Kind.FLOW_DELETE_WHERE)
    with RestClient(str(rest.http.base_url), discover=False) as client:
        assert client.flows.delete_where(everything=True).deleted == 2


def test_a_deletion_that_did_nothing_says_why(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    write(rest, flow())
    interrupt(rest, monkeypatch, Kind.FLOW_DELETE_WHERE, after=0)
    assert "the leader has changed" in rest.error("DELETE", "/v1/flows?all", 503)


def test_a_cut_goes_on_by_cursor(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flows, "_CUT_PAGE_RECORDS", 10)
    monkeypatch.setattr(limits, "FLOW_DELETE_CALL_S", 0.0)
    write(rest, *(flow(f"192.0.2.{number}") for number in range(1, 36)))
    cut = [page["cut"] for page in rest.pages("POST", "/v1/flows/cut", port="443")]
    assert sum(cut) == 35
    assert cut[:3] == [10, 10, 10]


@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("", "all: must be true to cut all connections without a filter"),
        ("?address=x", "address"),
        ("?id=zz", "id: must be hexadecimal"),
        ("?id=00", "id: is not a valid flow key"),
        ("?id=00000406c0000201c6336407a11201bb&port=1", "id: cannot be combined with a filter"),
        ("?backend=&port=443", "backend: must not be empty"),
        ("?all&colour=red", "colour"),
    ],
)
def test_a_cut_that_cannot_be_names_the_parameter_and_cuts_nothing(shared: Rest, query: str, text: str) -> None:
    write(shared, flow())
    assert text in shared.error("POST", f"/v1/flows/cut{query}", 400)
    assert "application_data" not in shared.json("GET", "/v1/flows")["flows"][0]


def test_a_cut_that_is_interrupted_says_how_far_it_came(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flows, "_CUT_PAGE_RECORDS", 10)
    write(rest, *(flow(f"192.0.2.{number}") for number in range(1, 36)))
    interrupt(rest, monkeypatch, Kind.FLOW_PUT, after=2)
    first = rest.json("POST", "/v1/flows/cut?port=443")
    assert first["cut"] == 20
    assert rest.json("POST", f"/v1/flows/cut?port=443&cursor={first['cursor']}")["cut"] == 15
