"""Applies FLOW_PUT and FLOW_UPDATE commands. Consecutive ones of a log entry form a *run*, which may have one command.

A table write has a fixed cost of dozens of records, and load balancers and gateways send only a few per command. A run
therefore evaluates its commands in order, but collects their records and writes them together. The outcomes, the row
numbers and the tombstones are those of writing each command at once, because the collected records are written:

- before a command that names one of their flows, or that reads tombstones;
- before and after a command that cannot share a write: its records are many, are not fixed-width, repeat a key, need
  a new row store, or could reach a table limit;
- separately after each command that moves a deadline earlier, since a write appends its tombstones as one group.

Consecutive small updates with the same options and different flows are also evaluated together, as a *group*.

Commands that share a write have one change event, which can be split into theirs (`FlowChangeEvent.split_writes`)."""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, islice, pairwise, repeat, starmap
from operator import attrgetter, is_, itemgetter
from typing import Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import FlowError, iter_pairs, unpacked
from rocinante.flows.batch import PAIRS, BatchInfo, BatchKind, build_batch, frame_key_value, payload, split_payload
from rocinante.flows.dtypes import FIXED_KINDS, SLOT_BYTES
from rocinante.flows.layout import HEADER_BYTES, KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.command import CommandKind, encode_outcome
from rocinante.state.flow_causal_order import order_local_batch
from rocinante.state.flow_decisions import check_decision_count
from rocinante.state.flow_guesses import note_guesses
from rocinante.state.flow_update import decode_flow_update
from rocinante.state.flow_update_outcomes import BULK_RECORDS_MIN, EvaluatedUpdate, unmap_keys
from rocinante.state.flow_update_rules import UpdateRules
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.explicit_deadlines import expand_sources
from rocinante.tables.flow_commands import decode_deadline_sources, decode_put
from rocinante.tables.flow_rows import ParsedFlowBatch, find_live_rows, parse_batch
from rocinante.tables.flows import FlowTables
from rocinante.tables.reassignments import write_batch
from rocinante.tables.rows import get_slot_deadlines

_PUT: Final = int(CommandKind.FLOW_PUT)
RUN_KINDS: Final = frozenset({_PUT, int(CommandKind.FLOW_UPDATE)})
_V4, _VARIABLE = BatchKind.V4, BatchKind.VARIABLE  # reading a member from its enum takes 0.1 µs
_SHARED_PUT_RECORDS_MAX: Final = 64
"""A larger put gains less from sharing a write than it costs to list its keys."""
_SHARED_RECORDS_MAX: Final = 4_096
_PREFIXES_PER_SIZE_MAX: Final = 8
_has_raised_timestamps: Final = attrgetter("has_raised_timestamps")
_get_key: Final = itemgetter(0)
_KINDS_BY_WIDTHS: Final = {
    (KEY_V4_BYTES, SLOT_BYTES[KEY_V4_BYTES]): BatchKind.V4,
    (KEY_V6_BYTES, SLOT_BYTES[KEY_V6_BYTES]): BatchKind.V6,
}


class _Command(NamedTuple):
    """A decoded command. If its records are fixed-width, this also describes all commands of the same size and kind
    that start with `prefix`."""

    kind: int
    prefix: bytes
    """The body up to its fixed-width records, or b"" for any other encoding and for a large put."""
    origin: str
    info: BatchInfo
    sources: bytes
    """The deadline source of each record (`tables/explicit_deadlines.py`)."""
    rules: UpdateRules | None
    """None for a put."""
    batch: ParsedFlowBatch
    can_group: bool
    """Whether it is a small update whose options and deadline source would apply to any number of records."""


class _Write:
    """The records of one command or group that have one layout."""

    __slots__ = ("batch", "counts", "has_raised_timestamps", "is_renewal", "kind", "records", "sources")

    def __init__(self, kind: BatchKind, records: bytearray, sources: bytearray, is_renewal: bool = False) -> None:
        self.kind = kind
        self.records = records
        self.sources = sources
        self.is_renewal = is_renewal
        self.batch: ParsedFlowBatch | None = None
        """Replaces `records` for a put that shares no write, so that its batch is neither unpacked nor copied."""
        self.counts: Sequence[int] = ()
        """The number of records of each command of a group."""
        self.has_raised_timestamps = False

    def split(self) -> list[_Write]:
        """Returns one write for each command."""
        if not self.counts:
            return [self]
        self.has_raised_timestamps = True  # the parts do not report to the group, so it must read its flows again
        width = PAIRS[self.kind].size
        return [
            _Write(self.kind, self.records[start * width : stop * width], self.sources[start:stop], self.is_renewal)
            for start, stop in pairwise([0, *accumulate(self.counts)])
        ]


