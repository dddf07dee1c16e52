"""Finds the holders of flows (`tables/holders.py`) and the authors of deletions in the commands of a log entry.

It runs once, after the entry has been applied, so it does not depend on how the commands were evaluated. It disregards
their order, and counts rejected updates. That can only add a holder, which then ignores the deletion."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import FlowError
from rocinante.flows.batch import PAIRS, split_payload
from rocinante.flows.dtypes import FIXED_KINDS
from rocinante.flows.layout import HEADER_BYTES, KIND_OFFSET
from rocinante.state.command import CommandKind, CommandOutcome, LogCommand
from rocinante.state.flow_deletion_runs import ORIGIN_OFFSETS
from rocinante.state.flow_update import decode_flow_update
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_commands import decode_keys, decode_put
from rocinante.tables.flow_rows import iter_batch_keys, parse_batch
from rocinante.tables.flows import FlowTables
from rocinante.tables.holders import compute_signatures
from rocinante.tables.mmap_array import U64
from rocinante.tables.rows import RawArray

_UPDATE_KIND: Final = int(CommandKind.FLOW_UPDATE)


class _UpdatedKeys(NamedTuple):
    keys: RawArray
    signatures: U64
    """For each key, that of the session that sent it."""


def record_holders(
    tables: FlowTables,
    commands: Sequence[LogCommand],
    outcomes: Iterable[CommandOutcome],
    changes: list[FlowChangeEvent],
) -> None:
    """Adds the holders that an entry's updates reveal, and completes `holders` and `authors` of its deletions."""
    assert tables.holders is not None
    updates = list(_iter_updated_keys([command for command in commands if command[0] == _UPDATE_KIND]))
    for keys, signatures in updates:
        for origin, table in tables.tables.items():
            if (store := table.stores.get(keys.dtype.itemsize)) is not None:
                tables.holders.add(origin, store, keys, signatures)
    authors = None
    for position, change in enumerate(changes):
        if change.kind is FlowChangeKind.DELETE and change.holders:
            authors = _find_authors(commands, outcomes) if authors is None else authors
            deleted = np.frombuffer(change.keys.packed, f"V{change.keys.key_bytes}").tolist()
            changes[position] = change._replace(
                holders=_add_late_holders(change.holders, deleted, updates),
                authors=np.fromiter(map(authors.get, deleted, repeat(0)), np.uint64).tobytes(),
            )


def _iter_updated_keys(updates: Sequence[LogCommand]) -> Iterator[_UpdatedKeys]:
    """Yields the keys of FLOW_UPDATE commands.

    The commands of a round differ only in their records. One is therefore decoded, and the records of those that start
    with the same bytes are read together, which takes a sixth of the time for 30 commands."""
    position = 0
    while position < len(updates):
        _, session, _, _, body = updates[position]
        try:
            _, batch = decode_put(decode_flow_update(body)[1])
            if len(batch) > HEADER_BYTES and batch[KIND_OFFSET] in FIXED_KINDS:
                position, updated = _read_similar_updates(updates, position, len(body) - len(batch))
                yield updated
                continue
            for keys in iter_batch_keys(parse_batch(batch)):
                yield _UpdatedKeys(keys, compute_signatures(np.full(len(keys), session, np.uint64)))
        except InvalidArgument, FlowError:
            pass  # the command was rejected
        position += 1


def _read_similar_updates(updates: Sequence[LogCommand], first: int, batch_offset: int) -> tuple[int, _UpdatedKeys]:
    """Reads the consecutive updates that equal the first up to the kind of their batch. Returns where they end."""
    prefix = bytes(updates[first].body[: batch_offset + KIND_OFFSET + 1])
    start = batch_offset + HEADER_BYTES
    record_bytes = PAIRS[prefix[-1]].size
    records = []
    sessions: list[int] = []
    position = first
    while position < len(updates):
        _, session, _, _, view = updates[position]
        body = view.tobytes()
        if not body.startswith(prefix):
            break
        count = (len(body) - start) // record_bytes
        if count > 0:
            records.append(body[start : start + count * record_bytes])
            sessions += [session] * count
        position += 1
    keys, _ = split_payload(b"".join(records), FIXED_KINDS[prefix[-1]])
    return position, _UpdatedKeys(keys, compute_signatures(np.array(sessions, np.uint64)))


def _find_authors(commands: Iterable[LogCommand], outcomes: Iterable[CommandOutcome]) -> dict[bytes, int]:
    """Returns, for each key that a command has listed for deletion, the session of one such command."""
    # A late copy of an abandoned request is rejected, and its client may hold the flow again.
    rejected = {(session, seq) for session, seq, result in outcomes if isinstance(result, RocinanteError)}
    authors = {}
    for kind, session, seq, _, view in commands:
        if (offset := ORIGIN_OFFSETS.get(kind, len(view))) < len(view) and (session, seq) not in rejected:
            try:
                for key in decode_keys(view.tobytes(), offset + 1 + view[offset]):
                    authors[key] = session
            except InvalidArgument:
                pass  # a different command with a reused sequence number, which was not executed
    return authors


def _add_late_holders(holders: bytes, deleted: list[bytes], updates: Iterable[_UpdatedKeys]) -> bytes:
    """Adds the holders whose updates are in the same entry as the deletion, so that they found no row."""
    deleted_keys = set(deleted)
    late: dict[bytes, int] = {}
    for keys, signatures in updates:
        if not deleted_keys.isdisjoint(key_list := keys.tolist()):
            for key, signature in zip(key_list, signatures.tolist(), strict=True):
                late[key] = late.get(key, 0) | signature
    if not late:
        return holders
    return (np.frombuffer(holders, np.uint64) | np.fromiter(map(late.get, deleted, repeat(0)), np.uint64)).tobytes()
