"""The v3lockpb.Lock and v3electionpb.Election services, which follow etcd's concurrency recipes.

Each caller puts its own key under a common name, with its lease ID as the suffix. The caller with the oldest key holds
the lock or is the leader. A client that implements the recipe itself uses the same keys and therefore joins the same
queue. All calls that wait for other callers share one node watch (`KeyChangeNotifier`), which stays open while any of
them waits."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, OutOfRange, RocinanteError, Unavailable
from rocinante.pb.etcd import election_pb2, kv_pb2, lock_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.call import Call, Calls, Method
from rocinante.server.api.grpc.etcd.service import NO_LEADER, EtcdService
from rocinante.server.api.grpc.etcd.watcher import Places
from rocinante.server.api.grpc.futures import Wake
from rocinante.server.api.handlers import keys
from rocinante.server.auth.permissions import READ_KEYS, WRITE_KEYS
from rocinante.server.interfaces import Watch
from rocinante.state.command import Kind
from rocinante.state.events import AppliedEvents
from rocinante.state.kv.validation import check_put

_SHORT_BYTES_MAX: Final = 1 * limits.MIB
"""Maximum size of a log entry whose events are built on the event loop. Larger ones take too long: one entry may delete
a million keys."""
_KEYS_TOGETHER: Final = 1000


def _keys_in(events: AppliedEvents) -> list[bytes]:
    return [event.kv.key for change in events.kv for event in change.events]


class KeyChanges:
    """Notifies waiting lock and election calls of key changes through one shared node watch. Used on the event loop."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._waiting = Places[asyncio.Future[None]]()
        self._task: asyncio.Task[None] | None = None

    def next(self, *places: bytes) -> asyncio.Future[None]:
        """Returns a future that completes at the next change to any of `targets`, or spuriously before it.

        A target is a key, or a prefix that ends with `/` and matches all keys under it. Cancel the future when it is no
        longer needed. Raises ResourceExhausted."""
        if self._task is None or self._task.done():
            source = self._calls.node.watch(0)
            self._task = asyncio.create_task(self._run(source))
        future = asyncio.get_running_loop().create_future()
        for place in places:
            self._waiting.add(future, place, is_prefix=place.endswith(b"/"))
        future.add_done_callback(lambda done: self._forget(places, done))
        return future

    def _forget(self, places: Sequence[bytes], future: asyncio.Future[None]) -> None:
        for place in places:
            self._waiting.remove(future, place, is_prefix=place.endswith(b"/"))

    async def _run(self, source: Watch) -> None:
        wake = Wake()
        try:
            source.on_events(wake)
            while any(self._waiting):
                try:
                    while (events := source.get(0.0)) is not None:
                        is_short = events.size_bytes <= _SHORT_BYTES_MAX
                        keys = await self._calls.read_keys(partial(_keys_in, events), is_short=is_short)
                        for at in range(0, len(keys), _KEYS_TOGETHER):
                            for key in keys[at : at + _KEYS_TOGETHER]:
                                _end(self._waiting.around(key))
                            await asyncio.sleep(0)
                except (OutOfRange, Unavailable):
                    return  # the waiting calls recheck their keys and open a new watch
                await wake.wait(None)
        finally:
            source.close()
            _end(self._waiting)


def _end(waiting: Iterable[asyncio.Future[None]]) -> None:
    for future in list(waiting):
        if not future.done():
            future.set_result(None)


SESSION_S: Final = 60
"""The TTL of the lease that is granted to a caller that does not provide one."""
_OLDEST: Final = {"sort_target": pb.RangeRequest.CREATE, "sort_order": pb.RangeRequest.ASCEND, "limit": 1}
"""Range options that select the oldest key, whose owner holds the lock or is the leader."""
_YOUNGEST: Final = {"sort_target": pb.RangeRequest.CREATE, "sort_order": pb.RangeRequest.DESCEND, "limit": 1}


def under(name: bytes) -> tuple[bytes, bytes]:
    """Returns the key range of the wait queue of a lock or election."""
    return name + b"/", name + b"0"


class QueuePlace(NamedTuple):
    """A caller's entry in the wait queue of a lock or election."""

    key: kv_pb2.KeyValue
    lease: int
    """The caller's lease. A key that already existed may be attached to a different one."""
    is_new: bool
    """Whether this call created the key."""
    revision: int
    """The store's revision at the time when the caller joined the queue."""


