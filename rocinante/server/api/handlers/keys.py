"""Reads and writes keys, and grants their leases, for all interfaces; what only etcd's API has is in `services/etcd`.
Requests and answers are etcd's messages. An invalid request raises InvalidArgument.

A request is checked before it is proposed, as far as that needs no state. The state machine checks the rest when it
applies the command, equally on every node.

`body`: the bytes of the request, if the interface has them. A command has the same form, so they are used as they are.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any, Final, TypeVar

from rocinante.errors import ResourceExhausted
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.handlers.context import Asking, is_known, until_known
from rocinante.server.auth.principal import Holder
from rocinante.server.interfaces import Outcome, ReadPoint
from rocinante.state.command import Kind
from rocinante.state.kv import errors
from rocinante.state.kv.prev_kv import Write, asks_for_values, lacks_values, without_values
from rocinante.state.kv.validation import check_delete, check_put, check_range, check_txn
from rocinante.state.lease_reads import LeaseReads
from rocinante.state.leases import LEASE_RULES, TTL_S_MAX, TTL_S_MIN, encode_lease

T = TypeVar("T")
_SHORT_KEYS_MAX: Final = 64
"""To read a range that is limited to this many keys takes a short time."""
_LARGE_VALUE_RULES: Final = 2
"""Clusters that apply older rules (`state/versions.py`) take smaller values only."""
_REFUSAL_RULES: Final = 3
"""Clusters that apply older rules do not know KV_REFUSED. They may have nodes that would repeat an outcome without its
values."""


async def read(
    ask: Asking, request: pb.RangeRequest, form: Callable[[pb.RangeResponse, ReadPoint], T], *, may_cut: bool = False
) -> T:
    """Read the keys of a range. `form` makes the interface's answer, and may run on another thread. Raises
    `response_too_large`, or with `may_cut` returns fewer keys, and `more`."""
    check_range(request)
    ask.by.check_keys(request.key, request.range_end)
    # A serializable read needs no round among the nodes, but a node that is not ready still refuses it.
    point = await ask.read(linearizable=not request.serializable)
    ask.by_now().check_keys(request.key, request.range_end)
    is_short = not request.range_end or 0 < request.limit <= _SHORT_KEYS_MAX
    return await ask.read_keys(
        lambda: form(ask.node.state.kv_range(request, may_cut=may_cut), point), is_short=is_short
    )


async def check(ask: Asking, request: pb.PutRequest) -> None:
    """Raise the errors of `put` that are known before the command is proposed."""
    state = ask.node.state
    if len(request.value) > state.rules.value_bytes_max:
        await is_known(ask, _LARGE_VALUE_RULES)
    check_put(request, state.rules)
    await allow(ask, ask.by, lambda by: check_put_rights(by, request, state))


async def put(ask: Asking, request: pb.PutRequest, body: bytes = b"") -> Outcome:
    """Write a key. The outcome's result is a PutResponse."""
    await check(ask, request)
    return await ask.propose(Kind.KV_PUT, body or request.SerializeToString())


Answered = tuple[Outcome, Sequence[bytes]]
"""An outcome, and the deleted values that its result lacks (`state/kv/prev_kv.py`). `with_values` adds them."""


async def delete(ask: Asking, request: pb.DeleteRangeRequest, body: bytes = b"") -> Answered:
    """Delete keys. The outcome's result is a DeleteRangeResponse."""
    check_delete(request)
    check_delete_rights(ask.by, request)
    body = body or request.SerializeToString()
    if request.prev_kv and request.range_end:
        return await _delete_and_read(ask, Kind.KV_DELETE, request, body)
    return await ask.propose(Kind.KV_DELETE, body), ()


async def _delete_and_read(ask: Asking, kind: Kind, request: Write, body: bytes) -> Answered:
    """Carry out a write that asks for the values of ranges that it deletes. If they are many, this node reads them
    beside the service. It begins before the deletion, because an answer that is too large has to be refused then.

    A retry may get an outcome without values, though there are no longer many keys."""
    state = ask.node.state
    is_large = state.rules.number >= _REFUSAL_RULES and state.kv_deletes_many(request)
    if is_large:
        await ask.read(linearizable=True)
    with closing(state.kv_deleted(request)) as deleted:
        if is_large:
            try:
                if await ask.read_keys(deleted.look, is_short=False):
                    body = without_values(request).SerializeToString()
            except ResourceExhausted:
                kind, body = Kind.KV_REFUSED, b""
        outcome = await ask.propose(kind, body)
        answer: Any = outcome.result
        if not lacks_values(request, answer):
            return outcome, ()
        return outcome, await ask.read_keys(lambda: deleted.values(answer), is_short=False)


