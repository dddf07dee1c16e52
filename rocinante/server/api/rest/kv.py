"""REST routes for the key-value store: `/v1/kv/{key}` addresses one key, with the value as the body, and `/v1/kv` lists
keys.

The key is the rest of the path, percent-decoded to bytes. It can contain slashes and need not be UTF-8. JSON responses
contain keys and values as text if they are UTF-8 and as base64 otherwise, and state the encoding. `ETag` is the key's
`mod_revision`; `If-Match` and `If-None-Match: *` make a write conditional on it. A failed condition returns 409 instead
of the 412 that RFC 9110 specifies, because clients written for released versions expect 409."""

import re
from typing import Final

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound
from rocinante.formats.key_json import bytes_to_json, kv_to_json
from rocinante.formats.ttl_leases import create_ttl_lease_id
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.handlers import keys
from rocinante.server.api.handlers.context import parse_integer
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.http import BYTES_TYPE, RestResponse, encode_cursor, json_response
from rocinante.server.api.rest.openapi.builders import schema_ref
from rocinante.server.api.rest.routing import (
    ANY_PATH_PATTERN,
    BINARY,
    CURSOR,
    JSON,
    SESSION,
    STRING,
    TIMEOUT,
    OpenApiSpec,
    RouteGroup,
    RouteParameter,
    build_param_spec,
    flag_param,
    int_param,
    limit_param,
    path_param,
    response_spec,
    text_param,
)
from rocinante.server.auth.permissions import READ_KEYS, WRITE_KEYS
from rocinante.server.auth.principal import prefix_range
from rocinante.server.interfaces import ProposalOutcome, ReadPoint
from rocinante.state.leases import TTL_S_MAX

routes = RouteGroup("kv")
REVISION_MAX: Final = 2**63 - 1


_KEY_IN_QUERY: Final = text_param(
    "literal", "The key, if the path is only `/v1/kv/`. HTTP clients remove the keys `.` and `..` from a path"
)


def _key_from_path(ctx: RestContext) -> bytes:
    key = ctx.raw_path.removeprefix(b"/v1/kv/") or _KEY_IN_QUERY.read(ctx).encode()
    if not key:
        raise InvalidArgument("key", "is missing from the path")
    return key


def _parse_precondition(ctx: RestContext) -> rpc_pb2.Compare | None:
    """Builds the write precondition from the `If-Match` and `If-None-Match` headers, or returns None if neither is
    set."""
    match, none_match = ctx.nonempty_header("if-match"), ctx.nonempty_header("if-none-match")
    if not match and not none_match:
        return None
    if match and none_match:
        raise InvalidArgument("if-none-match", "cannot be combined with If-Match")
    if none_match and none_match != "*":
        raise InvalidArgument("if-none-match", "must be *, which requires that the key does not exist")
    if match.startswith("W/"):
        raise FailedPrecondition(
            f"if-match: {match} is a weak ETag, which never matches; a compressing proxy may have created it. "
            "Send the revision in double quotes"
        )
    compare = rpc_pb2.Compare(key=_key_from_path(ctx), target=rpc_pb2.Compare.MOD, result=rpc_pb2.Compare.EQUAL)
    if match == "*":
        compare.result = rpc_pb2.Compare.NOT_EQUAL
    compare.mod_revision = (
        parse_integer("if-match", match.strip('"'), minimum=1, maximum=REVISION_MAX) if match not in {"", "*"} else 0
    )
    return compare


_ETAG: Final = re.compile(r'(?:W/)?"([^"]*)"|(\*)')


def _parse_cached_etags(ctx: RestContext) -> frozenset[str]:
    """Returns the ETags in `If-None-Match`, which the client has cached. `*` matches any ETag."""
    return frozenset(tag or star for tag, star in _ETAG.findall(ctx.header("if-none-match")))


