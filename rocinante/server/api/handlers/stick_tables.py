"""Request handlers that write and clear stick tables. Reads query the state machine (`state/stick_tables/reads.py`) at
a read point.

An invalid request raises InvalidArgument, and an unknown table raises NotFound."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from time import monotonic
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument, NotFound, RocinanteError
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.interfaces import NodeInterface, ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables.commands import (
    StickTableChange,
    StickTableClear,
    decode_table_definition,
    encode_stick_clear,
    encode_stick_put,
)
from rocinante.state.stick_tables.constants import CLEAR_KEYS_MAX, STAMP_MAX
from rocinante.state.stick_tables.rows import check_entry_keys
from rocinante.state.stick_tables.store import decode_batch
from rocinante.stick_tables import constants
from rocinante.stick_tables.batch import Buffer, decode_stick_columns

_INLINE_BYTES_MAX: Final = 256 * limits.KIB
"""A batch up to this size is validated inline (about 0.2 ms). A larger one goes through
`RequestContext.prepare_command`."""
_CLEAR_STEP_ENTRIES: Final = 16 * CLEAR_KEYS_MAX
"""The number of entries that are found and cleared together before the search continues. Their commands fit into one
log entry."""


class StickTableWriteResult(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    entries: int
    """The number of entries that were written or cleared."""


def _to_write_result(outcome: ProposalOutcome) -> StickTableWriteResult:
    if not isinstance(outcome.result, int):
        raise TypeError(f"expected a count as the result of a stick table command, got {outcome.result!r}")
    return StickTableWriteResult(outcome.index, outcome.result)


# --- writing


async def put(
    ctx: RequestContext,
    definition: bytes,
    source: str,
    writer: str,
    batch: Buffer,
    seen: int = 0,
    *,
    on_validated: Callable[[], None] | None = None,
) -> StickTableWriteResult:
    """Validates and writes stick table entries, whose lifetimes start now.

    `seen` is described in `StickTablePut`. `on_validated` is called just before the write starts."""
    prepare = partial(build_put_body, ctx.node, definition, source, writer, batch, seen)
    body = prepare() if len(batch) <= _INLINE_BYTES_MAX else await ctx.prepare_command(prepare)
    if on_validated is not None:
        on_validated()
    return _to_write_result(await ctx.propose(CommandKind.STICK_PUT, body))


def build_put_body(
    node: NodeInterface, definition: bytes, source: str, writer: str, batch: Buffer, seen: int = 0
) -> bytes:
    """Validates a batch of entries and builds the body of its STICK_PUT command."""
    if len(batch) > constants.BATCH_BYTES_MAX:
        raise InvalidArgument("batch", f"must be at most {constants.BATCH_BYTES_MAX} bytes, not {len(batch)}")
    check_entry_keys(decode_table_definition(definition), decode_batch(batch))
    return encode_stick_put(node.now_ms(), definition, source, writer, batch, min(seen, STAMP_MAX))


# --- reading


def find_by_key(state: StateMachine, name: str, key: str, source: str | None, now_ms: int) -> list[StickTableChange]:
    """Returns the entries for a key in the tables called `name`, or in all tables if it is "". A `source` of None
    selects all sources."""
    return find_by_typed_keys(state, name, _candidate_keys(state, name, key), source, now_ms)


def find_by_typed_keys(
    state: StateMachine, name: str, keys: Sequence[tuple[int, bytes]], source: str | None, now_ms: int
) -> list[StickTableChange]:
    """Like `find_by_key`, for binary keys with their key types."""
    changes = state.get_stick_entries(name, keys, now_ms)
    return [change for change in changes if source in (None, change.source)]


def _candidate_keys(state: StateMachine, name: str, key: str) -> list[tuple[int, bytes]]:
    """Returns the typed keys that the text `key` can denote in the tables called `name`."""
    check_table_exists(state, name)
    return state.parse_stick_key(name, key)


def check_table_exists(state: StateMachine, name: str) -> None:
    """Raises NotFound if no stick table is called `name`. The empty name selects all tables and is always accepted."""
    if name and not state.list_stick_tables(name):
        raise NotFound(f"stick table {name!r:.300} does not exist")


# --- clearing


async def clear(
    ctx: RequestContext, name: str, key: str | None, source: str | None, *, match_all: bool
) -> StickTableWriteResult:
    """Clears one key of a stick table, or the entire table if `key` is None, which `match_all` must confirm. A `source`
    of None selects all sources."""
    if key is None and not match_all:
        raise InvalidArgument("all", "must be true to clear all entries of a table")
    await ctx.read(linearizable=True)  # so that a table that was just written is visible
    state, now_ms = ctx.node.state, ctx.node.now_ms()
    _check_named_table_exists(state, name)
    keys = () if key is None else _select_existing_keys(state, name, _candidate_keys(state, name, key), now_ms)
    return _to_write_result(
        await ctx.propose(CommandKind.STICK_CLEAR, encode_stick_clear(StickTableClear(now_ms, name, source, keys)))
    )


def _check_named_table_exists(state: StateMachine, name: str) -> None:
    if not name:
        raise InvalidArgument("table", "must not be empty: tables are cleared one at a time")
    check_table_exists(state, name)


def _select_existing_keys(
    state: StateMachine, name: str, keys: Sequence[tuple[int, bytes]], now_ms: int
) -> list[tuple[int, bytes]]:
    """Narrows candidate keys to those that exist in the tables. If none of the candidates of a key type exists, keeps
    the first, which is the plain interpretation."""
    existing = {
        (int(change.table.key_type), key)
        for change in (state.get_stick_entries(name, keys, now_ms) if len(keys) > 1 else ())
        for key in decode_stick_columns(change.batch).pairs()[0]
    }
    selected: list[tuple[int, bytes]] = []
    for _, group in groupby(sorted(keys, key=itemgetter(0)), key=itemgetter(0)):
        candidates = list(group)
        selected += [key for key in candidates if key in existing] or candidates[:1]
    return selected


class ClearServerResult(NamedTuple):
    """The result of clearing a server's stick table entries. The field names must match those of the gRPC and REST
    responses."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    cleared: int
    cursor: bytes
    """The cursor with which the next request continues. Empty if all entries were processed."""


