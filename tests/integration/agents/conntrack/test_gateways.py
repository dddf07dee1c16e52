"""Stock gateways in network namespaces: a user's connections outlive the one that they went through."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.demo.scenes import WAYS, Stage
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft", "keepalived")]


def test_connections_outlive_their_gateway_and_only_with_the_agent(tmp_path: Path) -> None:
    """The acts of `make demo`. Without the agent every one breaks, or this would prove nothing."""
    with Stage(tmp_path) as stage:
        stage.add_datacenters("dc1")
        first, _ = stage.add_gateways("", "", agents=False)
        act = stage.play(first.die, ways=WAYS[:3], megabytes=0.7, after_s=0.5, patience_s=1.5)
        assert not any(each.whole for each in act.transfers), "they live without the agent"
        stage.remove_gateways()

        first, second = stage.add_gateways("dc1", "dc1")
        act = stage.play(first.die, megabytes=0.9, after_s=0.5, patience_s=8.0)
        assert all(each.whole for each in act.transfers), [each.end for each in act.transfers] + [second.log()]
