"""A raw gRPC client for flow watches."""

from __future__ import annotations

from typing import Any

from rocinante.flows import FlowRecord, decode_batch
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2 as pb
from tests.integration.grpc.raw_client import Wire

PATH = "/rocinante.v1.Flow/Watch"
Answer = pb.WatchFlowsResponse
EVENTS, SNAPSHOT, SNAPSHOT_DONE, FELL_BEHIND = 0, 1, 2, 3


class FlowWatch:
    def __init__(self, wire: Wire, **what: object) -> None:
        self.answers: Any = wire.stream(PATH, pb.WatchFlowsRequest(**what), Answer, 30)  # type: ignore[arg-type]
        self.began_at = 0
        if not what.get("from_index") and not what.get("snapshot"):
            begun = self.next()
            assert (begun.state, len(begun.events)) == (EVENTS, 0)
            self.began_at = begun.index

    def next(self) -> pb.WatchFlowsResponse:
        answer: pb.WatchFlowsResponse = next(self.answers)
        return answer

    def flows(self, count: int) -> list[FlowRecord]:
        """Reads responses until it has at least `count` flows from PUT events, and returns the flows."""
        found: list[FlowRecord] = []
        while len(found) < count:
            for event in self.next().events:
                assert event.type == pb.FlowEvent.PUT
                found.extend(decode_batch(event.batch) if event.batch else [])
                found.extend(flow_messages.record_from_message(flow) for flow in event.flows)
        return found
