"""Decides what a FLOW_UPDATE command writes (`flow_update.py`), without changing any table.

Each record is compared with the flow's live record: the one that a read would return, which may belong to a linked
datacenter. A record that meets the condition is written. If a key occurs twice, the second occurrence sees the effect
of the first. From cluster version 6, a *renewal*, which selects only the deadline, keeps the timestamp of a live record
(`tables/record_copies.py`)."""

from collections.abc import Callable, Sequence
from copy import copy
from typing import Final, NamedTuple

from rocinante.flows.field_mask import FieldMask, merge_value
from rocinante.flows.filter import unpack_backend
from rocinante.flows.key import alternate_key
from rocinante.flows.layout import KEY_V6_BYTES, U64_MAX
from rocinante.flows.value import times_ms
from rocinante.state.command import new_tuple
from rocinante.state.flow_decisions import DecisionTimes, find_release_times
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions
from rocinante.tables.flows import FlowTables
from rocinante.tables.reassignments import have_same_backend

# Plain numbers, because the rules are built for each log entry, and an operation on a flag takes a microsecond.
_ABSENT: Final = int(ExistenceCondition.ABSENT)
_PRESENT: Final = int(ExistenceCondition.PRESENT)
_UNASSIGNED: Final = int(ExistenceCondition.UNASSIGNED)
_DEADLINE: Final = int(FieldMask.DEADLINE_MS)
_LiveRecord = tuple[str, bytes, bytes]
"""The fields of a `StoredFlow`. A plain tuple is faster to build."""
LiveRecords = dict[bytes, _LiveRecord | None]
_NO_DEADLINE: Final = bytes(8)
# A value starts with its deadline and its update time. Both are big-endian, so their bytes compare like the numbers.


class UpdateEffect(NamedTuple):
    """What one command writes. The values are by key."""

    applied: bytes
    """One byte per record: 1 if it met the condition."""
    renewed: dict[bytes, bytes]
    written: dict[bytes, bytes]
    """The values that are not renewals. They are written last, and their timestamps may still be raised."""
    is_explicit: dict[bytes, bool]
    """Whether each deadline is explicit (`tables/explicit_deadlines.py`)."""
    live: LiveRecords
    """The live records afterward, provided that reads return what was written."""
    has_expired: bool
    """Whether a flow was written with a deadline in the past, which can uncover another origin's record."""
    has_held_deadline: bool
    """Whether a replacement would have kept or set a past deadline on a flow that a link may hold."""


