"""A raw gRPC client for flow watches."""

from typing import Any

from rocinante.flows import FlowRecord, decode_batch
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2 as pb
from tests.integration.grpc.raw_client import RawGrpcClient

WATCH_PATH = "/rocinante.v1.Flow/Watch"
WatchResponse = pb.WatchFlowsResponse
EVENTS, SNAPSHOT, SNAPSHOT_DONE, FELL_BEHIND = 0, 1, 2, 3


class FlowWatchClient:
    def __init__(self, grpc_client: RawGrpcClient, **fields: object) -> None:
        self.responses: Any = grpc_client.stream(WATCH_PATH, pb.WatchFlowsRequest(**fields), WatchResponse, 30)  # type: ignore[arg-type]
        self.start_index = 0
        if not fields.get("from_index") and not fields.get("snapshot"):
            first_response = self.next()
            assert (first_response.state, len(first_response.events)) == (EVENTS, 0)
            self.start_index = first_response.index

    def next(self) -> pb.WatchFlowsResponse:
        response: pb.WatchFlowsResponse = next(self.responses)
        return response

    def flows(self, count: int) -> list[FlowRecord]:
        """Reads responses until it has at least `count` flows from PUT events, and returns the flows."""
        records: list[FlowRecord] = []
        while len(records) < count:
            for event in self.next().events:
                assert event.type == pb.FlowEvent.PUT
                records.extend(decode_batch(event.batch) if event.batch else [])
                records.extend(flow_messages.record_from_message(flow) for flow in event.flows)
        return records
