"""Network partition faults that drop all packets on some links, in patterns known from Jepsen and similar tools."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from tests.faults.network import Link, among, between, from_to
from tests.faults.registry import Expect, Scene, fault

ELECTED = r"leader in term \d+"
STEPPED_DOWN = r"stepped down as leader: no response from a majority"
REPLACED = rf"{STEPPED_DOWN}|follower in term \d+, leader .* \(was leader in term"
"""A leader that still receives messages may learn of its successor before it steps down."""
cut_fault = partial(fault, lasts_s=(2.5, 6.0))
DEPOSED = Expect("faulted", r": candidate in term")
"""Logged by a node that has won a pre-vote, which means that a node still in contact with the leader granted it."""


ASKS = r": pre_candidate in term"


def _cut(scene: Scene, links: set[Link], until: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Partitions these links until the fault's duration has elapsed and `until` has returned."""
    scene.cluster.network.cut(links)
    yield
    until()
    scene.hit(scene.cluster.network.heal())


def _wait_deposed(scene: Scene, leader: int, said: str = STEPPED_DOWN) -> None:
    """Waits until the leader has stepped down and the other nodes have elected a new one."""
    scene.wait_logged(said, leader)
    scene.wait_logged(ELECTED, *scene.others(leader))


@cut_fault("leader-alone", quick=True, expects=[Expect("faulted", STEPPED_DOWN), Expect("others", ELECTED)])
def leader_alone(scene: Scene) -> Iterator[None]:
    """Isolates the leader, which clients can still reach. It must neither acknowledge writes nor serve reads."""
    leader = scene.fault(scene.leader())
    yield from _cut(scene, between([leader], scene.others(leader)), lambda: _wait_deposed(scene, leader))


@cut_fault("follower-alone", forbids=[DEPOSED], gap_s_max=5.0)
def follower_alone(scene: Scene) -> Iterator[None]:
    """Isolates a follower. Pre-vote must prevent it from deposing the leader when it returns."""
    follower = scene.fault(scene.follower())
    yield from _cut(scene, between([follower], scene.others(follower)), lambda: scene.wait_logged(ASKS, follower))


@cut_fault("minority-cut", sizes=[5], expects=[Expect("others", ELECTED)])
def minority_cut(scene: Scene) -> Iterator[None]:
    """Partitions the leader and one follower from the majority."""
    chosen = scene.minority(with_leader=True)
    scene.fault(*chosen)
    yield from _cut(
        scene, between(chosen, scene.others(*chosen)), lambda: scene.wait_logged(ELECTED, *scene.others(*chosen))
    )


@cut_fault("majority-ring", sizes=[5])
def majority_ring(scene: Scene) -> Iterator[None]:
    """Connects the nodes in a ring, so that each reaches a majority but no two reach the same one."""
    ring = scene.numbers
    scene.random.shuffle(ring)
    scene.fault(*ring)
    kept = {link for at, number in enumerate(ring) for link in between([number], [ring[at - 1]])}
    yield from _cut(scene, among(ring) - kept)


@cut_fault("bridge")
def bridge(scene: Scene) -> Iterator[None]:
    """Splits the cluster into two halves that are connected only through one node."""
    order = scene.numbers
    scene.random.shuffle(order)
    middle, rest = order[0], order[1:]
    half = len(rest) // 2
    scene.fault(middle)
    yield from _cut(scene, between(rest[:half], rest[half:]))


@cut_fault("leader-sends-nothing", expects=[Expect("faulted", REPLACED), Expect("others", ELECTED)])
def leader_sends_nothing(scene: Scene) -> Iterator[None]:
    """One-way partition: drops the packets that the leader sends, but not those that it receives."""
    leader = scene.fault(scene.leader())
    yield from _cut(scene, from_to([leader], scene.others(leader)), lambda: _wait_deposed(scene, leader, REPLACED))


@cut_fault("leader-hears-nothing", expects=[Expect("faulted", STEPPED_DOWN), Expect("others", ELECTED)])
def leader_hears_nothing(scene: Scene) -> Iterator[None]:
    """One-way partition: drops the packets sent to the leader, but not those that it sends."""
    leader = scene.fault(scene.leader())
    yield from _cut(scene, from_to(scene.others(leader), [leader]), lambda: _wait_deposed(scene, leader))


@cut_fault("follower-hears-nothing", forbids=[DEPOSED], gap_s_max=5.0)
def follower_hears_nothing(scene: Scene) -> Iterator[None]:
    """One-way partition: drops the packets sent to a follower. Its vote requests must not depose the leader."""
    follower = scene.fault(scene.follower())
    yield from _cut(scene, from_to(scene.others(follower), [follower]), lambda: scene.wait_logged(ASKS, follower))


@cut_fault("no-majority", lasts_s=(2.0, 4.0), expects=[Expect("any", ELECTED)])
def no_majority(scene: Scene) -> Iterator[None]:
    """Isolates every node. Nothing is acknowledged until the network is restored."""
    scene.fault(*scene.numbers)
    yield from _cut(scene, among(scene.numbers))


@cut_fault("flapping", lasts_s=(0.0, 0.0))
def flapping(scene: Scene) -> Iterator[None]:
    """Repeatedly partitions and restores random links, several times per second."""
    links = sorted(among(scene.numbers))
    scene.fault(*scene.numbers)
    for _ in range(scene.random.randint(6, 12)):
        scene.cluster.network.cut(set(scene.random.sample(links, scene.random.randint(1, len(links) // 2))))
        scene.wait(scene.random.uniform(0.2, 0.8))
        scene.hit(scene.cluster.network.heal())
        scene.wait(scene.random.uniform(0.05, 0.3))
    yield
