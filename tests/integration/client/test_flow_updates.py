"""Tests of flow claims, compare-and-set and partial updates through gRPC, asyncio and REST."""

import time
from dataclasses import replace

import httpx
import pytest

from rocinante.client import Client, RestClient
from rocinante.client.flow_messages import FLOW_UPDATE
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, TcpState, decode_columns, encode_batch
from rocinante.formats.flow_messages import record_to_message
from rocinante.limits import FLOW_UPDATE_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2
from tests.integration.client.aio_adapter import blocking_client
from tests.integration.client.servers import WAIT_TIMEOUT_S, in_process_cluster

A, B, C = "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"


def make_record(number, backend=None, **fields):
    return FlowRecord(f"tcp 192.0.2.1:{1000 + number} > 198.51.100.7:443", backend=backend, **fields)


@pytest.fixture
def cluster():
    with in_process_cluster(rest=True) as cluster:
        yield cluster


@pytest.fixture(params=["grpc", "asyncio", "rest"])
def flows(request, cluster):
    clients = {
        "grpc": lambda: Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S),
        "asyncio": lambda: blocking_client(cluster.endpoints),
        "rest": lambda: RestClient(cluster.urls[0], timeout_s=WAIT_TIMEOUT_S),
    }
    with clients[request.param]() as client:
        yield client.flows


@pytest.fixture
def http(cluster):
    with httpx.Client(base_url=cluster.urls[0], trust_env=False, timeout=WAIT_TIMEOUT_S) as client:
        yield client


def test_put_if_absent_returns_existing_record_on_conflict(flows):
    first = flows.put(make_record(1, A), if_absent=True)
    second = flows.put(FlowRecord(make_record(1).original.turned(), backend=B), if_absent=True)
    assert (first.applied, first.backend, second.applied, second.backend) == (True, A, False, A)
    assert second.entry == first.entry == flows.get(make_record(1))
    assert second.index > first.index


def test_put_if_absent_returns_results_in_order_for_mixed_record_types(flows):
    v6 = FlowRecord("udp [2001:db8::1]:1 > [2001:db8::2]:2", backend=B)
    flows.put([make_record(2, A), replace(v6, backend=C)])
    outcomes = flows.put(
        [make_record(1, B, backend_name="web"), v6, make_record(2, B), make_record(3, B)], if_absent=True
    )
    assert [(outcome.applied, outcome.backend) for outcome in outcomes] == [
        (True, B),
        (False, C),
        (False, A),
        (True, B),
    ]
    assert (outcomes.applied.tolist(), outcomes.records) == ([True, False, False, True], 2)
    assert outcomes[-4].record.backend_name == "web"
    assert list(flows.put([], if_absent=True)) == []


@pytest.mark.slow
@pytest.mark.parametrize("form", [list, bytes, decode_columns])
def test_put_if_absent_splits_large_batch(client, form):
    records = [make_record(number, A) for number in range(FLOW_UPDATE_RECORDS_MAX + 50)]
    client.flows.put(replace(records[-2], backend=B))
    outcomes = client.flows.put(records if form is list else form(encode_batch(records)[0]), if_absent=True)
    assert (len(outcomes), outcomes.records) == (len(records), len(records) - 1)
    assert [outcome.backend for outcome in outcomes[-3:]] == [A, B, A]
    assert outcomes[-1].record.original == records[-1].original


def test_compare_and_set_changes_backend_only_for_first_caller(flows):
    failed_backend = flows.put(make_record(1, A), if_absent=True).backend
    outcomes = [flows.put(make_record(1, new), if_backend=failed_backend) for new in (B, C)]
    assert [(outcome.applied, outcome.backend) for outcome in outcomes] == [(True, B), (False, B)]
    missing = flows.put(make_record(2, B), if_backend=A)
    assert (missing.applied, missing.entry) == (False, None)
    assert flows.put(make_record(2, B), if_backend=A, if_absent=True).applied


def test_update_changes_only_named_fields(flows):
    stored = flows.put(make_record(1, A, mark=7, application_data=b"x"), if_absent=True).record
    update = make_record(1, B, tcp_state="ESTABLISHED", bytes_reply=9)
    updated = flows.update(update, fields=["tcp_state", "bytes_reply"]).record
    assert updated == replace(stored, tcp_state=TcpState.ESTABLISHED, bytes_reply=9, updated_ms=updated.updated_ms)
    assert not flows.update(update, fields="backend", if_backend=C).applied
    assert flows.update(make_record(2, B), fields="mark").entry is None
    assert flows.update(make_record(2, B), fields="mark", create=True).backend == B


def test_update_if_unassigned_sets_backend_only_once(flows):
    flows.put(make_record(1, bytes_reply=9))
    outcomes = [flows.update(make_record(1, new), fields="backend", if_unassigned=True) for new in (A, B)]
    assert [(outcome.applied, outcome.backend, outcome.record.bytes_reply) for outcome in outcomes] == [
        (True, A, 9),
        (False, A, 9),
    ]


