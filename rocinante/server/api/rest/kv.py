"""REST routes for the key-value store: `/v1/kv/{key}` addresses one key, with the value as the body, and `/v1/kv` lists
keys.

The key is the rest of the path, percent-decoded to bytes. It can contain slashes and need not be UTF-8. JSON responses
contain keys and values as text if they are UTF-8 and as base64 otherwise, and state the encoding. `ETag` is the key's
`mod_revision`; `If-Match` and `If-None-Match: *` make a write conditional on it. A failed condition returns 409 instead
of the 412 that RFC 9110 specifies, because clients written for released versions expect 409."""

from __future__ import annotations

import re
from typing import Any, Final

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound
from rocinante.formats.key_json import bytes_to_json, kv_to_json
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.handlers import keys
from rocinante.server.api.handlers.context import parse_integer
from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.context import Ask
from rocinante.server.api.rest.http import BYTES_TYPE, Reply, encode_cursor, json_reply
from rocinante.server.api.rest.openapi.builders import ref
from rocinante.server.api.rest.routing import (
    ANYTHING,
    BINARY,
    CURSOR,
    JSON,
    SESSION,
    STRING,
    TIMEOUT,
    Parameter,
    Routes,
    Spec,
    answer,
    flag,
    in_path,
    integer,
    page,
    spec,
    text,
)
from rocinante.server.auth.permissions import READ_KEYS, WRITE_KEYS
from rocinante.server.auth.principal import with_prefix
from rocinante.server.interfaces import Outcome, ReadPoint
from rocinante.state.leases import TTL_S_MAX

routes = Routes("kv")
REVISION_MAX: Final = 2**63 - 1


def _key(ask: Ask) -> bytes:
    key = ask.raw_path.removeprefix(b"/v1/kv/")
    if not key:
        raise InvalidArgument("key", "is missing from the path")
    return key


def _condition(ask: Ask) -> rpc_pb2.Compare | None:
    """Builds the write precondition from the `If-Match` and `If-None-Match` headers, or returns None if neither is
    set."""
    match, none_match = ask.instruction("if-match"), ask.instruction("if-none-match")
    if not match and not none_match:
        return None
    if match and none_match:
        raise InvalidArgument("if-none-match", "cannot be combined with If-Match")
    if none_match and none_match != "*":
        raise InvalidArgument("if-none-match", "must be *, which requires that the key does not exist")
    if match.startswith("W/"):
        raise FailedPrecondition(
            f"if-match: {match} is a weak ETag, which never matches; a compressing proxy may have created it. Send the revision in double quotes"
        )
    compare = rpc_pb2.Compare(key=_key(ask), target=rpc_pb2.Compare.MOD, result=rpc_pb2.Compare.EQUAL)
    if match == "*":
        compare.result = rpc_pb2.Compare.NOT_EQUAL
    compare.mod_revision = (
        parse_integer("if-match", match.strip('"'), least=1, most=REVISION_MAX) if match not in {"", "*"} else 0
    )
    return compare


_TAG: Final = re.compile(r'(?:W/)?"([^"]*)"|(\*)')


def _seen(ask: Ask) -> frozenset[str]:
    """Returns the ETags in `If-None-Match`, which the client has cached. `*` matches any ETag."""
    return frozenset(tag or star for tag, star in _TAG.findall(ask.header("if-none-match")))


