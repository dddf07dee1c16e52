"""Tests which return addresses a node reports as shared."""

from __future__ import annotations

import pytest

from rocinante.backends.return_addresses import list_shared_return_addresses
from tests.unit.server.monitoring.status_records import UP, A, StatusNode

ADDRESSES = ("10.255.0.1",)


@pytest.mark.parametrize(("second_host", "shared"), [("gateway1", ()), ("gateway2", ADDRESSES)])
def test_rebooted_gateway_does_not_share_an_address_with_its_previous_process(second_host, shared):
    node = StatusNode()
    for instance, host in enumerate(("gateway1", second_host), 1):
        node.report(instance, {A: UP}, service="web", host=host, started_ms=node.now_ms(), return_addresses=ADDRESSES)
        node.now_s += 5
    with node.directory.feed.open_index() as index:
        assert list_shared_return_addresses(index.services["web"]) == shared
