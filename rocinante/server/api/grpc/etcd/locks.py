"""The v3lockpb.Lock and v3electionpb.Election services, which follow etcd's concurrency recipes.

Each caller puts its own key under a common name, with its lease ID as the suffix. The caller with the oldest key holds
the lock or is the leader. A client that implements the recipe itself uses the same keys and therefore joins the same
queue. All calls that wait for other callers share one node watch (`KeyChangeNotifier`), which stays open while any of
them waits."""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, OutOfRange, RocinanteError, Unavailable
from rocinante.pb.etcd import election_pb2, kv_pb2, lock_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources, RpcMethod
from rocinante.server.api.grpc.etcd.service import NO_LEADER, EtcdService
from rocinante.server.api.grpc.etcd.watcher import KeyWaiterIndex
from rocinante.server.api.grpc.futures import WakeupEvent
from rocinante.server.api.handlers import keys
from rocinante.server.auth.permissions import READ_KEYS, WRITE_KEYS
from rocinante.server.interfaces import NodeWatch
from rocinante.state.command import CommandKind
from rocinante.state.events import AppliedEvents
from rocinante.state.kv.validation import check_put_request

_INLINE_BYTES_MAX: Final = 1 * limits.MIB
"""Maximum size of a log entry whose events are built on the event loop. Larger ones take too long: one entry may delete
a million keys."""
_KEYS_PER_ITERATION: Final = 1000


def _changed_keys(events: AppliedEvents) -> list[bytes]:
    return [event.kv.key for change in events.kv for event in change.events]


class KeyChangeNotifier:
    """Notifies waiting lock and election calls of key changes through one shared subscription to applied log entries.
    Used on the event loop."""

    def __init__(self, shared: GrpcSharedResources) -> None:
        self._shared = shared
        self._waiting = KeyWaiterIndex[asyncio.Future[None]]()
        self._task: asyncio.Task[None] | None = None

    def next_change(self, *targets: bytes) -> asyncio.Future[None]:
        """Returns a future that completes at the next change to any of `targets`, or spuriously before it.

        A target is a key, or a prefix that ends with `/` and matches all keys under it. Cancel the future when it is no
        longer needed. Raises ResourceExhausted."""
        if self._task is None or self._task.done():
            source = self._shared.node.watch(0)
            self._task = asyncio.create_task(self._watch_key_changes(source))
        future = asyncio.get_running_loop().create_future()
        for target in targets:
            self._waiting.add(future, target, is_prefix=target.endswith(b"/"))
        future.add_done_callback(lambda done: self._unregister(targets, done))
        return future

    def _unregister(self, targets: Sequence[bytes], future: asyncio.Future[None]) -> None:
        for target in targets:
            self._waiting.remove(future, target, is_prefix=target.endswith(b"/"))

    async def _watch_key_changes(self, source: NodeWatch) -> None:
        wake = WakeupEvent()
        try:
            source.on_events(wake)
            while any(self._waiting):
                try:
                    while (events := source.get(0.0)) is not None:
                        is_cheap = events.size_bytes <= _INLINE_BYTES_MAX
                        keys = await self._shared.read_keys(partial(_changed_keys, events), is_cheap=is_cheap)
                        for offset in range(0, len(keys), _KEYS_PER_ITERATION):
                            for key in keys[offset : offset + _KEYS_PER_ITERATION]:
                                _wake_waiters(self._waiting.find_matching(key))
                            await asyncio.sleep(0)
                except OutOfRange, Unavailable:
                    return  # the waiting calls recheck their keys and open a new watch
                await wake.wait(None)
        finally:
            source.close()
            _wake_waiters(self._waiting)


def _wake_waiters(waiting: Iterable[asyncio.Future[None]]) -> None:
    for future in list(waiting):
        if not future.done():
            future.set_result(None)