class _QueueService(EtcdService):
    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self._changes = KeyChanges(calls)
        self._joining: set[asyncio.Task[pb.TxnResponse]] = set()

    async def _join(self, call: Call, name: bytes, lease: int, value: bytes = b"") -> QueuePlace:
        """Finds or creates the caller's key in the queue. The key is named after the lease. If the caller disconnects
        during the write, a newly created key is deleted again."""
        start, end = under(name)
        call.by.check_keys(start, end, write=True)
        if not lease:
            lease, _ = await keys.grant_lease(call, SESSION_S, is_one_of_several=True)
        key = b"%s%x" % (start, lease)
        put = pb.PutRequest(key=key, value=value, lease=lease)
        check_put(put, self._state.rules)
        look = pb.RequestOp(request_range=pb.RangeRequest(key=key))
        request = _if_created(key, 0, pb.RequestOp(request_put=put), look)
        joining = asyncio.create_task(self._commit(call, request))
        self._joining.add(joining)
        joining.add_done_callback(self._joining.discard)
        try:
            answer = await asyncio.shield(joining)
        except asyncio.CancelledError:
            joining.add_done_callback(lambda done: self._joined_late(key, done))
            raise
        if answer.succeeded:
            made = kv_pb2.KeyValue(key=key, value=value, lease=lease, create_revision=answer.header.revision)
            return QueuePlace(made, lease, True, answer.header.revision)
        return QueuePlace(answer.responses[0].response_range.kvs[0], lease, False, answer.header.revision)

    def _joined_late(self, key: bytes, joining: asyncio.Task[pb.TxnResponse]) -> None:
        if not joining.cancelled() and joining.exception() is None and joining.result().succeeded:
            self._leave(key, joining.result().header.revision)

    async def _commit(self, call: Call, request: pb.TxnRequest) -> pb.TxnResponse:
        """Commits an idempotent transaction, without using the client session."""
        outcome = await call.propose(Kind.KV_TXN, request.SerializeToString(), is_one_of_several=True)
        return outcome.result  # type: ignore[return-value]

    async def _wait_first(self, call: Call, name: bytes, place: QueuePlace) -> None:
        """Waits until all older keys in the queue are deleted.

        If the caller disconnects first, a key that this call created is deleted. Raises FailedPrecondition if the
        caller's own key disappears during the wait."""
        own = place.key
        try:
            await call.read(linearizable=True)
            older = _YOUNGEST | {"max_create_revision": own.create_revision - 1}
            while (before := await self._one(call, name, **older)) is not None:
                await self._gone(call, before, own)
                # The older key may have expired with its lease, and the caller's own key since then. This node may lag,
                # so catch up first.
                await call.read(linearizable=True)
            await self._check_own(call, own)
        except BaseException:
            # This also covers a caller that disconnected. If the deletion fails too, the key expires with its lease.
            if place.is_new:
                self._leave(own.key, own.create_revision)
            raise

    async def _gone(self, call: Call, before: kv_pb2.KeyValue, own: kv_pb2.KeyValue) -> None:
        while True:
            changed = self._changes.next(before.key, own.key)
            try:
                await self._check_own(call, own)
                if not await self._has(call, before):
                    return
                await changed
            finally:
                changed.cancel()

    async def _check_own(self, call: Call, own: kv_pb2.KeyValue) -> None:
        if not await self._has(call, own):
            raise FailedPrecondition("mutex: session is expired")

    def _leave(self, key: bytes, create_revision: int) -> None:
        body = _if_created(key, create_revision, _delete(key)).SerializeToString()
        try:
            self._node.propose(Kind.KV_TXN, body, timeout_s=limits.REQUEST_TIMEOUT_S)
        except RocinanteError:
            return

    async def _one(self, call: Call, name: bytes, **how: int) -> kv_pb2.KeyValue | None:
        start, end = under(name)
        request = pb.RangeRequest(key=start, range_end=end, **how)  # type: ignore[arg-type]
        found = (await call.read_keys(lambda: self._state.kv_range(request))).kvs
        return found[0] if found else None

    async def _has(self, call: Call, key: kv_pb2.KeyValue) -> bool:
        """Returns whether the key still exists with the same create revision."""
        request = pb.RangeRequest(key=key.key, keys_only=True)
        found = (await call.read_keys(lambda: self._state.kv_range(request))).kvs
        return bool(found) and found[0].create_revision == key.create_revision

    async def _change(self, call: Call, leader: election_pb2.LeaderKey, operation: pb.RequestOp) -> bool:
        """Executes an operation if the leader's key still has its original create revision. Returns whether it was
        executed."""
        return (await self._commit(call, _if_created(leader.key, leader.rev, operation))).succeeded


