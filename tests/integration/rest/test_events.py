"""Tests the server-sent event stream at `GET /v1/events`."""

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.net.tokens import bearer_header
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestContext, RestServerState
from rocinante.server.api.rest.events import EventStream, EventSubscription
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from tests.integration.rest.event_stream import EventReader, ServerSentEvent, parse_events
from tests.integration.rest.flow_helpers import make_flow_json
from tests.integration.rest.harness import RestHarness, serve_rest
from tests.support.local_node import LocalNode
from tests.support.policy_stores import OLD_TOKEN, RotatingPolicyStore


@contextmanager
def open_event_stream(
    rest: RestHarness, query: str = "", headers: dict[str, str] | None = None
) -> Iterator[EventReader]:
    with rest.http.stream("GET", f"/v1/events?{query}", headers=headers or {}) as response:
        assert response.status_code == 200
        assert response.headers["content-type"] == "text/event-stream"
        yield parse_events(response.iter_lines())


@pytest.mark.slow
def test_stream_sends_raft_role_first_then_changes_with_their_position_as_id(rest: RestHarness) -> None:
    with open_event_stream(rest) as stream:
        assert next(stream)[:2] == ("role", {"role": "leader", "term": 2, **get_leader_fields(rest)})
        put = rest.http.put("/v1/kv/a%0Ab", content=b"1\n2")
        event = next(stream)
        assert (event.name, get_index(event.id)) == ("kv", put.headers["rocinante-index"])
        assert (event.data["type"], event.data["key"], event.data["value"]) == ("put", "a\nb", "1\n2")
        rest.http.delete("/v1/kv/a%0Ab")
        assert next(stream).data["type"] == "delete"
        written = rest.json("POST", "/v1/flows", json=[make_flow_json(), make_flow_json(port=2)])
        event = next(stream)
        assert (event.name, get_index(event.id), event.data["records"]) == ("flow", str(written["index"]), 2)
        assert {item["source"]["port"] for item in event.data["flows"]} == {1000, 2}
        rest.http.delete(f"/v1/flows/{event.data['flows'][0]['id']}")
        assert next(stream).data["ids"] == [event.data["flows"][0]["id"]]
        rest.node.be_without_leader()
        assert next(stream)[:2] == ("role", {"role": "follower", "term": 2} | dict.fromkeys(get_leader_fields(rest)))


def get_index(position: str) -> str:
    return position.partition("-")[0]


def get_leader_fields(rest: RestHarness) -> dict[str, Any]:
    status = rest.json("GET", "/v1/status")
    return {name: status[name] for name in ("leader", "leader_name", "leader_endpoint", "leader_rest")}


def test_stream_resumes_after_last_event_id(rest: RestHarness) -> None:
    indexes = [rest.http.put(f"/v1/kv/{name}", content=b"").headers["rocinante-index"] for name in "abcd"]
    for query, headers in (("types=kv", {"Last-Event-ID": indexes[1]}), (f"types=kv&from_index={indexes[1]}", {})):
        with open_event_stream(rest, query, headers) as stream:
            assert [next(stream).data["key"] for _ in range(2)] == ["c", "d"]


@pytest.mark.slow
def test_stream_without_matching_events_can_resume(rest: RestHarness) -> None:
    """The stream's ID is first its start index and later the node's applied index, which skips only filtered
    changes."""
    with open_event_stream(rest, "types=kv,role&prefix=b") as stream:
        assert next(stream).name == "role"
        start_id = stream.last_id
    written = [rest.http.put(f"/v1/kv/{name}", content=b"").headers["rocinante-index"] for name in "ab"]
    with open_event_stream(rest, "types=kv,status&prefix=b", {"Last-Event-ID": start_id}) as stream:
        assert next(event for event in stream if event.name == "kv").data["key"] == "b"
        assert get_index(stream.last_id) == written[-1]
        last = rest.http.put("/v1/kv/a", content=b"").headers["rocinante-index"]
        while get_index(stream.last_id) != last:
            next(stream)
    rest.node.clear_watch_history()
    rest.http.put("/v1/kv/b2", content=b"")
    with open_event_stream(rest, "types=kv&prefix=b", {"Last-Event-ID": stream.last_id}) as stream:
        assert next(stream).data["key"] == "b2"


def test_batch_split_across_events_has_event_id_only_on_last_event(rest: RestHarness) -> None:
    count = constants.REST_EVENT_FLOWS_MAX + 10
    with open_event_stream(rest, "types=flow") as stream:
        rest.json("POST", "/v1/flows", json=[make_flow_json(port=port) for port in range(1, count + 1)])
        first, second = next(stream), next(stream)
    assert [len(part.data["flows"]) for part in (first, second)] == [constants.REST_EVENT_FLOWS_MAX, 10]
    assert first.id == ""
    assert second.id