KEY: Final = RouteParameter(
    _key_from_path,
    *path_param("key", "The percent-encoded key; can contain slashes and arbitrary bytes").specs,
    *_KEY_IN_QUERY.specs,
    pattern=ANY_PATH_PATTERN,
)
RAW: Final = flag_param("raw", "Return the raw value instead of JSON")
_SERIALIZABLE_FLAG: Final = flag_param(
    "serializable", "Read this node's local state without waiting for consensus; the result may be stale"
)
SERIALIZABLE: Final = RouteParameter(_SERIALIZABLE_FLAG.read, *_SERIALIZABLE_FLAG.specs, *TIMEOUT.specs)
REVISION: Final = int_param("revision", 0, REVISION_MAX, 0, "Read at this past revision; 0 means the current revision")
PREFIX: Final = text_param("prefix", "List only keys with this prefix")
LIMIT: Final = limit_param(constants.REST_KEYS_PAGE_MAX, constants.REST_KEYS_PAGE_DEFAULT)
KEYS_ONLY: Final = flag_param("keys_only", "Omit the values")
DELIMITER: Final = text_param(
    "delimiter", "Group keys that contain this delimiter after the prefix into folders, such as `/`"
)
TTL: Final = int_param("ttl", 1, TTL_S_MAX, 0, "Delete the key after this many seconds, unless it is written again")
CONDITION: Final = RouteParameter(
    _parse_precondition,
    build_param_spec(
        "If-Match",
        "header",
        STRING,
        'Write only if the key\'s mod_revision has this value ("7") or the key exists (*); otherwise 409',
    ),
    build_param_spec(
        "If-None-Match", "header", STRING | {"enum": ["*"]}, "Write only if the key does not exist; otherwise 409"
    ),
)
CACHED_ETAGS: Final = RouteParameter(
    _parse_cached_etags,
    build_param_spec(
        "If-None-Match", "header", STRING, "ETags that the client has cached; the response is 304 if one is current"
    ),
)
VALUE_BODY: Final[OpenApiSpec] = {
    "required": True,
    "content": {
        BYTES_TYPE: {"schema": STRING | {"format": "binary", "maxLength": limits.VALUE_BYTES_MAX}},
        "*/*": {"schema": STRING | {"maxLength": limits.VALUE_BYTES_MAX}},
    },
}
KEY_RESPONSES: Final = response_spec(
    "The key and its value, or only the value's bytes with `raw`",
    content={JSON: {"schema": schema_ref("KeyFound")}, **BINARY},
) | {304: {"description": "The client's cached version of the key is current"}}


@routes(
    "GET /v1/kv/{key}",
    READ_KEYS,
    KEY,
    RAW,
    REVISION,
    SERIALIZABLE,
    CACHED_ETAGS,
    responses=KEY_RESPONSES,
    errors=(404,),
)
def get_key(ctx: RestContext) -> RestResponse:
    """Returns the value and metadata of one key."""
    request = rpc_pb2.RangeRequest(key=ctx[KEY], revision=ctx[REVISION], serializable=ctx[SERIALIZABLE])
    raw, cached_etags = ctx[RAW], ctx[CACHED_ETAGS]

    def build_key_response(response: rpc_pb2.RangeResponse, point: ReadPoint) -> RestResponse:
        if not response.kvs:
            raise NotFound(f"key {_format_key(request.key)} not found")
        kv = response.kvs[0]
        headers = {"ETag": f'"{kv.mod_revision}"', "Rocinante-Revision": str(response.header.revision)}
        if not cached_etags.isdisjoint({"*", str(kv.mod_revision)}):
            return RestResponse(status=304, headers=headers, index=point.index)
        if raw:
            return RestResponse(kv.value, content_type=BYTES_TYPE, headers=headers, index=point.index)
        return json_response(
            kv_to_json(kv) | {"revision": response.header.revision}, index=point.index, headers=headers
        )

    return ctx.run_synchronously(keys.read(ctx, request, build_key_response))


@routes(
    "PUT /v1/kv/{key}",
    WRITE_KEYS,
    KEY,
    TTL,
    CONDITION,
    SESSION,
    body=VALUE_BODY,
    body_bytes_max=limits.VALUE_BYTES_MAX,
    responses=response_spec("The key was written", "KeyWritten"),
)
def put_key(ctx: RestContext) -> RestResponse:
    """Sets a key to the value in the request body."""
    if ctx.header("content-range"):  # RFC 9110, 14.5
        raise InvalidArgument("Content-Range", "is not supported; send the complete value")
    put, ttl_s = rpc_pb2.PutRequest(key=ctx[KEY], value=ctx.body()), ctx[TTL]
    condition = ctx[CONDITION]

    async def write_key() -> ProposalOutcome:
        if ttl_s:
            await keys.validate_put(ctx, put)  # validate the write before granting a lease for it
            put.lease, _ = await keys.grant_lease(ctx, ttl_s, create_ttl_lease_id(), is_multi_command=True)
        if condition is None:
            return await keys.put(ctx, put)
        return await _execute_conditional(ctx, condition, rpc_pb2.RequestOp(request_put=put))

    outcome = ctx.run_synchronously(write_key())
    revision = _response_header(outcome).revision
    payload = bytes_to_json("key", put.key) | {"revision": revision}
    return json_response(payload, index=outcome.index, headers={"ETag": f'"{revision}"'})


