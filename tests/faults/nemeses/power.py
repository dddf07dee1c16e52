"""Power failures and crashes during disk writes. No acknowledged write may be lost."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from tests.faults.faulty_disks import OPTIONS, cut_power, disks_of, ends_with, own_disks, restore_power
from tests.faults.nemeses.disks import FATAL
from tests.faults.nemeses.processes import ELECTED, STARTED
from tests.faults.preload import Act, Operation
from tests.faults.registry import Expect, Scene, fault

power_fault = partial(fault, options=OPTIONS, rig=own_disks, tolerates=[FATAL + ".*Input/output error"])
KILLED: Final = -9


@power_fault("power-cut", expects=[Expect("faulted", STARTED)])
def power_cut(scene: Scene) -> Iterator[None]:
    """Cuts the power of one node, which loses its unsynced data."""
    number = scene.fault(scene.leader() if scene.random.random() < 0.5 else scene.follower())
    real = cut_power(scene, number)
    yield
    restore_power(scene, number, real=real)
    scene.cluster.start(number, wait=False)


@power_fault(
    "power-cut-all", quick=True, lasts_s=(0.0, 1.0), expects=[Expect("faulted", STARTED), Expect("any", ELECTED)]
)
def power_cut_all(scene: Scene) -> Iterator[None]:
    """Cuts the power of all nodes simultaneously."""
    scene.fault(*scene.numbers)
    real = cut_power(scene, *scene.numbers)
    yield
    restore_power(scene, *scene.numbers, real=real)
    scene.cluster.start(*scene.numbers, wait=False)


@power_fault("power-cut-twice", lasts_s=(0.2, 1.0), expects=[Expect("any", ELECTED)])
def power_cut_twice(scene: Scene) -> Iterator[None]:
    """Cuts the power of all nodes, and again during startup. Data recovered after the first cut must survive."""
    scene.fault(*scene.numbers)
    real = cut_power(scene, *scene.numbers)
    restore_power(scene, *scene.numbers, real=real)
    scene.cluster.start(*scene.numbers, wait=False)
    scene.wait(scene.random.uniform(0.3, 2.0))
    real = cut_power(scene, *scene.numbers)
    yield
    restore_power(scene, *scene.numbers, real=real)
    scene.cluster.start(*scene.numbers, wait=False)


MOMENTS: Final = (
    ("the WAL", Operation.WRITE | Operation.SYNC, "log/", 40),
    ("the high-water mark", Operation.WRITE, "mark", 20),
    (
        "a snapshot",
        Operation.WRITE | Operation.SYNC | Operation.RENAME | Operation.OPEN | Operation.UNLINK,
        "snapshots",
        6,
    ),
)
"""Points at which to kill a process, as (description, operations, path substring, limit on the calls to skip)."""
ACTS: Final = (Act.KILL_BEFORE, Act.KILL_PARTIAL, Act.KILL_AFTER)


def _arm(scene: Scene, number: int) -> None:
    what, operations, files, most = scene.random.choice(MOMENTS)
    act, skip = scene.random.choice(ACTS), scene.random.randrange(most)
    scene.note(f"node{number}: {act.name} call {skip} on {what}")
    scene.cluster.may_die(number)
    disks_of(scene)[number].calls.die(act, operations, match=files, skip=skip)


@power_fault("death-of-all-in-writes", lasts_s=(0.0, 1.0), expects=[Expect("faulted", STARTED), Expect("any", ELECTED)])
def death_of_all_in_writes(scene: Scene) -> Iterator[None]:
    """Kills a minority of the nodes during disk writes, then the rest. All nodes lose their unsynced data."""
    scene.fault(*scene.numbers)
    for number in scene.minority(with_leader=scene.random.random() < 0.5):
        _arm(scene, number)
        ends_with(scene, number, KILLED, "it should have been killed during a write")
        scene.hit(1)
    scene.cluster.kill_at_once([number for number in scene.numbers if scene.cluster.nodes[number].running])
    yield
    for number in scene.numbers:
        disks_of(scene)[number].calls.clear()
        restore_power(scene, number, real=False)
    scene.cluster.start(*scene.numbers, wait=False)
