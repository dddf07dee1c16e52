"""Applies consecutive small deletions of a log entry as one command (cluster version 7 and later).

Load balancers release a few flows per command, and a deletion has a fixed cost of hundreds of flows. A *run* consists
of FLOW_DELETE or FLOW_END commands that differ only in their keys. Each gets the count that it would get alone. The
order of free rows, tombstones and events can differ, which is why runs depend on the cluster version."""

from __future__ import annotations

from typing import Final, NamedTuple

from rocinante import native
from rocinante.errors import InvalidArgument
from rocinante.state.command import CommandKind, LogCommand
from rocinante.tables.flow_commands import KEY_LENGTHS, decode_origin
from rocinante.tables.flows import FlowTables

ORIGIN_OFFSETS: Final = {int(CommandKind.FLOW_DELETE): 0, int(CommandKind.FLOW_END): 8}
DELETION_KINDS: Final = frozenset(ORIGIN_OFFSETS)
_COUNT_BYTES: Final = 4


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
    stores = [table.stores.get(key_bytes) for table in tables.select_tables(origin)]
    arrays = tuple([store.lookup_arrays for store in stores if store is not None])
    outcomes, key_lists = native.compiled.evaluate_flow_deletions(commands, first, kind, prefix, key_bytes, arrays)
    return FlowDeletionRun(outcomes, prefix, key_lists) if len(key_lists) > 1 else None