class FlowWriteRun:
    """Call `execute` once, with the kind and the body of each command."""

    def __init__(self, tables: FlowTables, now_ms: int, version: ClusterVersion) -> None:
        self.outcomes: list[bytes | RocinanteError] = []
        self.changes: list[FlowChangeEvent] = []
        self.record_count = 0
        self._tables = tables
        self._now_ms = now_ms
        self._version = version
        self._decoded: dict[int, list[_Command]] = {}
        """Recent commands by the size of their body. Those of a round differ only in their records."""
        self._keys: set[bytes] = set()
        """The flows that the commands since the last flush have read or written."""
        self._updates: list[tuple[slice, EvaluatedUpdate, list[_Write]]] = []
        """The updates and groups that await their outcomes, each with its positions and its writes."""
        self._writes: list[_Write] = []
        self._origin = ""
        self._write_ms = 0
        self._free_count = 0
        """The number of records that can join `_writes`."""

    def execute(self, commands: Sequence[tuple[int, memoryview]]) -> None:
        group_end = 0
        while (position := len(self.outcomes)) < len(commands):
            kind, body = commands[position]
            try:
                command = self._decode(kind, body)
                if command.rules is None:
                    self._execute_put(command, body)
                    continue
                # The commands of a group that could not share a write are executed one by one.
                bodies, counts = [body], [command.info.count]
                if command.can_group and position >= group_end:
                    _extend_group(
                        command, map(commands.__getitem__, range(position + 1, len(commands))), bodies, counts
                    )
                    group_end = position + len(bodies)
                self._execute_updates(command, command.rules, bodies, counts)
            except RocinanteError as error:
                error.__cause__ = error.__context__ = None
                self.outcomes.append(error.with_traceback(None))
        self._flush()

    def execute_alone(self, kind: int, body: memoryview) -> bytes:
        """Executes the only command of a run. Returns its outcome, or raises its error."""
        self.execute([(kind, body)])
        if isinstance(outcome := self.outcomes[0], RocinanteError):
            raise outcome
        return outcome

    def _flush(self) -> None:
        """Writes the collected records, and completes the outcomes."""
        if self._writes:
            for writes in self._split_after_shortened_deadlines(self._writes):
                self._write(writes)
        for positions, update, writes in self._updates:
            self.outcomes[positions] = update.encode_outcomes(any(map(_has_raised_timestamps, writes)))
        self._keys.clear()
        self._updates = []
        self._writes = []
        self._free_count = 0
        self._write_ms = 0

    # --- commands

    def _decode(self, kind: int, body: memoryview) -> _Command:
        similar = self._decoded.get(len(body), [])
        for command in similar:
            if command.kind == kind and body[: len(command.prefix)].tobytes() == command.prefix:
                return command
        try:
            command = _decode_command(self._tables, kind, body, self._now_ms, self._version)
        except FlowError as error:
            raise InvalidArgument("batch", str(error)) from error
        if command.prefix:
            self._decoded[len(body)] = [command, *similar[: _PREFIXES_PER_SIZE_MAX - 1]]
        return command

    def _read_records(
        self, command: _Command, bodies: list[memoryview]
    ) -> tuple[list[bytes], list[tuple[bytes, bytes]]]:
        """Returns the keys and the records of commands, after writing what earlier ones wrote to their flows."""
        kind = command.info.kind
        if start := len(command.prefix):
            records = list(PAIRS[kind].iter_unpack(b"".join([body[start:] for body in bodies])))
        else:
            records = list(command.batch.pairs or iter_pairs(unpacked(command.batch.raw_batch), command.info))
        if kind is not _V4:
            records = unmap_keys(records)
        keys = list(map(_get_key, records))
        if not self._keys.isdisjoint(keys):
            self._flush()
        return keys, records

    def _execute_put(self, command: _Command, body: memoryview) -> None:
        count = command.info.count
        records = bytearray(body[len(command.prefix) :] if command.prefix else b"")
        write = _Write(command.info.kind, records, bytearray(command.sources))
        keys = set(self._read_records(command, [body])[0] if command.prefix else ())
        if len(keys) == count and self._reserve(command.origin, write):
            self._keys |= keys
            self._writes.append(write)
        else:
            write.batch = None if command.prefix else command.batch
            self._write_alone(command.origin, [write], 0)
        self.record_count += count
        self.outcomes.append(encode_outcome(count))

    def _execute_updates(
        self, command: _Command, rules: UpdateRules, bodies: list[memoryview], counts: list[int]
    ) -> None:
        """Executes one update, or a group. Does nothing if the commands of a group cannot share a write."""
        if rules.options.decisions:
            self._flush()
        keys, records = self._read_records(command, bodies)
        is_group = len(bodies) > 1
        if is_group and len(set(keys)) < len(keys):
            return
        sources = command.sources[:1] * len(keys) if is_group else command.sources
        update = EvaluatedUpdate(self._tables, rules, command.info.kind, counts, keys, records, sources)
        applied, renewed, written, is_explicit, _, _, _ = update.effect
        writes = _list_writes(renewed, is_explicit, True) if renewed else []
        if written:
            writes += _list_writes(written, is_explicit, False)
        if len(writes) == 1 and self._reserve(command.origin, writes[0]):
            if is_group:
                if 0 in applied:
                    counts = [applied.count(1, *part) for part in pairwise(accumulate(counts, initial=0))]
                writes[0].counts = list(filter(None, counts))
            self._writes += writes
            self._write_ms = max(self._write_ms, rules.now_ms)
        elif writes and is_group:
            return
        elif writes:
            self._write_alone(command.origin, writes, rules.now_ms)
        self._keys.update(keys)
        first = len(self.outcomes)
        self._updates.append((slice(first, first + len(bodies)), update, writes))
        self.record_count += applied.count(1)
        self.outcomes += [b""] * len(bodies)
        if rules.options.decisions and written and self._version.guess_notes:
            self._flush()
            decisions = compress(zip(keys, rules.options.decisions, strict=True), applied)
            note_guesses(self._tables, command.origin, {key: times.decided_ms for key, times in decisions})

    # --- writes

    def _reserve(self, origin: str, write: _Write) -> bool:
        """Returns whether records can share a write. Flushes first if they cannot share the current one."""
        count = len(write.sources)
        if count > self._free_count or origin != self._origin or write.kind is not self._writes[0].kind:
            if write.kind not in FIXED_KINDS or not self._tables.get_store(origin, FIXED_KINDS[write.kind]):
                return False
            if self._writes:
                self._flush()
            free_count = min(_SHARED_RECORDS_MAX, limits.FLOW_RECORDS_MAX - self._tables.count())
            if count > free_count:
                return False
            self._origin, self._free_count = origin, free_count
        self._free_count -= count
        return True

    def _write_alone(self, origin: str, writes: list[_Write], now_ms: int) -> None:
        self._flush()
        for write in writes:
            write.batch = _join([write])
        self._tables.check_capacity(origin, [write.batch for write in writes if write.batch])
        self._origin, self._write_ms = origin, now_ms
        for write in writes:
            self._write([write])
        self._decoded.clear()  # their rules may predate a row store

    def _split_after_shortened_deadlines(self, writes: list[_Write]) -> Iterator[list[_Write]]:
        stops: set[int] = set()
        if (len(writes) > 1 or writes[0].counts) and self._tables.entry.change_index is not None:
            keys, values = split_payload(b"".join([write.records for write in writes]), FIXED_KINDS[writes[0].kind])
            store = self._tables.tables[self._origin].stores[keys.itemsize]
            positions, rows = find_live_rows(store, keys)
            if rows.size:
                positions = positions[get_slot_deadlines(values[positions]) < store.get_deadlines(rows)]
            if positions.size:
                writes = [part for write in writes for part in write.split()]
                ends = list(accumulate([len(write.sources) for write in writes]))
                stops.update((np.searchsorted(ends, positions, "right") + 1).tolist())
        return (writes[start:stop] for start, stop in pairwise([0, *sorted({*stops, len(writes)})]))

    def _write(self, writes: list[_Write]) -> None:
        batch = _join(writes)
        is_ordered = not all([write.is_renewal for write in writes])  # noqa: C419
        ordered = order_local_batch(self._tables, self._origin, batch) if is_ordered else batch
        if ordered is not batch and len(writes) > 1:
            starts = [0, *accumulate([len(write.records) for write in writes])]
            for write, (start, stop) in zip(writes, pairwise(starts), strict=True):
                records = bytearray(payload(ordered.raw_batch)[start:stop])
                if records != write.records and not write.is_renewal:
                    write.records, write.has_raised_timestamps = records, True
            batch = _join(writes)
        elif ordered is not batch:
            batch, writes[0].has_raised_timestamps = ordered, True
        sources = b"".join([write.sources for write in writes])
        change = write_batch(self._tables, self._origin, batch, self._write_ms, sources)
        if len(counts := [count for write in writes for count in write.counts or (len(write.sources),)]) > 1:
            width = PAIRS[writes[0].kind].size
            offsets = accumulate([width * count for count in counts[:-1]], initial=0)
            change = change._replace(write_starts=array("I", offsets).tobytes())
        self.changes.append(change)


