"""Applies consecutive small deletions of a log entry as one command (cluster version 7 and later).

Load balancers release a few flows per command, and a deletion has a fixed cost of hundreds of flows. A *run* consists
of FLOW_DELETE or FLOW_END commands that differ only in their keys. Each gets the count that it would get alone. The
order of free rows, tombstones and events can differ, which is why runs depend on the cluster version."""

from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument
from rocinante.state.command import CommandKind, LogCommand, encode_outcome
from rocinante.tables.flow_commands import KEY_LENGTHS, decode_origin
from rocinante.tables.flow_rows import find_live_rows
from rocinante.tables.flows import FlowTables

ORIGIN_OFFSETS: Final = {int(CommandKind.FLOW_DELETE): 0, int(CommandKind.FLOW_END): 8}
DELETION_KINDS: Final = frozenset(ORIGIN_OFFSETS)
_COUNT_BYTES: Final = 4
_RUN_KEYS_MAX: Final = 8_192
_KEY_LIST_DTYPES: Final = {size: np.dtype([("length", "u1"), ("key", f"V{size}")]) for size in KEY_LENGTHS}
_encode_count: Final = lru_cache(maxsize=256)(encode_outcome)


class FlowDeletionRun(NamedTuple):
    """The evaluated commands of a run. It is valid until the tables change."""

    outcomes: list[bytes]
    """The encoded outcome of each command."""
    prefix: bytes
    """The common start of their bodies."""
    key_lists: list[bytes]
    """The length-prefixed keys of each command."""

    def merge_bodies(self, command_count: int) -> bytes:
        """Returns the body of one command that has the effect of the first `command_count`."""
        keys = b"".join(self.key_lists[:command_count])
        return self.prefix + (len(keys) // (1 + keys[0])).to_bytes(_COUNT_BYTES) + keys


def evaluate_deletions(tables: FlowTables, commands: list[LogCommand], first: int) -> FlowDeletionRun | None:
    """Evaluates the run that starts at `first`. Returns None unless it has at least two commands."""
    kind, _, _, _, body = commands[first]
    try:
        origin, prefix_bytes = decode_origin(body, ORIGIN_OFFSETS[kind])
    except InvalidArgument:
        return None
    # The other forms count records instead of flows, or can fail.
    if bool(origin) != (kind == CommandKind.FLOW_DELETE) or origin in tables.links.imports:
        return None
    start = prefix_bytes + _COUNT_BYTES
    if len(body) <= start or (key_bytes := body[start]) not in KEY_LENGTHS:
        return None
    prefix = bytes(body[:prefix_bytes])
    key_lists = _collect_key_lists(commands, first, prefix, key_bytes)
    if len(key_lists) < 2:
        return None
    keys = np.frombuffer(b"".join(key_lists), _KEY_LIST_DTYPES[key_bytes])["key"]
    is_deleted = bytearray(len(keys))
    for table in tables.select_tables(origin):
        positions, rows = find_live_rows(table.stores.get(key_bytes), keys)
        # A repeated key counts at its first position.
        for position in dict(zip(reversed(rows.tolist()), reversed(positions.tolist()), strict=True)).values():
            is_deleted[position] = 1
    parts = pairwise(accumulate([len(key_list) // (1 + key_bytes) for key_list in key_lists], initial=0))
    outcomes = [_encode_count(is_deleted.count(1, start, stop)) for start, stop in parts]
    return FlowDeletionRun(outcomes, prefix, key_lists)


def _collect_key_lists(commands: list[LogCommand], first: int, prefix: bytes, key_bytes: int) -> list[bytes]:
    """Returns the length-prefixed keys of the commands from `first` on that have its kind, prefix and key length."""
    start, stride = len(prefix) + _COUNT_BYTES, 1 + key_bytes
    length = bytes((key_bytes,))
    key_lists = []
    room = _RUN_KEYS_MAX
    first_kind = commands[first][0]
    for position in range(first, len(commands)):
        kind, _, _, _, view = commands[position]
        count, excess = divmod(len(view) - start, stride)
        if kind != first_kind or excess or not 0 < count <= room:
            break
        body = view.tobytes()
        if not body.startswith(prefix + count.to_bytes(_COUNT_BYTES)) or body[start::stride] != length * count:
            break
        key_lists.append(body[start:])
        room -= count
    return key_lists
