"""Faults that drop or delay packets between the nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator

from tests.faults.network import among, between
from tests.faults.registry import Scene, fault
from tests.faults.relay import JITTER

LASTS_S = (3.0, 6.0)


def _delay(scene: Scene, low_ms: int, high_ms: int) -> None:
    """Delays all packets between the nodes, and asserts that a write takes at least one round trip."""
    scene.cluster.network.delay(among(scene.numbers), low_ms, high_ms, str(scene.random.random()))
    began = time.monotonic()
    scene.cluster.client.kv.put("late", "x")
    if (took_ms := 1000 * (time.monotonic() - began)) < 2 * low_ms * (1 - JITTER):
        raise AssertionError(f"the packet delay had no effect: a write took only {took_ms:.0f} ms")


@fault("delay", lasts_s=LASTS_S)
def delay(scene: Scene) -> Iterator[None]:
    """Delays all packets between the nodes by 30 to 150 ms one way, with a different delay for each link."""
    scene.fault(*scene.numbers)
    _delay(scene, 30, 150)
    yield
    scene.hit(scene.cluster.network.heal())


@fault("loss", quick=True, lasts_s=LASTS_S)
def loss(scene: Scene) -> Iterator[None]:
    """Drops 5 to 30 % of the packets between the nodes at random."""
    percent = scene.random.randint(5, 30)
    scene.note(f"{percent} % packet loss")
    scene.fault(*scene.numbers)
    scene.cluster.network.lose(among(scene.numbers), percent)
    yield
    scene.hit(scene.cluster.network.heal())


@fault("loss-leader", lasts_s=LASTS_S)
def loss_leader(scene: Scene) -> Iterator[None]:
    """Drops half of the packets to and from the leader."""
    leader = scene.fault(scene.leader())
    scene.cluster.network.lose(between([leader], scene.others(leader)), 50)
    yield
    scene.hit(scene.cluster.network.heal())


@fault("delay-and-loss", lasts_s=LASTS_S)
def delay_and_loss(scene: Scene) -> Iterator[None]:
    """Simulates a poor WAN link: 30 to 80 ms of one-way delay and 1 to 5 % packet loss."""
    percent = scene.random.randint(1, 5)
    scene.note(f"{percent} % packet loss")
    scene.fault(*scene.numbers)
    scene.cluster.network.lose(among(scene.numbers), percent)
    _delay(scene, 30, 80)
    yield
    scene.hit(scene.cluster.network.heal())
