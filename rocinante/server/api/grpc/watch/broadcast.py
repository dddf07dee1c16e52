"""Serves all live watches from one cursor. A change is filtered and encoded once per distinct view, and every watch
with that view receives the same bytes. Only the deletions for the watches that name a holder are encoded for each.

Invariant: each member has been sent, or has in its backlog, exactly the changes up to its group's position. A watch may
therefore join only if it is not behind the broadcast, and it continues from that position when it leaves. The broadcast
never waits for a client: it releases a member whose backlog is full. An unexpected error ends the watches that it
could leave with a gap, and no others. Their clients resume from the last index that they received.

**Uncommitted changes** can reach the members before the commit, which involves two disks and several threads. Writers
opt in with `PutSticksRequest.early` or `PutFlowsRequest.early`, in these cases:

- Rate limit counts are valid regardless of the outcome of their write. Every millisecond in which the other instances
  do not know them lets requests through beyond the limit.
- A client may connect to another HAProxy immediately. The agents correct an entry whose write was not committed.
- A connection in a gateway's kernel also exists regardless of the write, and its packets may reach another gateway
  immediately.

A watch that misses an uncommitted change receives it once it is committed. An uncommitted change keeps its position in
log order: after everything committed before it, and before everything committed later. It therefore never follows its
own outcome or precedes that of its writer's previous write. Only a write that is retried because its response was lost
may be published again after it was committed."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from rocinante.errors import RocinanteError, Unavailable
from rocinante.net.scheduler import yield_cpu
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcSharedResources, TransportCall
from rocinante.server.api.grpc.futures import WakeupEvent
from rocinante.server.api.grpc.watch.flows import FlowView, build_ordered_responses
from rocinante.server.api.grpc.watch.holders import DeletionRouter, Holder, RoutedChanges
from rocinante.server.api.grpc.watch.pacing import RoundPacer
from rocinante.server.api.grpc.watch.view import EntryRun, ResponseBody, WatchView
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX
from rocinante.server.interfaces import NodeWatch

logger = logging.getLogger(__name__)
_QUEUED_OVERHEAD_BYTES: Final = 256


class QueuedResponses(NamedTuple):
    responses: Sequence[bytes] | asyncio.Future[list[bytes]]
    """Serialized responses, or their future while a worker thread encodes them. Shared between members."""
    size_bytes: int


class BroadcastMember:
    """A live watch. Responses that its call cannot take immediately wait in `backlog` for the watch's own task."""

    def __init__(self, call: TransportCall, reader: str, holder: Holder | None = None) -> None:
        self.call = call
        self.holder = holder
        self.reader = reader
        """Identifies the client, which does not receive its own uncommitted changes."""
        self.wake = WakeupEvent()
        self.backlog: deque[QueuedResponses] = deque()
        self.backlog_bytes = 0
        self.group: _ViewGroup | None = None
        """None once the member has left the broadcast."""
        self.last_index = 0
        """After it has left: the log index up to which the responses and the backlog are complete."""
        self.error: RocinanteError | None = None
        """After it has left: the reason why the watch cannot continue, if any."""

    def send(self, response: bytes, *, is_urgent: bool = False) -> None:
        if self.backlog or not self.call.try_write(response, is_urgent=is_urgent):
            self.enqueue(QueuedResponses((response,), len(response) + _QUEUED_OVERHEAD_BYTES))

    def enqueue(self, queued: QueuedResponses) -> None:
        self.backlog.append(queued)
        self.backlog_bytes += queued.size_bytes
        self.wake()

    async def write_backlog(self) -> None:
        while self.backlog:
            await self.write_next()

    async def write_next(self) -> None:
        responses = self.backlog[0].responses  # it stays queued, so that `send` cannot overtake it
        for response in await asyncio.shield(responses) if isinstance(responses, asyncio.Future) else responses:
            await self.call.write(response)
        self.backlog_bytes -= self.backlog.popleft().size_bytes