async def transact(ask: Asking, request: pb.TxnRequest, body: bytes = b"") -> Answered:
    """Execute a transaction that may write. The outcome's result is a TxnResponse."""
    state = ask.node.state
    if state.rules.number < _LARGE_VALUE_RULES and request.ByteSize() > state.rules.value_bytes_max:
        await is_known(ask, _LARGE_VALUE_RULES)
    check_txn(request, state.rules)
    await allow(ask, ask.by, lambda by: check_rights(by, request, state))
    body = body or request.SerializeToString()
    if asks_for_values(request):
        return await _delete_and_read(ask, Kind.KV_TXN, request, body)
    return await ask.propose(Kind.KV_TXN, body), ()


# --- the rights of a request, as etcd checks them. The functions raise PermissionDenied or Unauthenticated.


async def allow(ask: Asking, by: Holder, check: Callable[[Holder], None]) -> None:
    """Check a caller's rights by one of the functions below. The right to a lease is that to its keys, for which the
    disk may have to be read."""
    if by.is_admin:
        check(by)
    else:
        await ask.read_keys(lambda: check(by))


def check_put_rights(by: Holder, request: pb.PutRequest, state: LeaseReads) -> None:
    """A request for the previous value needs the right to read, too: some of etcd's users may only write. A put that
    attaches a key to a lease needs the right to all keys of the lease, since they end together."""
    by.check_keys(request.key, write=True)
    if request.prev_kv:
        by.check_keys(request.key)
    if request.lease:
        check_lease_rights(by, request.lease, state)


def check_delete_rights(by: Holder, request: pb.DeleteRangeRequest) -> None:
    by.check_keys(request.key, request.range_end, write=True)
    if request.prev_kv:
        by.check_keys(request.key, request.range_end)


def check_lease_rights(by: Holder, identifier: int, state: LeaseReads, *, write: bool = True) -> None:
    """Check the right to all keys of a lease. A lease that does not exist has none."""
    if not by.is_admin and (lease := state.lease(identifier, keys=True)) is not None:
        for key in lease.keys:
            by.check_keys(key, write=write)


def check_rights(by: Holder, request: pb.TxnRequest, state: LeaseReads) -> None:
    """Check the rights for both branches, at any depth, because it is decided later which branch is executed."""
    if by.is_admin:
        return
    for compare in request.compare:
        by.check_keys(compare.key, compare.range_end)
    for operation in (*request.success, *request.failure):
        match operation.WhichOneof("request"):
            case "request_range":
                by.check_keys(operation.request_range.key, operation.request_range.range_end)
            case "request_put":
                check_put_rights(by, operation.request_put, state)
            case "request_delete_range":
                check_delete_rights(by, operation.request_delete_range)
            case "request_txn":
                check_rights(by, operation.request_txn, state)


# --- leases


async def grant_lease(
    ask: Asking, ttl_s: int, identifier: int = 0, *, is_one_of_several: bool = False
) -> tuple[int, int]:
    """Make a lease. Returns its identifier and its time to live in seconds. `is_one_of_several`: the request has
    another command, which uses its session. If such a request is sent again, it gets another lease, and the first one
    expires."""
    if ttl_s > TTL_S_MAX:
        raise errors.lease_ttl_too_large()
    await until_known(ask, LEASE_RULES, "leases")
    granted = pb.LeaseGrantRequest(ID=identifier or secrets.randbits(62) + 1, TTL=max(ttl_s, TTL_S_MIN))
    body = encode_lease(ask.node.now_ms(), granted.SerializeToString())
    await ask.propose(Kind.LEASE_GRANT, body, is_one_of_several=is_one_of_several)
    return granted.ID, granted.TTL
