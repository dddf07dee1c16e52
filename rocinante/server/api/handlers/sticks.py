"""Request handlers that write and clear stick tables. Reads query the state machine (`state/sticks/reads.py`) at a read
point.

An invalid request raises InvalidArgument, and an unknown table raises NotFound."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import groupby
from operator import itemgetter
from time import monotonic
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument, NotFound, RocinanteError
from rocinante.server.api.handlers.context import Asking
from rocinante.server.interfaces import NodePort, Outcome
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.state.sticks.bounds import CLEAR_KEYS_MAX, STAMP_MAX
from rocinante.state.sticks.commands import StickChange, StickClear, encode_clear, encode_put, table_of
from rocinante.state.sticks.rows import check_entries
from rocinante.state.sticks.tables import read_batch
from rocinante.sticks import bounds
from rocinante.sticks.batch import Buffer, read_columns

STICK_RULES: Final = 2
"""The minimum cluster version (`state/versions.py`) that supports stick tables."""
_INLINE_BYTES_MAX: Final = 256 * limits.KIB
"""A batch up to this size is validated inline (about 0.2 ms). A larger one goes through
`RequestContext.prepare_command`."""
_STEP_ENTRIES: Final = 16 * CLEAR_KEYS_MAX
"""The number of entries that are found and cleared together before the search continues. Their commands fit into one
log entry."""


class Changed(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    entries: int
    """The number of entries that were written or cleared."""


def _changed(outcome: Outcome) -> Changed:
    if not isinstance(outcome.result, int):
        raise TypeError(f"expected a count as the result of a stick table command, got {outcome.result!r}")
    return Changed(outcome.index, outcome.result)


# --- writing


async def put(
    ask: Asking,
    definition: bytes,
    source: str,
    writer: str,
    batch: Buffer,
    seen: int = 0,
    *,
    during: AbstractContextManager[None] | None = None,
) -> Changed:
    """Validates and writes stick table entries, whose lifetimes start now.

    `seen` is described in `StickPut`. The context manager `write_scope` is entered after validation and exited once the
    entries are written."""
    prepare = partial(put_body, ask.node, definition, source, writer, batch, seen)
    body = prepare() if len(batch) <= _INLINE_BYTES_MAX else await ask.prepare(prepare)
    with during or nullcontext():
        return _changed(await ask.propose(Kind.STICK_PUT, body))


def put_body(node: NodePort, definition: bytes, source: str, writer: str, batch: Buffer, seen: int = 0) -> bytes:
    """Validates a batch of entries and builds the body of its STICK_PUT command."""
    if len(batch) > bounds.BATCH_BYTES_MAX:
        raise InvalidArgument("batch", f"must be at most {bounds.BATCH_BYTES_MAX} bytes, not {len(batch)}")
    check_entries(table_of(definition), read_batch(batch))
    known = min(seen, STAMP_MAX) if node.state.rules.clears_stay else 0
    return encode_put(node.now_ms(), definition, source, writer, batch, known)


# --- reading


def found_by_key(state: StateMachine, name: str, key: str, source: str | None, now_ms: int) -> list[StickChange]:
    """Returns the entries for a key in the tables called `name`, or in all tables if it is "". A `source` of None
    selects all sources."""
    pieces = state.sticks_get(name, _known_keys(state, name, key), now_ms)
    return [piece for piece in pieces if source in (None, piece.source)]


def _known_keys(state: StateMachine, name: str, key: str) -> list[tuple[int, bytes]]:
    """Returns the typed keys that the text `key` can denote in the tables called `name`."""
    check_table(state, name)
    return state.sticks_keys(name, key)


def check_table(state: StateMachine, name: str) -> None:
    """Raises NotFound if no stick table is called `name`. The empty name selects all tables and is always accepted."""
    if name and not state.sticks_tables(name):
        raise NotFound(f"stick table {name!r:.300} does not exist")


# --- clearing


async def clear(ask: Asking, name: str, key: str | None, source: str | None) -> Changed:
    """Clears one key of a stick table, or the entire table if `key` is None. A `source` of None selects all sources."""
    await ask.read(linearizable=True)  # so that a table that was just written is visible
    state, now_ms = ask.node.state, ask.node.now_ms()
    _check_one(state, name)
    keys = () if key is None else _there(state, name, _known_keys(state, name, key), now_ms)
    return _changed(await ask.propose(Kind.STICK_CLEAR, encode_clear(StickClear(now_ms, name, source, keys))))


def _check_one(state: StateMachine, name: str) -> None:
    if not name:
        raise InvalidArgument("table", "must not be empty: tables are cleared one at a time")
    check_table(state, name)


def _there(state: StateMachine, name: str, keys: Sequence[tuple[int, bytes]], now_ms: int) -> list[tuple[int, bytes]]:
    """Narrows candidate keys to those that exist in the tables. If none of the candidates of a key type exists, keeps
    the first, which is the plain interpretation."""
    found = {
        (int(piece.table.key_type), key)
        for piece in (state.sticks_get(name, keys, now_ms) if len(keys) > 1 else ())
        for key in read_columns(piece.batch).pairs()[0]
    }
    meant: list[tuple[int, bytes]] = []
    for _, group in groupby(sorted(keys, key=itemgetter(0)), key=itemgetter(0)):
        some = list(group)
        meant += [key for key in some if key in found] or some[:1]
    return meant


class ClearedOfServer(NamedTuple):
    """The result of clearing a server's stick table entries. The field names must match those of the gRPC and REST
    responses."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    cleared: int
    cursor: bytes
    """The cursor with which the next request continues. Empty if all entries were processed."""