DEFAULT_LEASE_TTL_S: Final = 60
"""The TTL of the lease that is granted to a caller that does not provide one."""
_OLDEST: Final = {"sort_target": pb.RangeRequest.CREATE, "sort_order": pb.RangeRequest.ASCEND, "limit": 1}
"""Range options that select the oldest key, whose owner holds the lock or is the leader."""
_NEWEST: Final = {"sort_target": pb.RangeRequest.CREATE, "sort_order": pb.RangeRequest.DESCEND, "limit": 1}


def wait_queue_key_range(name: bytes) -> tuple[bytes, bytes]:
    """Returns the key range of the wait queue of a lock or election."""
    return name + b"/", name + b"0"


class WaitQueueEntry(NamedTuple):
    """A caller's entry in the wait queue of a lock or election."""

    key: kv_pb2.KeyValue
    lease: int
    """The caller's lease. A key that already existed may be attached to a different one."""
    is_new: bool
    """Whether this call created the key."""
    revision: int
    """The store's revision at the time when the caller joined the queue."""


class _WaitQueueService(EtcdService):
    def __init__(self, shared: GrpcSharedResources) -> None:
        super().__init__(shared)
        self._notifier = KeyChangeNotifier(shared)
        self._join_tasks: set[asyncio.Task[pb.TxnResponse]] = set()

    async def _join_queue(self, ctx: GrpcContext, name: bytes, lease: int, value: bytes = b"") -> WaitQueueEntry:
        """Finds or creates the caller's key in the queue. The key is named after the lease. If the caller disconnects
        during the write, a newly created key is deleted again."""
        start, end = wait_queue_key_range(name)
        ctx.principal.check_keys(start, end, write=True)
        if not lease:
            lease, _ = await keys.grant_lease(ctx, DEFAULT_LEASE_TTL_S, is_multi_command=True)
        key = b"%s%x" % (start, lease)
        put = pb.PutRequest(key=key, value=value, lease=lease)
        check_put_request(put)
        get_op = pb.RequestOp(request_range=pb.RangeRequest(key=key))
        request = _txn_if_create_revision(key, 0, pb.RequestOp(request_put=put), get_op)
        join_task = asyncio.create_task(self._commit_idempotent_txn(ctx, request))
        self._join_tasks.add(join_task)
        join_task.add_done_callback(self._join_tasks.discard)
        try:
            response = await asyncio.shield(join_task)
        except asyncio.CancelledError:
            join_task.add_done_callback(lambda done: self._undo_abandoned_join(key, done))
            raise
        if response.succeeded:
            created = kv_pb2.KeyValue(key=key, value=value, lease=lease, create_revision=response.header.revision)
            return WaitQueueEntry(created, lease, True, response.header.revision)
        return WaitQueueEntry(response.responses[0].response_range.kvs[0], lease, False, response.header.revision)

    def _undo_abandoned_join(self, key: bytes, join_task: asyncio.Task[pb.TxnResponse]) -> None:
        if not join_task.cancelled() and join_task.exception() is None and join_task.result().succeeded:
            self._leave_queue(key, join_task.result().header.revision)

    async def _commit_idempotent_txn(self, ctx: GrpcContext, request: pb.TxnRequest) -> pb.TxnResponse:
        """Commits an idempotent transaction, without using the client session."""
        outcome = await ctx.propose(CommandKind.KV_TXN, request.SerializeToString(), is_multi_command=True)
        return outcome.result  # type: ignore[return-value]

    async def _wait_until_first(self, ctx: GrpcContext, name: bytes, entry: WaitQueueEntry) -> None:
        """Waits until the caller is first in the wait queue of a lock or election, that is, until all older keys in it
        are deleted.

        If the caller disconnects first, a key that this call created is deleted. Raises FailedPrecondition if the
        caller's own key disappears during the wait."""
        own_key = entry.key
        try:
            await ctx.read(linearizable=True)
            older_query = _NEWEST | {"max_create_revision": own_key.create_revision - 1}
            while (predecessor := await self._find_key(ctx, name, **older_query)) is not None:
                await self._wait_for_deletion(ctx, predecessor, own_key)
                # The older key may have expired with its lease, and the caller's own key since then. This node may lag,
                # so catch up first.
                await ctx.read(linearizable=True)
            await self._check_own_key_exists(ctx, own_key)
        except BaseException:
            # This also covers a caller that disconnected. If the deletion fails too, the key expires with its lease.
            if entry.is_new:
                self._leave_queue(own_key.key, own_key.create_revision)
            raise

    async def _wait_for_deletion(
        self, ctx: GrpcContext, predecessor: kv_pb2.KeyValue, own_key: kv_pb2.KeyValue
    ) -> None:
        while True:
            changed = self._notifier.next_change(predecessor.key, own_key.key)
            try:
                await self._check_own_key_exists(ctx, own_key)
                if not await self._key_exists(ctx, predecessor):
                    return
                await changed
            finally:
                changed.cancel()

    async def _check_own_key_exists(self, ctx: GrpcContext, own_key: kv_pb2.KeyValue) -> None:
        if not await self._key_exists(ctx, own_key):
            raise FailedPrecondition("mutex: session is expired")

    def _leave_queue(self, key: bytes, create_revision: int) -> None:
        body = _txn_if_create_revision(key, create_revision, _build_delete_op(key)).SerializeToString()
        try:
            self._node.propose(CommandKind.KV_TXN, body, timeout_s=limits.REQUEST_TIMEOUT_S)
        except RocinanteError:
            return

    async def _find_key(self, ctx: GrpcContext, name: bytes, **range_options: int) -> kv_pb2.KeyValue | None:
        start, end = wait_queue_key_range(name)
        request = pb.RangeRequest(key=start, range_end=end, **range_options)  # type: ignore[arg-type]
        kvs = (await ctx.read_keys(lambda: self._state.kv_range(request))).kvs
        return kvs[0] if kvs else None

    async def _key_exists(self, ctx: GrpcContext, key: kv_pb2.KeyValue) -> bool:
        """Returns whether the key still exists with the same create revision."""
        request = pb.RangeRequest(key=key.key, keys_only=True)
        kvs = (await ctx.read_keys(lambda: self._state.kv_range(request))).kvs
        return bool(kvs) and kvs[0].create_revision == key.create_revision

    async def _execute_if_leader(
        self, ctx: GrpcContext, leader: election_pb2.LeaderKey, operation: pb.RequestOp
    ) -> bool:
        """Executes an operation if the leader's key still has its original create revision. Returns whether it was
        executed."""
        return (
            await self._commit_idempotent_txn(ctx, _txn_if_create_revision(leader.key, leader.rev, operation))
        ).succeeded


