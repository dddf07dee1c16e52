"""The real processes of `make test`: two linked datacenters, the loss of a leader, and a partition."""

import json
import subprocess

import pytest

from tests.integration.cli.runner import CLI_COMMAND
from tests.support.datacenters import Datacenters
from tests.support.link_data import make_flow
from tests.support.polling import wait_until
from tests.support.tools import requires


@pytest.fixture(scope="module")
def datacenters(tmp_path_factory):
    with Datacenters(tmp_path_factory.mktemp("smoke"), nodes=3) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        yield datacenters


def wait_for_flow(datacenters, name, flow):
    wait_until(lambda: datacenters.clients(name).flows.get(flow.key), f"the flow to reach {name}")


def test_command_reaches_all_nodes(datacenters):
    output = subprocess.check_output([*CLI_COMMAND, "-c", datacenters["dc1"].endpoint(1), "status", "-o", "json"])
    assert [node["answered"] for node in json.loads(output)["nodes"]] == [True] * 3


@requires("etcdctl")
def test_etcd_client_reads_a_key(datacenters):
    datacenters.clients("dc1").kv.put("color", "green")
    command = ["etcdctl", f"--endpoints={datacenters['dc1'].endpoint(1)}", "get", "color", "--print-value-only"]
    assert subprocess.check_output(command) == b"green\n"


def test_flows_and_the_link_survive_the_leader(datacenters):
    cluster, client = datacenters["dc1"], datacenters.clients("dc1")
    before, after = make_flow(1), make_flow(2)
    client.flows.put([before])
    cluster.kill(leader := cluster.wait_leader())
    client.flows.put([after])
    assert client.flows.get(before.key)
    for flow in (before, after):
        wait_for_flow(datacenters, "dc2", flow)
    cluster.start(leader)


def test_both_datacenters_accept_writes_during_a_partition(datacenters):
    first, second = make_flow(3), make_flow(4)
    datacenters.partition("dc1", "dc2")
    datacenters.clients("dc1").flows.put([first])
    datacenters.clients("dc2").flows.put([second])
    assert datacenters.clients("dc2").flows.get(first.key) is None
    datacenters.heal()
    wait_for_flow(datacenters, "dc2", first)
    wait_for_flow(datacenters, "dc1", second)