async def clear_server(ask: Asking, name: str, server: str, source: str | None, cursor: bytes) -> ClearedOfServer:
    """Clears the entries that stick to a server, in several commands.

    If time runs out, or the node rejects a command after earlier ones succeeded, the result has a cursor with which the
    next request continues.

    This node finds the entries, and each is then cleared by key unless it has changed since. During a rolling upgrade a
    command cannot express this condition, so a client that moves to another server within those milliseconds is load
    balanced once more."""
    index, cleared = (await ask.read(linearizable=True)).index, 0
    if not server:
        raise InvalidArgument("server", "must not be empty")
    _check_one(ask.node.state, name)
    until_s = monotonic() + min(limits.FLOW_DELETE_CALL_S, ask.timeout_s() / 2)
    while True:
        bodies, following = await ask.offload(partial(clear_bodies, ask.node, name, server, source, cursor))
        try:
            for under_way in [ask.propose(Kind.STICK_CLEAR, body, is_one_of_several=True) for body in bodies]:
                done = _changed(await under_way)
                index, cleared = max(index, done.index), cleared + done.entries
        except RocinanteError:
            if not (cleared and cursor):
                raise
            return ClearedOfServer(index, cleared, cursor)  # raising would hide how many were already cleared
        cursor = following
        if not cursor or monotonic() > until_s:
            return ClearedOfServer(index, cleared, cursor)


def clear_bodies(
    node: NodePort, name: str, server: str, source: str | None, cursor: bytes
) -> tuple[list[bytes], bytes]:
    """Builds the bodies of the next STICK_CLEAR commands for a server, if any. Returns them with the cursor of the
    remaining entries."""
    state, now_ms = node.state, node.now_ms()
    pieces, cursor = state.sticks_list(name, source, _STEP_ENTRIES, cursor, now_ms, server)
    bodies = []
    for piece in pieces:
        found, kind = read_columns(piece.batch), int(piece.table.key_type)
        assert found.stamps is not None
        keys, stamps = found.pairs()[0], found.stamps.tolist() if state.rules.clears_as_seen else []
        for at in range(0, len(keys), CLEAR_KEYS_MAX):
            end = at + CLEAR_KEYS_MAX
            some = [(kind, key) for key in keys[at:end]]
            bodies.append(encode_clear(StickClear(now_ms, name, piece.source, some, stamps[at:end])))
    return bodies, cursor
