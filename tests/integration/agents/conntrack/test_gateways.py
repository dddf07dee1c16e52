"""Tests with unmodified Linux gateways in network namespaces: a client's connections survive the failure of their
gateway."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.demo.scenes import WAYS, Stage
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft", "keepalived")]


def test_connections_outlive_their_gateway_and_only_with_the_agent(tmp_path: Path) -> None:
    """Runs the scenarios of `make demo`. As a control, every connection must break without the agent."""
    with Stage(tmp_path) as stage:
        stage.add_datacenters("dc1")
        first, _ = stage.add_gateways("", "", agents=False)
        act = stage.play(first.die, ways=WAYS[:3], megabytes=0.7, after_s=0.5, patience_s=1.5)
        assert not any(each.whole for each in act.transfers), "connections survived without the agent"
        stage.remove_gateways()

        first, second = stage.add_gateways("dc1", "dc1")
        act = stage.play(first.die, megabytes=0.9, after_s=0.5, patience_s=8.0)
        assert all(each.whole for each in act.transfers), [each.end for each in act.transfers] + [second.log()]
