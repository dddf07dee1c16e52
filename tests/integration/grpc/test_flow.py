"""Tests of the rocinante.v1.Flow service, except for Watch, over a real socket."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rocinante import limits
from rocinante.flows import FlowRecord, FlowTuple, encode_batch, packed
from rocinante.formats import flow_messages
from rocinante.pb.v1 import cluster_pb2
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.call import GrpcSharedResources
from rocinante.server.api.handlers.flows import INLINE_RECORDS_MAX
from rocinante.state.command import CommandKind
from rocinante.tables import constants
from rocinante.tables.flow_commands import encode_put
from tests.integration.grpc.flow_calls import (
    DELETE,
    GET,
    LIST,
    PUT,
    make_record,
    make_record_v6,
    put_batch,
    put_objects,
)
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.support.local_node import LocalNode


def get(grpc_client: RawGrpcClient, *tuples: FlowTuple, **fields: object) -> pb.GetFlowsResponse:
    messages = [flow_messages.tuple_to_message(item) for item in tuples]
    return grpc_client.call(GET, pb.GetFlowsRequest(tuples=messages, **fields), pb.GetFlowsResponse)  # type: ignore[arg-type]


def list_flows(grpc_client: RawGrpcClient, page_size: int = 2, **conditions: object) -> list[pb.FlowRecord]:
    flows: list[pb.FlowRecord] = []
    cursor = b""
    while True:
        request = pb.ListFlowsRequest(filter=pb.FlowFilter(**conditions), limit=page_size, cursor=cursor)  # type: ignore[arg-type]
        response = grpc_client.call(LIST, request, pb.ListFlowsResponse)
        assert len(response.flows) <= page_size
        flows.extend(response.flows)
        cursor = response.cursor
        if not cursor:
            return flows


def test_get_finds_flow_by_either_tuple_or_key(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    written = put_batch(grpc_client, make_record(1), make_record(2))
    assert (written.records, written.leader) == (2, node.member.id)
    original = make_record(1).original
    lookup = get(grpc_client, original, original.turned(), make_record(9).original, keys=[make_record(2).key])
    assert [item.found for item in lookup.results] == [True, True, False, True]
    flow = lookup.results[0].flow
    assert flow_messages.record_from_message(flow) == make_record(1)
    assert (flow.origin, flow.id) == ("dc1", make_record(1).key.hex())
    assert lookup.index >= written.index
    assert lookup.leader == node.member.id


def test_mixed_record_kinds_round_trip(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    records = [
        make_record(1),
        make_record_v6(1),
        make_record(2, backend_name="web-1", application_data=b"\0\xff"),
        make_record(3, mark=7),
    ]
    proposals = node.proposals
    assert put_objects(grpc_client, *records).records == 4
    assert node.proposals == proposals + 1  # a single command, even for mixed record kinds
    lookup = get(grpc_client, *(item.original for item in records))
    assert [flow_messages.record_from_message(item.flow) for item in lookup.results] == records


def test_put_accepts_any_field_order(grpc_client: RawGrpcClient) -> None:
    """A node extracts a leading `batch` field without parsing the request, but clients may serialize the fields in any
    order."""
    (first,), (second,) = encode_batch([make_record(1)]), encode_batch([make_record(2), make_record(3)])
    batch, other = (pb.PutFlowsRequest(batch=item).SerializeToString() for item in (first, second))
    origin = pb.PutFlowsRequest(origin="dc2").SerializeToString()
    for raw, records, owner in ((origin + batch, 1, "dc2"), (batch + origin, 1, "dc2"), (batch + other, 2, "dc1")):
        assert grpc_client.call(PUT, raw, pb.PutFlowsResponse).records == records
        assert owner in {flow.origin for flow in list_flows(grpc_client, origin=owner)}
    assert grpc_client.expect_error(PUT, batch[:-1]).code == "INVALID_ARGUMENT"


def test_large_put_is_accepted_as_messages_or_encoded_batch(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    records = _make_records(2000)
    assert put_objects(grpc_client, *records).records == 2000
    assert put_batch(grpc_client, *records).records == 2000
    assert node.state.count_flow_records() == 2000
    assert len(get(grpc_client, *(item.original for item in records)).results) == 2000


def _make_records(count: int, **fields: object) -> list[FlowRecord]:
    tuples = (FlowTuple.from_text("tcp", f"10.0.{n // 250}.{n % 250}:1", "10.9.9.9:2") for n in range(count))
    return [FlowRecord(item, updated_ms=1, **fields) for item in tuples]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("count", "fields", "pack", "runs_on_loop"),
    [
        (INLINE_RECORDS_MAX, {}, False, True),
        (INLINE_RECORDS_MAX, {}, True, True),
        (INLINE_RECORDS_MAX + 1, {}, False, False),
        (INLINE_RECORDS_MAX, {"application_data": b"variable"}, False, False),
        (100, {"application_data": b"variable"}, False, True),
    ],
    ids=["fixed", "packed", "over the limit", "many variable", "few variable"],
)
def test_only_cheap_validation_runs_on_event_loop(
    grpc_client: RawGrpcClient,
    monkeypatch: pytest.MonkeyPatch,
    count: int,
    fields: dict[str, object],
    pack: bool,
    runs_on_loop: bool,
) -> None:
    offloaded: list[object] = []
    offload = GrpcSharedResources.offload

    async def recording_offload(self: GrpcSharedResources, function: Callable[..., Any], *arguments: Any) -> Any:
        offloaded.append(function)
        return await offload(self, function, *arguments)

    monkeypatch.setattr(GrpcSharedResources, "offload", recording_offload)
    (batch,) = encode_batch(_make_records(count, **fields))
    request = pb.PutFlowsRequest(batch=bytes(packed(batch)) if pack else batch)
    assert grpc_client.call(PUT, request, pb.PutFlowsResponse).records == count
    assert (not offloaded) is runs_on_loop


def test_stale_reads_need_no_leader(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    put_batch(grpc_client, make_record(1))
    node.be_without_leader()
    response = get(grpc_client, make_record(1).original, consistency=pb.STALE)
    assert response.results[0].found
    assert response.age_ms == 0
    listed = grpc_client.call(LIST, pb.ListFlowsRequest(consistency=pb.STALE), pb.ListFlowsResponse)
    assert len(listed.flows) == 1
    rejected = grpc_client.expect_error(GET, pb.GetFlowsRequest(keys=[make_record(1).key]))
    assert rejected.code == "UNAVAILABLE"
    assert grpc_client.expect_error(LIST, pb.ListFlowsRequest()).code == "UNAVAILABLE"


VALID_BATCH = encode_batch([make_record(1)])[0]
VALID_MESSAGE = flow_messages.record_to_message(make_record(1))


def make_modified_message(**fields: object) -> pb.FlowRecord:
    message = pb.FlowRecord()
    message.CopyFrom(VALID_MESSAGE)
    message.MergeFrom(pb.FlowRecord(**fields))  # type: ignore[arg-type]
    return message


INVALID_REQUESTS = [
    (PUT, pb.PutFlowsRequest(), "flows: must contain 1 to 65536 flows, got 0"),
    (
        PUT,
        pb.PutFlowsRequest(batch=VALID_BATCH, flows=[VALID_MESSAGE]),
        "flows: specify either batch or flows, not both",
    ),
    (PUT, pb.PutFlowsRequest(batch=b"XXXX" + VALID_BATCH[4:]), "batch.magic: b'XXXX' is not b'RFB1'"),
    (PUT, pb.PutFlowsRequest(batch=VALID_BATCH[:-1]), "batch: 89 bytes of records; 1 × 90 are expected"),
    (PUT, pb.PutFlowsRequest(batch=VALID_BATCH[:50] + b"\xff" + VALID_BATCH[51:]), "batch[0].tcp_state"),
    (PUT, pb.PutFlowsRequest(flows=[VALID_MESSAGE, pb.FlowRecord()]), "flows[1].original: missing"),
    (
        PUT,
        pb.PutFlowsRequest(flows=[make_modified_message(tcp_state=77)]),
        "flows[0].tcp_state: must be between 0 and 9, got 77",
    ),
    (
        PUT,
        pb.PutFlowsRequest(flows=[make_modified_message(original=pb.Tuple(zone=65536))]),
        "flows[0].original.zone: 65536 is not",
    ),
    (
        PUT,
        pb.PutFlowsRequest(flows=[make_modified_message(original=pb.Tuple(source=pb.Endpoint(address=b"abc")))]),
        "flows[0].original.source.address: has 3 bytes; an address must have 4 or 16",
    ),
    (
        PUT,
        pb.PutFlowsRequest(
            flows=[make_modified_message(application_data=bytes(limits.FLOW_APPLICATION_DATA_BYTES_MAX + 1))]
        ),
        "flows[0].application_data: must be at most 1024 bytes, got 1025",
    ),
    (
        PUT,
        pb.PutFlowsRequest(flows=[make_modified_message(backend_name="x" * 256)]),
        "flows[0].backend_name: 256 bytes; at most 255",
    ),
    (PUT, pb.PutFlowsRequest(batch=VALID_BATCH, origin="x" * 64), "origin: 64 bytes; at most 63"),
    (GET, pb.GetFlowsRequest(), "tuples: must list 1 to 10000 tuples and keys in total, not 0"),
    (GET, pb.GetFlowsRequest(keys=[b"short"]), "keys[0]: 5 bytes; a key has 16 (IPv4) or 40 (IPv6)"),
    (
        GET,
        pb.GetFlowsRequest(tuples=[pb.Tuple()]),
        "tuples[0].source.address: has 0 bytes; an address must have 4 or 16",
    ),
    (
        GET,
        pb.GetFlowsRequest(keys=[make_record(1).key], consistency=7),
        "consistency: must be LINEARIZABLE (0) or STALE (1), not 7",
    ),  # type: ignore[arg-type]
    (LIST, pb.ListFlowsRequest(limit=10_001), "limit: must be at most 10000, not 10001"),
    (LIST, pb.ListFlowsRequest(cursor=b"x"), "cursor"),
    (LIST, pb.ListFlowsRequest(filter=pb.FlowFilter(address=["nonsense"])), "filter.address[0]: 'nonsense' is not"),
    (LIST, pb.ListFlowsRequest(filter=pb.FlowFilter(port=[70000])), "filter.port[0]: 70000 is not in 0 to 65535"),
    (DELETE, pb.DeleteFlowsRequest(), "tuples: must list 1 to 10000 tuples and keys in total, not 0"),
    (DELETE, pb.DeleteFlowsRequest(keys=[b""]), "keys[0]: 0 bytes"),
    (DELETE, pb.DeleteFlowsRequest(filter=pb.FlowFilter(port=[1]), keys=[b"x"]), "filter: specify either"),
    (DELETE, pb.DeleteFlowsRequest(filter=pb.FlowFilter(origin="dc1")), "filter.origin: must be empty"),
    (GET, pb.GetFlowsRequest(packed_keys=make_record(1).key, keys=[make_record(1).key]), "packed_keys: specify either"),
]


@pytest.mark.parametrize(
    ("path", "request_", "text"), INVALID_REQUESTS, ids=[case[2][:40] for case in INVALID_REQUESTS]
)
def test_invalid_request_names_field_and_proposes_nothing(
    grpc_client: RawGrpcClient, node: LocalNode, path: str, request_: pb.PutFlowsRequest, text: str
) -> None:
    proposals = node.proposals
    rejected = grpc_client.expect_error(path, request_)
    assert rejected.code == "INVALID_ARGUMENT"
    assert rejected.text.startswith(text), rejected.text
    assert node.proposals == proposals


def test_oversized_batch_is_rejected(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    rejected = grpc_client.expect_error(PUT, pb.PutFlowsRequest(batch=bytes(limits.FLOW_BATCH_BYTES_MAX + 1)))
    assert rejected[:2] == ("INVALID_ARGUMENT", f"batch: {limits.FLOW_BATCH_BYTES_MAX + 1} bytes; at most 8388608")


def test_retried_delete_is_applied_once(grpc_client: RawGrpcClient, node: LocalNode) -> None:

    path = "/rocinante.v1.Cluster/OpenSession"
    opened = grpc_client.call(path, cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse)
    metadata = [("rocinante-session", f"{opened.session:016x}"), ("rocinante-seq", "1")]
    delete = pb.DeleteFlowsRequest(keys=[make_record(1).key])
    put_batch(grpc_client, make_record(1))
    first = grpc_client.call(DELETE, delete, pb.DeleteFlowsResponse, metadata=metadata)
    retry = grpc_client.call(DELETE, delete, pb.DeleteFlowsResponse, metadata=metadata)
    assert first.deleted == retry.deleted == 1


def test_invalid_origin_rejects_puts_but_allows_deletes(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    (batch,) = encode_batch([make_record(1)])
    invalid_origin = "dc 2\n"
    for request in (
        pb.PutFlowsRequest(batch=batch),
        pb.PutFlowsRequest(flows=[flow_messages.record_to_message(make_record(1))]),
    ):
        request.origin = invalid_origin
        assert grpc_client.expect_error(PUT, request).text.startswith("origin: 'dc 2")
    # Bypasses validation, which older releases did not have.
    node.propose(CommandKind.FLOW_PUT, encode_put(invalid_origin, batch)).result(10)
    assert [flow.origin for flow in list_flows(grpc_client, origin=invalid_origin)] == [invalid_origin]
    deletion = grpc_client.call(
        DELETE, pb.DeleteFlowsRequest(keys=[make_record(1).key], origin=invalid_origin), pb.DeleteFlowsResponse
    )
    assert deletion.deleted == 1


def test_ipv4_mapped_addresses_are_normalized_in_all_requests(grpc_client: RawGrpcClient) -> None:
    mapped_prefix = bytes(10) + b"\xff\xff"
    ipv4_tuple = make_record(1).original
    mapped = pb.Tuple(
        protocol=6,
        source=pb.Endpoint(address=mapped_prefix + ipv4_tuple.source, port=ipv4_tuple.source_port),
        destination=pb.Endpoint(address=mapped_prefix + ipv4_tuple.destination, port=ipv4_tuple.destination_port),
    )
    request = pb.PutFlowsRequest(flows=[pb.FlowRecord(original=mapped, updated_ms=1)])
    grpc_client.call(PUT, request, pb.PutFlowsResponse)
    (result,) = get(grpc_client, ipv4_tuple).results
    assert result.flow.id == ipv4_tuple.key().hex()
    (result,) = grpc_client.call(GET, pb.GetFlowsRequest(tuples=[mapped]), pb.GetFlowsResponse).results
    assert result.flow.original == flow_messages.tuple_to_message(ipv4_tuple)
    response = grpc_client.call(DELETE, pb.DeleteFlowsRequest(tuples=[mapped]), pb.DeleteFlowsResponse)
    assert response.deleted == 1


def test_delete_all_with_session_deletes_beyond_per_command_limit(
    grpc_client: RawGrpcClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "FLOW_EXPIRE_ROWS_MAX", 10)
    put_batch(grpc_client, *(make_record(number) for number in range(1, 36)))
    session = [("rocinante-session", f"{7:016x}"), ("rocinante-seq", "1")]
    request = pb.DeleteFlowsRequest(all=True)
    assert grpc_client.call(DELETE, request, pb.DeleteFlowsResponse, metadata=session).deleted == 35


# --- WaitApplied

WAIT_APPLIED = "/rocinante.v1.Flow/WaitApplied"


def test_wait_applied_returns_immediately_for_applied_index(grpc_client: RawGrpcClient) -> None:
    index = put_batch(grpc_client, make_record(1)).index
    for requested_index in (0, 1, index):
        response = grpc_client.call(WAIT_APPLIED, pb.WaitAppliedRequest(index=requested_index), pb.WaitAppliedResponse)
        assert response.index == index


def test_stale_read_sees_write_after_wait_applied(grpc_client: RawGrpcClient) -> None:
    index = put_batch(grpc_client, make_record(1)).index + 1
    pending_wait = grpc_client.future(WAIT_APPLIED, pb.WaitAppliedRequest(index=index), pb.WaitAppliedResponse)
    with ThreadPoolExecutor(1) as executor:
        written = executor.submit(put_batch, grpc_client, make_record(1))
        assert pending_wait.result(30).index >= index
        lookup = grpc_client.call(
            GET, pb.GetFlowsRequest(packed_keys=make_record(1).key, consistency=pb.STALE), pb.GetFlowsResponse
        )
        assert lookup.packed.found == b"\1"
        assert written.result(30).index == index


@pytest.mark.parametrize(("timeout_ms", "deadline_s"), [(100, 3600.0), (0, 0.5)])
def test_wait_applied_ends_at_earlier_of_timeout_and_deadline(
    grpc_client: RawGrpcClient, timeout_ms: int, deadline_s: float
) -> None:
    request = pb.WaitAppliedRequest(index=10**6, timeout_ms=timeout_ms)
    failure = grpc_client.expect_error(WAIT_APPLIED, request, timeout_s=deadline_s)
    assert failure.code in ("UNAVAILABLE", "DEADLINE_EXCEEDED")
    if timeout_ms:
        assert "timed out waiting for this node to apply" in failure.text


def test_wait_applied_fails_when_node_not_ready(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    node.be_not_ready()
    assert grpc_client.expect_error(WAIT_APPLIED, pb.WaitAppliedRequest(index=1)).code == "UNAVAILABLE"
