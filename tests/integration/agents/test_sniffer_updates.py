"""Tests of concurrent writes to the same flow by the sniffer and a load balancer."""

from dataclasses import replace
from io import StringIO

from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.runner import AgentDriver
from rocinante.agents.sniffer.cluster import SnifferCluster
from rocinante.agents.sniffer.sniffer import SnifferAgent, SnifferOptions
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import ClusterWriter
from rocinante.client import Client
from rocinante.flows import FlowFlag, FlowRecord
from tests.integration.agents.fakes import FakeHost, ScriptedCapture

BALANCER_RECORD = FlowRecord(
    "udp 10.0.0.1:5000 > 10.0.0.2:5001",
    backend="10.9.0.1:53",
    reply="udp 10.9.0.1:53 > 10.0.0.1:5000",
    flags=FlowFlag.NAT_DST,
    mark=7,
    application_data=b"session",
)


def test_sniffer_preserves_fields_written_concurrently_by_balancer(flow_server):
    class RacingCluster(SnifferCluster):
        def submit(self, flows, /):
            flow_server.client.flows.put(BALANCER_RECORD)
            return super().submit(flows)

    host = FakeHost()
    writer = ClusterWriter(RacingCluster(Client(flow_server.endpoint, discover=False), 5.0))
    source = ScriptedCapture(host, ["udp 10.0.0.1:5000 > 10.0.0.2:5001 data=10"])
    sniffer = SnifferAgent(
        source, FlowTracker(flows_max=10, refresh_ms=20), writer, SnifferOptions(flush_ms=1, live=True), host.clock
    )
    AgentDriver(sniffer, ProgressPrinter(StringIO(), interval_s=float("inf"))).run()
    (record,) = flow_server.flows()
    assert replace(record, updated_ms=0, deadline_ms=0) == replace(
        BALANCER_RECORD, packets_original=1, bytes_original=38
    )
