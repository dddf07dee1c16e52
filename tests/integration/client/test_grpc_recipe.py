"""Runs the plain gRPC program of docs/balancer.md through the situations that a balancer meets."""

from contextlib import closing

import numpy as np
import pytest

from rocinante.errors import Unavailable
from rocinante.flows import FlowColumns, FlowRecord, FlowTuple
from rocinante.formats.flow_messages import tuple_to_message
from rocinante.server.api.grpc.watch.flows import FlowView
from tests.support.doc_examples import read_example
from tests.support.forwarder import Network

pytestmark = pytest.mark.slow
PROGRAM = read_example("grpc_balancer.py")
FLOW = "tcp 192.0.2.1:0 > 198.51.100.7:443"


@pytest.fixture
def run_recipe(single_node, monkeypatch):
    namespace = {}

    def run(*first_endpoints):
        monkeypatch.setenv("ROCINANTE_CLUSTER", ",".join([*first_endpoints, *single_node.endpoints]))
        exec(PROGRAM, namespace)
        return namespace

    yield run
    for channel in namespace["channels"]:
        channel.close()


def read_until(updates, written):
    return next(table for index, table in updates if index >= written.index)


def test_recipe_assigns_a_flow_that_the_sniffer_wrote_first(client, run_recipe):
    client.flows.put(FlowRecord(FLOW, mark=7), ttl=600)
    run_recipe()
    record = client.flows.get(FLOW).record
    assert (record.backend, record.mark) == ("10.0.0.6:8443", 7)


def test_recipe_looks_up_tuples_of_both_families_in_both_directions(client, run_recipe):
    flows = [FlowTuple.from_text(text) for text in ("udp [2001:db8::2]:5 > [2001:db8::1]:443 zone 3", FLOW)]
    recipe = run_recipe()
    updates = recipe["follow"]()
    table = read_until(updates, client.flows.put([FlowRecord(flow, backend="10.0.0.9:80") for flow in flows]))
    for flow in (*flows, *(flow.turned() for flow in flows)):
        assert str(recipe["look_up"](table, tuple_to_message(flow))) == "10.0.0.9"
    assert read_until(updates, client.flows.delete(flows)) == {}


def test_recipe_survives_a_large_write_and_an_interrupted_snapshot(client, run_recipe, monkeypatch):
    recipe = run_recipe()
    next(updates := recipe["follow"]())
    sources = np.arange(60_000, dtype="u4")
    written = client.flows.put(
        FlowColumns(source=sources, destination="10.0.0.1", protocol="tcp", destination_port=443)
    )
    assert len(read_until(updates, written)) == 60_001
    encode_snapshot = FlowView.encode_snapshot

    def fail_after_one_page(*arguments):
        monkeypatch.setattr(FlowView, "encode_snapshot", encode_snapshot)
        yield next(encode_snapshot(*arguments))
        raise Unavailable("the node is stopping")

    monkeypatch.setattr(FlowView, "encode_snapshot", fail_after_one_page)
    assert len(read_until(recipe["follow"](), written)) == 60_001


def test_recipe_leaves_a_dead_host(single_node, client, run_recipe):
    with closing(Network()) as network:
        relay = network.forward(single_node.grpc_ports[0])
        next(updates := run_recipe(f"127.0.0.1:{relay.port}")["follow"]())
        network.stall([relay])
        assert read_until(updates, client.flows.delete(FLOW)) == {}
