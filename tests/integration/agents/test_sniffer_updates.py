"""Tests of concurrent writes to the same flow by the sniffer and a load balancer."""

from __future__ import annotations

from dataclasses import replace
from io import StringIO

from rocinante.agents.progress import Report
from rocinante.agents.runner import Frame
from rocinante.agents.sniffer.cluster import SnifferCluster
from rocinante.agents.sniffer.sniffer import Options, Sniffer
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import ClusterWriter
from rocinante.client import Client
from rocinante.flows import FlowFlag, FlowRecord
from tests.integration.agents.fakes import Given, Host

BALANCED = FlowRecord(
    "udp 10.0.0.1:5000 > 10.0.0.2:5001",
    backend="10.9.0.1:53",
    reply="udp 10.9.0.1:53 > 10.0.0.1:5000",
    flags=FlowFlag.NAT_DST,
    mark=7,
    application_data=b"session",
)


def test_sniffer_keeps_fields_written_between_its_lookup_and_its_write(served):
    class Overtaken(SnifferCluster):
        def submit(self, flows, /):
            served.client.flows.put(BALANCED)
            return super().submit(flows)

    host = Host()
    writer = ClusterWriter(Overtaken(Client(served.endpoint, discover=False), 5.0))
    source = Given(host, ["udp 10.0.0.1:5000 > 10.0.0.2:5001 data=10"])
    sniffer = Sniffer(
        source, FlowTracker(flows_max=10, refresh_ms=20), writer, Options(flush_ms=1, live=True), host.clock
    )
    Frame(sniffer, Report(StringIO(), interval_s=float("inf"))).run()
    (record,) = served.flows()
    assert replace(record, updated_ms=0, deadline_ms=0) == replace(BALANCED, packets_original=1, bytes_original=38)