KEY: Final = Parameter(_key, *in_path("key", "The percent-encoded key; can contain slashes and arbitrary bytes").specs, pattern=ANYTHING)
RAW: Final = flag("raw", "Return the raw value instead of JSON")
_AT_ONCE: Final = flag("serializable", "Read this node's local state without waiting for consensus; the result may be stale")
SERIALIZABLE: Final = Parameter(_AT_ONCE.read, *_AT_ONCE.specs, *TIMEOUT.specs)
REVISION: Final = integer("revision", 0, REVISION_MAX, 0, "Read at this past revision; 0 means the current revision")
PREFIX: Final = text("prefix", "List only keys with this prefix")
LIMIT: Final = page(bounds.REST_KEYS_PAGE_MAX, bounds.REST_KEYS_PAGE_DEFAULT)
KEYS_ONLY: Final = flag("keys_only", "Omit the values")
DELIMITER: Final = text("delimiter", "Group keys that contain this delimiter after the prefix into folders, such as `/`")
TTL: Final = integer("ttl", 1, TTL_S_MAX, 0, "Delete the key after this many seconds, unless it is written again")
CONDITION: Final = Parameter(
    _condition,
    spec(
        "If-Match", "header", STRING, "Write only if the key's mod_revision has this value (\"7\") or the key exists (*); otherwise 409"
    ),
    spec("If-None-Match", "header", STRING | {"enum": ["*"]}, "Write only if the key does not exist; otherwise 409"),
)
SEEN: Final = Parameter(
    _seen,
    spec("If-None-Match", "header", STRING, "ETags that the client has cached; the response is 304 if one is current"),
)
VALUE: Final[Spec] = {
    "required": True,
    "content": {
        BYTES_TYPE: {"schema": STRING | {"format": "binary", "maxLength": limits.VALUE_BYTES_MAX}},
        "*/*": {"schema": STRING | {"maxLength": limits.VALUE_BYTES_MAX}},
    },
}
FOUND: Final = answer(
    "The key and its value, or only the value's bytes with `raw`", content={JSON: {"schema": ref("KeyFound")}, **BINARY}
) | {304: {"description": "The client's cached version of the key is current"}}


@routes("GET /v1/kv/{key}", READ_KEYS, KEY, RAW, REVISION, SERIALIZABLE, SEEN, gives=FOUND, errors=(404,))
def get_key(ask: Ask) -> Reply:
    """Returns the value and metadata of one key."""
    wanted = rpc_pb2.RangeRequest(key=ask[KEY], revision=ask[REVISION], serializable=ask[SERIALIZABLE])
    raw, seen = ask[RAW], ask[SEEN]

    def told(found: rpc_pb2.RangeResponse, point: ReadPoint) -> Reply:
        if not found.kvs:
            raise NotFound(f"key {_display(wanted.key)} not found")
        kv = found.kvs[0]
        headers = {"ETag": f'"{kv.mod_revision}"', "Rocinante-Revision": str(found.header.revision)}
        if not seen.isdisjoint({"*", str(kv.mod_revision)}):
            return Reply(status=304, headers=headers, index=point.index)
        if raw:
            return Reply(kv.value, content_type=BYTES_TYPE, headers=headers, index=point.index)
        return json_reply(kv_to_json(kv) | {"revision": found.header.revision}, index=point.index, headers=headers)

    return ask.run(keys.read(ask, wanted, told))


@routes("PUT /v1/kv/{key}", WRITE_KEYS, KEY, TTL, CONDITION, SESSION, body=VALUE, gives=answer("The key was written", "KeyWritten"))
def put_key(ask: Ask) -> Reply:
    """Sets a key to the value in the request body."""
    if ask.header("content-range"):  # RFC 9110, 14.5
        raise InvalidArgument("Content-Range", "is not supported; send the complete value")
    put, ttl_s = rpc_pb2.PutRequest(key=ask[KEY], value=ask.body()), ask[TTL]
    condition = ask[CONDITION]

    async def write() -> Outcome:
        if ttl_s:
            await keys.check(ask, put)  # validate the write before granting a lease for it
            put.lease, _ = await keys.grant_lease(ask, ttl_s, is_one_of_several=True)
        if condition is None:
            return await keys.put(ask, put)
        return await _transact(ask, condition, rpc_pb2.RequestOp(request_put=put))

    outcome = ask.run(write())
    revision = _header_of(outcome).revision
    answered = bytes_to_json("key", put.key) | {"revision": revision}
    return json_reply(answered, index=outcome.index, headers={"ETag": f'"{revision}"'})