def _decode_command(tables: FlowTables, kind: int, body: memoryview, now_ms: int, version: ClusterVersion) -> _Command:
    """Raises the command's error, or FlowError for an invalid batch."""
    options, put_body = (None, body) if kind == _PUT else decode_flow_update(body, version)
    origin, encoded = decode_put(put_body)
    if not origin:
        raise InvalidArgument("origin", "is empty")
    tables.check_origin_writable(origin)
    batch = parse_batch(encoded, limits.FLOW_BATCH_RECORDS_MAX if options is None else limits.FLOW_UPDATE_RECORDS_MAX)
    count = batch.info.count
    rules = None
    if options is not None:
        if options.lifetimes is not None and len(options.lifetimes.classes) != count:
            raise InvalidArgument("timeouts", "do not match the number of records")
        if options.decisions:
            check_decision_count(len(options.decisions), count)
        rules = UpdateRules(tables, origin, options, now_ms)
    sources = decode_deadline_sources(put_body, count)
    has_prefix = batch.packed is None and batch.pairs is None and (rules or count <= _SHARED_PUT_RECORDS_MAX)
    prefix = body[: len(body) - len(encoded) + HEADER_BYTES].tobytes() if has_prefix else b""
    has_common_options = options is not None and not (options.decisions or options.lifetimes) and len(sources) <= 1
    can_group = has_common_options and bool(prefix) and count < BULK_RECORDS_MIN
    return _Command(kind, prefix, origin, batch.info, expand_sources(sources, count), rules, batch, can_group)


