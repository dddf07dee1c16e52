"""Tests deleting flows by filter (`DELETE /v1/flows`) and cutting their connections (`POST /v1/flows/cut`)."""

import pytest

from rocinante import limits
from rocinante.client.rest import RestClient
from rocinante.server.api.handlers import flows
from rocinante.state.command import CommandKind
from rocinante.tables import constants
from tests.integration.rest.flow_helpers import make_flow_json
from tests.integration.rest.harness import RestHarness, fail_one_proposal


def write_flows(rest: RestHarness, *flows: object, origin: str = "") -> None:
    rest.json("POST", "/v1/flows", json=list(flows), params={"origin": origin} if origin else {})


def test_delete_continues_from_cursor(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "FLOW_EXPIRE_ROWS_MAX", 10)
    monkeypatch.setattr(limits, "FLOW_DELETE_CALL_S", 0.0)
    write_flows(rest, *(make_flow_json(f"192.0.2.{number}") for number in range(1, 36)))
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
def test_invalid_delete_names_parameter_and_deletes_nothing(shared: RestHarness, query: str, text: str) -> None:
    write_flows(shared, make_flow_json())
    assert text in shared.error("DELETE", f"/v1/flows{query}", 400)
    assert shared.node.state.count_flow_records() == 1


def test_interrupted_delete_reports_progress(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the partial count, a client that retries would count only the remaining flows."""
    write_flows(rest, make_flow_json(), make_flow_json("2001:db8::9"))
    fail_one_proposal(rest, monkeypatch, CommandKind.FLOW_END_WHERE)
    with RestClient(str(rest.http.base_url), discover=False) as client:
        assert client.flows.delete_where(everything=True).deleted == 2


def test_bulk_delete_returns_503_if_first_proposal_fails(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    write_flows(rest, make_flow_json())
    fail_one_proposal(rest, monkeypatch, CommandKind.FLOW_END_WHERE, after=0)
    assert "the leader has changed" in rest.error("DELETE", "/v1/flows?all", 503)


def test_bulk_connection_termination_resumes_from_cursor(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flows, "_CUT_PAGE_RECORDS", 10)
    monkeypatch.setattr(limits, "FLOW_DELETE_CALL_S", 0.0)
    write_flows(rest, *(make_flow_json(f"192.0.2.{number}") for number in range(1, 36)))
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
def test_connection_termination_with_invalid_parameter_has_no_effect(
    shared: RestHarness, query: str, text: str
) -> None:
    write_flows(shared, make_flow_json())
    assert text in shared.error("POST", f"/v1/flows/cut{query}", 400)
    assert "application_data" not in shared.json("GET", "/v1/flows")["flows"][0]


def test_interrupted_connection_termination_returns_count_and_cursor(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flows, "_CUT_PAGE_RECORDS", 10)
    write_flows(rest, *(make_flow_json(f"192.0.2.{number}") for number in range(1, 36)))
    fail_one_proposal(rest, monkeypatch, CommandKind.FLOW_PUT, after=2)
    first = rest.json("POST", "/v1/flows/cut?port=443")
    assert first["cut"] == 20
    assert rest.json("POST", f"/v1/flows/cut?port=443&cursor={first['cursor']}")["cut"] == 15
