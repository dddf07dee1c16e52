"""Request handlers that read and write keys and grant leases, shared by all APIs. Operations that only the etcd API
offers are in `server/api/grpc/etcd`.

Requests and responses are etcd's messages. An invalid request raises InvalidArgument. A request is validated before it
is proposed, as far as that needs no state. The state machine validates the rest when it applies the command,
identically on every node.

The `body` argument is the serialized request, if the API has it. A command body has the same format, so these bytes are
used unchanged."""

import secrets
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any, Final

from google.protobuf.message import Message

from rocinante.errors import ResourceExhausted
from rocinante.identity import JSON_SAFE_INT_MAX
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.auth.principal import Principal
from rocinante.server.interfaces import ProposalOutcome, ReadPoint
from rocinante.state.command import CommandKind
from rocinante.state.kv import errors
from rocinante.state.kv.prev_kv import DeletingRequest, is_missing_prev_kv, requests_range_prev_kv, strip_range_prev_kv
from rocinante.state.kv.validation import (
    check_delete_request,
    check_put_request,
    check_range_request,
    check_txn_request,
)
from rocinante.state.lease_reads import LeaseReads
from rocinante.state.leases import TTL_S_MAX, TTL_S_MIN, encode_lease_grant

_CHEAP_READ_KEYS_MAX: Final = 64
"""A range read that is limited to at most this many keys is considered cheap."""
_GENERATED_LEASE_ID_MIN: Final = JSON_SAFE_INT_MAX + 1
"""A smaller ID would be a number in JSON, which a client that has only seen strings does not expect."""


async def read[T](
    ctx: RequestContext,
    request: pb.RangeRequest,
    build_response: Callable[[pb.RangeResponse, ReadPoint], T],
    *,
    may_truncate: bool = False,
) -> T:
    """Reads the keys in a range. `build_response` creates the API's response and may run on another thread.

    If the result is too large, this raises `response_too_large` or, with `may_truncate`, returns fewer keys and sets
    `more`."""
    point = await prepare_read(ctx, request)
    is_cheap = not request.range_end or 0 < request.limit <= _CHEAP_READ_KEYS_MAX
    return await ctx.read_keys(
        lambda: build_response(ctx.node.state.kv_range(request, may_truncate=may_truncate), point), is_cheap=is_cheap
    )


async def prepare_read(ctx: RequestContext, request: pb.RangeRequest) -> ReadPoint:
    """Validates and authorizes a read, and waits until the local state can serve it."""
    check_range_request(request)
    ctx.principal.check_keys(request.key, request.range_end)
    # A serializable read does not contact other nodes, but a node that is not ready still rejects it.
    point = await ctx.read(linearizable=not request.serializable)
    ctx.current_principal().check_keys(request.key, request.range_end)
    return point


async def validate_put(ctx: RequestContext, request: pb.PutRequest) -> None:
    """Validates and authorizes a put, raising the errors that can be detected before the command is proposed."""
    state = ctx.node.state
    check_put_request(request)
    await authorize(ctx, ctx.principal, lambda principal: check_put_permissions(principal, request, state))


async def put(ctx: RequestContext, request: pb.PutRequest, body: bytes = b"") -> ProposalOutcome:
    """Writes a key. Returns the outcome of the Raft proposal, whose result is a PutResponse."""
    await validate_put(ctx, request)
    return await ctx.propose(CommandKind.KV_PUT, body or request.SerializeToString())


OutcomeWithValues = tuple[ProposalOutcome, Sequence[bytes]]
"""The outcome of a write, and the deleted values that its result omits (`state/kv/prev_kv.py`). `encode_with_prev_kvs`
merges them into the response."""


async def delete(ctx: RequestContext, request: pb.DeleteRangeRequest, body: bytes = b"") -> OutcomeWithValues:
    """Deletes a key or a range of keys. Returns the outcome of the Raft proposal, whose result is a
    DeleteRangeResponse."""
    check_delete_request(request)
    check_delete_permissions(ctx.principal, request)
    body = body or request.SerializeToString()
    if request.prev_kv and request.range_end:
        return await _write_with_prev_values(ctx, CommandKind.KV_DELETE, request, body)
    return await ctx.propose(CommandKind.KV_DELETE, body), ()


async def _write_with_prev_values(
    ctx: RequestContext, kind: CommandKind, request: DeletingRequest, body: bytes
) -> OutcomeWithValues:
    """Executes a write that requests the previous values of the ranges that it deletes.

    If there are many values, this node reads them in the background. It starts before the deletion, because an
    oversized response must be rejected at that point. A retry may get an outcome without values even though few keys
    remain."""
    state = ctx.node.state
    is_large = state.kv_has_large_prev_kvs(request)
    if is_large:
        await ctx.read(linearizable=True)
    with closing(state.kv_deleted_values(request)) as deleted:
        if is_large:
            try:
                if await ctx.read_keys(deleted.read_before_write, is_cheap=False):
                    body = strip_range_prev_kv(request).SerializeToString()
            except ResourceExhausted:
                kind, body = CommandKind.KV_REFUSED, b""
        outcome = await ctx.propose(kind, body)
        response: Any = outcome.result
        if not is_missing_prev_kv(request, response):
            return outcome, ()
        return outcome, await ctx.read_keys(lambda: deleted.get_encoded_prev_kvs(response), is_cheap=False)