def _extend_group(
    first: _Command, following: Iterable[tuple[int, memoryview]], bodies: list[memoryview], counts: list[int]
) -> None:
    """Appends the body and the record count of each command that differs from the first only in its records."""
    start, width = len(first.prefix), PAIRS[first.info.kind].size
    prefixes = {len(bodies[0]): first.prefix}
    for kind, body in islice(following, _SHARED_RECORDS_MAX // BULK_RECORDS_MIN):
        count, excess = divmod(len(body) - start, width)
        if kind != first.kind or excess or not 0 < count < BULK_RECORDS_MIN:
            break
        if (prefix := prefixes.get(len(body))) is None:
            prefix = prefixes[len(body)] = first.prefix[:-HEADER_BYTES] + build_batch(first.info.kind, count, ())
        if body[:start].tobytes() != prefix:
            break
        bodies.append(body)
        counts.append(count)


def _list_writes(values: dict[bytes, bytes], is_explicit: dict[bytes, bool], is_renewal: bool) -> list[_Write]:
    """Returns one write for each layout of the values: the fixed kinds in order of appearance, then the variable."""
    widths = zip(map(len, values), map(len, values.values()), strict=True)
    kinds = list(map(_KINDS_BY_WIDTHS.get, widths, repeat(_VARIABLE)))
    writes = []
    for kind in sorted(dict.fromkeys(kinds), key=_VARIABLE.__eq__):
        is_own = list(map(is_, kinds, repeat(kind)))
        pairs = compress(values.items(), is_own)
        records = bytearray().join(starmap(frame_key_value, pairs) if kind is _VARIABLE else chain.from_iterable(pairs))
        writes.append(
            _Write(kind, records, bytearray(map(is_explicit.__getitem__, compress(values, is_own))), is_renewal)
        )
    return writes


def _join(writes: Sequence[_Write]) -> ParsedFlowBatch:
    if writes[0].batch is not None:
        return writes[0].batch
    count = sum([len(write.sources) for write in writes])
    kind = writes[0].kind
    batch = build_batch(kind, count, [write.records for write in writes])
    return parse_batch(batch) if kind is _VARIABLE else ParsedFlowBatch(batch, BatchInfo(kind, count), None, None)
