"""Networks that lose or delay packets."""

from __future__ import annotations

import time
from collections.abc import Iterator

from tests.faults.network import among, between
from tests.faults.registry import Scene, fault
from tests.faults.relay import JITTER

LASTS_S = (3.0, 6.0)


def _delay(scene: Scene, low_ms: int, high_ms: int) -> None:
    """Delays each packet between the nodes. A write needs at least one way there and back."""
    scene.cluster.network.delay(among(scene.numbers), low_ms, high_ms, str(scene.random.random()))
    began = time.monotonic()
    scene.cluster.client.kv.put("late", "x")
    if (took_ms := 1000 * (time.monotonic() - began)) < 2 * low_ms * (1 - JITTER):
        raise AssertionError(f"a write took {took_ms:.0f} ms: nothing is delayed")


@fault("delay", lasts_s=LASTS_S)
def delay(scene: Scene) -> Iterator[None]:
    "every packet between the nodes is late, by 30 to 150 ms one way, each link by another time"
    scene.fault(*scene.numbers)
    _delay(scene, 30, 150)
    yield
    scene.hit(scene.cluster.network.heal())


@fault("loss", quick=True, lasts_s=LASTS_S)
def loss(scene: Scene) -> Iterator[None]:
    "packets between the nodes are lost at random: 5 to 30 in a hundred"
    percent = scene.random.randint(5, 30)
    scene.note(f"{percent} % lost")
    scene.fault(*scene.numbers)
    scene.cluster.network.lose(among(scene.numbers), percent)
    yield
    scene.hit(scene.cluster.network.heal())


@fault("loss-leader", lasts_s=LASTS_S)
def loss_leader(scene: Scene) -> Iterator[None]:
    "half of all packets from and to the leader are lost"
    leader = scene.fault(scene.leader())
    scene.cluster.network.lose(between([leader], scene.others(leader)), 50)
    yield
    scene.hit(scene.cluster.network.heal())


@fault("delay-and-loss", lasts_s=LASTS_S)
def delay_and_loss(scene: Scene) -> Iterator[None]:
    "a bad long-distance line: 30 to 80 ms one way, and 1 to 5 packets in a hundred are lost"
    percent = scene.random.randint(1, 5)
    scene.note(f"{percent} % lost")
    scene.fault(*scene.numbers)
    scene.cluster.network.lose(among(scene.numbers), percent)
    _delay(scene, 30, 80)
    yield
    scene.hit(scene.cluster.network.heal())