async def transact(ctx: RequestContext, request: pb.TxnRequest, body: bytes = b"") -> OutcomeWithValues:
    """Executes a transaction that may contain writes. Returns the outcome of the Raft proposal, whose result is a
    TxnResponse."""
    state = ctx.node.state
    check_txn_request(request)
    await authorize(ctx, ctx.principal, lambda principal: check_txn_permissions(principal, request, state))
    body = body or request.SerializeToString()
    if requests_range_prev_kv(request):
        return await _write_with_prev_values(ctx, CommandKind.KV_TXN, request, body)
    return await ctx.propose(CommandKind.KV_TXN, body), ()


# --- permission checks, as in etcd. These functions raise PermissionDenied or Unauthenticated.


async def authorize(ctx: RequestContext, principal: Principal, check: Callable[[Principal], None]) -> None:
    """Runs a permission check for a caller. Unless the caller is an administrator, the check runs where it may block on
    the disk, because access to a lease requires reading and checking its keys."""
    if principal.is_admin:
        check(principal)
    else:
        await ctx.read_keys(lambda: check(principal))


def check_write_permissions(principal: Principal, request: Message, state: LeaseReads) -> None:
    """Checks the permissions for a put, a deletion or a transaction."""
    if isinstance(request, pb.PutRequest):
        check_put_permissions(principal, request, state)
    elif isinstance(request, pb.DeleteRangeRequest):
        check_delete_permissions(principal, request)
    else:
        assert isinstance(request, pb.TxnRequest)
        check_txn_permissions(principal, request, state)


def check_put_permissions(principal: Principal, request: pb.PutRequest, state: LeaseReads) -> None:
    """Checks the permissions for a put.

    Requesting the previous value also requires read permission, because some etcd users may only write. Attaching the
    key to a lease requires permission for all keys of that lease, since they expire together."""
    principal.check_keys(request.key, write=True)
    if request.prev_kv:
        principal.check_keys(request.key)
    if request.lease:
        check_lease_permissions(principal, request.lease, state)


def check_delete_permissions(principal: Principal, request: pb.DeleteRangeRequest) -> None:
    principal.check_keys(request.key, request.range_end, write=True)
    if request.prev_kv:
        principal.check_keys(request.key, request.range_end)


def check_lease_permissions(principal: Principal, lease_id: int, state: LeaseReads, *, write: bool = True) -> None:
    """Checks that the principal may access all keys of a lease. A lease that does not exist has no keys."""
    if not principal.is_admin and (lease := state.get_lease(lease_id, keys=True)) is not None:
        for key in lease.keys:
            principal.check_keys(key, write=write)


def check_txn_permissions(principal: Principal, request: pb.TxnRequest, state: LeaseReads) -> None:
    """Checks the permissions for both branches of a transaction, recursively, because the branch to execute is chosen
    later."""
    if principal.is_admin:
        return
    for compare in request.compare:
        principal.check_keys(compare.key, compare.range_end)
    for operation in (*request.success, *request.failure):
        match operation.WhichOneof("request"):
            case "request_range":
                principal.check_keys(operation.request_range.key, operation.request_range.range_end)
            case "request_put":
                check_put_permissions(principal, operation.request_put, state)
            case "request_delete_range":
                check_delete_permissions(principal, operation.request_delete_range)
            case "request_txn":
                check_txn_permissions(principal, operation.request_txn, state)


# --- leases


async def grant_lease(
    ctx: RequestContext, ttl_s: int, lease_id: int = 0, *, is_multi_command: bool = False
) -> tuple[int, int]:
    """Grants a lease. Returns its ID and its TTL in seconds.

    `is_multi_command` means that another command of the request uses the client session. A retry of such a request gets
    a new lease, and the first one expires."""
    if ttl_s > TTL_S_MAX:
        raise errors.lease_ttl_too_large()
    lease_id = lease_id or _GENERATED_LEASE_ID_MIN + secrets.randbits(62)
    grant_request = pb.LeaseGrantRequest(ID=lease_id, TTL=max(ttl_s, TTL_S_MIN))
    body = encode_lease_grant(ctx.node.now_ms(), grant_request.SerializeToString())
    await ctx.propose(CommandKind.LEASE_GRANT, body, is_multi_command=is_multi_command)
    return grant_request.ID, grant_request.TTL
