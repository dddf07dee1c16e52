"""Sets up two simulated gateways for scripted scenarios."""

from __future__ import annotations

from rocinante.agents.conntrack.roles import Install
from tests.sim.scheduler import World

from .actions import Operators
from .fake_cluster import Site
from .gateway import Box, Options
from .invariants import Rules
from .kernel.table import Settings
from .scenario import OUTSIDE
from .traffic import Traffic

QUICK = Options(Install.ON_TAKEOVER, 0.0, 0.002, (0,))


def two_gateways(settings: Settings, options: Options = QUICK) -> tuple[World, Operators, Traffic]:
    """Starts two gateways with their agents, and routes the traffic through the first one."""
    world = World(1)
    site, rules = Site(world, "dc1", 0), Rules(world)
    boxes = [Box(world, name, site, OUTSIDE, settings, options) for name in ("one", "two")]
    traffic = Traffic(world, rules)
    operators = Operators(world, boxes, [site], traffic, rules)
    rules.boxes, rules.sessions = boxes, lambda: traffic.sessions
    for box in boxes:
        box.boot()
        box.agent.start()
    operators.give(boxes[0])
    return world, operators, traffic