@routes("DELETE /v1/kv/{key}", WRITE_KEYS, KEY, CONDITION, SESSION, gives=answer("The number of keys deleted", "KeyDeleted"))
def delete_key(ask: Ask) -> Reply:
    """Deletes a key. A missing key is not an error."""
    delete, condition = rpc_pb2.DeleteRangeRequest(key=ask[KEY]), ask[CONDITION]
    if condition is None:
        outcome, _ = ask.run(keys.delete(ask, delete))
    else:
        outcome = ask.run(_transact(ask, condition, rpc_pb2.RequestOp(request_delete_range=delete)))
    result = outcome.result
    deleted = result.deleted if isinstance(result, rpc_pb2.DeleteRangeResponse) else 1
    answered = {"deleted": deleted, "revision": _header_of(outcome).revision}
    return json_reply(bytes_to_json("key", delete.key) | answered, index=outcome.index)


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
    gives=answer("A page of keys", "KeyList"),
)
def list_keys(ask: Ask) -> Reply:
    """Returns a page of keys in sorted order. Large values can make the page shorter than `limit`."""
    prefix, keys_only = ask[PREFIX].encode(), ask[KEYS_ONLY]
    start = ask[CURSOR] or prefix
    if not start.startswith(prefix):
        raise InvalidArgument("cursor", "belongs to a listing with a different prefix")
    if ask[DELIMITER]:
        return ask.run(_list_folders(ask, prefix, ask[DELIMITER].encode(), start))
    wanted = rpc_pb2.RangeRequest(
        key=start or b"\0",
        range_end=with_prefix(prefix)[1],
        limit=ask[LIMIT],
        revision=ask[REVISION],
        keys_only=keys_only,
        serializable=ask[SERIALIZABLE],
    )

    def told(found: rpc_pb2.RangeResponse, point: ReadPoint) -> Reply:
        answered = {
            "keys": [kv_to_json(kv, with_value=not keys_only) for kv in found.kvs],
            "folders": [],
            "remaining": found.count - len(found.kvs),
            "cursor": encode_cursor(found.kvs[-1].key + b"\0") if found.more else "",
            "revision": found.header.revision,
        }
        return json_reply(answered, index=point.index)

    return ask.run(keys.read(ask, wanted, told, may_cut=True))


async def _list_folders(ask: Ask, prefix: bytes, delimiter: bytes, start: bytes) -> Reply:
    """Returns a page of the keys and folders directly under a prefix, all at the same revision. Each folder costs two
    short reads, regardless of how many keys it contains."""
    listed: list[dict[str, Any]] = []
    folders: list[dict[str, Any]] = []
    end, revision, now, is_all = with_prefix(prefix)[1], ask[REVISION], 0, False
    while not is_all and (room := ask[LIMIT] - len(listed) - len(folders)) > 0:
        wanted = rpc_pb2.RangeRequest(key=start or b"\0", range_end=end, limit=room, revision=revision)
        wanted.keys_only, wanted.serializable = ask[KEYS_ONLY], ask[SERIALIZABLE]
        found, point = await keys.read(ask, wanted, _as_it_is, may_cut=True)
        now = now or found.header.revision
        revision, remaining, is_all = revision or now, found.count, not found.more
        for kv in found.kvs:
            at = kv.key.find(delimiter, len(prefix) + 1)
            if at < 0:
                listed.append(kv_to_json(kv, with_value=not ask[KEYS_ONLY]))
                start, remaining = kv.key + b"\0", remaining - 1
                continue
            folder, start = with_prefix(kv.key[: at + len(delimiter)])
            within = rpc_pb2.RangeRequest(key=folder, range_end=start, revision=revision, count_only=True)
            within.serializable = ask[SERIALIZABLE]
            number = (await keys.read(ask, within, _as_it_is))[0].count
            folders.append(bytes_to_json("prefix", folder) | {"keys": number})
            remaining -= number
            is_all = not remaining
            break
    answered = {
        "keys": listed,
        "folders": folders,
        "remaining": remaining,
        "cursor": "" if is_all else encode_cursor(start),
        "revision": now,
    }
    return json_reply(answered, index=point.index)


def _as_it_is(found: rpc_pb2.RangeResponse, point: ReadPoint) -> tuple[rpc_pb2.RangeResponse, ReadPoint]:
    return found, point


async def _transact(ask: Ask, condition: rpc_pb2.Compare, operation: rpc_pb2.RequestOp) -> Outcome:
    """Executes an operation in a conditional transaction. Raises FailedPrecondition if the condition is not met."""
    outcome, _ = await keys.transact(ask, rpc_pb2.TxnRequest(compare=[condition], success=[operation]))
    if isinstance(outcome.result, rpc_pb2.TxnResponse) and not outcome.result.succeeded:
        raise FailedPrecondition(
            f"precondition failed: key {_display(condition.key)} has been modified, created or deleted"
        )
    return outcome


def _header_of(outcome: Outcome) -> rpc_pb2.ResponseHeader:
    header: rpc_pb2.ResponseHeader = outcome.result.header  # type: ignore[attr-defined]
    return header


def _display(key: bytes) -> str:
    text = key.decode(errors="backslashreplace")
    return repr(text if len(text) <= 100 else text[:100] + "…")
