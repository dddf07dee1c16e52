"""The history of all client calls, stored as one JSON line per call, and the consistency checks on it.

Times are seconds on the host's monotonic clock, which all processes share. `outcome` is what the caller knows:

    ok       the call succeeded
    refused  it was not applied and never will be
    unknown  it may have been applied, or may still be
    error    an error that no fault explains (INTERNAL, INVALID_ARGUMENT), which is a violation in itself

Key operations are get, put, delete and cas (`expected` → `value`; `output` is whether it succeeded). Each flow client
has its own records and writes them in batches with an increasing counter. The `output` of a flow read is the counter of
each record: 0 if the record is missing, and -1 if its counters disagree."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, Literal

from tests.support.linearizability.checker import Call, Operation, Verdict, check

How = Literal["ok", "refused", "unknown", "error"]
WRITES: Final = ("put", "delete", "cas")
FLOW_WRITE: Final = "flow-put"
FLOW_READ: Final = "flow-get"
SHOWN_MAX: Final = 3
"""Maximum number of reported violations of each kind. The rest can be found in the history."""


@dataclass(slots=True)
class Asked:
    """One client call and its outcome. `revision` is taken from the response header, and is 0 if there is none."""

    client: str
    key: str
    verb: str
    called: float
    returned: float = 0.0
    how: How = "unknown"
    value: str | None = None
    expected: str | None = None
    output: Any = None
    revision: int = 0
    why: str = ""


def write_history(path: Path, asked: Iterable[Asked]) -> None:
    with path.open("w") as file:
        file.writelines(json.dumps(asdict(one), separators=(",", ":")) + "\n" for one in asked)


def read_history(path: Path) -> list[Asked]:
    return [Asked(**json.loads(line)) for line in path.read_text().splitlines()]


def is_write(one: Asked) -> bool:
    return one.verb in WRITES or one.verb == FLOW_WRITE


def operations(history: Iterable[Asked]) -> dict[str, list[Operation]]:
    """Groups the calls by key for the linearizability checker. Omits rejected calls, which had no effect, and failed
    reads."""
    numbers: dict[str, int] = {}
    found: dict[str, list[Operation]] = defaultdict(list)
    for one in history:
        if one.verb not in (*WRITES, "get") or one.how == "refused" or (one.verb == "get" and one.how != "ok"):
            continue
        client = numbers.setdefault(one.client, len(numbers))
        returned = one.returned if one.how == "ok" else math.inf
        call = Call(one.verb, one.value, one.expected)
        found[one.key].append(Operation(client, one.called, returned, call, one.output))
    return dict(found)


def not_linearizable(history: Sequence[Asked]) -> list[str]:
    """Returns a violation for each key whose history is not linearizable or could not be decided by the checker."""
    verdicts = {key: check(calls) for key, calls in operations(history).items()}
    return [
        f"key {key}: {verdict.value}"
        for key, verdict in sorted(verdicts.items())
        if verdict is not Verdict.LINEARIZABLE
    ]


def revisions_that_go_back(history: Iterable[Asked]) -> list[str]:
    """Returns the violations of revision ordering.

    A call that starts after another has returned must see at least that call's revision. A write that changes something
    must get a higher revision, which no other write has."""
    answered = [one for one in history if one.how == "ok" and one.revision]
    moments = sorted(
        [(one.called, 1, one) for one in answered] + [(one.returned, 0, one) for one in answered],
        key=lambda moment: moment[:2],
    )
    highest: Asked | None = None
    floors: dict[int, Asked] = {}
    writers: dict[int, Asked] = {}
    problems = []
    for _, is_call, one in moments:
        if is_call:
            if highest is not None:
                floors[id(one)] = highest
            continue
        if highest is None or one.revision > highest.revision:
            highest = one
        changed = one.verb == "put" or (one.verb == "cas" and one.output is True)
        floor = floors.get(id(one))
        if floor is not None and one.revision < floor.revision + changed:
            problems.append(f"revision {one.revision} for {_short(one)} after {floor.revision} for {_short(floor)}")
        if changed and (other := writers.setdefault(one.revision, one)) is not one:
            problems.append(f"duplicate revision {one.revision}: {_short(one)} and {_short(other)}")
    return problems[:SHOWN_MAX]


def flows_that_are_wrong(history: Iterable[Asked]) -> list[str]:
    """Returns the flow reads that violate batch atomicity, durability or ordering.

    Batches are applied atomically, acknowledged batches persist, and a write that its client abandoned is never applied
    after the next one. A read must therefore see the same counter in all records, between that of the last acknowledged
    write and that of the last attempted write."""
    acknowledged: dict[str, int] = {}
    tried: dict[str, int] = {}
    seen: dict[str, int] = {}
    problems = []
    # Each key has a single client, whose calls are sequential.
    for one in sorted((one for one in history if one.verb in (FLOW_WRITE, FLOW_READ)), key=lambda one: one.called):
        if one.verb == FLOW_WRITE:
            tried[one.key] = int(str(one.value))
            if one.how == "ok":
                acknowledged[one.key] = int(str(one.value))
            continue
        if one.how != "ok":
            continue
        low = max(acknowledged.get(one.key, 0), seen.get(one.key, 0))
        counters = set(one.output)
        if len(counters) != 1 or not low <= min(counters) <= tried.get(one.key, 0):
            problems.append(
                f"flows {one.key}: read {sorted(counters)}, expected between {low} and {tried.get(one.key, 0)}"
            )
        seen[one.key] = max(counters)
    return problems[:SHOWN_MAX]


def unexplained(history: Iterable[Asked]) -> list[str]:
    """Returns the calls that failed with an error that no fault explains."""
    return [f"{_short(one)}: {one.why}" for one in history if one.how == "error"][:SHOWN_MAX]


def longest_gap(history: Iterable[Asked], begin: float, end: float) -> tuple[float, float]:
    """Returns the duration and start time of the longest period without an acknowledged write that overlaps [begin,
    end]."""
    moments = sorted(one.returned for one in history if one.how == "ok" and is_write(one))
    before = [moment for moment in moments if moment <= begin]
    inside = [moment for moment in moments if begin < moment <= end]
    line = [before[-1] if before else begin, *inside, end]
    return max((after - earlier, earlier) for earlier, after in pairwise(line))


def _short(one: Asked) -> str:
    return f"{one.verb} {one.key} of {one.client} at {one.called:.3f}"
