"""Tests of the `rocinante.testing` pytest plugin from a user's point of view."""

import pytest

from rocinante.client import Client
from rocinante.flows import FlowRecord

pytestmark = pytest.mark.slow

pytest_plugins = ["rocinante.testing"]


@pytest.mark.parametrize("number", [1, 2])
def test_each_test_gets_empty_cluster(rocinante_client: Client, number: int) -> None:
    with Client() as client:  # the code under test specifies no endpoints
        assert list(client.kv.prefix()) == []
        assert client.flows.count().flows == 0
        client.kv.put("flags/new", "on")
        client.flows.put(FlowRecord("tcp 192.0.2.1:41234 > 198.51.100.7:443"))
    assert rocinante_client.kv.get("flags/new") is not None