class _GroupKey(NamedTuple):
    view: WatchView[Any]
    has_heartbeats: bool
    has_holders: bool
    ahead_index: int = 0
    """The position of members that joined ahead of the broadcast, until it gets there. Otherwise 0."""


@dataclass(slots=True, eq=False)
class _ViewGroup:
    """The members that receive the same responses."""

    key: _GroupKey
    reported_index: int
    """The lowest log index that a member has seen in its last response."""
    reported_s: float
    skipped_bytes: int = 0
    """Size of the log entries since that response."""
    members: dict[BroadcastMember, None] = field(default_factory=dict)


class WatchBroadcast[U]:
    """The live watches of one kind. `U` is the type of its uncommitted changes."""

    def __init__(self, shared: GrpcSharedResources) -> None:
        self._shared = shared
        self._groups: dict[_GroupKey, _ViewGroup] = {}
        self._router = DeletionRouter[BroadcastMember]()
        self._source: NodeWatch | None = None
        """Open while there are members."""
        self._member_count = 0
        self._index = 0
        self._pacer = RoundPacer(self._send_round)
        self._progress_timer: asyncio.TimerHandle | None = None

    # --- membership

    def join(
        self, member: BroadcastMember, view: WatchView[U], source: NodeWatch, *, reported_index: int, heartbeats: bool
    ) -> bool:
        """Adds a watch that has sent everything that it has read from `source`. Returns False if it is behind."""
        index = source.index
        if self._source is None:
            self._source = source.fork()
            self._index = index
            self._source.on_events(self._pacer.request_round)
        elif index < self._index:
            return False
        key = _GroupKey(view, heartbeats, member.holder is not None, index if index > self._index else 0)
        self._add_member(member, key, reported_index)
        if member.holder is not None:
            self._router.add(member, member.holder)
        self._change_member_count(1)
        self._pacer.request_round()
        return True

    def _add_member(self, member: BroadcastMember, key: _GroupKey, reported_index: int) -> None:
        if (group := self._groups.get(key)) is None:
            group = self._groups[key] = _ViewGroup(key, reported_index, self._shared.now_s())
        group.reported_index = min(group.reported_index, reported_index)
        group.members[member] = None
        member.group = group

    def release(self, member: BroadcastMember) -> None:
        """Removes a member, if it is still one, and wakes its task."""
        if (group := member.group) is None:
            return
        member.group = None
        member.last_index = max(self._index, group.key.ahead_index)
        member.wake()
        del group.members[member]
        self._router.discard(member)
        self._change_member_count(-1)
        if not group.members:
            del self._groups[group.key]
        if not self._groups and self._source is not None:
            self._source.close()
            self._source = None

    def _change_member_count(self, change: int) -> None:
        self._member_count += change
        if self._source is not None:
            is_paced = self._member_count >= constants.WATCH_OMITTED_SENDS_MAX
            self._source.paced_watchers = self._member_count if is_paced else 0

    def _release_all(self, error: RocinanteError) -> None:
        for group in list(self._groups.values()):
            for member in list(group.members):
                member.error = None if group.key.ahead_index else error  # its own cursor may still be valid
                self.release(member)

    def _fail_members(self, members: Iterable[BroadcastMember], error: Exception) -> None:
        """Ends watches after an unexpected error."""
        logger.error("failed to send changes, ending the affected watches", exc_info=error)
        for member in list(members):
            member.error = Unavailable(f"the node failed to send changes ({type(error).__name__}): resume the watch")
            self.release(member)

    # --- sending

    def send_heartbeat(self, heartbeat: bytes) -> None:
        self._send_round(heartbeat=heartbeat)

    def send_uncommitted(self, change: U, reader: str) -> None:
        """Sends a change whose write is about to start to all members but its writer.

        The write then occupies the event loop for longer than the delivery takes, so the readers get the CPU first."""
        if self._pacer.is_requested and not self._send_round():
            return  # it would overtake committed changes
        was_sent = False
        for group in list(self._groups.values()):
            was_sent |= bool(self._try_send(group, self._send_uncommitted_to_group, change, reader))
        if was_sent:
            yield_cpu()

    def _send_uncommitted_to_group(self, group: _ViewGroup, change: U, reader: str) -> list[BroadcastMember]:
        readers = [
            member
            for member in group.members
            if not (reader and member.reader == reader) and member.backlog_bytes <= constants.WATCH_BACKLOG_BYTES_MAX
        ]
        if not readers or not (parts := group.key.view.encode_uncommitted(change)):
            return []
        self._send_to_members(readers, ResponseBody(max(self._index, group.key.ahead_index), parts), is_urgent=True)
        return readers

    def _send_round(self, heartbeat: bytes = b"") -> bool:
        """Sends pending changes to all members, and a heartbeat if one is given. Returns False if more may be
        pending."""
        if self._source is None:
            return True
        try:
            return self._send_run(EntryRun(self._source), heartbeat)
        except RocinanteError as error:
            self._release_all(error)
        except Exception as error:  # noqa: BLE001  (the shared cursor may have skipped changes)
            self._fail_members((member for group in self._groups.values() for member in group.members), error)
        return True

    def _send_run(self, run: EntryRun, heartbeat: bytes) -> bool:
        if run.is_full:
            self._pacer.request_round()
        sends = 0
        overloaded: list[BroadcastMember] = []
        routed = self._router.route(run.entries if self._router else ())
        for group in list(self._groups.values()):
            recipients = self._try_send(group, self._send_to_group, run, routed, heartbeat)
            sends += len(recipients)
            overloaded += [m for m in recipients if m.backlog_bytes > constants.WATCH_BACKLOG_BYTES_MAX]
        if routed.has_omissions:  # a round for each log entry would cost more than the sends that are saved
            sends = max(sends, min(len(self._router), constants.WATCH_OMITTED_SENDS_MAX))
        self._advance_to(run.last_index)
        for member in overloaded:
            self.release(member)
        # A heartbeat must not delay the next change on an idle cluster.
        if run.entries and not run.is_full:
            self._pacer.pause_after(sends)
        return not run.is_full

    def _advance_to(self, index: int) -> None:
        self._index = index
        for key in [key for key in self._groups if 0 < key.ahead_index <= index]:
            group = self._groups.pop(key)
            for member in group.members:
                self._add_member(member, key._replace(ahead_index=0), group.reported_index)

    def _send_to_group(
        self, group: _ViewGroup, run: EntryRun, routed: RoutedChanges[BroadcastMember], heartbeat: bytes
    ) -> list[BroadcastMember]:
        """Sends one round to a group, and returns the members that have received anything."""
        view = group.key.view
        after_index = max(self._index, group.key.ahead_index)
        last_index = max(after_index, run.last_index)
        group.skipped_bytes += run.size_bytes
        bodies: list[ResponseBody] = []
        own_bodies: dict[BroadcastMember, list[ResponseBody]] = {}
        is_offloaded = view.is_slow_to_encode(run) and (not group.key.has_holders or _has_many_moves(routed))
        if is_offloaded:
            self._encode_on_worker(group, run, after_index)
        elif group.key.has_holders:
            bodies, own_bodies = _encode_for_holders(group, routed, after_index, last_index)
        elif run.entries:
            bodies += view.encode_changes(run, after_index)
        if heartbeat and group.key.has_heartbeats:
            for responses in (bodies, *own_bodies.values()):
                last = responses.pop() if responses else ResponseBody(last_index)
                responses.append(ResponseBody(last_index, (*last.parts, heartbeat), last.saved_bytes))
        elif not bodies and self._is_progress_due(group, last_index):
            bodies.append(ResponseBody(last_index))
        if bodies:
            group.reported_index = bodies[-1].last_index
            group.reported_s = self._shared.now_s()
            group.skipped_bytes = 0
        self._schedule_progress(group, last_index)
        for member, responses in own_bodies.items():
            for body in responses:
                self._send_to_members([member] if member.group else [], body)
        for body in bodies:
            self._send_to_members([member for member in group.members if member not in own_bodies], body)
        return list(group.members if is_offloaded or bodies else own_bodies)

    def _try_send(
        self, group: _ViewGroup, send: Callable[..., list[BroadcastMember]], *arguments: object
    ) -> list[BroadcastMember]:
        """Returns the recipients of `send`, or ends the group's watches if it fails."""
        try:
            return send(group, *arguments)
        except Exception as error:  # noqa: BLE001  (the other groups must still get these changes)
            self._fail_members(group.members, error)
            return []

    def _send_to_members(self, members: list[BroadcastMember], body: ResponseBody, *, is_urgent: bool = False) -> None:
        response = body.serialize(self._shared.node)
        for member in members:
            try:
                member.send(response, is_urgent=is_urgent)
                if body.saved_bytes and member.backlog:  # packing does not reduce the work by which a client is behind
                    member.enqueue(QueuedResponses((), body.saved_bytes))
            except Exception as error:  # noqa: BLE001  (the other members must still get this response)
                self._fail_members((member,), error)

    def _encode_on_worker(self, group: _ViewGroup, run: EntryRun, after_index: int) -> None:
        responses = (body.serialize(self._shared.node) for body in group.key.view.encode_changes(run, after_index))
        queued = QueuedResponses(asyncio.ensure_future(self._shared.offload(list, responses)), run.size_bytes)
        for member in group.members:
            member.enqueue(queued)

    # --- progress: a client without changes still needs a recent index to resume from. Heartbeats include one.

    def _is_progress_due(self, group: _ViewGroup, index: int) -> bool:
        return self._lacks_index(group, index) and (
            group.skipped_bytes >= constants.WATCH_IDLE_PROGRESS_BYTES or self._time_to_progress_s(group) <= 0
        )

    def _schedule_progress(self, group: _ViewGroup, index: int) -> None:
        if self._progress_timer is None and self._lacks_index(group, index):
            loop = asyncio.get_running_loop()
            self._progress_timer = loop.call_later(self._time_to_progress_s(group), self._on_progress_timer)

    def _on_progress_timer(self) -> None:
        self._progress_timer = None
        self._pacer.request_round()

    @staticmethod
    def _lacks_index(group: _ViewGroup, index: int) -> bool:
        return group.reported_index < index and not group.key.has_heartbeats

    def _time_to_progress_s(self, group: _ViewGroup) -> float:
        return group.reported_s + constants.WATCH_IDLE_PROGRESS_S - self._shared.now_s()


def _has_many_moves(routed: RoutedChanges[BroadcastMember]) -> bool:
    """Returns whether the writes that all holders receive are too large to encode on the event loop."""
    batches = (change.raw_batch if change.reassigned is None else change.reassigned for _, _, change in routed.shared)
    return sum(map(len, batches)) > INLINE_BYTES_MAX


def _encode_for_holders(
    group: _ViewGroup, routed: RoutedChanges[BroadcastMember], after_index: int, last_index: int
) -> tuple[list[ResponseBody], dict[BroadcastMember, list[ResponseBody]]]:
    """Returns the group's responses, and those that replace them for each member with deletions of its own."""
    view = group.key.view
    assert isinstance(view, FlowView)
    build = partial(build_ordered_responses, start_index=after_index, last_index=last_index, split_entries=view.pieces)
    shared = view.encode_reassignments(routed.shared, after_index)
    candidates = list(routed.by_member) if len(routed.by_member) < len(group.members) else list(group.members)
    own_bodies = {
        member: build(shared + events)
        for member in candidates
        if member.group is group
        and (events := view.encode_reassignments(routed.by_member.get(member, ()), after_index))
    }
    return build(shared) if shared else [], own_bodies