class LockService(_WaitQueueService):
    descriptor = lock_pb2.DESCRIPTOR.services_by_name["Lock"]

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "Lock": self._wrap_write_handler(WRITE_KEYS, self.lock),
            "Unlock": self._wrap_write_handler(WRITE_KEYS, self.unlock),
        }

    async def lock(self, ctx: GrpcContext, request: lock_pb2.LockRequest) -> lock_pb2.LockResponse:
        entry = await self._join_queue(ctx, request.name, request.lease)
        await self._wait_until_first(ctx, request.name, entry)
        return lock_pb2.LockResponse(header=self._build_header(), key=entry.key.key)

    async def unlock(self, ctx: GrpcContext, request: lock_pb2.UnlockRequest) -> lock_pb2.UnlockResponse:
        await keys.delete(ctx, pb.DeleteRangeRequest(key=request.key))
        return lock_pb2.UnlockResponse(header=self._build_header())


class ElectionService(_WaitQueueService):
    descriptor = election_pb2.DESCRIPTOR.services_by_name["Election"]

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "Campaign": self._wrap_write_handler(WRITE_KEYS, self.campaign),
            "Proclaim": self._wrap_write_handler(WRITE_KEYS, self.proclaim),
            "Resign": self._wrap_write_handler(WRITE_KEYS, self.resign),
            "Leader": self._wrap_read_handler(READ_KEYS, self.leader),
            "Observe": RpcMethod(READ_KEYS, self.observe),
        }

    async def campaign(self, ctx: GrpcContext, request: election_pb2.CampaignRequest) -> election_pb2.CampaignResponse:
        """Waits until the caller is elected leader. The response header has the revision at which it joined the
        queue."""
        entry = await self._join_queue(ctx, request.name, request.lease, request.value)
        own_key = entry.key
        leader = election_pb2.LeaderKey(
            name=request.name, key=own_key.key, rev=own_key.create_revision, lease=entry.lease
        )
        if own_key.value != request.value:
            try:
                await self._set_leader_value(ctx, leader, request.value)
            except RocinanteError:
                await self._execute_if_leader(ctx, leader, _build_delete_op(own_key.key))
                raise
        await self._wait_until_first(ctx, request.name, entry)
        return election_pb2.CampaignResponse(header=self._build_header(entry.revision), leader=leader)

    async def proclaim(self, ctx: GrpcContext, request: election_pb2.ProclaimRequest) -> election_pb2.ProclaimResponse:
        await self._set_leader_value(ctx, request.leader, request.value)
        return election_pb2.ProclaimResponse(header=self._build_header())

    async def _set_leader_value(self, ctx: GrpcContext, leader: election_pb2.LeaderKey, value: bytes) -> None:
        """Updates the value of the leader's key. Raises FailedPrecondition if the caller is not the leader."""
        _check_leader_key(ctx, leader)
        put = pb.PutRequest(key=leader.key, value=value, lease=leader.lease)
        check_put_request(put)
        if not await self._execute_if_leader(ctx, leader, pb.RequestOp(request_put=put)):
            raise FailedPrecondition("election: not leader")

    async def resign(self, ctx: GrpcContext, request: election_pb2.ResignRequest) -> election_pb2.ResignResponse:
        """Gives up the leadership of an election. Has no effect if the caller is no longer the leader."""
        _check_leader_key(ctx, request.leader)
        await self._execute_if_leader(ctx, request.leader, _build_delete_op(request.leader.key))
        return election_pb2.ResignResponse(header=self._build_header())

    async def leader(self, ctx: GrpcContext, request: election_pb2.LeaderRequest) -> election_pb2.LeaderResponse:
        await ctx.read(linearizable=True)
        ctx.principal.check_keys(*wait_queue_key_range(request.name))
        if (kv := await self._find_key(ctx, request.name, **_OLDEST)) is None:
            raise FailedPrecondition("election: no leader")
        return election_pb2.LeaderResponse(kv=kv, header=self._build_header())

    async def observe(self, ctx: GrpcContext, request: election_pb2.LeaderRequest) -> None:
        await self._run_with_leader_check(ctx, lambda: self._stream_leader_changes(ctx, request.name), NO_LEADER)

    async def _stream_leader_changes(self, ctx: GrpcContext, name: bytes) -> None:
        """Streams the leader's key, initially and whenever the leader or its value changes. Of several changes in quick
        succession, only the last is sent."""
        await ctx.read(linearizable=True)
        sent_revision = 0
        while True:
            ctx.current_principal().check_keys(*wait_queue_key_range(name))
            changed = self._notifier.next_change(name + b"/")
            try:
                kv = await self._find_key(ctx, name, **_OLDEST)
                if kv is not None and kv.mod_revision != sent_revision:
                    sent_revision = kv.mod_revision
                    await ctx.write(election_pb2.LeaderResponse(header=self._build_header(), kv=kv))
                await changed
            finally:
                changed.cancel()


def _check_leader_key(ctx: GrpcContext, leader: election_pb2.LeaderKey) -> None:
    if not leader.key:
        raise InvalidArgument("leader", '"leader" field must be provided')
    ctx.principal.check_keys(leader.key, write=True)


def _txn_if_create_revision(
    key: bytes, revision: int, then: pb.RequestOp, otherwise: pb.RequestOp | None = None
) -> pb.TxnRequest:
    compare = pb.Compare(key=key, target=pb.Compare.CREATE, result=pb.Compare.EQUAL, create_revision=revision)
    return pb.TxnRequest(compare=[compare], success=[then], failure=[otherwise] if otherwise else [])


def _build_delete_op(key: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))