async def clear_server(
    ctx: RequestContext, name: str, server: str, source: str | None, cursor: bytes
) -> ClearServerResult:
    """Clears the entries that stick to a server, in several commands.

    If time runs out, or the node rejects a command after earlier ones succeeded, the result has a cursor with which the
    next request continues.

    This node finds the entries, and each is then cleared by key unless it has changed since."""
    index, cleared = (await ctx.read(linearizable=True)).index, 0
    if not server:
        raise InvalidArgument("server", "must not be empty")
    _check_named_table_exists(ctx.node.state, name)
    deadline_s = monotonic() + min(limits.FLOW_DELETE_CALL_S, ctx.timeout_s() / 2)
    while True:
        bodies, next_cursor = await ctx.offload(partial(build_clear_bodies, ctx.node, name, server, source, cursor))
        try:
            for proposal in [ctx.propose(CommandKind.STICK_CLEAR, body, is_multi_command=True) for body in bodies]:
                result = _to_write_result(await proposal)
                index, cleared = max(index, result.index), cleared + result.entries
        except RocinanteError:
            if not (cleared and cursor):
                raise
            return ClearServerResult(index, cleared, cursor)  # raising would hide how many were already cleared
        cursor = next_cursor
        if not cursor or monotonic() > deadline_s:
            return ClearServerResult(index, cleared, cursor)


def build_clear_bodies(
    node: NodeInterface, name: str, server: str, source: str | None, cursor: bytes
) -> tuple[list[bytes], bytes]:
    """Builds the bodies of the next STICK_CLEAR commands for a server, if any. Returns them with the cursor of the
    remaining entries."""
    state, now_ms = node.state, node.now_ms()
    changes, cursor = state.list_stick_entries(name, source, _CLEAR_STEP_ENTRIES, cursor, now_ms, server)
    bodies = []
    for change in changes:
        columns, key_type = decode_stick_columns(change.batch), int(change.table.key_type)
        assert columns.stamps is not None
        keys = columns.pairs()[0]
        stamps = columns.stamps.tolist()
        for start in range(0, len(keys), CLEAR_KEYS_MAX):
            end = start + CLEAR_KEYS_MAX
            typed_keys = [(key_type, key) for key in keys[start:end]]
            bodies.append(
                encode_stick_clear(StickTableClear(now_ms, name, change.source, typed_keys, stamps[start:end]))
            )
    return bodies, cursor
