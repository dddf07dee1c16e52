"""Fuzzes the C loops over the requests of a round and the commands of a log entry against their Python fallbacks."""

from __future__ import annotations

from collections import deque
from functools import cache
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from rocinante import native
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.flows.batch import encode_single_batch
from rocinante.native import fallback
from rocinante.server.api.grpc.flow_results import expand_results
from rocinante.server.api.grpc.flow_writes.commands import CommandTemplate
from rocinante.state.command import (
    CommandError,
    CommandKind,
    CommandOutcome,
    LogCommand,
    encode_outcome,
    unpack_commands,
)
from rocinante.state.sessions import SavedOutcome, SavedSession, SessionTable
from rocinante.tables.flow_commands import encode_delete, encode_origin
from rocinante.tables.rows import SUPERSEDED
from tests.fuzz.targets import FuzzTarget
from tests.fuzz.targets.flow_requests import request_seeds, response_seeds
from tests.unit.state.harness import Driver

_FLOWS: Final = [FlowTuple(0, 6, bytes(4), port, bytes((192, 0, 2, 1)), 443) for port in range(6)]
_SEPARATOR: Final = b"\xf7\xf7"


@cache
def _build_stores() -> tuple[Any, ...]:
    """Returns the arrays of two stores that share a flow. One row is superseded, and the last flow is missing."""
    driver = Driver()
    for origin, flows in (("dc1", _FLOWS[:3]), ("dc2", _FLOWS[2:5])):
        driver.do(CommandKind.FLOW_PUT, encode_origin(origin) + encode_single_batch(list(map(FlowRecord, flows))))
    stores = driver.machine._tables.get_stores()
    stores[0].states[0] = SUPERSEDED
    return tuple(store.lookup_arrays for store in stores)


def _cache_outcomes(module: Any, commands: list[LogCommand]) -> object:
    table = SessionTable.load(
        [SavedSession(session, 0, 2) for session in (1, 2)], [SavedOutcome(1, seq, b"old") for seq in (2, 4)]
    )
    cached: list[CommandOutcome] = []
    outcomes = [bytes(command.body) for command in commands]
    added_bytes = module.cache_new_outcomes(
        commands, outcomes, cached, table._sessions, table._outcomes, 7, 3, 100, CommandOutcome
    )
    return added_bytes, cached, table.export(), [entry.seqs for entry in table._sessions.values()]


def check_log_entry(data: bytes) -> None:
    unframed = native.compiled.unframe_commands(data, 0, LogCommand)
    try:
        commands = list(unpack_commands(data))
    except CommandError:
        assert unframed is None
        return
    assert unframed == (commands if native.in_use else None)
    proposed = [(*command[:4], bytes(command.body)) for command in commands]
    assert native.compiled.frame_commands(proposed) == fallback.frame_commands(proposed)
    assert b"".join(fallback.frame_commands(proposed)) == data
    assert _cache_outcomes(native.compiled, commands) == _cache_outcomes(fallback, commands)
    for first in range(len(commands)):
        arguments = commands, first, CommandKind.FLOW_DELETE, b"\0", 16, _build_stores()
        assert native.compiled.evaluate_flow_deletions(*arguments) == fallback.evaluate_flow_deletions(*arguments)


def entry_seeds() -> list[bytes]:
    keys = [flow.key() for flow in _FLOWS]
    request_ids = [(1, 5, 3), (0, 0, 0), (2, 2, 0), (1, 6, 0), (1, 7, 7)]
    key_lists = [keys[:2], [keys[1], keys[2], keys[2]], keys[5:], keys[3:4], keys[2:5]]
    commands = [
        (CommandKind.FLOW_DELETE, *request_id, encode_delete("", own))
        for request_id, own in zip(request_ids, key_lists, strict=True)
    ]
    return [b"".join(fallback.frame_commands(commands))]


class _Templates(dict[tuple[int, bytes], CommandTemplate | None]):
    def __missing__(self, key: tuple[int, bytes]) -> CommandTemplate | None:
        choices = [CommandTemplate(7, b"prefix", 2**63)] * 6 + [CommandTemplate(8, encode_body=bytes.upper), None]
        return Random(repr(key)).choice(choices)


def _run_round(module: Any, data: bytes) -> object:
    rng = Random(data)
    messages = data.split(_SEPARATOR)
    sources = [SimpleNamespace(name=name, queue=deque(), responses=rng.choice([[], [], [], None])) for name in range(3)]
    for message in rng.choices(messages, k=30):
        rng.choice(sources).queue.append((native.compiled.parse_flow_request(message), message, 2 * rng.random()))
    ready = deque(sources)
    passes: tuple[list[Any], ...] = tuple([] for _ in range(rng.choice([4, 11, 40])))
    guards = [None, None, lambda request, _template: request[2] < 1.8]
    size_limits = rng.choice([500, 10**6]), rng.choice([400, 10**6]), 50
    get_guard = rng.choice([None, lambda source: guards[source.name]])
    result = module.take_flow_requests(ready, passes, _Templates(), get_guard, size_limits, 5.0, 0.6)
    members = [member for own in passes for member in own]
    update_outcome = b"\x06" + response_seeds()[0]
    unusual = [b"", b"\x01", update_outcome, encode_outcome(1), 1]
    outcomes = [
        rng.choice([update_outcome if request[0][0] >= 2 else encode_outcome(rng.choice([0, 1, 2**40]))] * 20 + unusual)
        for _, request, _ in members
    ]
    stops = []
    position = 0
    while (position := module.append_flow_responses(members, outcomes, position, b"\x18\1", b"\x18\2", b"")) < len(
        members
    ):
        source, ((lane, _, seq, *_, has_objects), _, _), _ = members[position]
        is_expandable = lane >= 2 and has_objects and outcomes[position] == update_outcome
        if module is fallback and is_expandable and source.responses is not None:
            response = expand_results(update_outcome[1:] + b"\x18\1")
            source.responses.append(fallback.wrap_flow_response(seq, 0x12, response, b""))
        else:
            stops.append(position)
        position += 1
    return result, passes, ready, sources, stops


def check_round(data: bytes) -> None:
    assert _run_round(native.compiled, data) == _run_round(fallback, data)


def round_seeds() -> list[bytes]:
    return [_SEPARATOR.join(request_seeds())]


TARGETS: Final = [
    FuzzTarget("log_entry_loops", check_log_entry, entry_seeds, 1024),
    FuzzTarget("flow_round", check_round, round_seeds, 4096),
]
