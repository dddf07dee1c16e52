"""Tests small unary flow writes. Those of `Flow.Update` join the rounds of the write streams."""

import pytest

from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.flows.batch import encode_single_batch
from rocinante.pb.v1 import cluster_pb2
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.router import GrpcRouter
from tests.integration.grpc.flow_calls import DELETE, PUT, make_record

UPDATE = "/rocinante.v1.Flow/Update"
BATCH = encode_single_batch([make_record(1)])
CLAIM = pb.UpdateFlowsRequest(batch=BATCH, if_absent=True, ttl_ms=60_000)
WRITES = [(UPDATE, CLAIM, pb.UpdateFlowsResponse), (PUT, pb.PutFlowsRequest(batch=BATCH), pb.PutFlowsResponse)]


@pytest.fixture
def lean():
    """Selects the built-in transport, because only its unary calls join rounds."""
    return True


@pytest.mark.parametrize(("path", "message", "response_type"), WRITES)
def test_retry_returns_first_response_without_writing(grpc_client, node, monkeypatch, path, message, response_type):
    opened = grpc_client.call("/rocinante.v1.Cluster/OpenSession", b"", cluster_pb2.OpenSessionResponse)
    metadata = (("rocinante-session", f"{opened.session:x}"), ("rocinante-seq", "1"))
    with monkeypatch.context() as patch:
        if path == UPDATE:
            patch.delattr(GrpcRouter, "dispatch")
        first = grpc_client.call(path, message, response_type, metadata=metadata)
    assert (first.records, first.leader) == (1, node.member.id)
    grpc_client.call(DELETE, pb.DeleteFlowsRequest(keys=[make_record(1).key]), pb.DeleteFlowsResponse)
    assert grpc_client.call(path, message, response_type, metadata=metadata).records == 1
    assert node.state.count_flow_records() == 0


@pytest.mark.parametrize(("path", "message"), [write[:2] for write in WRITES])
def test_rejection_by_node_reaches_client(grpc_client, node, path, message):
    node.be_refusing(ResourceExhausted("the flow table is full"))
    assert grpc_client.expect_error(path, message)[:2] == ("RESOURCE_EXHAUSTED", "the flow table is full")


@pytest.mark.parametrize(
    ("suffix", "metadata", "field"),
    [
        (pb.UpdateFlowsRequest(origin="a b").SerializeToString(), (), "origin"),
        (pb.UpdateFlowsRequest(fields=["color"]).SerializeToString(), (), "fields"),
        (pb.UpdateFlowsRequest(ttl_ms=2**63).SerializeToString(), (), "ttl_ms"),
        (pb.UpdateFlowsRequest(flows=[{}]).SerializeToString(), (), "flows"),
        (pb.UpdateFlowsRequest(batch=b"short").SerializeToString(), (), "batch"),
        (b"\xff", (), "UpdateFlowsRequest"),
        (b"", (("rocinante-session", "1"), ("rocinante-seq", "0")), "rocinante-seq"),
        (b"", (("rocinante-session", "1"), ("rocinante-seq", "1"), ("rocinante-ack", "2")), "rocinante-ack"),
    ],
)
def test_invalid_request_with_valid_batch_names_its_field(grpc_client, node, suffix, metadata, field):
    code, text, _ = grpc_client.expect_error(UPDATE, CLAIM.SerializeToString() + suffix, metadata=metadata)
    assert code == "INVALID_ARGUMENT"
    assert field in text
    assert node.state.count_flow_records() == 0


def test_gate_rejects_small_update_that_awaits_links(grpc_client, node):
    request = pb.UpdateFlowsRequest(batch=BATCH, await_links=True)
    assert grpc_client.call(UPDATE, request, pb.UpdateFlowsResponse).records == 1
    node.links.gate_error = Unavailable("catching up")
    assert grpc_client.expect_error(UPDATE, request)[:2] == ("UNAVAILABLE", "catching up")
    assert grpc_client.call(UPDATE, pb.UpdateFlowsRequest(batch=BATCH), pb.UpdateFlowsResponse).records == 1


def test_decisions_of_small_update_are_checked(grpc_client):
    request = pb.UpdateFlowsRequest(batch=BATCH, decisions=[{"decided_ms": 1}])
    assert grpc_client.call(UPDATE, request, pb.UpdateFlowsResponse).decisions_checked
