"""Writes and clears stick tables. A read looks at the state (`state/sticks/reads.py`) at a read point.

An invalid request raises InvalidArgument, and an unknown table NotFound.
"""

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
"""Clusters that apply older rules (`state/versions.py`) have no stick tables."""
_INLINE_BYTES_MAX: Final = 256 * limits.KIB
"""Entries up to this size are checked at once (about 0.2 ms). More go through `Asking.prepare`."""
_STEP_ENTRIES: Final = 16 * CLEAR_KEYS_MAX
"""Entries that are found, and then cleared together, before the search continues. Their commands fit into one entry of
the log."""


class Changed(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    entries: int
    """Entries that were written or cleared."""


def _changed(outcome: Outcome) -> Changed:
    if not isinstance(outcome.result, int):
        raise TypeError(f"a command for stick tables answered {outcome.result!r}")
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
    """Check and write entries. Their lifetimes begin now. `seen`: as in `StickPut`. `during` is entered when they are
    valid, and left when they are written."""
    prepare = partial(put_body, ask.node, definition, source, writer, batch, seen)
    body = prepare() if len(batch) <= _INLINE_BYTES_MAX else await ask.prepare(prepare)
    with during or nullcontext():
        return _changed(await ask.propose(Kind.STICK_PUT, body))


def put_body(node: NodePort, definition: bytes, source: str, writer: str, batch: Buffer, seen: int = 0) -> bytes:
    """The body of a STICK_PUT command."""
    if len(batch) > bounds.BATCH_BYTES_MAX:
        raise InvalidArgument("batch", f"has {len(batch)} bytes; at most {bounds.BATCH_BYTES_MAX}")
    check_entries(table_of(definition), read_batch(batch))
    known = min(seen, STAMP_MAX) if node.state.rules.clears_stay else 0
    return encode_put(node.now_ms(), definition, source, writer, batch, known)


# --- reading


def found_by_key(state: StateMachine, name: str, key: str, source: str | None, now_ms: int) -> list[StickChange]:
    """A key's entries in the tables of this name ("": all tables). `source` None: of all sources."""
    pieces = state.sticks_get(name, _known_keys(state, name, key), now_ms)
    return [piece for piece in pieces if source in (None, piece.source)]


def _known_keys(state: StateMachine, name: str, key: str) -> list[tuple[int, bytes]]:
    """The keys that a text stands for, in the tables of this name."""
    check_table(state, name)
    return state.sticks_keys(name, key)


def check_table(state: StateMachine, name: str) -> None:
    """Checks that there is a table of this name. Raises NotFound. The empty name stands for all tables, if any."""
    if name and not state.sticks_tables(name):
        raise NotFound(f"there is no stick table {name!r:.300}")


# --- clearing


async def clear(ask: Asking, name: str, key: str | None, source: str | None) -> Changed:
    """Clear a table, or one key of it (None: all keys). `source` None: of all sources."""
    await ask.read(linearizable=True)  # so that a table that was just written is known
    state, now_ms = ask.node.state, ask.node.now_ms()
    _check_one(state, name)
    keys = () if key is None else _there(state, name, _known_keys(state, name, key), now_ms)
    return _changed(await ask.propose(Kind.STICK_CLEAR, encode_clear(StickClear(now_ms, name, source, keys))))


def _check_one(state: StateMachine, name: str) -> None:
    if not name:
        raise InvalidArgument("table", "is empty: clear one at a time")
    check_table(state, name)


def _there(state: StateMachine, name: str, keys: Sequence[tuple[int, bytes]], now_ms: int) -> list[tuple[int, bytes]]:
    """The keys that are in the tables. If a text stands for several keys of one type and none is there, the plain
    one."""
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
    """The fields are named as in the answers."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    cleared: int
    cursor: bytes
    """The cursor for the next request, which continues there; empty: everything is done."""


async def clear_server(ask: Asking, name: str, server: str, source: str | None, cursor: bytes) -> ClearedOfServer:
    """Clear the entries that stick to a server, in several commands. If the time does not suffice, or the node refuses
    a command after others, the next request does the rest, with the cursor of this one.

    This node finds the entries. Each is then cleared by its key, if it has not changed since. Half-way through an
    upgrade a command cannot state this condition: a client that goes to another server in these milliseconds is then
    balanced once more.
    """
    index, cleared = (await ask.read(linearizable=True)).index, 0
    if not server:
        raise InvalidArgument("server", "is empty")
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
            return ClearedOfServer(index, cleared, cursor)  # an error would hide how many were cleared
        cursor = following
        if not cursor or monotonic() > until_s:
            return ClearedOfServer(index, cleared, cursor)


def clear_bodies(
    node: NodePort, name: str, server: str, source: str | None, cursor: bytes
) -> tuple[list[bytes], bytes]:
    """The bodies of the next STICK_CLEAR commands, if any, and the cursor for the entries after them."""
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
