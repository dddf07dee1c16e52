"""Applies the commands of committed log entries to the replicated state, one entry at a time. Each command is atomic.

A rejection (a `RocinanteError`) is a regular outcome and is cached for retries like any result. Any other exception is
a bug. It propagates to the caller and stops the node, because a state machine that continued could diverge from the
other replicas."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from itertools import repeat
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from rocinante import native
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds, etcd_alarms, flow_order, flow_update, time_correction
from rocinante.state.auth_store import OLD_REVISION, changed, read_change
from rocinante.state.command import (
    Applied,
    Command,
    CommandError,
    CommandOutcome,
    Kind,
    Made,
    Result,
    encode_outcome,
    read_as_of,
    unpack,
)
from rocinante.state.events import AppliedEvents, KvChanges, KvRun
from rocinante.state.kv.single_key import SingleWrites
from rocinante.state.kv.writer import KvWriter, refuse_values
from rocinante.state.leases import read_grant, read_leases, read_uptime
from rocinante.state.links import apply as importing
from rocinante.state.links import recovery
from rocinante.state.links.commands import read_incarnation, read_link_keys, read_link_time
from rocinante.state.state import State
from rocinante.state.sticks.commands import StickChange
from rocinante.state.versions import decode_rules, rules_of
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.flows import FlowTables
from rocinante.tables.links import LinkPlace

_OPEN: Final = int(Kind.SESSION_OPEN)
_CLOSE: Final = int(Kind.SESSION_CLOSE)
_NOW: Final = struct.Struct(">Q")
_EVENTS_OVERHEAD_BYTES: Final = 200
_TUPLE: Final[Any] = tuple.__new__
"""Creates named tuples without running Python code for each instance."""
_M = TypeVar("_M", bound=Message)


class Applier:
    """Dispatches each command of a log entry to its handler, and collects the outcomes and watch events."""
    def __init__(self, state: State, aside: AbstractContextManager[object]) -> None:
        """Creates an applier for `state`. The context manager `unlocked` is entered while a command does expensive
        preparation without modifying the state, so that readers can run concurrently."""
        self._state, self._aside = state, aside
        self._writer = KvWriter(state.store, state.rules, aside, state.leases.check)
        self._single_writes = SingleWrites(state.store, state.leases.check)
        self._kv: list[KvRun] = []
        self._flows: list[FlowChanges] = []
        self._sticks: list[StickChange] = []
        self._size_bytes = 0
        self._index = self._term = 0
        """Index and term of the log entry that is being applied."""
        self.flow_records = 0
        """Total number of flow records applied. Used for metrics only, and not replicated."""
        self._handlers: dict[int, tuple[int, Callable[[memoryview], Result | bytes]]] = {
            Kind.KV_PUT: (1, self._writing(rpc_pb2.PutRequest, self._writer.put)),
            Kind.KV_DELETE: (1, self._writing(rpc_pb2.DeleteRangeRequest, self._writer.delete)),
            Kind.KV_TXN: (1, self._writing(rpc_pb2.TxnRequest, self._writer.txn)),
            Kind.KV_COMPACT: (1, self._kv_compact),
            Kind.FLOW_PUT: (1, self._flow_put),
            Kind.FLOW_DELETE: (1, self._by(FlowTables.delete)),
            Kind.FLOW_EXPIRE: (1, self._by(FlowTables.expire)),
            Kind.FLOW_DELETE_WHERE: (1, self._by(FlowTables.delete_where)),
            Kind.CLOCK: (1, self._clock),
            Kind.LINK_INCARNATION: (2, self._link_incarnation),
            Kind.LINK_IMPORT: (2, self._link_import),
            Kind.LINK_SWEEP: (2, self._by(importing.sweep)),
            Kind.LINK_SET: (2, partial(importing.set_link, state.tables)),
            Kind.LINK_TAKE: (2, self._by(importing.take)),
            Kind.LINK_KEYS: (2, self._link_keys),
            Kind.LINK_TIME: (2, self._link_time),
            Kind.STICK_PUT: (2, partial(self._sticks_changed, state.sticks.put)),
            Kind.STICK_CLEAR: (2, partial(self._sticks_changed, state.sticks.clear)),
            Kind.STICK_EXPIRE: (2, state.sticks.expire),
            Kind.LEASE_GRANT: (2, self._lease_grant),
            Kind.LEASE_REVOKE: (2, self._lease_revoke),
            Kind.LEASE_KEEP: (2, self._lease_keep),
            Kind.LEASE_EXPIRE: (2, self._lease_expire),
            Kind.AUTH: (2, self._auth),
            Kind.AS_OF: (2, self._as_of),
            Kind.UPTIME: (3, self._uptime),
            Kind.KV_REFUSED: (3, refuse_values),
            Kind.FLOW_END: (5, self._by(flow_order.end)),
            Kind.FLOW_UPDATE: (5, self._flow_update),
            Kind.ETCD_ALARM: (5, partial(etcd_alarms.change, state)),
            Kind.LINK_EPOCH: (5, partial(recovery.start_epoch, state)),
            Kind.LINK_REWIND: (5, partial(recovery.rewind, state)),
            Kind.LINK_RECOVER: (5, self._by(recovery.recover)),
        }
        """Maps each command kind to the first cluster version that supports it and to its handler."""
        self._handlers.update(time_correction.handlers(state, self._handlers))

    def end(self) -> None:
        """Breaks the reference cycles of a state that has been replaced. Its memory and key store are then freed after
        the last read, instead of at the next garbage collection."""
        rules = self._state.rules
        self._state.sticks.rules = lambda: rules
        self._state.store.on_leased = lambda _leased: None
        self._state.store.on_deleted = lambda _revision, _changes, _is_last: None
        self._handlers = {}

    def apply(self, index: int, term: int, data: bytes) -> Applied:
        """Applies one log entry, and returns the outcomes of its commands and the resulting events."""
        self._index, self._term, self._state.tables.causal_links = index, term, self._state.rules.causal_links
        if term != self._state.term:
            recovery.end_epoch(self._state, index - 1)
        self._state.entry.begin(index, asked=self._state.tables.links.tracks_changes)
        outcomes = self._carry_out(data)
        self._settle()
        importing.settle(self._state.tables)
        for change in self._flows:
            if change.kind is not FlowChange.EXPIRE:
                self._state.tables.links.changed[change.origin] = index
            if change.over:
                self._state.tables.links.over_changed = index
        if self._sticks:
            self._state.tables.links.sticks_changed = index
        self._state.index, self._state.term = index, term
        self._state.store.compact_step(bounds.KV_COMPACT_STEP_CHANGES)
        keys = self._state.keys.told() if self._state.keys.prefixes else ()
        for writes in keys:
            self._state.tables.links.keys_changed = self._state.tables.links.changed[writes.origin] = index
        if not self._kv and not self._flows and not keys and not self._sticks:
            return Applied(index, outcomes, None)
        revisions = sum([run.count for run in self._kv])
        size_bytes = self._size_bytes + _EVENTS_OVERHEAD_BYTES * (revisions + len(self._flows) + len(keys))
        size_bytes += sum([each.size_bytes for each in keys])
        size_bytes += sum([each.size_bytes + _EVENTS_OVERHEAD_BYTES for each in self._sticks])
        events = AppliedEvents(index, tuple(self._kv), tuple(self._flows), size_bytes, keys, tuple(self._sticks))
        self._kv, self._flows, self._sticks, self._size_bytes = [], [], [], 0
        return Applied(index, outcomes, events)

    def _carry_out(self, data: bytes) -> list[CommandOutcome]:
        """Executes the commands of a log entry in order, and returns their outcomes."""
        runs, at = ([], 0) if self._state.alarms else native.compiled.parse_writes(data)
        try:
            # Parse all frames before executing the first command, so that a truncated entry changes nothing.
            commands = list(unpack(data, at))
        except CommandError as error:
            return [CommandOutcome(0, 0, InvalidArgument("entry", str(error)))]
        outcomes: list[CommandOutcome] = []
        sessions = self._state.sessions
        for session, seq, ack, begin, writes in runs:
            if not sessions.are_new(session, seq, ack):
                commands = list(unpack(data, begin))
                break
            made = self._single_writes.decide(writes)
            sessions.keep_all(session, seq, ack, self._state.idle_ms, made)
            seqs = range(seq, seq + len(made))
            outcomes += map(_TUPLE, repeat(CommandOutcome), zip(repeat(session), seqs, made))
        return outcomes + [CommandOutcome(each.session, each.seq, self._command(each)) for each in commands]

    def move_on(self, index: int, term: int, data: bytes) -> None:
        """Applies a RULES log entry, which upgrades the cluster version for all later entries. Raises ValueError if
        this release does not support the new version."""
        number = decode_rules(data)
        if term != self._state.term:
            recovery.end_epoch(self._state, index - 1)
        if number > self._state.rules.number:
            rules, before = rules_of(number), self._state.rules
            self._state.rules = self._writer.rules = rules
            if rules.by_uptime and not before.by_uptime:
                self._state.uptime_ms = self._state.now_ms  # preserves the idle time of sessions
                self._state.leases.move_on(index)
            if rules.stamps_in_steps and not before.stamps_in_steps:
                self._state.keys.move_on()
            if rules.causal_links and not before.causal_links:
                recovery.start_history(self._state, index)
        self._state.index, self._state.term = index, term

    def _command(self, command: Command) -> Made:
        kind, session, seq, ack, body = command
        sessions = self._state.sessions
        try:
            if kind == _OPEN:
                sessions.open(session, self._state.idle_ms)
                return None
            if kind == _CLOSE:
                sessions.close(session)
                return None
            if session:
                kept = sessions.begin(session, seq, ack, self._state.idle_ms)
                if kept is not None:
                    return kept
        except RocinanteError as error:
            return error.with_traceback(None)
        outcome: Made
        try:
            outcome = self._result(kind, body)
        except RocinanteError as error:
            error.__cause__ = error.__context__ = None
            outcome = error.with_traceback(None)
        if isinstance(outcome, bytes):
            if session:
                sessions.finish(session, seq, outcome)
        elif session and not _is_as_of_before(outcome):
            sessions.finish(session, seq, encode_outcome(outcome))
        return outcome

    def _result(self, kind: int, body: memoryview) -> Result | bytes:
        """Executes one command without session handling. Raises InvalidArgument if the current cluster version does not
        support its kind."""
        if self._state.alarms:
            etcd_alarms.check(self._state.alarms, kind, body)
        if (write := native.compiled.parse_write(kind, body)) is not None:
            return self._single_writes.decide([write])[0]
        if kind != Kind.AS_OF:  # AS_OF only wraps another command
            self._settle()
        since, handler = self._handlers.get(kind, (0, None))
        if handler is None or self._state.rules.number < since:
            raise InvalidArgument("kind", f"{kind} is not a command that this version knows")
        return handler(body)

    # --- Command handlers. Each one either applies its command completely, or raises and changes nothing.

    def _settle(self) -> None:
        """Commits the single-key writes of the current entry that have been evaluated but not yet stored."""
        if (made := self._single_writes.settle()) is None:
            return
        state = self._state
        self._kv.append(made)
        self._size_bytes += state.store.committed_bytes
        if state.keys.prefixes:
            for change in state.store.committed:
                state.keys.written([change], state.now_ms)

    def _kv_changed(self, changes: KvChanges | None, *, is_expiry: bool = False) -> None:
        if changes is not None:
            state = self._state
            self._kv.append(KvRun.of([changes]))
            self._size_bytes += state.store.committed_bytes
            if not state.keys.prefixes:
                return
            if state.rules.stamps_in_steps and changes.count > bounds.LINK_BULK_KEYS:
                deletion = state.store.committed_deletion
                others = state.store.committed if deletion is None else deletion.due
                state.keys.written_in_bulk(others, deletion, state.now_ms)
            else:
                is_late = is_expiry and state.rules.leases_end_late
                state.keys.written(state.store.committed_in(state.keys.spans), state.now_ms, is_late=is_late)

    def _writing(
        self, message: type[_M], write: Callable[[_M], tuple[Result, KvChanges | None]]
    ) -> Callable[[memoryview], Result]:
        """Builds a command handler that parses a key-value request, executes it with `write` and records the
        changes."""

        def handle(body: memoryview) -> Result:
            response, changes = write(_parse(message, body))
            self._kv_changed(changes)
            return response

        return handle

    def _lease_grant(self, body: memoryview) -> Result:
        now_ms, request = read_grant(body)
        self._state.leases.grant(request.ID, request.TTL, *self._renewed_at(now_ms))
        return None

    def _lease_revoke(self, body: memoryview) -> Result:
        request = _parse(rpc_pb2.LeaseRevokeRequest, body)
        self._state.leases.check(request.ID)
        self._end_lease(request.ID)
        return None

    def _end_lease(self, identifier: int, *, is_expiry: bool = False) -> int:
        """Revokes a lease and deletes its keys. Returns the number of deleted keys."""
        leases = self._state.leases
        with self._aside:
            while leases.look_up(identifier):
                pass
            keys = sorted(leases.keys_of(identifier))
        self._kv_changed(self._writer.drop(keys), is_expiry=is_expiry)
        leases.drop(identifier)
        return len(keys)

    def _lease_keep(self, body: memoryview) -> Result:
        now_ms, identifiers = read_leases(body)
        return self._state.leases.renew(identifiers, *self._renewed_at(now_ms))

    def _renewed_at(self, now_ms: int) -> tuple[int, int]:
        """Returns the cluster time and log index to record for a lease grant or renewal. The index is 0 if leases do
        not expire by uptime."""
        return max(now_ms, self._state.now_ms), self._index if self._state.rules.by_uptime else 0

    def _lease_expire(self, body: memoryview) -> Result:
        """Expires leases under cluster version 2. After an upgrade, a delayed LEASE_EXPIRE command is ignored, because
        its timestamp is from a different clock."""
        now_ms, identifiers = read_leases(body)
        return 0 if self._state.rules.by_uptime else self._end_leases(identifiers, now_ms)

    def _uptime(self, body: memoryview) -> Result:
        """Advances the cluster uptime, and expires sessions and leases. Returns the number of expired leases."""
        said, over = read_uptime(body)
        state = self._state
        if said.term != self._term:
            return 0
        if said.uptime_ms > state.uptime_ms:
            state.sessions.expire(state.uptime_ms, said.uptime_ms)
            state.uptime_ms = said.uptime_ms
        state.leases.count(said.applied, said.uptime_ms)
        return self._end_leases(over, said.uptime_ms)

    def _end_leases(self, identifiers: list[int], now_ms: int) -> int:
        """Revokes the listed leases that have expired at `now_ms`, and returns how many were revoked."""
        leases, ended, deleted = self._state.leases, 0, 0
        for identifier in identifiers:
            lease = leases.all.get(identifier)
            if lease is None or leases.end_of(lease) > now_ms:
                continue
            if deleted >= bounds.LEASE_EXPIRE_KEYS:
                break
            deleted += self._end_lease(identifier, is_expiry=True)
            ended += 1
        return ended

    def _auth(self, body: memoryview) -> Result:
        self._state.accounts = changed(self._state.accounts, read_change(body))
        return None

    def _as_of(self, body: memoryview) -> Result | bytes:
        try:
            revision, kind, inner = read_as_of(body)
        except CommandError as error:
            raise InvalidArgument("body", str(error)) from None
        if kind == Kind.AS_OF:
            raise InvalidArgument("kind", "a command of a user within another one")
        accounts = self._state.accounts
        if accounts.enabled and accounts.revision != revision:
            raise InvalidArgument("", OLD_REVISION)
        return self._result(kind, inner)

    def _kv_compact(self, body: memoryview) -> Result:
        return self._writer.compact(_parse(rpc_pb2.CompactionRequest, body))

    def _flows_changed(self, changes: Iterable[FlowChanges]) -> None:
        for change in changes:
            self._flows.append(change)
            self._size_bytes += len(change.written) + len(change.keys.packed) + len(change.updated)

    def _by(
        self, change: Callable[[FlowTables, bytes], tuple[int, list[FlowChanges]]]
    ) -> Callable[[memoryview], Result]:
        """Builds a handler for a command that modifies only flows. The handler returns the number of affected flows."""

        def handle(body: memoryview) -> Result:
            count, changes = change(self._state.tables, bytes(body))
            self._flows_changed(changes)
            return count

        return handle

    def _flow_put(self, body: memoryview) -> Result:
        count, change = flow_order.put(self._state.tables, body)
        self.flow_records += count
        self._flows_changed([change])
        return count

    def _flow_update(self, body: memoryview) -> Result:
        response, changes = flow_update.apply(self._state.tables, body, self._state.now_ms)
        self.flow_records += response.records
        self._flows_changed(changes)
        return response

    def _link_incarnation(self, body: memoryview) -> Result:
        number, links = read_incarnation(body), self._state.tables.links
        if links.incarnation:
            return 0
        self._state.store.finish()
        links.incarnation = number
        self._state.keys.be(number)
        return 1

    def _link_import(self, body: memoryview) -> Result:
        taken = importing.take_import(self._state, body)
        self.flow_records += taken.records
        self._flows_changed(taken.flows)
        if taken.keys:
            self._kv.append(KvRun.of(taken.keys))
        self._sticks += taken.sticks
        return int(taken.is_applied)

    def _link_keys(self, body: memoryview) -> Result:
        own, prefixes = read_link_keys(body)
        links = self._state.tables.links
        self._state.store.finish()
        if not self._state.keys.choose(own, prefixes, self._index):
            return 0
        for origin, imported in links.imports.items():
            links.set(origin, imported._replace(place=LinkPlace()))
        return 1

    def _link_time(self, body: memoryview) -> Result:
        self._state.keys.now_ms = max(self._state.keys.now_ms, read_link_time(body))
        return None

    def _sticks_changed(
        self, change: Callable[[memoryview], tuple[int, list[StickChange]]], body: memoryview
    ) -> Result:
        count, changes = change(body)
        self._sticks += changes
        return count

    def _clock(self, body: memoryview) -> Result:
        if len(body) != _NOW.size:
            raise InvalidArgument("now", f"{len(body)} bytes; {_NOW.size} are expected")
        now_ms: int = _NOW.unpack(body)[0]
        if now_ms > self._state.now_ms:
            if not self._state.rules.by_uptime:
                self._state.sessions.expire(self._state.now_ms, now_ms)
                self._state.leases.said(self._state.now_ms, now_ms, self._term)
            self._state.now_ms = now_ms
        return None


def _is_as_of_before(outcome: Result | RocinanteError) -> bool:
    """Returns whether a command was rejected because users or roles changed after it was created. Such an outcome is
    not cached, so that the command can be rebuilt with the same session and sequence number."""
    return isinstance(outcome, InvalidArgument) and outcome.message == OLD_REVISION


def _parse(message: type[_M], body: memoryview) -> _M:
    """Parses a protobuf request. The error omits protobuf's own message, which can differ between library versions,
    because outcomes must be identical on all nodes."""
    try:
        return message.FromString(bytes(body))
    except DecodeError:
        raise InvalidArgument("body", f"is not a {message.DESCRIPTOR.full_name}") from None
