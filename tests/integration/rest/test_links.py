"""Tests the REST endpoints for datacenter links, and waiting for a datacenter with `GET /v1/applied?datacenter=dc2` or
a write's `until` parameter."""

from __future__ import annotations

from dataclasses import fields
from typing import NoReturn

import pytest

from rocinante.errors import FailedPrecondition, ResourceExhausted, Unavailable
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.openapi.schemas import LINK
from rocinante.server.interfaces import LinkAction, LinkState, LinkView
from tests.integration.rest.flow_helpers import flow
from tests.integration.rest.harness import Rest

DC2 = LinkView(
    "dc2",
    "hub",
    LinkState.SYNCING,
    "full sync in progress",
    "192.0.2.20:35001",
    lag_ms=1500,
    lag_records=3,
    flows=4,
    records_total=5,
    bytes_total=6,
    full_syncs_total=7,
    refused_total=8,
    records_per_second=9.5,
    bytes_per_second=10.25,
    since_ms=11,
    out_state=LinkState.DOWN,
    out_lag_ms=12,
    out_lag_records=13,
    version="1.2.3",
    arrived=False,
    clock_skew_ms=-14,
    verifications_total=15,
    mismatches_total=16,
    diverged=True,
    out_ahead=True,
)


def test_each_field_of_a_link_is_answered_under_its_own_name(rest: Rest) -> None:
    rest.node.links.shown = (DC2, LinkView("dc3", "dc3"))
    found = rest.json("GET", "/v1/links")
    assert (found["datacenter"], [link["datacenter"] for link in found["links"]]) == ("dc1", ["dc2", "dc3"])
    names = [field.name.split("_") for field in fields(LinkView)]
    expected = {first + "".join(map(str.title, more)): getattr(DC2, "_".join([first, *more])) for first, *more in names}
    assert found["links"][0] == expected | {"bytesPerSecond": 10.2}


@pytest.mark.parametrize("action", LinkAction)
def test_an_action_reaches_the_node_and_says_what_it_did(rest: Rest, action: LinkAction) -> None:
    rest.node.links.shown = (DC2,)
    answer = rest.http.post(f"/v1/links/dc2/{action}", json={})
    flows = 3 if action in (LinkAction.TAKEOVER, LinkAction.FORGET) else 0
    assert (answer.status_code, answer.json()) == (200, {"index": 1, "flows": flows, "left": 0})
    assert answer.headers["rocinante-index"] == "1"
    assert rest.node.links.asked == [("dc2", action)]


def test_what_is_refused_does_nothing(rest: Rest) -> None:
    rest.node.links.shown = (DC2,)
    assert "NOT_FOUND datacenter: 'dc9' is" in rest.error("POST", "/v1/links/dc9/pause", 404, json={})
    says = rest.error("POST", "/v1/links/dc2/halt", 400, json={})
    assert says == "INVALID_ARGUMENT action: must be one of pause, resume, resync, takeover, forget, not 'halt'"
    assert "content-type" in rest.error("POST", "/v1/links/dc2/forget", 400, content=b"{}")
    assert "is not a field" in rest.error("POST", "/v1/links/dc2/forget", 400, json={"flows": 1})
    rest.node.links.refusal = FailedPrecondition("dc2: is live; pause it first")
    assert "pause it first" in rest.error("POST", "/v1/links/dc2/takeover", 409, json={})
    assert rest.node.links.asked == []


def test_readiness_with_links_waits_until_the_flows_of_each_have_come(rest: Rest) -> None:
    def ready(path: str = "/readyz?links") -> tuple[int, list[str]]:
        answer = rest.http.get(path)
        return answer.status_code, [line for line in answer.text.splitlines() if "link" in line]

    links = rest.node.links
    assert ready() == (200, [])
    links.shown = (DC2, LinkView("dc3", "dc3", LinkState.LIVE, lag_ms=31_000))
    reason = "failed: not all of its flows have been received since this datacenter started"
    assert ready() == (
        503,
        [f"[-]link from dc2 {reason}: full sync in progress", f"[-]link from dc3 {reason}: live, 31.0 s behind"],
    )
    assert ready("/readyz") == (200, [])
    came = LinkView("dc3", "dc3", LinkState.LIVE, lag_ms=2500, arrived=True)
    links.shown = (DC2, came)
    assert ready()[0] == 503
    links.shown = (came,)
    assert ready("/readyz?links&verbose") == (200, ["[+]link from dc3 ok: live, 2.5 s behind"])
    links.shown = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", since_ms=125_000, arrived=True),)
    assert ready() == (200, ["[!]link from dc2 alarm: down for 125 s: connection refused. Readiness does not wait for it"])


def test_another_datacenter_is_waited_for_by_its_link(rest: Rest) -> None:
    links = rest.node.links
    links.shown = (LinkView("dc2", "dc2"),)
    assert rest.json("GET", "/v1/applied?index=7&datacenter=dc2")["index"] == 1007
    assert links.waited == [("dc2", 7)]
    assert rest.json("GET", "/v1/applied?index=0&datacenter=dc1")["index"] < 1000, "the local datacenter must not wait on a link"
    assert "NOT_FOUND datacenter: 'dc3' is" in rest.error("GET", "/v1/applied?index=7&datacenter=dc3", 404)
    links.refusal = Unavailable("the link to dc2 is down")
    assert "the link to dc2 is down" in rest.error("GET", "/v1/applied?index=7&datacenter=dc2", 503)


def test_a_write_is_answered_when_another_datacenter_has_it(rest: Rest) -> None:
    links = rest.node.links
    links.shown = (LinkView("dc2", "dc2"),)
    index = rest.json("POST", "/v1/flows?until=applied:dc2", json=[flow()])["index"]
    assert links.waited == [("dc2", index)]
    for here in ("committed", "applied:dc1"):
        assert rest.json("POST", f"/v1/flows?until={here}", json=[flow()])["records"] == 1
    assert len(links.waited) == 1
    links.refusal = Unavailable("the link to dc2 is down")
    error = rest.error("POST", "/v1/flows?until=applied:dc2", 503, json=[flow(port=7)])
    assert error.startswith("DEADLINE_EXCEEDED committed at log index")
    assert "not known to be applied by dc2 (the link to dc2 is down)" in error
    assert rest.json("GET", "/v1/flows")["total"] == 2, "the write must be applied locally"


@pytest.mark.parametrize("until", ["applied:dc3", "applied:", "applied:node1", "dc2", "all"])
def test_what_cannot_be_waited_for_writes_nothing(shared: Rest, until: str) -> None:
    shared.node.links.shown = (LinkView("dc2", "dc2"),)
    error = shared.error("POST", f"/v1/flows?until={until}", 400, json=[flow()])
    assert "until: must be one of committed, applied:dc1, applied:dc2, not" in error
    assert shared.json("GET", "/v1/flows")["total"] == 0


def test_a_request_without_a_place_to_wait_makes_the_node_wait_for_nothing(
    rest: Rest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_context: RestContext) -> NoReturn:
        raise ResourceExhausted("too many requests are waiting")

    rest.node.links.shown = (LinkView("dc2", "dc2"),)
    monkeypatch.setattr(RestContext, "consensus_slot", full)
    assert "too many" in rest.error("GET", "/v1/applied?index=7&datacenter=dc2", 429)
    assert rest.node.links.waited == []


def test_openapi_allows_negative_clock_skew() -> None:
    assert LINK["clockSkewMs"]["type"] == "integer"
    assert "minimum" not in LINK["clockSkewMs"]