@pytest.mark.slow
def test_stream_sends_only_requested_keys_flow_summaries_and_status(rest: RestHarness) -> None:
    with open_event_stream(rest, "types=kv,flow,status&prefix=a/&flows=summary") as stream:
        rest.http.put("/v1/kv/b", content=b"")
        rest.json("POST", "/v1/flows", json=[make_flow_json(), make_flow_json(port=2)])
        rest.http.put("/v1/kv/a/1", content=b"")
        seen: list[ServerSentEvent] = []
        while not seen or seen[-1].name != "kv":
            seen.append(next(stream))
        assert [event.data["key"] for event in seen if event.name == "kv"] == ["a/1"]
        (written,) = (event.data for event in seen if event.name == "flow")
        assert written == {"type": "put", "origin": "dc1", "records": 2, "index": written["index"]}
        status = next(stream)
        while status.name != "status" or not status.data["counts"]["flow_updates"]:
            status = next(stream)
        assert status.data["counts"] == {"entries": 3, "kv_events": 2, "flow_updates": 2}
        assert status.data["status"]["keys"] == 2


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("types=kv,foo", "types: contains 'foo'"),
        ("flows=some", "flows: must be one of full, summary"),
        ("from_index=x", "from_index: must be"),
        ("from=1", "from: is not a parameter"),
    ],
)
def test_invalid_stream_request_names_parameter(shared: RestHarness, query: str, expected: str) -> None:
    assert expected in shared.error("GET", f"/v1/events?{query}", 400)


@pytest.mark.slow
def test_unavailable_history_reports_resume_index(rest: RestHarness) -> None:
    with open_event_stream(rest, "types=kv", {"Last-Event-ID": "999999"}) as stream:
        (event,) = stream
    assert event.name == "fell-behind"
    assert get_index(event.id) == str(event.data["index"]) == str(rest.node.status().applied)


def test_slow_reader_gets_fell_behind_event() -> None:
    with LocalNode(watch_events_max=4) as node, serve_rest(node) as rest:
        environ = {"REQUEST_METHOD": "GET", "bottle.raw_path": "/v1/events"}
        caller = SimpleNamespace(current_principal=lambda: UNRESTRICTED_PRINCIPAL)
        ctx = RestContext(RestServerState(node, consensus_slots=1), environ, {}, UNRESTRICTED_PRINCIPAL, caller)
        stream = EventStream(ctx, EventSubscription(frozenset({"kv"})))
        chunks = stream.chunks()
        next(chunks)
        for number in range(6):
            rest.http.put("/v1/kv/k", content=str(number).encode())
        *_, last_chunk = chunks
        stream.close()
    assert b"event: fell-behind" in last_chunk
    assert b"the watch fell too far behind" in last_chunk


def test_stream_is_rejected_if_token_revoked_during_setup() -> None:
    policy_store = RotatingPolicyStore()
    with serve_rest(policy_store=policy_store) as rest:
        assert rest.http.get("/v1/events", headers=bearer_header(OLD_TOKEN)).status_code == 401
        assert policy_store.lookups == 2
        assert rest.node.watchers == 0


def test_server_stop_closes_streams(rest: RestHarness) -> None:
    with open_event_stream(rest) as stream:
        next(stream)
        rest.server.stop()
        assert list(stream) == []
    assert rest.node.watchers == 0


@pytest.mark.slow
def test_status_stream_opened_on_unready_node_counts_changes_once_ready(rest: RestHarness) -> None:
    rest.node.be_not_ready("replaying the log")
    assert "not ready: replaying the log" in rest.error("GET", "/v1/events?types=kv,status", 503)
    with open_event_stream(rest, "types=role,status") as stream:
        assert next(stream).data["role"] == "not_ready"
        assert next(stream).data["status"]["not_ready_reason"] == "replaying the log"
        rest.node.be_normal()
        assert next(event for event in stream if event.name == "role").data["role"] == "leader"
        for _ in range(2):  # The first status may be sent with the role, before the watch on changes is restarted.
            next(stream)
        rest.http.put("/v1/kv/a", content=b"1")
        assert next(event for event in stream if event.name == "status" and event.data["counts"]["kv_events"])


def test_flow_events_are_filtered_by_address_state_and_origin(rest: RestHarness) -> None:
    query = "types=flow&address=192.0.2.0/30&state=ESTABLISHED&origin=dc1"
    with open_event_stream(rest, query) as stream:
        matching = make_flow_json("192.0.2.1", tcp_state="ESTABLISHED")
        others = [
            make_flow_json("192.0.2.9", tcp_state="ESTABLISHED"),
            make_flow_json("192.0.2.2"),
            make_flow_json("2001:db8::1"),
        ]
        rest.json("POST", "/v1/flows", json=others)
        rest.json("POST", "/v1/flows?origin=dc2", json=[matching])
        rest.json("POST", "/v1/flows", json=[*others, matching])
        event = next(stream)
        assert [(item["source"]["address"], item["origin"]) for item in event.data["flows"]] == [("192.0.2.1", "dc1")]
        rest.json("DELETE", "/v1/flows?all")
        deletion = next(stream)
        assert (deletion.data["type"], deletion.data["records"]) == ("delete", 2), (
            "the TCP state of a deleted flow is unknown"
        )
    assert "address" in rest.error("GET", "/v1/events?address=x", 400)
