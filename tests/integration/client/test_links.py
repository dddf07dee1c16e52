"""Tests of the datacenter link calls of the gRPC and REST clients."""

import pytest

from rocinante.client import (
    Client,
    KeyConflict,
    KeyConflicts,
    KeyWrite,
    LinkAction,
    LinkState,
    LinkView,
    RestClient,
)
from rocinante.errors import InvalidArgument, NotFound, OutcomeUnknown
from rocinante.formats.datacenter_links import LinkActionResult
from tests.integration.client.servers import InProcessCluster

pytestmark = pytest.mark.slow

LINK = LinkView(
    "dc2",
    "hub",
    LinkState.SYNCING,
    "slow",
    "192.0.2.9:1",
    1,
    2,
    3,
    4,
    5,
    6,
    7,
    8.5,
    9.5,
    10,
    LinkState.LIVE,
    11,
    12,
    "1.0",
    True,
)


CONFLICTS = KeyConflicts(
    (
        KeyConflict(b"k/a", 5, KeyWrite("dc1", 4, b"one", 3, False), KeyWrite("dc2", 3, b"", 0, True)),
        KeyConflict(b"\xff", 2, KeyWrite("dc2", 1 << 40, b"\xfe", 2000, False), KeyWrite("dc1", 0, b"", 0, False)),
    ),
    1500,
)


def test_grpc_and_rest_clients_list_same_key_conflicts(rest: RestClient, rest_cluster: InProcessCluster) -> None:
    with Client(rest_cluster.endpoints) as grpc:
        assert grpc.link_conflicts() == rest.link_conflicts() == KeyConflicts((), 0)
        rest_cluster.node.links.key_conflicts = CONFLICTS
        assert grpc.link_conflicts() == rest.link_conflicts() == CONFLICTS


def test_grpc_and_rest_clients_list_and_control_links(rest: RestClient, rest_cluster: InProcessCluster) -> None:
    links = rest_cluster.node.links
    links.link_views = (LINK, LinkView("dc3", "dc3"))
    with Client(rest_cluster.endpoints) as grpc:
        assert grpc.links() == rest.links() == links.link_views
        for client in (grpc, rest):
            assert client.control_link("dc2", "takeover").flows == 3
            assert client.control_link("dc3", LinkAction.PAUSE).flows == 0
            with pytest.raises(NotFound, match="dc9"):
                client.control_link("dc9", "pause")
            with pytest.raises(InvalidArgument, match="action: 'stop' is not one of pause, resume"):
                client.control_link("dc2", "stop")
    assert links.control_calls == [("dc2", LinkAction.TAKEOVER), ("dc3", LinkAction.PAUSE)] * 2


def test_client_repeats_link_takeover_until_no_flows_remain(rest: RestClient, rest_cluster: InProcessCluster) -> None:
    links = rest_cluster.node.links
    links.link_views = (LINK,)
    with Client(rest_cluster.endpoints) as grpc:
        for client in (grpc, rest):
            links.control_results = [LinkActionResult(1, 5, 7), LinkActionResult(2, 4, 3)]
            steps: list[LinkActionResult] = []
            result = client.control_link("dc2", "takeover", on_step=steps.append)
            assert (result.flows, result.remaining) == (12, 0)
            assert [(step.flows, step.remaining) for step in steps] == [(5, 7), (9, 3), (12, 0)]
        links.control_results = [LinkActionResult(1, 1, 9)] * 10_000
        with pytest.raises(OutcomeUnknown, match=r"processed \d+ flows, about 9 remain: repeat the command"):
            grpc.control_link("dc2", "takeover", timeout_s=0.3)
