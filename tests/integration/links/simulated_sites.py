"""Two linked datacenters in virtual time, and a client that sends single requests to one of them."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace

from rocinante.client.flow_messages import FLOW_DELETE, FLOW_UPDATE, FLOW_WATCH
from rocinante.client.retry import AttemptFailed
from rocinante.flows import FlowRecord, encode_batch, unpack_record
from rocinante.pb.v1 import flow_pb2 as pb
from tests.sim.affinity.fleet import Fleet, client_flow
from tests.sim.affinity.transport import ENDPOINTS
from tests.sim.scheduler import Scheduler, activate_scheduler

FLOW = client_flow(0)
A, B, C = (f"10.0.0.{number}:80" for number in (1, 2, 3))


@contextmanager
def running_sites(count: int = 2) -> Iterator[Fleet]:
    scheduler = Scheduler(1)
    with activate_scheduler(scheduler), (fleet := Fleet(scheduler, count)).running():
        fleet.run(2)
        yield fleet


def reconnect(fleet: Fleet) -> None:
    fleet.set_partitioned(False)
    fleet.scheduler.run_until(fleet.scheduler.now + 60, fleet.is_replicating)
    fleet.run(6)
    assert fleet.is_replicating()


def stored_records(fleet: Fleet) -> list[FlowRecord | None]:
    """Returns each site's record of `FLOW`."""
    values = [site.get_flows([FLOW.key()]).get(FLOW.key()) for site in fleet.sites]
    return [value and unpack_record(FLOW.key(), value) for value in values]


def stored_backends(fleet: Fleet) -> list[str | None]:
    return [record and str(record.backend) for record in stored_records(fleet)]


class SiteClient:
    """Sends requests for `FLOW`, without retries. A second passes after each, which orders their timestamps."""

    def __init__(self, fleet: Fleet, site: int) -> None:
        self._fleet = fleet
        self._host = fleet.add_balancer(site)
        self._host.network.router = SimpleNamespace(record_leader=lambda _endpoint: None)

    def call(self, method, request):
        def send():
            try:
                return self._host.network.call(
                    method, request, SimpleNamespace(endpoint=ENDPOINTS[0], timeout_s=5, ref=None)
                )
            except AttemptFailed as failure:
                return failure.error

        result = self._host.process.call(send)
        self._fleet.run(1)
        if isinstance(result, Exception):
            raise result
        return result

    def write(self, backend: str, ttl_s: int = 600, updated_ms: int = 0, **decision) -> bool:
        """Writes the flow without a condition, and returns whether that was applied."""
        (batch,) = encode_batch([FlowRecord(FLOW, backend=backend, updated_ms=updated_ms)])
        request = pb.UpdateFlowsRequest(batch=batch, ttl_ms=ttl_s * 1000, decisions=[decision] if decision else [])
        response = self.call(FLOW_UPDATE, request)
        assert response.decisions_checked == bool(decision)
        return bool(response.records)

    def release(self, **decision) -> bool:
        request = pb.DeleteFlowsRequest(keys=[FLOW.key()], decisions=[decision] if decision else [])
        return bool(self.call(FLOW_DELETE, request).deleted)

    def read_events(self, from_index: int, **options) -> list[pb.FlowEvent]:
        request = pb.WatchFlowsRequest(from_index=from_index, **options)
        events = []

        def read() -> None:
            stream = self._host.network.open_stream(FLOW_WATCH, request, ENDPOINTS[0], metadata=(), connect_timeout_s=1)
            with suppress(AttemptFailed):
                while True:
                    events.extend(stream.__next__(0.2).events)
            stream.cancel()

        self._host.process.call(read)
        return events
