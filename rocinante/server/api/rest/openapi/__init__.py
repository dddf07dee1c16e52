"""The OpenAPI 3.1 document of the REST interface, made from the routes (`server/api/rest/routing.py`) and the schemas here."""

from __future__ import annotations

from typing import Any, Final

from rocinante import limits
from rocinante.net.tokens import REFUSAL
from rocinante.server.api.rest.openapi.builders import ref
from rocinante.server.api.rest.openapi.schemas import SCHEMAS
from rocinante.version import __version__

__all__ = ["build_document"]

DESCRIPTION: Final = """\
Every node answers all requests; it forwards those for the leader. Health, status, log, peers and metrics need no \
consensus, so a node answers them in every state.

Errors are `{"error": {"code", "message"}}`, with the names of gRPC's codes. An error 503 names the leader if it is \
known. `DEADLINE_EXCEEDED` means that the write may or may not happen: send it again in the same session, and it \
happens once.

If the cluster requires authentication, send the token as a bearer token, or as the password of any user. Without a \
token the answer is 401 `UNAUTHENTICATED`, without the right 403 `PERMISSION_DENIED`. Only `/livez`, `/readyz`, \
`OPTIONS /` and the login need no token. Browsers log in, and get a cookie.
"""
SECURITY: Final = {"bearer": {"type": "http", "scheme": "bearer"}, "basic": {"type": "http", "scheme": "basic"}}


def _error(description: str, code: str, message: str) -> dict[str, Any]:
    example = {"error": {"code": code, "message": message}}
    return {"description": description, "content": {"application/json": {"schema": ref("Error"), "example": example}}}


RESPONSES: Final[dict[str, Any]] = {
    "BadRequest": _error(
        "A parameter, header or the body is wrong; the message begins with its name. Nothing was changed",
        "INVALID_ARGUMENT",
        "limit: must be between 1 and 10000, not 0",
    ),
    "Unauthenticated": _error(
        "The cluster has access tokens, and none of them was presented; nothing was changed",
        "UNAUTHENTICATED",
        REFUSAL,
    )
    | {"headers": {"WWW-Authenticate": {"schema": {"type": "string"}, "description": "For browsers, which ask then"}}},
    "Forbidden": _error(
        "Who asks is known, and lacks the right that the message names; nothing was changed",
        "PERMISSION_DENIED",
        "balancer has no right to this: it needs `keys: write /config/a`",
    ),
    "NotFound": _error("It is not there", "NOT_FOUND", "there is no key 'a'"),
    "Conflict": _error(
        "The state does not allow it, or the condition does not hold; nothing was changed",
        "FAILED_PRECONDITION",
        "'a' has changed (or was made, or deleted) meanwhile: the condition does not hold",
    ),
    "TooLarge": _error(
        "The body is too large; it was not read",
        "INVALID_ARGUMENT",
        f"body: is larger than {limits.VALUE_BYTES_MAX} bytes",
    ),
    "Busy": _error(
        "A buffer is full; nothing was changed, try again later (`Retry-After`)",
        "RESOURCE_EXHAUSTED",
        "the ingress buffer is full",
    ),
    "Unavailable": _error(
        "Not now: no leader, not ready, or no answer in time. `UNAVAILABLE` is certain to have changed nothing, "
        "`DEADLINE_EXCEEDED` is not",
        "UNAVAILABLE",
        "no leader is known",
    ),
    "MethodNotAllowed": _error(
        "There is no such method here; `Allow` names those that are",
        "UNIMPLEMENTED",
        "POST is not a method of /v1/status",
    ),
    "Internal": _error("A defect of the node; its log says more", "INTERNAL", "unexpected error, see the node's log"),
}
"""The errors that many requests share."""


def build_document() -> dict[str, Any]:
    """The document, ready for JSON."""
    from rocinante.server.api.rest.routing import all_routes  # which needs the parts of this package

    paths: dict[str, Any] = {}
    for route in all_routes():
        paths.setdefault(route.path, {})[route.method.lower()] = route.spec
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Rocinante",
            "version": __version__,
            "summary": "TCP/UDP flow state and keys, agreed by Raft",
            "description": DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/", "description": "This node"}],
        "security": [{}, {"bearer": []}, {"basic": []}],
        "tags": [
            {"name": "health", "description": "For load balancers and monitoring"},
            {"name": "status", "description": "The state of this node and of the others"},
            {"name": "links", "description": "The links to other datacenters"},
            {"name": "kv", "description": "Keys and values"},
            {"name": "etcd", "description": "etcd's JSON API"},
            {"name": "flows", "description": "The flow table"},
            {"name": "sticks", "description": "HAProxy's stick tables"},
            {"name": "events", "description": "Changes as they happen"},
            {"name": "sessions", "description": "Writes that may be sent again"},
            {"name": "admin", "description": "Actions on this node and on the leadership"},
            {"name": "access", "description": "Login, and the rights of the caller"},
            {"name": "page", "description": "The web page"},
        ],
        "paths": paths,
        "components": {"schemas": SCHEMAS, "responses": RESPONSES, "securitySchemes": SECURITY},
    }
