"""Defines faults and keeps the registry of all of them.

    @fault("leader-cut-off", lasts_s=(2.0, 5.0), expects=[LogPattern("faulted", r"stepped down as leader")])
    def leader_cut_off(ctx: FaultContext) -> Iterator[None]:
        "Partitions the leader from all other nodes."
        leader = ctx.mark_faulted(ctx.leader())
        ctx.cluster.network.cut(links_between([leader], ctx.others(leader)))
        yield                                  # the fault is active, under load
        ctx.record_hits(ctx.cluster.network.heal())

A fault is a generator with a single `yield`. The code before it injects the fault, and the code after it heals the
fault: it restarts killed nodes, resumes paused ones and restores the network. A fault must control processes through
the cluster (`kill`, `stop`, `pause`, `wait_exit`, `expect_exit`), so that the cluster knows which nodes may be down. It
waits for events with the cluster's `wait_...` methods and takes all random choices from `ctx.random`. It does not wait
for the cluster to recover; the round does that and checks the result (verify.py)."""

import random
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from tests.faults.cluster import NetworkCluster
from tests.support.cluster import ClusterFailure

LogScope = Literal["faulted", "others", "any"]
FaultFunction = Callable[["FaultContext"], Iterator[None]]
Rig = Callable[[NetworkCluster], AbstractContextManager[None]]

POLL_INTERVAL_S: Final = 0.1
GAP_S_MAX: Final = 15.0
"""Maximum time between two acknowledged writes, in addition to the duration of the fault. An election takes one to two
seconds with the default timers, and the rest is a margin for busy hosts."""


@dataclass(frozen=True, slots=True)
class LogPattern:
    """A regular expression that is searched for in the logs of a round. Depending on `scope`, an expected pattern must
    appear on every faulted node, on at least one other node, or on any node."""

    scope: LogScope
    pattern: str

    def check_expected(self, logs: Mapping[int, str], faulted: Iterable[int]) -> list[str]:
        """Returns a violation for each place where the pattern is expected but was not logged."""
        matching = self._matching_nodes(logs)
        faulted_nodes = set(faulted)
        if self.scope == "faulted":
            return [f"node{n} did not log /{self.pattern}/" for n in sorted(faulted_nodes - matching)]
        candidates = set(logs) - faulted_nodes if self.scope == "others" else set(logs)
        if matching & candidates:
            return []
        return [f"none of {', '.join(f'node{n}' for n in sorted(candidates))} logged /{self.pattern}/"]

    def check_forbidden(self, logs: Mapping[int, str], faulted: Iterable[int]) -> list[str]:
        """Returns a violation for each node in scope that logged the forbidden pattern."""
        faulted_nodes = set(faulted)
        in_scope = {"faulted": faulted_nodes, "others": set(logs) - faulted_nodes, "any": set(logs)}[self.scope]
        return [f"node{n} logged /{self.pattern}/" for n in sorted(self._matching_nodes(logs) & in_scope)]

    def _matching_nodes(self, logs: Mapping[int, str]) -> set[int]:
        regex = re.compile(self.pattern, re.MULTILINE)
        return {number for number, text in logs.items() if regex.search(text)}


