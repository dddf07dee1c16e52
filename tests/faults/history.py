"""The history of all client calls, stored as one JSON line per call, and the consistency checks on it.

Times are seconds on the host's monotonic clock, which all processes share. `outcome` is what the caller knows:

    ok       the call succeeded
    refused  it was not applied and never will be
    unknown  it may have been applied, or may still be
    error    an error that no fault explains (INTERNAL, INVALID_ARGUMENT), which is a violation in itself

Key operations are get, put, delete and cas (`expected` → `value`; `output` is whether it succeeded). Each flow client
has its own records and writes them in batches with an increasing counter. The `output` of a flow read is the counter of
each record: 0 if the record is missing, and -1 if its counters disagree."""

import json
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, Literal

from tests.support.linearizability.checker import Call, Operation, Verdict, check

Outcome = Literal["ok", "refused", "unknown", "error"]
WRITE_OPS: Final = ("put", "delete", "cas")
FLOW_WRITE: Final = "flow-put"
FLOW_READ: Final = "flow-get"
REPORTED_MAX: Final = 3
"""Maximum number of reported violations of each kind. The rest can be found in the history."""


@dataclass(slots=True)
class RecordedCall:
    """One client call and its outcome. `revision` is taken from the response header, and is 0 if there is none."""

    client: str
    key: str
    op: str
    start_s: float
    end_s: float = 0.0
    outcome: Outcome = "unknown"
    value: str | None = None
    expected: str | None = None
    output: Any = None
    revision: int = 0
    reason: str = ""


def write_history(path: Path, history: Iterable[RecordedCall]) -> None:
    with path.open("w") as file:
        file.writelines(json.dumps(asdict(call), separators=(",", ":")) + "\n" for call in history)


def read_history(path: Path) -> list[RecordedCall]:
    return [RecordedCall(**json.loads(line)) for line in path.read_text().splitlines()]


def is_write(call: RecordedCall) -> bool:
    return call.op in WRITE_OPS or call.op == FLOW_WRITE


def group_operations_by_key(history: Iterable[RecordedCall]) -> dict[str, list[Operation]]:
    """Groups the calls by key for the linearizability checker. Omits rejected calls, which had no effect, and failed
    reads."""
    client_numbers: dict[str, int] = {}
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for call in history:
        if (
            call.op not in (*WRITE_OPS, "get")
            or call.outcome == "refused"
            or (call.op == "get" and call.outcome != "ok")
        ):
            continue
        client = client_numbers.setdefault(call.client, len(client_numbers))
        end_s = call.end_s if call.outcome == "ok" else math.inf
        model_call = Call(call.op, call.value, call.expected)
        by_key[call.key].append(Operation(client, call.start_s, end_s, model_call, call.output))
    return dict(by_key)


def check_linearizability(history: Sequence[RecordedCall]) -> list[str]:
    """Returns a violation for each key whose history is not linearizable or could not be decided by the checker."""
    verdicts = {key: check(calls) for key, calls in group_operations_by_key(history).items()}
    return [
        f"key {key}: {verdict.value}"
        for key, verdict in sorted(verdicts.items())
        if verdict is not Verdict.LINEARIZABLE
    ]


def check_revision_order(history: Iterable[RecordedCall]) -> list[str]:
    """Returns the violations of revision ordering.

    A call that starts after another has returned must see at least that call's revision. A write that changes something
    must get a higher revision, which no other write has."""
    acknowledged = [call for call in history if call.outcome == "ok" and call.revision]
    events = sorted(
        [(call.start_s, 1, call) for call in acknowledged] + [(call.end_s, 0, call) for call in acknowledged],
        key=lambda event: event[:2],
    )
    highest: RecordedCall | None = None
    floors: dict[int, RecordedCall] = {}
    writers: dict[int, RecordedCall] = {}
    problems = []
    for _, is_start, call in events:
        if is_start:
            if highest is not None:
                floors[id(call)] = highest
            continue
        if highest is None or call.revision > highest.revision:
            highest = call
        changed = call.op == "put" or (call.op == "cas" and call.output is True)
        floor = floors.get(id(call))
        if floor is not None and call.revision < floor.revision + changed:
            problems.append(
                f"revision {call.revision} for {_describe_call(call)} after {floor.revision} for "
                f"{_describe_call(floor)}"
            )
        if changed and (other := writers.setdefault(call.revision, call)) is not call:
            problems.append(f"duplicate revision {call.revision}: {_describe_call(call)} and {_describe_call(other)}")
    return problems[:REPORTED_MAX]


def check_flow_reads(history: Iterable[RecordedCall]) -> list[str]:
    """Returns the flow reads that violate batch atomicity, durability or ordering.

    Batches are applied atomically, acknowledged batches persist, and a write that its client abandoned is never applied
    after the next one. A read must therefore see the same counter in all records, between that of the last acknowledged
    write and that of the last attempted write."""
    acknowledged: dict[str, int] = {}
    attempted: dict[str, int] = {}
    seen: dict[str, int] = {}
    problems = []
    # Each key has a single client, whose calls are sequential.
    for call in sorted((call for call in history if call.op in (FLOW_WRITE, FLOW_READ)), key=lambda call: call.start_s):
        if call.op == FLOW_WRITE:
            attempted[call.key] = int(str(call.value))
            if call.outcome == "ok":
                acknowledged[call.key] = int(str(call.value))
            continue
        if call.outcome != "ok":
            continue
        low = max(acknowledged.get(call.key, 0), seen.get(call.key, 0))
        counters = set(call.output)
        if len(counters) != 1 or not low <= min(counters) <= attempted.get(call.key, 0):
            problems.append(
                f"flows {call.key}: read {sorted(counters)}, expected between {low} and {attempted.get(call.key, 0)}"
            )
        seen[call.key] = max(counters)
    return problems[:REPORTED_MAX]


def check_unexpected_errors(history: Iterable[RecordedCall]) -> list[str]:
    """Returns the calls that failed with an error that no fault explains."""
    return [f"{_describe_call(call)}: {call.reason}" for call in history if call.outcome == "error"][:REPORTED_MAX]


def longest_write_gap(history: Iterable[RecordedCall], begin: float, end: float) -> tuple[float, float]:
    """Returns the duration and start time of the longest period without an acknowledged write that overlaps [begin,
    end]."""
    ack_times = sorted(call.end_s for call in history if call.outcome == "ok" and is_write(call))
    before = [ack_time for ack_time in ack_times if ack_time <= begin]
    inside = [ack_time for ack_time in ack_times if begin < ack_time <= end]
    boundaries = [before[-1] if before else begin, *inside, end]
    return max((after - earlier, earlier) for earlier, after in pairwise(boundaries))


def _describe_call(call: RecordedCall) -> str:
    return f"{call.op} {call.key} of {call.client} at {call.start_s:.3f}"
