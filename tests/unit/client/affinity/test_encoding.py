"""Compares the request templates with the general encoders."""

from itertools import product

import pytest

from rocinante.client.affinity.arguments import parse_backend, parse_flow
from rocinante.client.affinity.assignment import FlowAssignment
from rocinante.client.affinity.encoding import encode_update, encode_write_options, get_claim_template
from rocinante.client.affinity.states import Unknown
from rocinante.client.flow_messages import FLOW_DELETE, FLOW_UPDATE
from rocinante.client.flow_write_stream import FlowWrite
from rocinante.flows import FlowRecord, encode_batch
from rocinante.pb.v1.flow_pb2 import DeleteFlowsRequest, UpdateFlowsRequest, WriteFlowsRequest

IPV4 = ["192.0.2.1:5", "198.51.100.7:443"]
IPV6 = ["[2001:db8::1]:5", "[::ffff:192.0.2.9]:7"]


@pytest.mark.parametrize("choice", ["10.0.0.1:80", "[2001:db8::9]:0", None])
@pytest.mark.parametrize(("source", "destination"), [*product(IPV4, IPV4), *product(IPV6, IPV4 + IPV6)])
def test_templates_match_general_encoding(source: str, destination: str, choice: str | None) -> None:
    flow, key = parse_flow(f"udp {source} > {destination}")
    backend = parse_backend(choice) if choice else None
    assignment = FlowAssignment(key, flow.reversed, Unknown(), 0.0)
    expected = UpdateFlowsRequest(if_absent=True, if_unassigned=True, fields=["backend"], ttl_ms=1500, await_links=True)
    for count in (300, 1):
        (expected.batch,) = encode_batch([FlowRecord(flow, backend=backend)] * count)
        request = encode_update([(assignment, backend)] * count, encode_write_options(None, 1.5, True))
        assert request == expected.SerializeToString()
    if backend is not None:
        assert key.join(get_claim_template(len(key), flow.reversed, *backend, 1.5)) == request


def test_stream_request_matches_protobuf() -> None:
    requests = {FLOW_UPDATE: UpdateFlowsRequest(batch=bytes(200)), FLOW_DELETE: DeleteFlowsRequest(keys=[b"k"])}
    for method, request in requests.items():
        expected = WriteFlowsRequest(session=2**63, seq=7, ack=5, timeout_ms=2000, **{method.name.lower(): request})
        write = FlowWrite(method, request.SerializeToString(), 5.0)
        assert write.encode(2**63, 7, 5, 2.0) == expected.SerializeToString()