@routes(
    "DELETE /v1/kv/{key}",
    WRITE_KEYS,
    KEY,
    CONDITION,
    SESSION,
    responses=response_spec("The number of keys deleted", "KeyDeleted"),
)
def delete_key(ctx: RestContext) -> RestResponse:
    """Deletes a key. A missing key is not an error."""
    delete, condition = rpc_pb2.DeleteRangeRequest(key=ctx[KEY]), ctx[CONDITION]
    if condition is None:
        outcome, _ = ctx.run_synchronously(keys.delete(ctx, delete))
    else:
        outcome = ctx.run_synchronously(
            _execute_conditional(ctx, condition, rpc_pb2.RequestOp(request_delete_range=delete))
        )
    result = outcome.result
    deleted = result.deleted if isinstance(result, rpc_pb2.DeleteRangeResponse) else 1
    payload = {"deleted": deleted, "revision": _response_header(outcome).revision}
    return json_response(bytes_to_json("key", delete.key) | payload, index=outcome.index)


@routes(
    "GET /v1/kv",
    READ_KEYS,
    PREFIX,
    DELIMITER,
    LIMIT,
    CURSOR,
    KEYS_ONLY,
    REVISION,
    SERIALIZABLE,
    responses=response_spec("A page of keys", "KeyList"),
)
def list_keys(ctx: RestContext) -> RestResponse:
    """Returns a page of keys in sorted order. Large values can make the page shorter than `limit`."""
    prefix, keys_only = ctx[PREFIX].encode(), ctx[KEYS_ONLY]
    start = ctx[CURSOR] or prefix
    if not start.startswith(prefix):
        raise InvalidArgument("cursor", "belongs to a listing with a different prefix")
    request = rpc_pb2.RangeRequest(
        key=start or b"\0",
        range_end=prefix_range(prefix)[1],
        limit=ctx[LIMIT],
        revision=ctx[REVISION],
        keys_only=keys_only,
        serializable=ctx[SERIALIZABLE],
    )
    if ctx[DELIMITER]:
        return _list_folders(ctx, request, prefix)

    def build_list_response(response: rpc_pb2.RangeResponse, point: ReadPoint) -> RestResponse:
        payload = {
            "keys": [kv_to_json(kv, with_value=not keys_only) for kv in response.kvs],
            "folders": [],
            "remaining": response.count - len(response.kvs),
            "cursor": encode_cursor(response.kvs[-1].key + b"\0") if response.more else "",
            "revision": response.header.revision,
        }
        return json_response(payload, index=point.index)

    return ctx.run_synchronously(keys.read(ctx, request, build_list_response, may_truncate=True))


def _list_folders(ctx: RestContext, request: rpc_pb2.RangeRequest, prefix: bytes) -> RestResponse:
    """Returns a page of the keys and folders directly under a prefix."""
    point = ctx.run_synchronously(keys.prepare_read(ctx, request))
    page = ctx.node.state.kv_folders(request, prefix, ctx[DELIMITER])
    payload = {
        "keys": [kv_to_json(kv, with_value=not request.keys_only) for kv in page.keys.kvs],
        "folders": [bytes_to_json("prefix", folder) | {"keys": count} for folder, count in page.folders.items()],
        "remaining": page.remaining,
        "cursor": encode_cursor(page.next_key),
        "revision": page.keys.header.revision,
    }
    return json_response(payload, index=point.index)


async def _execute_conditional(
    ctx: RestContext, condition: rpc_pb2.Compare, operation: rpc_pb2.RequestOp
) -> ProposalOutcome:
    """Executes an operation in a conditional transaction. Raises FailedPrecondition if the condition is not met."""
    outcome, _ = await keys.transact(ctx, rpc_pb2.TxnRequest(compare=[condition], success=[operation]))
    if isinstance(outcome.result, rpc_pb2.TxnResponse) and not outcome.result.succeeded:
        raise FailedPrecondition(
            f"precondition failed: key {_format_key(condition.key)} has been modified, created or deleted"
        )
    return outcome


def _response_header(outcome: ProposalOutcome) -> rpc_pb2.ResponseHeader:
    header: rpc_pb2.ResponseHeader = outcome.result.header  # type: ignore[attr-defined]
    return header


def _format_key(key: bytes) -> str:
    text = key.decode(errors="backslashreplace")
    return repr(text if len(text) <= 100 else text[:100] + "…")
