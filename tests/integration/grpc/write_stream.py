"""A client of `Flow.Write` that uses only grpcio and the generated messages."""

from itertools import count
from queue import SimpleQueue

from rocinante.flows import FlowRecord, FlowTuple, decode_batch
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.key import unpack_key
from rocinante.formats.flow_messages import record_to_message, tuple_to_message
from rocinante.net.codes import GrpcStatus
from rocinante.pb.v1 import cluster_pb2
from rocinante.pb.v1 import flow_pb2 as pb

WRITE = "/rocinante.v1.Flow/Write"
STREAM_TIMEOUT_S = 100


def make_flow(number, zone=0):
    return FlowTuple(zone, 6, (0x64000000 + number).to_bytes(4), 0, bytes((192, 0, 2, 1)), 443)


def claim(*flows, backend="10.0.0.1:80", **options):
    batch = encode_single_batch([FlowRecord(flow, backend=backend) for flow in flows])
    return pb.UpdateFlowsRequest(**{"batch": batch, "if_absent": True, "ttl_ms": 600_000, **options})


def release(*flows, **options):
    return pb.DeleteFlowsRequest(keys=[flow.key() for flow in flows], **options)


def as_objects(request):
    """Converts a result of `claim` or `release` to the form of the manual's examples."""
    if isinstance(request, pb.UpdateFlowsRequest):
        request.flows.extend(map(record_to_message, decode_batch(request.batch)))
        request.ClearField("batch")
    else:
        request.tuples.extend(tuple_to_message(unpack_key(key)) for key in request.keys)
        request.ClearField("keys")
    return request


def summarize(response):
    """Returns the number of flows that a request has changed, or the name of its error."""
    return (
        GrpcStatus(response.error.code).name
        if response.error.code
        else response.update.records + response.delete.deleted
    )


class RawWriteStream:
    """A stream with its own session."""

    def __init__(self, client, metadata=()):
        opened = client.call(
            "/rocinante.v1.Cluster/OpenSession", b"", cluster_pb2.OpenSessionResponse, metadata=metadata
        )
        self.session = opened.session
        self._seqs = count(1)
        self._requests = SimpleQueue()
        self.responses = client.duplex(
            WRITE, iter(self._requests.get, None), pb.WriteFlowsResponse, STREAM_TIMEOUT_S, metadata=metadata
        )
        self.responses.add_done_callback(lambda _: self._requests.put(None))

    def wrap(self, request, **fields):
        name = "update" if isinstance(request, pb.UpdateFlowsRequest) else "delete"
        return pb.WriteFlowsRequest(**{"session": self.session, "seq": next(self._seqs), name: request, **fields})

    def send(self, *requests):
        for request in requests:
            self._requests.put(request if isinstance(request, bytes | pb.WriteFlowsRequest) else self.wrap(request))

    def exchange(self, *requests):
        """Sends all requests at once, and returns the summaries of their responses."""
        self.send(*requests)
        return [summarize(next(self.responses)) for _ in requests]

    def finish(self):
        """Half-closes the stream, and returns the remaining responses."""
        self._requests.put(None)
        return list(self.responses)
