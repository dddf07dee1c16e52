"""Tests (`make gateways`) of two, three and five gateways that forward concurrently with asymmetric routing.

No connection breaks when one gateway fails, or two at the same time. A returning gateway gets the virtual address only
after it has the flows of the others."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.tools.netns.gateway import Gateway
from rocinante.tools.netns.topology import is_ready
from tests.e2e.demo.scenes import Act, Stage
from tests.support.tools import requires

pytestmark = [pytest.mark.extended, pytest.mark.root, requires("ip", "nft", "keepalived", "curl")]


@pytest.mark.parametrize(("gateways", "dead"), [(2, [0]), (3, [1]), (3, [0, 1]), (5, [0, 1])])
def test_any_of_them_may_die(tmp_path: Path, gateways: int, dead: list[int]) -> None:
    with Stage(tmp_path) as stage:
        stage.add_datacenters("dc1")
        made = stage.add_gateways(*["dc1"] * gateways, moves=False, options=("--install", "always"))
        stage.steer(made[0], made[1])

        def death() -> None:
            for number in dead:
                made[number].die()
            living = [gateway for gateway in made if gateway.alive]
            stage.steer(living[0], living[-1])

        act = stage.play(death, megabytes=1.5, after_s=0.5, patience_s=15.0)
        assert act.died_s
        assert all(each.whole for each in act.transfers), [each.end for each in act.transfers] + logs(made)


def test_a_gateway_that_returns_waits_until_it_has_the_flows(tmp_path: Path) -> None:
    """The returning gateway has the highest priority for the virtual address. Connections survive both the failover and
    the failback."""
    early = []
    with Stage(tmp_path) as stage:
        stage.add_datacenters("dc1")
        first, second = stage.add_gateways("dc1", "dc1", asks=True)

        def death() -> None:
            first.die()
            stage.wait("the second gateway has the virtual address", lambda: second.active)
            stage.bring_back(1, "dc1")

        def look(_: Act) -> None:
            back = stage.gateways[0]
            if back is not first and back.active and not is_ready(back):
                early.append(back.log())

        act = stage.play(death, megabytes=8, after_s=0.5, patience_s=15.0, show=look)
        assert [name for _, name in act.held if name] == ["gateway1", "gateway2", "gateway1"]
        assert not early
        assert all(each.whole for each in act.transfers), [each.end for each in act.transfers]


def logs(gateways: list[Gateway]) -> list[str]:
    return [gateway.log() for gateway in gateways]
