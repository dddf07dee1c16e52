"""Sends claims and a release on the stream Flow.Write. docs/balancer.md shows how to generate its stubs."""

import os
from queue import SimpleQueue

import grpc
from rocinante.v1 import cluster_pb2, cluster_pb2_grpc, flow_pb2_grpc
from rocinante.v1 import flow_pb2 as pb

channel = grpc.insecure_channel(os.environ.get("ROCINANTE_CLUSTER", "127.0.0.1:35001").split(",")[0])
session = cluster_pb2_grpc.ClusterStub(channel).OpenSession(cluster_pb2.OpenSessionRequest(), timeout=10).session
requests = SimpleQueue()
responses = flow_pb2_grpc.FlowStub(channel).Write(iter(requests.get, None))


def write(seq, **request):
    requests.put(pb.WriteFlowsRequest(session=session, seq=seq, ack=seq, **request))
    return next(responses)


flow = pb.Tuple(
    protocol=6,
    source=pb.Endpoint(address=bytes([192, 0, 2, 9])),
    destination=pb.Endpoint(address=bytes([198, 51, 100, 7]), port=443),
)
record = pb.FlowRecord(original=flow, backend=pb.Endpoint(address=bytes([10, 0, 0, 5]), port=8443))
claim = pb.UpdateFlowsRequest(flows=[record], if_absent=True, if_unassigned=True, fields=["backend"], ttl_ms=600_000)

print("claim", write(1, update=claim).update.results[0].applied)  # → claim True
print("retry", write(1, update=claim).update.results[0].applied)  # → retry True
print("new claim", write(2, update=claim).update.results[0].applied)  # → new claim False
print("error", write(3).error.code)  # → error 3
print("release", write(4, delete=pb.DeleteFlowsRequest(tuples=[flow])).delete.deleted)  # → release 1
requests.put(None)
channel.close()
