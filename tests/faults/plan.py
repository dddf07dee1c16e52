"""Generates the rounds of a run from a seed, so that all faults occur equally often.

Performs no I/O, and the same arguments produce the same plan. Faults are scheduled in shuffled batches, each of which
contains every fault once, with a cluster size that the fault supports. Rounds of a batch that need the same kind of
cluster share one (a `RoundGroup`)."""

import json
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tests.faults.registry import Fault


@dataclass(frozen=True, slots=True)
class Round:
    number: int
    fault: Fault
    nodes: int
    seed: str
    """Seed for all random choices of the round."""
    is_long: bool = False
    """Whether the fault lasts long enough to check that the health probes report it (see probes.py)."""


class RoundGroup(NamedTuple):
    """Rounds that run consecutively on the same cluster."""

    nodes: int
    rounds: tuple[Round, ...]

    @property
    def fault(self) -> Fault:
        """A representative fault of the group. All of its faults have the same cluster requirements."""
        return self.rounds[0].fault


def generate_plan(
    seed: str, rounds: int, faults: Sequence[Fault], sizes: Sequence[int], *, long: bool = False
) -> list[RoundGroup]:
    """Generates a plan of `rounds` rounds, grouped by cluster.

    `sizes` are the requested cluster sizes, and faults that support none of them are skipped. If `long` is true, the
    first round of each fault is a long one. Raises ValueError if no fault remains."""
    usable = [fault for fault in faults if set(fault.sizes) & set(sizes)]
    if not usable:
        raise ValueError(f"no selected fault supports clusters of {', '.join(map(str, sizes))} nodes")
    rng = random.Random(f"plan/{seed}")
    groups: list[RoundGroup] = []
    number = 0
    while number < rounds:
        shuffled = rng.sample(usable, len(usable))[: rounds - number]
        batch = []
        for fault in shuffled:
            number += 1
            nodes = rng.choice([size for size in fault.sizes if size in sizes])
            batch.append(Round(number, fault, nodes, f"{seed}/{number}", long and number <= len(usable)))
        groups += group_rounds(batch)
    return groups


def group_rounds(batch: Sequence[Round]) -> list[RoundGroup]:
    """Groups rounds by the cluster that they need, and otherwise preserves their order."""
    groups: dict[str, list[Round]] = {}
    for round_ in batch:
        rig = f"{round_.fault.rig.__module__}.{round_.fault.rig.__qualname__}" if round_.fault.rig is not None else ""
        key = f"{round_.nodes} {json.dumps(round_.fault.options, sort_keys=True)} {rig}"
        groups.setdefault(key, []).append(round_)
    return [RoundGroup(group[0].nodes, tuple(group)) for group in groups.values()]
