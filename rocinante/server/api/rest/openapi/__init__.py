"""Builds the OpenAPI 3.1 document of the REST API from the route declarations (`server/api/rest/routing.py`) and the
schemas in this package."""

from typing import Any, Final

from rocinante import limits
from rocinante.net.tokens import INVALID_TOKEN_MESSAGE
from rocinante.server.api.rest.openapi.builders import schema_ref
from rocinante.server.api.rest.openapi.schemas import SCHEMAS
from rocinante.version import __version__
lazy from rocinante.server.api.rest.routing import all_routes  # avoids a circular import

__all__ = ["build_document"]

DESCRIPTION: Final = """\
Every node accepts all requests and forwards them to the leader if needed. Health, status, log, peers and metrics \
need no consensus, so a node serves them in every state.

Errors are `{"error": {"code", "message"}}`, where `code` is a gRPC status code name. A 503 error includes the \
leader if it is known. `DEADLINE_EXCEEDED` means that the write may or may not take effect: retry it in the same \
session, and it is applied exactly once. Some errors have the header `Rocinante-Reason`, with a stable identifier \
of their cause, such as `FLOW_QUOTA`. Test it instead of the message.

If the cluster requires authentication, send the token as a bearer token, or as the Basic password with any user \
name. A missing token results in 401 `UNAUTHENTICATED`, and a missing permission in 403 `PERMISSION_DENIED`. Only \
`/livez`, `/readyz`, `OPTIONS /` and the login routes need no token. Browsers log in and receive a session cookie.
"""
SECURITY_SCHEMES: Final = {"bearer": {"type": "http", "scheme": "bearer"}, "basic": {"type": "http", "scheme": "basic"}}
_ERROR_HEADERS: Final = {
    "Rocinante-Reason": {"schema": {"type": "string"}, "description": "The stable identifier of the cause, if any"}
}


def _error_response_spec(description: str, code: str, message: str) -> dict[str, Any]:
    example = {"error": {"code": code, "message": message}}
    return {
        "description": description,
        "content": {"application/json": {"schema": schema_ref("Error"), "example": example}},
        "headers": _ERROR_HEADERS,
    }


ERROR_RESPONSES: Final[dict[str, Any]] = {
    "BadRequest": _error_response_spec(
        "A parameter, a header or the body is invalid; the message starts with its name. Nothing was changed",
        "INVALID_ARGUMENT",
        "limit: must be between 1 and 10000, not 0",
    ),
    "Unauthenticated": _error_response_spec(
        "The cluster requires an access token, and no valid one was presented. Nothing was changed",
        "UNAUTHENTICATED",
        INVALID_TOKEN_MESSAGE,
    )
    | {
        "headers": {
            **_ERROR_HEADERS,
            "WWW-Authenticate": {
                "schema": {"type": "string"},
                "description": "The authentication challenge, which tells the client to send credentials",
            },
        }
    },
    "Forbidden": _error_response_spec(
        "The caller is authenticated but lacks the permission named in the message. Nothing was changed",
        "PERMISSION_DENIED",
        "balancer lacks the required permission `keys: write /config/a`",
    ),
    "NotFound": _error_response_spec("The requested object does not exist", "NOT_FOUND", "key 'a' not found"),
    "Conflict": _error_response_spec(
        "The current state does not allow the request, or its precondition failed. Nothing was changed",
        "FAILED_PRECONDITION",
        "precondition failed: key 'a' has been modified, created or deleted",
    ),
    "TooLarge": _error_response_spec(
        "The request body is too large and was not read",
        "INVALID_ARGUMENT",
        f"body: is larger than {limits.VALUE_BYTES_MAX} bytes",
    ),
    "Busy": _error_response_spec(
        "A buffer is full. Nothing was changed; retry after the time in `Retry-After`",
        "RESOURCE_EXHAUSTED",
        "the ingress buffer is full",
    ),
    "Unavailable": _error_response_spec(
        "There is no leader, the node is not ready, or the request timed out. With `UNAVAILABLE`, nothing was changed; "
        "with `DEADLINE_EXCEEDED`, the outcome is unknown",
        "UNAVAILABLE",
        "no leader is known",
    ),
    "MethodNotAllowed": _error_response_spec(
        "The path does not support this method; `Allow` lists the supported methods",
        "UNIMPLEMENTED",
        "method POST is not allowed for /v1/status",
    ),
    "Internal": _error_response_spec(
        "An internal error on the node; see its log for details",
        "INTERNAL",
        "internal error; see the node's log for details",
    ),
}
"""The OpenAPI descriptions of the error responses that many routes share."""


def build_document() -> dict[str, Any]:
    """Builds the OpenAPI document as a JSON-serializable dict."""
    paths: dict[str, Any] = {}
    for route in all_routes():
        paths.setdefault(route.path, {})[route.method.lower()] = route.spec
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Rocinante",
            "version": __version__,
            "summary": "Raft-replicated store for TCP/UDP flow state and key-value data",
            "description": DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/", "description": "This node"}],
        "security": [{}, {"bearer": []}, {"basic": []}],
        "tags": [
            {"name": "health", "description": "Health checks and metrics for load balancers and monitoring"},
            {"name": "status", "description": "Status of this node and its peers"},
            {"name": "links", "description": "Links to other datacenters"},
            {"name": "kv", "description": "Keys and values"},
            {"name": "etcd", "description": "etcd's JSON API"},
            {"name": "flows", "description": "The flow table"},
            {"name": "sticks", "description": "HAProxy's stick tables"},
            {"name": "limits", "description": "Rate limit counters"},
            {"name": "events", "description": "Live stream of changes"},
            {"name": "sessions", "description": "Client sessions for retrying writes safely"},
            {"name": "admin", "description": "Administration of this node and of leadership"},
            {"name": "access", "description": "Login and caller permissions"},
            {"name": "page", "description": "The web UI"},
        ],
        "paths": paths,
        "components": {"schemas": SCHEMAS, "responses": ERROR_RESPONSES, "securitySchemes": SECURITY_SCHEMES},
    }
