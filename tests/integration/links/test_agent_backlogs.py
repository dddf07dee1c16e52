"""Tests that the agents of a returning datacenter do not write their backlogs over the other one's later decisions."""

from contextlib import closing, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path

import pytest

from rocinante.agents.conntrack.cluster_view import UngroupedGatewayConnection
from rocinante.agents.haproxy.cluster import ClientStickTableCluster
from rocinante.agents.haproxy.constants import DELAYED_WRITE_S
from rocinante.agents.writer import ClientFlowCluster
from rocinante.client import Client, EventKind
from rocinante.client.catch_up import read_linked_sticks
from rocinante.client.stick_tables import STICK_LIST
from rocinante.errors import InvalidArgument, Unavailable
from rocinante.pb.v1.stick_pb2 import ListSticksRequest
from rocinante.stick_tables.batch import encode_pairs
from tests.integration.agents.haproxy.fake_peer import COUNTERS, connect_haproxy
from tests.integration.agents.haproxy.processes import AgentRunner
from tests.integration.links.sites import flow_versions, linked_sites, make_records, wait_equal

pytestmark = pytest.mark.slow


def read_counters(client: Client) -> dict[int, int]:
    return {int.from_bytes(entry.key): entry.data[0] for entry in client.sticks.page().entries}


def test_haproxy_backlog_spares_later_entries(tmp_path: Path) -> None:
    with linked_sites(tmp_path) as sites:
        remote = sites.clients("dc2")
        cluster = ClientStickTableCluster(Client(sites["dc1"].endpoints()), 1.0)
        with AgentRunner(cluster) as agent, connect_haproxy(agent) as haproxy:
            haproxy.push({1: 1, 2: 1})
            haproxy.read_ack()
            wait_equal(lambda: read_counters(remote), {1: 1, 2: 1}, "the first entries")
            sites["dc1"].kill(1)
            haproxy.push({1: 2, 2: 2, 3: 2}, first_id=3)
            wait_equal(lambda: agent.metrics.lag_s > 2 * DELAYED_WRITE_S, True, "a backlog")
            remote.sticks.put(COUNTERS, encode_pairs([(1).to_bytes(4)], [b"\3"], None))
            sites.partition("dc1", "dc2")
            sites["dc1"].start()
            assert read_counters(sites.clients("dc1")) == {1: 1, 2: 1}
            failures = agent.metrics.failures
            wait_equal(lambda: agent.metrics.failures > failures + 1, True, "attempts before the link is up")
            sites.heal()
            for client in (remote, sites.clients("dc1")):
                wait_equal(partial(read_counters, client), {1: 3, 2: 2, 3: 2}, "the rest of the backlog")

        keys = [b"", b"too long", *(number.to_bytes(4) for number in reversed(range(2, 1_500)))]
        assert sorted(entry.key[-1] for entry in read_linked_sticks(remote, COUNTERS, keys, 10)) == [2, 3]
        for request in (ListSticksRequest(keys=keys, limit=2), ListSticksRequest(keys=keys[:1], server="web1")):
            with pytest.raises(InvalidArgument, match="keys"):
                remote._connection.read(STICK_LIST, request, 10)


def test_gateway_snapshot_after_outage_includes_later_records(tmp_path: Path) -> None:
    """A gateway writes its backlog only after a snapshot."""

    def list_origins(cluster: ClientFlowCluster) -> set[str] | None:
        with suppress(Unavailable), closing(cluster.watch()) as watch:
            snapshot = takewhile(lambda change: change.kind is not EventKind.SYNCED, watch)
            return {change.origin for change in snapshot if change.batch}
        return None

    with linked_sites(tmp_path) as sites:
        running, new = (UngroupedGatewayConnection(Client(sites["dc1"].endpoints()), 10) for _ in range(2))
        with closing(running), closing(new):
            assert list_origins(running) == set()
            sites["dc1"].kill(1)
            sites.clients("dc2").flows.put(make_records(flow_versions([1])))
            sites.partition("dc1", "dc2")
            sites["dc1"].start()
            assert list_origins(new) == set(), "an agent that starts does not wait"
            assert list_origins(running) is None
            sites.heal()
            wait_equal(lambda: list_origins(running), {"dc2"}, "the snapshot")