@dataclass(slots=True)
class FaultContext:
    """The context passed to a fault: the cluster, the random generator, and what the fault records for the report."""

    cluster: NetworkCluster
    random: random.Random
    faulted: set[int] = field(default_factory=set)
    hits: int | None = None
    notes: list[str] = field(default_factory=list)

    @property
    def numbers(self) -> list[int]:
        """The numbers of all nodes in the cluster, sorted."""
        return sorted(self.cluster.nodes)

    def leader(self) -> int:
        """Waits until a majority agrees on a leader, and returns its number."""
        return self.cluster.wait_leader()

    def follower(self) -> int:
        """Returns a random node other than the leader."""
        return self.random.choice(self.others(self.leader()))

    def others(self, *numbers: int) -> list[int]:
        return [number for number in self.numbers if number not in numbers]

    def minority(self, *, with_leader: bool) -> list[int]:
        """Returns a random minority of the largest tolerable size, with or without the leader."""
        leader = self.leader()
        count = (len(self.numbers) - 1) // 2
        if with_leader:
            return [leader, *self.random.sample(self.others(leader), count - 1)]
        return self.random.sample(self.others(leader), count)

    def mark_faulted(self, *numbers: int) -> int:
        """Marks these nodes as the targets of the fault (the "faulted" scope of `LogPattern`), and returns the first
        one."""
        self.faulted.update(numbers)
        return numbers[0]

    def wait(self, seconds: float) -> None:
        """Sleeps while the load continues. Raises ClusterFailure as soon as a node exits unexpectedly."""
        deadline = time.monotonic() + seconds
        while (remaining_s := deadline - time.monotonic()) > 0:
            if crashed := self.cluster.crashed_nodes():
                raise ClusterFailure(f"nodes exited unexpectedly: {', '.join(f'node{number}' for number in crashed)}")
            time.sleep(min(POLL_INTERVAL_S, remaining_s))

    def wait_logged(self, pattern: str, *numbers: int) -> None:
        """Waits until one of these nodes has logged `pattern` in this round. On a busy host a fault may take effect
        late, and it must not be healed before that."""
        regex = re.compile(pattern, re.MULTILINE)
        self.cluster.wait_until(
            lambda: any(regex.search(self.cluster.log_since_mark(number)) for number in numbers),
            f"{' or '.join(f'node{number}' for number in numbers)} logs /{pattern}/",
        )

    def record_hits(self, count: int) -> None:
        """Adds to the number of times the fault took effect, such as dropped packets or failed writes. The round fails
        if the total is 0."""
        self.hits = (self.hits or 0) + count

    def add_note(self, text: str) -> None:
        """Adds a note that is stored with the round's result and printed if the round fails."""
        self.notes.append(text)


@dataclass(frozen=True, slots=True)
class Fault:
    name: str
    description: str
    inject: FaultFunction
    sizes: Sequence[int] = (3, 5)
    """Cluster sizes that the fault supports."""
    lasts_s: tuple[float, float] = (1.5, 4.0)
    """Minimum and maximum of the random time between injection and healing."""
    expects: Sequence[LogPattern] = ()
    forbids: Sequence[LogPattern] = ()
    """Patterns that must not appear in the logs."""
    tolerates: Sequence[str] = ()
    """Regular expressions for the FATAL, ERROR and traceback lines that this fault causes. Any other such line fails
    the round."""
    options: Mapping[str, object] = field(default_factory=dict)
    """Required settings in the `cluster` section of the YAML configuration."""
    rig: Rig | None = None
    """Context manager that sets up resources, such as a mount or a library, before the first node starts and removes
    them after the last node exits."""
    gap_s_max: float | None = None
    """Maximum time without an acknowledged write, for faults during which writes continue. If None, the limit is
    `GAP_S_MAX` plus the time from injection until every process serves again."""
    stalls: bool = False
    """Whether the fault causes a local stall on the faulted nodes, so that their `/livez` may fail."""
    loses_writes: bool = False
    """Whether the fault intentionally destroys acknowledged writes. If so, the client history is not checked."""
    quick: bool = False
    """Whether the fault is part of the quick run in `make test-all`."""


_FAULTS: Final[dict[str, Fault]] = {}


def fault(name: str, **fields: Any) -> Callable[[FaultFunction], FaultFunction]:
    """Returns a decorator that registers a fault. Keyword arguments set fields of `Fault`, and the first docstring line
    is the description shown by `--list`."""

    def register(inject: FaultFunction) -> FaultFunction:
        assert inject.__doc__
        assert name not in _FAULTS
        _FAULTS[name] = Fault(name, inject.__doc__.strip().splitlines()[0], inject, **fields)
        return inject

    return register


def all_faults() -> dict[str, Fault]:
    """Returns all faults by name, in the order of the modules in tests/faults/nemeses."""
    from tests.faults import nemeses  # imported here because its modules import `fault`

    nemeses.import_fault_modules()
    return dict(_FAULTS)