def test_renew_sets_deadline_without_creating_flows(flows):
    flows.put(make_record(1, A), ttl=60)
    before_ms = time.time() * 1000
    assert 0 < flows.get(make_record(1)).record.deadline_ms - before_ms < 61_000
    renewed, missing = flows.renew([make_record(1).original, make_record(2).original], "1h")
    assert 3_599_000 < renewed.record.deadline_ms - before_ms < 3_700_000
    assert (renewed.backend, missing.applied, missing.entry) == (A, False, None)
    assert not flows.renew(make_record(1).key, "2h", if_backend=B).applied


def test_writer_with_field_mask_preserves_other_fields(client):
    client.flows.put(make_record(0, A))
    count = FLOW_UPDATE_RECORDS_MAX + 1
    with client.flows.writer(fields=["mark"], batch_records=10_000) as writer:
        writer.put([make_record(number, B, mark=9) for number in range(count)])
    kept, created = client.flows.get([make_record(0), make_record(count - 1)])
    assert (kept.backend, kept.record.mark, created.backend, created.record.mark) == (A, 9, B, 9)
    with pytest.raises(InvalidArgument, match="early"):
        client.flows.writer(fields=["mark"], uncommitted=True)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"fields": ["backends"]}, "fields: 'backends' is not one of"),
        ({"fields": []}, "fields: is empty"),
        ({"fields": "mark", "ttl": "soon"}, "ttl: is 'soon'"),
        ({"fields": "mark", "ttl": 1e12}, "at most 100 years"),
        ({"fields": "mark", "if_backend": ""}, "if_backend: is ''"),
        ({"fields": "mark", "if_backend": "10.0.0.1:99999"}, "if_backend"),
    ],
)
def test_update_rejects_invalid_options(client, options, message):
    with pytest.raises(InvalidArgument, match=message):
        client.flows.update(make_record(1), create=True, **options)
    assert client.flows.get(make_record(1)) is None


def test_grpc_update_returns_protobuf_flows_for_protobuf_input(client):
    messages = [record_to_message(make_record(1, backend)) for backend in (A, B)]
    response = client._connection.write(FLOW_UPDATE, flow_pb2.UpdateFlowsRequest(flows=messages, if_absent=True))
    assert [result.applied for result in response.results] == [True, False]
    assert [result.flow.backend for result in response.results] == [messages[0].backend] * 2
    (large,) = encode_batch([make_record(number) for number in range(FLOW_UPDATE_RECORDS_MAX + 1)])
    with pytest.raises(InvalidArgument, match="at most 4096"):
        client._connection.write(FLOW_UPDATE, flow_pb2.UpdateFlowsRequest(batch=large, if_absent=True))


FLOW = {"protocol": "tcp", "source": "192.0.2.1:1000", "destination": "198.51.100.7:443"}


def test_rest_patch_updates_only_present_fields(http):
    assert http.post("/v1/flows?if_absent&ttl=10m", json=[FLOW | {"backend": A}]).json()["records"] == 1
    (patched,) = http.patch("/v1/flows", json=[FLOW | {"mark": 5}]).json()["results"]
    assert (patched["applied"], patched["flow"]["mark"], patched["flow"]["backend"]["port"]) == (True, 5, 80)
    (renewed,) = http.patch("/v1/flows?ttl=3600", json=[FLOW]).json()["results"]
    assert renewed["flow"]["mark"] == 5
    assert renewed["flow"]["deadline_ms"] - patched["flow"]["deadline_ms"] >= 3_000_000


@pytest.mark.parametrize(
    ("method", "query", "body", "message"),
    [
        ("PATCH", "", [FLOW], "nothing to update"),
        ("PATCH", "", [FLOW | {"mark": 1}, FLOW | {"backend": A}], "updates different fields"),
        ("PATCH", "?fields=&ttl=1", [FLOW], "fields"),
        ("POST", "?if_backend=", [FLOW], "if_backend"),
        ("POST", "?ttl=nan", [FLOW], "ttl"),
        ("POST", "?ttl=0", [FLOW], "ttl"),
    ],
)
def test_rest_rejects_ambiguous_requests(http, method, query, body, message):
    response = http.request(method, f"/v1/flows{query}", json=body)
    assert response.status_code == 400
    assert message in response.json()["error"]["message"]
    assert http.get("/v1/flows").json()["flows"] == []


def test_retried_put_if_absent_returns_original_result(http):
    headers = {"Rocinante-Session": http.post("/v1/sessions", json={}).json()["session"], "Rocinante-Seq": "1"}
    first, retry = (http.post("/v1/flows?if_absent", json=[FLOW], headers=headers).json() for _ in range(2))
    assert first["results"][0]["applied"]
    assert retry["results"] == first["results"]


@pytest.mark.slow
def test_one_request_renews_the_documented_number_of_flows(flows):
    records = [make_record(number, A) for number in range(FLOW_UPDATE_RECORDS_MAX)]
    flows.put(records)
    assert flows.renew([record.original for record in records], ttl="1h").records == len(records)


def test_grpc_update_counts_flows_before_converting_them(client):
    request = flow_pb2.UpdateFlowsRequest(if_absent=True)
    for _ in range(FLOW_UPDATE_RECORDS_MAX + 1):
        request.flows.add()  # invalid, which only the conversion would notice
    with pytest.raises(InvalidArgument, match="at most 4096"):
        client._connection.write(FLOW_UPDATE, request)
