"""Claims, renews, moves and looks up a flow with plain gRPC, as a balancer in another language would."""

import os
import struct
import time
from ipaddress import ip_address
from itertools import count, cycle

import grpc

from rocinante.pb.v1 import cluster_pb2
from rocinante.pb.v1 import flow_pb2 as pb

KEEPALIVE = [
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.http2.ping_timeout_ms", 2000),
    ("grpc.http2.max_pings_without_data", 0),
]
CLAIM = {"if_absent": True, "if_unassigned": True, "fields": ["backend"]}
nodes = os.environ.get("ROCINANTE_CLUSTER", "127.0.0.1:35001").split(",")
channels = [grpc.insecure_channel(node, KEEPALIVE) for node in nodes]


def stub(kind, method, response):
    return kind(f"/rocinante.v1.{method}", lambda request: request.SerializeToString(), response.FromString)


def endpoint(address, port):
    return pb.Endpoint(address=ip_address(address).packed, port=port)


def flow_id(flow):
    """Returns the `id` of a flow's record, for either direction. An IPv4 address must have 4 bytes."""
    (low, low_port), (high, high_port) = sorted((end.address, end.port) for end in (flow.source, flow.destination))
    header = struct.pack(">HBB", flow.zone, 4 if len(low) == 4 else 6, flow.protocol)
    return (header + low + high + struct.pack(">HH", low_port, high_port)).hex()


def follow():
    """Yields the log index and the local map (flow ID → datacenter → record) whenever the map is complete."""
    position = {"snapshot": True}
    for channel in cycle(channels):
        if "snapshot" in position:
            table = {}  # an interrupted snapshot starts again; lookups keep using the previous map
        request = pb.WatchFlowsRequest(filter=pb.FlowFilter(port=[443]), pieces=True, **position)
        watch = stub(channel.unary_stream, "Flow/Watch", pb.WatchFlowsResponse)
        try:
            for response in watch(request, metadata=[("rocinante-moves", "true")]):  # leave a node without a leader
                for event in response.events:
                    for record in event.flows:
                        table.setdefault(record.id, {})[event.origin] = record
                    for key in event.keys:  # deleted or expired
                        table.get(key.hex(), {}).pop(event.origin, None)
                        if not table.get(key.hex()):
                            table.pop(key.hex(), None)
                if response.state == response.FELL_BEHIND:
                    position = {"snapshot": True}
                elif response.state != response.SNAPSHOT:
                    position = {"from_index": response.index, "history": response.history}
                    yield response.index, table
        except grpc.RpcError as error:
            print("the watch failed:", error.details())
            time.sleep(0.2)


def look_up(table, flow):
    records = table.get(flow_id(flow), {}).values()
    newest = min(records, key=lambda record: (-record.updated_ms, record.origin), default=pb.FlowRecord())
    return ip_address(newest.backend.address) if newest.HasField("backend") else None


open_session = stub(channels[0].unary_unary, "Cluster/OpenSession", cluster_pb2.OpenSessionResponse)
update = stub(channels[0].unary_unary, "Flow/Update", pb.UpdateFlowsResponse)
session = open_session(cluster_pb2.OpenSessionRequest(), timeout=10).session
sequence = count(1)
flow = pb.Tuple(protocol=6, source=endpoint("192.0.2.1", 0), destination=endpoint("198.51.100.7", 443))


def write(step, backend=None, **conditions):
    record = pb.FlowRecord(original=flow, backend=backend and endpoint(backend, 8443))
    metadata = [("rocinante-session", f"{session:016x}"), ("rocinante-seq", str(next(sequence)))]
    response = update(
        pb.UpdateFlowsRequest(flows=[record], ttl_ms=600_000, **conditions), metadata=metadata, timeout=10
    )
    print(step, response.results[0].applied, ip_address(response.results[0].flow.backend.address))
    return response.index


write("claim", "10.0.0.5", **CLAIM)  # → claim True 10.0.0.5
write("claim", "10.0.0.6", **CLAIM)  # → claim False 10.0.0.5
write("renew", if_present=True, fields=["deadline_ms"])  # → renew True 10.0.0.5
moved = write("move", "10.0.0.6", if_backend="10.0.0.5:8443", **CLAIM)  # → move True 10.0.0.6
table = next(table for index, table in follow() if index >= moved)  # a balancer keeps reading
print("lookup", look_up(table, flow))  # → lookup 10.0.0.6
