"""Faults that drop or delay packets between the nodes."""

import time
from collections.abc import Iterator

from tests.faults.network import links_among, links_between
from tests.faults.registry import FaultContext, fault
from tests.faults.relay import JITTER

DURATION_S = (3.0, 6.0)


def _delay_all_links(ctx: FaultContext, low_ms: int, high_ms: int) -> None:
    """Delays all packets between the nodes, and asserts that a write takes at least one round trip."""
    ctx.cluster.network.delay(links_among(ctx.numbers), low_ms, high_ms, str(ctx.random.random()))
    start = time.monotonic()
    ctx.cluster.client.kv.put("late", "x")
    if (elapsed_ms := 1000 * (time.monotonic() - start)) < 2 * low_ms * (1 - JITTER):
        raise AssertionError(f"the packet delay had no effect: a write took only {elapsed_ms:.0f} ms")


@fault("delay", lasts_s=DURATION_S)
def delay(ctx: FaultContext) -> Iterator[None]:
    """Delays all packets between the nodes by 30 to 150 ms one way, with a different delay for each link."""
    ctx.mark_faulted(*ctx.numbers)
    _delay_all_links(ctx, 30, 150)
    yield
    ctx.record_hits(ctx.cluster.network.heal())


@fault("loss", quick=True, lasts_s=DURATION_S)
def loss(ctx: FaultContext) -> Iterator[None]:
    """Drops 5 to 30 % of the packets between the nodes at random."""
    percent = ctx.random.randint(5, 30)
    ctx.add_note(f"{percent} % packet loss")
    ctx.mark_faulted(*ctx.numbers)
    ctx.cluster.network.add_loss(links_among(ctx.numbers), percent)
    yield
    ctx.record_hits(ctx.cluster.network.heal())


@fault("loss-leader", lasts_s=DURATION_S)
def loss_leader(ctx: FaultContext) -> Iterator[None]:
    """Drops half of the packets to and from the leader."""
    leader = ctx.mark_faulted(ctx.leader())
    ctx.cluster.network.add_loss(links_between([leader], ctx.others(leader)), 50)
    yield
    ctx.record_hits(ctx.cluster.network.heal())


@fault("delay-and-loss", lasts_s=DURATION_S)
def delay_and_loss(ctx: FaultContext) -> Iterator[None]:
    """Simulates a poor WAN link: 30 to 80 ms of one-way delay and 1 to 5 % packet loss."""
    percent = ctx.random.randint(1, 5)
    ctx.add_note(f"{percent} % packet loss")
    ctx.mark_faulted(*ctx.numbers)
    ctx.cluster.network.add_loss(links_among(ctx.numbers), percent)
    _delay_all_links(ctx, 30, 80)
    yield
    ctx.record_hits(ctx.cluster.network.heal())
