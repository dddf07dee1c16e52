"""Helpers that encode and parse the responses of flow watches."""

from collections.abc import Iterable
from types import SimpleNamespace

from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.pb.v1 import stick_pb2
from rocinante.server.api.grpc.watch.flows import FlowView
from rocinante.server.api.grpc.watch.view import EntryRun, ResponseBody
from rocinante.state.events import AppliedEvents


def make_view(flow_filter: pb.FlowFilter, **options: bool) -> FlowView:
    return FlowView.from_request(pb.WatchFlowsRequest(filter=flow_filter, **{"batches": True} | options))


def make_run(history: list[AppliedEvents]) -> EntryRun:
    entries = iter(history)
    return EntryRun(SimpleNamespace(get=lambda _timeout_s: next(entries, None), index=history[-1].index))


def parse_events(bodies: Iterable[ResponseBody]) -> list[pb.FlowEvent]:
    return [event for body in bodies for event in pb.WatchFlowsResponse.FromString(b"".join(body.parts)).events]


class RecordingCall:
    def __init__(self):
        self.responses = []
        self.is_writable = True

    @property
    def batches(self):
        responses = map(stick_pb2.WatchSticksResponse.FromString, self.responses)
        return [batch.batch for response in responses for batch in response.batches]

    def try_write(self, message, *, is_urgent=False):
        if self.is_writable:
            self.responses.append(message)
        return self.is_writable

    async def write(self, message):
        self.responses.append(message)