class UpdateRules:
    """The rules of the commands that have the same options. They are valid until a row store is added or removed."""

    def __init__(self, tables: FlowTables, origin: str, options: FlowUpdateOptions, now_ms: int) -> None:
        self.options = options
        self.now_ms = max(now_ms, options.now_ms)
        self.links = links = copy(tables.links) if tables.links.imports else tables.links
        if links.imports:
            links.hold_ms, links.started_ms = options.hold_ms, options.node_start_ms
        existence, fields = int(options.existence), int(options.fields)
        self.if_absent = bool(existence & _ABSENT)
        self._if_present = bool(existence & _PRESENT)
        self._if_unassigned = bool(existence & _UNASSIGNED)
        self.can_replace = self._if_present or self._if_unassigned or options.if_backend is not None
        self.is_renewal = links.neutral_renewals and fields == _DEADLINE
        self._writes_deadline = not fields or bool(fields & _DEADLINE)
        self._converts_held_deadlines = (
            links.neutral_renewals and bool(links.imports) and not (options.deadline_ms or self.is_renewal)
        )
        self._tables, self._origin = tables, origin
        self._deadline = options.deadline_ms.to_bytes(8) if options.deadline_ms else b""
        self._now = self.now_ms.to_bytes(8)
        self._has_ipv6 = any([KEY_V6_BYTES in table.stores for table in tables.tables.values()])  # noqa: C419

    def read(self, keys: Sequence[bytes]) -> LiveRecords:
        """Returns the live records. An IPv4 flow may be stored under IPv4-mapped addresses."""
        get = self._tables.get
        now_ms = self.now_ms
        links = self.links
        live: LiveRecords = {}
        for key in keys:
            flow = get(key, now_ms, "", links)
            if flow is None and self._has_ipv6 and (mapped := alternate_key(key)):
                flow = get(mapped, now_ms, "", links)
            live[key] = flow
        return live

    def decide(
        self,
        records: Sequence[tuple[bytes, bytes]],
        sources: bytes,
        live: LiveRecords,
        is_same_backend: Callable[[bytes, bytes], bool] = have_same_backend,
    ) -> UpdateEffect:
        """Evaluates the records of a command against `live`, which it updates. `sources` has the deadline source of
        each record."""
        decisions, lifetimes = self.options.decisions, self.options.lifetimes
        released_ms = find_release_times(self._tables, self._find_earliest_decisions(records)) if decisions else {}
        applied = bytearray(len(records))
        renewed: dict[bytes, bytes] = {}
        written: dict[bytes, bytes] = {}
        is_explicit: dict[bytes, bool] = {}
        has_held_deadline = False
        origin = self._origin
        deadline, now = self._deadline, self._now
        for position, (key, requested) in enumerate(records):
            old = live[key]
            if not (self.if_absent if old is None else self._if_present or self._is_replaceable(old[2])):
                continue
            value = _date(requested, decisions[position], old, released_ms.get(key, 0)) if decisions else requested
            if not value:
                continue
            applied[position] = 1
            if deadline:
                value = deadline + value[8:]
            if old is None:
                is_explicit[key] = sources[position] == 1
                written[key] = value
            else:
                old_origin, old_key, old_value = old
                sets_explicit = sources[position] == 1 and self._writes_deadline
                was_explicit = not sets_explicit and (
                    is_explicit[key] if key in is_explicit else old_origin == origin and self._is_explicit(old_key)
                )
                value = value[:8] + old_value[8:] if self.is_renewal else self._replace(old_value, value)
                if lifetimes is not None:
                    deadline_ms = lifetimes.derive_deadline(
                        self.options.fields, position, old_value, value, self.now_ms, was_explicit, is_same_backend
                    )
                    value = deadline_ms.to_bytes(8) + value[8:]
                if self._converts_held_deadlines and _NO_DEADLINE < value[:8] <= now:
                    has_held_deadline = True
                    value = self._convert_held_deadline(old_origin, old_value, value)
                is_explicit[key] = sets_explicit or (was_explicit and value[:8] == old_value[:8])
                (renewed if self.is_renewal and key not in written else written)[key] = value
            live[key] = None if now >= value[:8] > _NO_DEADLINE else (origin, key, value)
        has_expired = None in map(live.get, is_explicit)
        fields = bytes(applied), renewed, written, is_explicit, live, has_expired, has_held_deadline
        effect: UpdateEffect = new_tuple(UpdateEffect, fields)
        return effect

    def _find_earliest_decisions(self, records: Sequence[tuple[bytes, bytes]]) -> dict[bytes, int]:
        earliest_ms: dict[bytes, int] = {}
        for (key, _), times in zip(records, self.options.decisions, strict=True):
            earliest_ms[key] = min(earliest_ms.get(key, U64_MAX), times.decided_ms)
        return earliest_ms

    def _is_replaceable(self, live: bytes) -> bool:
        if self._if_unassigned and unpack_backend(live) is None:
            return True
        return self.options.if_backend is not None and self.options.if_backend.matches(live)

    def _is_explicit(self, key: bytes) -> bool:
        store = self._tables.get_store(self._origin, len(key))
        return store is not None and store.explicit_deadlines.read_one(store.find_one(key))

    def _replace(self, old: bytes, new: bytes) -> bytes:
        if new[8:16] <= old[8:16]:  # the new record must be newer, so that reads return it
            new = new[:8] + min(times_ms(old)[1] + 1, U64_MAX).to_bytes(8) + new[16:]
        return merge_value(self.options.fields, old, new) if self.options.fields else new

    def _convert_held_deadline(self, old_origin: str, old_value: bytes, value: bytes) -> bytes:
        """Converts a kept deadline to the local clock. The record is live only because its origin's clock is held or
        behind, so the write would otherwise end the flow."""
        if value[:8] != old_value[:8]:
            return value
        remaining_ms = times_ms(value)[0] - self.links.get_origin_time_ms(old_origin, self.now_ms)
        return min(self.now_ms + remaining_ms, U64_MAX).to_bytes(8) + value[8:]


def _date(value: bytes, times: DecisionTimes, live: _LiveRecord | None, released_ms: int) -> bytes:
    """Returns the value of a delayed write with its timestamp, or b"" if the flow was assigned or released later."""
    latest_ms = times_ms(live[2])[1] if live is not None and unpack_backend(live[2]) else released_ms
    if latest_ms > times.decided_ms:
        return b""
    stamp_ms = max(times.stamp_ms, min(released_ms + 1, times.decided_ms))
    return value[:8] + stamp_ms.to_bytes(8) + value[16:]
