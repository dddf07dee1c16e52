"""Request handlers that read and write keys and grant leases, shared by all APIs. Operations that only the etcd API
offers are in `server/api/grpc/etcd`.

Requests and responses are etcd's messages. An invalid request raises InvalidArgument. A request is validated before it
is proposed, as far as that needs no state. The state machine validates the rest when it applies the command,
identically on every node.

The `body` argument is the serialized request, if the API has it. A command body has the same format, so these bytes are
used unchanged."""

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
"""A range read that is limited to at most this many keys is considered cheap."""
_LARGE_VALUE_RULES: Final = 2
"""The minimum cluster version (`state/versions.py`) that accepts large values."""
_REFUSAL_RULES: Final = 3
"""The minimum cluster version that supports KV_REFUSED. Older clusters may have nodes that would replay an outcome
without its values."""


async def read(
    ask: Asking, request: pb.RangeRequest, form: Callable[[pb.RangeResponse, ReadPoint], T], *, may_cut: bool = False
) -> T:
    """Reads the keys in a range. `build_response` creates the API's response and may run on another thread.

    If the result is too large, this raises `response_too_large` or, with `may_truncate`, returns fewer keys and sets
    `more`."""
    check_range(request)
    ask.by.check_keys(request.key, request.range_end)
    # A serializable read does not contact other nodes, but a node that is not ready still rejects it.
    point = await ask.read(linearizable=not request.serializable)
    ask.by_now().check_keys(request.key, request.range_end)
    is_short = not request.range_end or 0 < request.limit <= _SHORT_KEYS_MAX
    return await ask.read_keys(
        lambda: form(ask.node.state.kv_range(request, may_cut=may_cut), point), is_short=is_short
    )


async def check(ask: Asking, request: pb.PutRequest) -> None:
    """Validates and authorizes a put, raising the errors that can be detected before the command is proposed."""
    state = ask.node.state
    if len(request.value) > state.rules.value_bytes_max:
        await is_known(ask, _LARGE_VALUE_RULES)
    check_put(request, state.rules)
    await allow(ask, ask.by, lambda by: check_put_rights(by, request, state))


async def put(ask: Asking, request: pb.PutRequest, body: bytes = b"") -> Outcome:
    """Writes a key. The result of the outcome is a PutResponse."""
    await check(ask, request)
    return await ask.propose(Kind.KV_PUT, body or request.SerializeToString())


Answered = tuple[Outcome, Sequence[bytes]]
"""The outcome of a write, and the deleted values that its result omits (`state/kv/prev_kv.py`). `with_values` merges
them into the response."""


async def delete(ask: Asking, request: pb.DeleteRangeRequest, body: bytes = b"") -> Answered:
    """Deletes a key or a range of keys. The result of the outcome is a DeleteRangeResponse."""
    check_delete(request)
    check_delete_rights(ask.by, request)
    body = body or request.SerializeToString()
    if request.prev_kv and request.range_end:
        return await _delete_and_read(ask, Kind.KV_DELETE, request, body)
    return await ask.propose(Kind.KV_DELETE, body), ()


async def _delete_and_read(ask: Asking, kind: Kind, request: Write, body: bytes) -> Answered:
    """Executes a write that requests the previous values of the ranges that it deletes.

    If there are many values, this node reads them in the background. It starts before the deletion, because an
    oversized response must be rejected at that point. A retry may get an outcome without values even though few keys
    remain."""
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
    """Executes a transaction that may contain writes. The result of the outcome is a TxnResponse."""
    state = ask.node.state
    if state.rules.number < _LARGE_VALUE_RULES and request.ByteSize() > state.rules.value_bytes_max:
        await is_known(ask, _LARGE_VALUE_RULES)
    check_txn(request, state.rules)
    await allow(ask, ask.by, lambda by: check_rights(by, request, state))
    body = body or request.SerializeToString()
    if asks_for_values(request):
        return await _delete_and_read(ask, Kind.KV_TXN, request, body)
    return await ask.propose(Kind.KV_TXN, body), ()


# --- permission checks, as in etcd. These functions raise PermissionDenied or Unauthenticated.


async def allow(ask: Asking, by: Holder, check: Callable[[Holder], None]) -> None:
    """Runs a permission check for a principal, as a key read unless it is an administrator. Access to a lease requires
    access to its keys, which may have to be read from disk."""
    if by.is_admin:
        check(by)
    else:
        await ask.read_keys(lambda: check(by))


def check_put_rights(by: Holder, request: pb.PutRequest, state: LeaseReads) -> None:
    """Checks the permissions for a put.

    Requesting the previous value also requires read permission, because some etcd users may only write. Attaching the
    key to a lease requires permission for all keys of that lease, since they expire together."""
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
    """Checks that the principal may access all keys of a lease. A lease that does not exist has no keys."""
    if not by.is_admin and (lease := state.lease(identifier, keys=True)) is not None:
        for key in lease.keys:
            by.check_keys(key, write=write)


def check_rights(by: Holder, request: pb.TxnRequest, state: LeaseReads) -> None:
    """Checks the permissions for both branches of a transaction, recursively, because the branch to execute is chosen
    later."""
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
    """Grants a lease. Returns its ID and its TTL in seconds.

    `is_multi_command` means that another command of the request uses the client session. A retry of such a request gets
    a new lease, and the first one expires."""
    if ttl_s > TTL_S_MAX:
        raise errors.lease_ttl_too_large()
    await until_known(ask, LEASE_RULES, "leases")
    granted = pb.LeaseGrantRequest(ID=identifier or secrets.randbits(62) + 1, TTL=max(ttl_s, TTL_S_MIN))
    body = encode_lease(ask.node.now_ms(), granted.SerializeToString())
    await ask.propose(Kind.LEASE_GRANT, body, is_one_of_several=is_one_of_several)
    return granted.ID, granted.TTL