class LockService(_QueueService):
    contract = lock_pb2.DESCRIPTOR.services_by_name["Lock"]

    def methods(self) -> dict[str, Method]:
        return {"Lock": self._writes(WRITE_KEYS, self.lock), "Unlock": self._writes(WRITE_KEYS, self.unlock)}

    async def lock(self, call: Call, request: lock_pb2.LockRequest) -> lock_pb2.LockResponse:
        place = await self._join(call, request.name, request.lease)
        await self._wait_first(call, request.name, place)
        return lock_pb2.LockResponse(header=self._header(), key=place.key.key)

    async def unlock(self, call: Call, request: lock_pb2.UnlockRequest) -> lock_pb2.UnlockResponse:
        await keys.delete(call, pb.DeleteRangeRequest(key=request.key))
        return lock_pb2.UnlockResponse(header=self._header())


class ElectionService(_QueueService):
    contract = election_pb2.DESCRIPTOR.services_by_name["Election"]

    def methods(self) -> dict[str, Method]:
        return {
            "Campaign": self._writes(WRITE_KEYS, self.campaign),
            "Proclaim": self._writes(WRITE_KEYS, self.proclaim),
            "Resign": self._writes(WRITE_KEYS, self.resign),
            "Leader": self._reads(READ_KEYS, self.leader),
            "Observe": Method(READ_KEYS, self.observe),
        }

    async def campaign(self, call: Call, request: election_pb2.CampaignRequest) -> election_pb2.CampaignResponse:
        """Waits until the caller is elected leader. The response header has the revision at which it joined the
        queue."""
        place = await self._join(call, request.name, request.lease, request.value)
        own = place.key
        leader = election_pb2.LeaderKey(name=request.name, key=own.key, rev=own.create_revision, lease=place.lease)
        if own.value != request.value:
            try:
                await self._set_value(call, leader, request.value)
            except RocinanteError:
                await self._change(call, leader, _delete(own.key))
                raise
        await self._wait_first(call, request.name, place)
        return election_pb2.CampaignResponse(header=self._header(place.revision), leader=leader)

    async def proclaim(self, call: Call, request: election_pb2.ProclaimRequest) -> election_pb2.ProclaimResponse:
        await self._set_value(call, request.leader, request.value)
        return election_pb2.ProclaimResponse(header=self._header())

    async def _set_value(self, call: Call, leader: election_pb2.LeaderKey, value: bytes) -> None:
        """Updates the value of the leader's key. Raises FailedPrecondition if the caller is not the leader."""
        _check(call, leader)
        put = pb.PutRequest(key=leader.key, value=value, lease=leader.lease)
        check_put(put, self._state.rules)
        if not await self._change(call, leader, pb.RequestOp(request_put=put)):
            raise FailedPrecondition("election: not leader")

    async def resign(self, call: Call, request: election_pb2.ResignRequest) -> election_pb2.ResignResponse:
        """Gives up the leadership of an election. Has no effect if the caller is no longer the leader."""
        _check(call, request.leader)
        await self._change(call, request.leader, _delete(request.leader.key))
        return election_pb2.ResignResponse(header=self._header())

    async def leader(self, call: Call, request: election_pb2.LeaderRequest) -> election_pb2.LeaderResponse:
        await call.read(linearizable=True)
        call.by.check_keys(*under(request.name))
        if (found := await self._one(call, request.name, **_OLDEST)) is None:
            raise FailedPrecondition("election: no leader")
        return election_pb2.LeaderResponse(kv=found, header=self._header())

    async def observe(self, call: Call, request: election_pb2.LeaderRequest) -> None:
        await self._led(call, lambda: self._observe(call, request.name), NO_LEADER)

    async def _observe(self, call: Call, name: bytes) -> None:
        """Streams the leader's key, initially and whenever the leader or its value changes. Of several changes in quick
        succession, only the last is sent."""
        await call.read(linearizable=True)
        told = 0
        while True:
            call.by_now().check_keys(*under(name))
            changed = self._changes.next(name + b"/")
            try:
                found = await self._one(call, name, **_OLDEST)
                if found is not None and found.mod_revision != told:
                    told = found.mod_revision
                    await call.write(election_pb2.LeaderResponse(header=self._header(), kv=found))
                await changed
            finally:
                changed.cancel()


def _check(call: Call, leader: election_pb2.LeaderKey) -> None:
    if not leader.key:
        raise InvalidArgument("leader", '"leader" field must be provided')
    call.by.check_keys(leader.key, write=True)


def _if_created(key: bytes, revision: int, then: pb.RequestOp, otherwise: pb.RequestOp | None = None) -> pb.TxnRequest:
    compare = pb.Compare(key=key, target=pb.Compare.CREATE, result=pb.Compare.EQUAL, create_revision=revision)
    return pb.TxnRequest(compare=[compare], success=[then], failure=[otherwise] if otherwise else [])


def _delete(key: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))
