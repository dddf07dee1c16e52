"""Helpers for scripted scenarios."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.sim.scheduler import Scheduler, activate_scheduler

from .invariants import COPY_S
from .plan import Layout, Plan
from .scenario import WARMUP_S
from .traffic import Flow
from .world import World, open_world

BUSY_S, IDLE_S = 3.0, 1000.0
TWO_GATEWAYS = Layout.SINGLE, Layout.SINGLE


@contextmanager
def start(*protocols: int, **settings) -> Iterator[World]:
    scheduler = Scheduler(1)
    with activate_scheduler(scheduler), open_world(scheduler, Plan(protocols=protocols, **settings)) as world:
        world.run_for(WARMUP_S)
        yield world


def open_flows(world: World, count: int, interval_s: float = IDLE_S) -> list[Flow]:
    flows = [world.traffic.open_flow(protocol, interval_s) for protocol in world.plan.protocols for _ in range(count)]
    world.run_for(COPY_S + 1)
    return flows


def list_broken(world: World, flows: list[Flow]) -> list[Flow]:
    """Returns the flows whose next request gets no response from the same backend."""
    started_at, mappings = world.scheduler.now, [flow.mapping for flow in flows]
    for flow in flows:
        flow.send_request()
    world.run_for(0.5)
    return [
        flow for flow, old in zip(flows, mappings, strict=True) if flow.answered_at < started_at or flow.mapping != old
    ]
