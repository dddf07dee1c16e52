"""Tests the REST endpoints for datacenter links, and waiting for a datacenter with `GET /v1/applied?datacenter=dc2` or
a write's `until` parameter."""

from dataclasses import fields
from typing import NoReturn

import pytest

from rocinante.errors import FailedPrecondition, ResourceExhausted, Unavailable
from rocinante.server.api.rest.context import RestServerState
from rocinante.server.api.rest.openapi.schemas import LINK_FIELDS
from rocinante.server.interfaces import LinkAction, LinkState, LinkView
from tests.integration.rest.flow_helpers import make_flow_json
from tests.integration.rest.harness import RestHarness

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


def test_link_fields_are_returned_in_camel_case(rest: RestHarness) -> None:
    rest.node.links.link_views = (DC2, LinkView("dc3", "dc3"))
    body = rest.json("GET", "/v1/links")
    assert (body["datacenter"], [link["datacenter"] for link in body["links"]]) == ("dc1", ["dc2", "dc3"])
    names = [field.name.split("_") for field in fields(LinkView)]
    expected = {
        first + "".join(map(str.title, other_words)): getattr(DC2, "_".join([first, *other_words]))
        for first, *other_words in names
    }
    assert body["links"][0] == expected | {"bytesPerSecond": 10.2, "skippedServices": []}


@pytest.mark.parametrize("action", LinkAction)
def test_link_admin_request_is_passed_to_node_and_returns_result(rest: RestHarness, action: LinkAction) -> None:
    rest.node.links.link_views = (DC2,)
    response = rest.http.post(f"/v1/links/dc2/{action}", json={})
    flows = 3 if action in (LinkAction.TAKEOVER, LinkAction.FORGET) else 0
    assert (response.status_code, response.json()) == (200, {"index": 1, "flows": flows, "left": 0})
    assert response.headers["rocinante-index"] == "1"
    assert rest.node.links.control_calls == [("dc2", action)]


def test_rejected_link_action_has_no_effect(rest: RestHarness) -> None:
    rest.node.links.link_views = (DC2,)
    assert "NOT_FOUND datacenter: 'dc9' is" in rest.error("POST", "/v1/links/dc9/pause", 404, json={})
    message = rest.error("POST", "/v1/links/dc2/halt", 400, json={})
    assert message == "INVALID_ARGUMENT action: must be one of pause, resume, resync, takeover, forget, not 'halt'"
    assert "content-type" in rest.error("POST", "/v1/links/dc2/forget", 400, content=b"{}")
    assert "is not a field" in rest.error("POST", "/v1/links/dc2/forget", 400, json={"flows": 1})
    rest.node.links.error = FailedPrecondition("dc2: is live; pause it first")
    assert "pause it first" in rest.error("POST", "/v1/links/dc2/takeover", 409, json={})
    assert rest.node.links.control_calls == []


def test_readyz_links_check_fails_until_remote_datacenters_are_synced(rest: RestHarness) -> None:
    def check_readiness(path: str = "/readyz?links") -> tuple[int, list[str]]:
        response = rest.http.get(path)
        return response.status_code, [line for line in response.text.splitlines() if "link" in line]

    links = rest.node.links
    assert check_readiness() == (200, [])
    links.link_views = (DC2, LinkView("dc3", "dc3", LinkState.LIVE, lag_ms=31_000))
    reason = "failed: not all of its flows have been received since this datacenter started"
    assert check_readiness() == (
        503,
        [f"[-]link from dc2 {reason}: full sync in progress", f"[-]link from dc3 {reason}: live, 31.0 s behind"],
    )
    assert check_readiness("/readyz") == (200, [])
    synced_link = LinkView("dc3", "dc3", LinkState.LIVE, lag_ms=2500, arrived=True)
    links.link_views = (DC2, synced_link)
    assert check_readiness()[0] == 503
    links.link_views = (synced_link,)
    assert check_readiness("/readyz?links&verbose") == (200, ["[+]link from dc3 ok: live, 2.5 s behind"])
    links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", since_ms=125_000, arrived=True),)
    assert check_readiness() == (
        200,
        ["[!]link from dc2 alarm: down for 125 s: connection refused. Readiness does not wait for it"],
    )


def test_applied_endpoint_waits_until_remote_datacenter_applies_index(rest: RestHarness) -> None:
    links = rest.node.links
    links.link_views = (LinkView("dc2", "dc2"),)
    assert rest.json("GET", "/v1/applied?index=7&datacenter=dc2")["index"] == 1007
    assert links.wait_calls == [("dc2", 7)]
    assert rest.json("GET", "/v1/applied?index=0&datacenter=dc1")["index"] < 1000, (
        "the local datacenter must not wait on a link"
    )
    assert "NOT_FOUND datacenter: 'dc3' is" in rest.error("GET", "/v1/applied?index=7&datacenter=dc3", 404)
    links.error = Unavailable("the link to dc2 is down")
    assert "the link to dc2 is down" in rest.error("GET", "/v1/applied?index=7&datacenter=dc2", 503)


def test_write_can_wait_until_remote_datacenter_has_applied_it(rest: RestHarness) -> None:
    links = rest.node.links
    links.link_views = (LinkView("dc2", "dc2"),)
    index = rest.json("POST", "/v1/flows?until=applied:dc2", json=[make_flow_json()])["index"]
    assert links.wait_calls == [("dc2", index)]
    for local_condition in ("committed", "applied:dc1"):
        assert rest.json("POST", f"/v1/flows?until={local_condition}", json=[make_flow_json()])["records"] == 1
    assert len(links.wait_calls) == 1
    links.error = Unavailable("the link to dc2 is down")
    error = rest.error("POST", "/v1/flows?until=applied:dc2", 503, json=[make_flow_json(port=7)])
    assert error.startswith("DEADLINE_EXCEEDED committed at log index")
    assert "not known to be applied by dc2 (the link to dc2 is down)" in error
    assert rest.json("GET", "/v1/flows")["total"] == 2, "the write must be applied locally"


@pytest.mark.parametrize("until", ["applied:dc3", "applied:", "applied:node1", "dc2", "all"])
def test_write_with_invalid_wait_condition_gets_400_and_has_no_effect(shared: RestHarness, until: str) -> None:
    shared.node.links.link_views = (LinkView("dc2", "dc2"),)
    error = shared.error("POST", f"/v1/flows?until={until}", 400, json=[make_flow_json()])
    assert "until: must be one of committed, applied:dc1, applied:dc2, not" in error
    assert shared.json("GET", "/v1/flows")["total"] == 0


def test_replication_wait_is_rejected_with_429_at_concurrency_limit(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def exhausted_slot(_context: RestServerState) -> NoReturn:
        raise ResourceExhausted("too many requests are waiting")

    rest.node.links.link_views = (LinkView("dc2", "dc2"),)
    monkeypatch.setattr(RestServerState, "consensus_slot", exhausted_slot)
    assert "too many" in rest.error("GET", "/v1/applied?index=7&datacenter=dc2", 429)
    assert rest.node.links.wait_calls == []


def test_openapi_allows_negative_clock_skew() -> None:
    assert LINK_FIELDS["clockSkewMs"]["type"] == "integer"
    assert "minimum" not in LINK_FIELDS["clockSkewMs"]
