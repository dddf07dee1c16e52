"""The client's REST transport: makes single HTTP attempts, manages the connection pool and classifies failures.

The code that both clients share builds gRPC requests. `translate_request` converts each one to an HTTP request, and the
JSON response back to the gRPC message.

The transport is thread-safe. An attempt returns the response's JSON (or bytes) or raises `AttemptFailed`. A node
reports an error as `{"error": {"code", "message"}}`, with the codes of rocinante/errors.py. An error response in any
other format did not come from a node, so the outcome of the request is unknown."""

import base64
import json
import re
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote

from google.protobuf.json_format import MessageToDict, ParseDict

from rocinante.client.constants import CLIENT_REST_BODY_BYTES_MAX, CLIENT_REST_CONNECTIONS_MAX
from rocinante.client.flow_messages import entry_from_json
from rocinante.client.methods import ClientMethod
from rocinante.client.retry import AttemptFailed, AttemptParams, RetryAction, classify_node_error
from rocinante.client.session import WriteRequestId
from rocinante.error_fragments import ASKS_FOR_PAGES, NO_SUCH_PATH
from rocinante.errors import (
    Code,
    ConfigError,
    FailedPrecondition,
    InvalidArgument,
    OutcomeUnknown,
    Reason,
    ResourceExhausted,
    Unavailable,
)
from rocinante.flows import TcpState, parse_address
from rocinante.formats.datacenter_links import link_from_json
from rocinante.formats.dataclass_convert import dataclass_to_message
from rocinante.formats.flow_messages import record_to_message
from rocinante.identity import format_id, parse_id
from rocinante.limits import REQUEST_TIMEOUT_S_MAX
from rocinante.net.tls import TlsFiles, create_client_context
from rocinante.net.tokens import bearer_header
from rocinante.pb.v1 import backend_pb2, cluster_pb2, flow_pb2, link_pb2
from rocinante.tables.aggregation import ORDERS

try:
    import httpx
except ModuleNotFoundError as missing:
    text = (
        "RestClient requires httpx, which the client package does not install by default: "
        "pip install 'rocinante-client[rest]'"
    )
    raise ModuleNotFoundError(text, name=missing.name) from None


LEADER_HEADER: Final = "Rocinante-Leader"
JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"


@dataclass(frozen=True, slots=True)
class RestRequest:
    """An HTTP request to the REST API that can be sent to any node."""

    method: str
    path: str
    """The URL path, with special characters percent-encoded."""
    query: Mapping[str, str | int | list[str]] = field(default_factory=dict)
    body: bytes = b""
    content_type: str = ""

    def headers(self, timeout_s: float, ref: WriteRequestId | None) -> dict[str, str]:
        timeout_ms = int(min(timeout_s, REQUEST_TIMEOUT_S_MAX) * 1000)
        headers = {"Rocinante-Timeout-Ms": str(max(1, timeout_ms))}
        if self.content_type:
            headers["Content-Type"] = self.content_type
        return headers if ref is None else headers | {name.title(): value for name, value in ref.metadata()}


_API_PATH_PATTERN: Final = re.compile(r"/v1/(?!v1/)")
"""Matches the start of the paths that this client requests. It does not match if the configured base URL includes a
path."""

HTTP: Final[ClientMethod[RestRequest, Any]] = ClientMethod("HTTP", RestRequest, dict)
"""Pseudo-method for plain HTTP requests that have no gRPC equivalent. The response is the decoded JSON."""


def key_path(key: bytes | str) -> str:
    """Encodes a key as a single URL path segment. Dots are encoded too, because a ".." segment would be removed."""
    return quote(key, safe="").replace(".", "%2E")


def build_query(**values: Any) -> dict[str, str | int | list[str]]:
    """Builds query parameters, omitting empty and zero values. True is encoded as `true`."""
    return {name: "true" if value is True else value for name, value in values.items() if value}


def filter_to_query(filter_: flow_pb2.FlowFilter | None) -> dict[str, Any]:
    """Converts a flow filter to query parameters."""
    if filter_ is None:
        return {}
    return {
        "address": list(filter_.address),
        "port": [str(port) for port in filter_.port],
        "protocol": [str(protocol) for protocol in filter_.protocol],
        "state": [str(state) for state in filter_.tcp_state],
        "backend": filter_.backend,
        "zone": str(filter_.zone) if filter_.HasField("zone") else "",
        "origin": filter_.origin,
    }


def translate_request(request: Any) -> tuple[RestRequest, Callable[[Any], Any]]:
    """Translates a gRPC request to an HTTP request and a function that converts the JSON response to the gRPC response
    message. A plain HTTP request is passed through. Raises InvalidArgument."""
    match request:
        case RestRequest():
            return request, lambda body: body
        case cluster_pb2.MembersRequest():
            return RestRequest("GET", "/v1/members"), _members_from_json
        case cluster_pb2.OpenSessionRequest():
            http_request = RestRequest("POST", "/v1/sessions", body=b"{}", content_type=JSON)
            return http_request, lambda body: cluster_pb2.OpenSessionResponse(session=parse_id(body["session"]))
        case cluster_pb2.CloseSessionRequest():
            path = f"/v1/sessions/{format_id(request.session)}"
            return RestRequest("DELETE", path), lambda _: cluster_pb2.CloseSessionResponse()
        case flow_pb2.WaitAppliedRequest():
            wait_ms, datacenter = min(request.timeout_ms, int(1000 * REQUEST_TIMEOUT_S_MAX)), request.datacenter
            query = build_query(index=request.index, timeout_ms=wait_ms, datacenter=datacenter)
            return RestRequest("GET", "/v1/applied", query), (
                lambda body: flow_pb2.WaitAppliedResponse(index=int(body["index"]), datacenter=datacenter)
            )
        case flow_pb2.PutFlowsRequest():
            http_request = RestRequest("POST", "/v1/flows", build_query(origin=request.origin), request.batch, BYTES)
            return http_request, lambda body: flow_pb2.PutFlowsResponse(records=body["records"], index=body["index"])
        case flow_pb2.UpdateFlowsRequest():
            return _translate_update_request(request), _update_response_from_json
        case flow_pb2.DeleteFlowsRequest(keys=[key]):
            http_request = RestRequest("DELETE", f"/v1/flows/{key.hex()}", build_query(origin=request.origin))
            return http_request, lambda body: flow_pb2.DeleteFlowsResponse(deleted=body["deleted"], index=body["index"])
        case flow_pb2.DeleteFlowsRequest():
            params = filter_to_query(request.filter) | {"origin": request.origin, "all": request.all}
            http_request = RestRequest("DELETE", "/v1/flows", build_query(cursor=request.cursor.decode(), **params))
            return http_request, lambda body: flow_pb2.DeleteFlowsResponse(
                cursor=body["cursor"].encode(),
                **{name: body[name] for name in ("deleted", "index", "looked_at", "places")},
            )
        case flow_pb2.GetFlowsRequest(keys=[key]):
            http_request = RestRequest("GET", f"/v1/flows/{key.hex()}", _build_read_query(request))
            return http_request, lambda body: flow_pb2.GetFlowsResponse(
                results=[{"found": True, "flow": _flow_from_json(body)}]
            )
        case flow_pb2.ListFlowsRequest():
            cursor, params = request.cursor.decode("ascii", "replace"), filter_to_query(request.filter)
            return RestRequest(
                "GET", "/v1/flows", _build_read_query(request, limit=request.limit, cursor=cursor, **params)
            ), _flows_from_json
        case flow_pb2.RankFlowsRequest():
            if request.order not in ORDERS:  # without an order, the node would treat this as a list request
                raise InvalidArgument("order", f"is {request.order!r}, must be one of {', '.join(ORDERS)}")
            query = _build_read_query(
                request, limit=request.limit, order=request.order, **filter_to_query(request.filter)
            )
            return RestRequest("GET", "/v1/flows", query), _flows_from_json
        case flow_pb2.CountFlowsRequest():
            http_request = RestRequest(
                "GET", "/v1/flows/count", _build_read_query(request, **filter_to_query(request.filter))
            )
            return http_request, lambda body: _counts_from_json(
                body, by_backend=request.by_backend, by_state=request.by_tcp_state
            )
    return _translate_backend_request(request)


def _translate_backend_request(request: Any) -> tuple[RestRequest, Callable[[Any], Any]]:
    path = "/v1/backends/status"
    match request:
        case backend_pb2.ListBackendsRequest():
            query = build_query(
                service=request.service,
                address=request.address,
                skip_sessions=request.skip_sessions,
                exclude=",".join(request.exclude),
                consistency=request.stale and "stale",
            )
            return RestRequest("GET", path, query), lambda body: ParseDict(
                body, backend_pb2.ListBackendsResponse(), ignore_unknown_fields=True
            )
        case backend_pb2.CheckFailoverRequest():
            query = build_query(
                service=request.service,
                without=",".join(request.without),
                skip_sessions=request.skip_sessions,
                consistency=request.stale and "stale",
            )
            return RestRequest("GET", "/v1/failover/status", query), lambda body: ParseDict(
                body, backend_pb2.FailoverStatus(), ignore_unknown_fields=True
            )
        case backend_pb2.MoveTrafficRequest():
            content = json.dumps({"action": request.action, "place": request.place} | MessageToDict(request)).encode()
            return RestRequest("POST", "/v1/failover/moves", body=content, content_type=JSON), lambda body: ParseDict(
                body, backend_pb2.TrafficMove(), ignore_unknown_fields=True
            )
        case backend_pb2.ForgetBalancersRequest():
            content = json.dumps({"place": request.place}).encode()
            return RestRequest(
                "POST", "/v1/backends/forget", body=content, content_type=JSON
            ), lambda body: backend_pb2.ForgetBalancersResponse(forgotten=body["forgotten"])
        case backend_pb2.SetBackendStateRequest():
            content = json.dumps(MessageToDict(request)).encode()
            return RestRequest(
                "POST", path, body=content, content_type=JSON
            ), lambda body: backend_pb2.SetBackendStateResponse(services=body["services"])
        case backend_pb2.ChangeBackendsRequest():
            fields = MessageToDict(request, preserving_proto_field_name=True)
            fields |= {"backends": list(request.backends), "deadline_after_ms": request.deadline_after_ms}
            return RestRequest(
                "POST", path, body=json.dumps(fields).encode(), content_type=JSON
            ), lambda body: ParseDict(body, backend_pb2.ChangeBackendsResponse(), ignore_unknown_fields=True)
    return _translate_dc_link_request(request)


def _translate_dc_link_request(request: Any) -> tuple[RestRequest, Callable[[Any], Any]]:
    match request:
        case link_pb2.ListLinksRequest():
            return RestRequest("GET", "/v1/links"), lambda body: link_pb2.ListLinksResponse(
                links=[dataclass_to_message(link_pb2.LinkStatus, link_from_json(item)) for item in body["links"]]
            )
        case link_pb2.KeyConflictsRequest():
            return RestRequest("GET", "/v1/links/conflicts"), lambda body: link_pb2.KeyConflictsResponse(
                conflicts=map(_conflict_from_json, body["conflicts"]), total=int(body["total"])
            )
        case link_pb2.ControlLinkRequest():
            if not request.datacenter:
                raise InvalidArgument("datacenter", "is empty")
            action = link_pb2.ControlLinkRequest.Action.Name(request.action).lower()
            path = f"/v1/links/{key_path(request.datacenter)}/{action}"
            return RestRequest("POST", path, body=b"{}", content_type=JSON), lambda body: link_pb2.ControlLinkResponse(
                index=int(body["index"]), flows=int(body["flows"]), left=int(body["left"])
            )
    raise TypeError(f"{type(request).__name__} is not supported over REST")


def bytes_from_json(item: Mapping[str, Any], name: str) -> bytes:
    text = str(item.get(name, ""))
    return base64.b64decode(text) if item.get(f"{name}_encoding") == "base64" else text.encode()


def _members_from_json(body: Any) -> cluster_pb2.MembersResponse:
    field_names = cluster_pb2.Member.DESCRIPTOR.fields_by_name  # newer nodes may send additional fields
    member_fields: Iterable[dict[str, Any]] = (
        {name: item[name] for name in field_names} | {"id": parse_id(item["id"])} for item in body["members"]
    )
    members = [cluster_pb2.Member(**fields) for fields in member_fields]
    return cluster_pb2.MembersResponse(members=members, joint=bool(body["changing"]))


def _build_read_query(request: Any, **query: Any) -> dict[str, str | int | list[str]]:
    return build_query(consistency="stale" if request.consistency == flow_pb2.STALE else "", **query)


def _flow_from_json(item: Any) -> flow_pb2.FlowRecord:
    entry = entry_from_json(item)
    message = record_to_message(entry.record, entry.origin)
    message.id = entry.id
    return message


def _translate_update_request(request: flow_pb2.UpdateFlowsRequest) -> RestRequest:
    ttl = f"{request.ttl_ms}ms" if request.ttl_ms else ""
    query = build_query(origin=request.origin, if_backend=request.if_backend, ttl=ttl)
    if request.fields:
        query |= build_query(fields=list(request.fields), create=request.if_absent, if_unassigned=request.if_unassigned)
        return RestRequest("PATCH", "/v1/flows", query, request.batch, BYTES)
    return RestRequest("POST", "/v1/flows", query | build_query(if_absent=request.if_absent), request.batch, BYTES)


def _update_response_from_json(body: Any) -> flow_pb2.UpdateFlowsResponse:
    response = flow_pb2.UpdateFlowsResponse(index=body["index"], records=body["records"])
    response.applied = bytes(bool(result["applied"]) for result in body["results"])
    for result in body["results"]:
        response.results.add(
            applied=result["applied"], flow=_flow_from_json(result["flow"]) if "flow" in result else None
        )
    return response


def _flows_from_json(body: Any) -> flow_pb2.ListFlowsResponse:
    return flow_pb2.ListFlowsResponse(
        flows=map(_flow_from_json, body["flows"]), cursor=str(body.get("cursor", "")).encode()
    )


def _counts_from_json(body: Any, *, by_backend: bool, by_state: bool) -> flow_pb2.CountFlowsResponse:
    """Converts flow counts from JSON to the gRPC response. REST always groups by both backend and TCP state, so the
    groups are merged as requested."""
    groups: Counter[tuple[int, bytes, int, str]] = Counter()
    for group in body["counts"] if by_backend or by_state else ():
        backend_json = group.get("backend") if by_backend else None
        backend = (
            (b"", 0)
            if backend_json is None
            else (parse_address(backend_json["address"], "backend"), int(backend_json["port"]))
        )
        state = TcpState[group["tcp_state"]] if by_state else 0
        groups[state, *backend, str(group.get("backend_name", "")) if by_backend else ""] += int(group["flows"])
    response = flow_pb2.CountFlowsResponse(flows=int(body["flows"]))
    for (state, address, port, name), flows in groups.most_common():
        count = response.counts.add(flows=flows, tcp_state=state, backend_name=name)
        if address:
            count.backend.address, count.backend.port = address, port
    return response


def _conflict_from_json(item: Mapping[str, Any]) -> link_pb2.KeyConflict:
    won, lost = _conflicting_write_from_json(item["won"]), _conflicting_write_from_json(item["lost"])
    return link_pb2.KeyConflict(key=bytes_from_json(item, "key"), seen_ms=int(item["seen_ms"]), won=won, lost=lost)


def _conflicting_write_from_json(item: Mapping[str, Any]) -> link_pb2.KeyConflict.Write:
    return link_pb2.KeyConflict.Write(
        datacenter=item["datacenter"],
        written_ms=int(item["written_ms"]),
        value=bytes_from_json(item, "value"),
        size=int(item["size"]),
        deleted=bool(item["deleted"]),
    )


def classify_error_response(status: int, body: bytes, reason: str = "") -> AttemptFailed:
    """Classifies an HTTP error response for the retry loop. `reason` is its `Rocinante-Reason` header."""
    try:
        error = json.loads(body)["error"]
        code, message = Code(error["code"]), str(error["message"])
    except ValueError, KeyError, TypeError:
        text = f"received HTTP {status} from a server that is not a Rocinante node: check the REST address"
        if status < 500:
            return AttemptFailed(FailedPrecondition(text), RetryAction.STOP)
        return AttemptFailed(Unavailable(text), RetryAction.TRY_OTHER_NODE, outcome_unknown=True, node_down=True)
    failed = classify_node_error(code, message, reason)
    if failed.error.reason == Reason.UNKNOWN_ROUTE:
        text = f"{message}: the node may be older than this client"
        if not _API_PATH_PATTERN.match(message, len(NO_SUCH_PATH)):
            text = f"{message}: specify the REST address without a path, such as http://127.0.0.1:8001"
        return AttemptFailed(FailedPrecondition(text, reason=Reason.UNKNOWN_ROUTE), RetryAction.STOP)
    return failed


def _classify_connection_error(error: httpx.HTTPError) -> AttemptFailed:
    """Classifies a connection error for the retry loop. The request was definitely not executed only if the connection
    was never established."""
    detail = str(error) or type(error).__name__
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout):
        text = "connection refused: is the node running?" if "refused" in detail else f"cannot connect ({detail})"
        return AttemptFailed(Unavailable(text), RetryAction.TRY_OTHER_NODE, node_down=True)
    if isinstance(error, httpx.TimeoutException):
        return AttemptFailed(
            OutcomeUnknown("timed out waiting for a response"),
            RetryAction.TRY_OTHER_NODE,
            outcome_unknown=True,
            node_down=True,
        )
    if isinstance(error, httpx.UnsupportedProtocol | httpx.LocalProtocolError):
        return AttemptFailed(InvalidArgument("request", detail), RetryAction.STOP)
    return AttemptFailed(
        Unavailable(f"connection lost ({detail})"), RetryAction.TRY_OTHER_NODE, outcome_unknown=True, node_down=True
    )


class RestTransport:
    """The HTTP connection pool of one client. `saw_leader` is called with the leader's gRPC address whenever a response
    reports it."""

    def __init__(
        self, saw_leader: Callable[[str], None], token: str = "", *, tls: bool = True, files: TlsFiles | None = None
    ) -> None:
        """Creates the transport. `tls` is whether any base URL uses HTTPS, since loading the certificates takes a tenth
        of a second. `files` are the TLS files. If it is None, the system's CAs are trusted."""
        self._files = files
        self._saw_leader = saw_leader
        self._tls = tls
        self._headers = bearer_header(token)
        self._lock = threading.Lock()
        self._stamps: tuple[object, ...] = ()
        self._previous_pool: httpx.Client | None = None
        """The pool that was in use before the TLS files changed. It stays open so that its in-flight requests can
        finish."""
        self._pool: httpx.Client | None = None

    def _create_pool(self) -> httpx.Client:
        pool_limits = httpx.Limits(
            max_connections=CLIENT_REST_CONNECTIONS_MAX, max_keepalive_connections=CLIENT_REST_CONNECTIONS_MAX
        )
        verify: ssl.SSLContext | bool = self._tls
        if self._files is not None and self._tls:
            self._stamps = self._files.stat_files()
            verify = create_client_context(self._files)
        # Ignore proxy environment variables, which are not meant for cluster connections.
        return httpx.Client(
            headers=self._headers, limits=pool_limits, trust_env=False, follow_redirects=False, verify=verify
        )

    def after_fork(self) -> None:
        """Drops the inherited connection pools in a forked child process, which opens its own connections on demand."""
        self._lock = threading.Lock()
        self._pool = self._previous_pool = None

    def close_other_connections(self, _endpoints: Sequence[str]) -> None:
        """Does nothing, because idle HTTP connections expire on their own."""

    def http(self) -> httpx.Client:
        with self._lock:
            if self._pool is None:
                self._pool = self._create_pool()
            return self._pool

    def _reload_tls_files(self) -> None:
        """Replaces the connection pool if the TLS files have changed and are valid. Runs after a connection has failed
        or broken."""
        if self._files is None or not self._tls or self._stamps == self._files.stat_files():
            return
        with self._lock:
            if self._pool is None or self._pool.is_closed:
                return
            try:
                pool = self._create_pool()
            except ConfigError:  # a certificate and its key are rarely replaced atomically
                self._stamps = ()
                return
            retired_pool = self._previous_pool
            self._previous_pool = self._pool
            self._pool = pool
        if retired_pool is not None:
            retired_pool.close()

    def call[Q, R](self, method: ClientMethod[Q, R], request: Q, attempt: AttemptParams) -> R:
        """Makes one attempt of a gRPC method, or of a plain `HTTP` request, over REST. Raises `AttemptFailed`."""
        try:
            http_request, parse_response = translate_request(request)
        except InvalidArgument as error:
            raise AttemptFailed(error, RetryAction.STOP) from None
        body = self._send_request(http_request, attempt)
        try:
            response: R = parse_response(json.loads(body))
        except KeyError, TypeError, ValueError:
            text = f"invalid response to {method.name} ({http_request.path}): check the REST address"
            raise AttemptFailed(
                Unavailable(text), RetryAction.TRY_OTHER_NODE, outcome_unknown=True, node_down=True
            ) from None
        return response

    def _send_request(self, http_request: RestRequest, attempt: AttemptParams) -> bytes:
        """Sends one HTTP request and returns the response body. Raises `AttemptFailed`."""
        url = (
            attempt.endpoint
            + http_request.path
            + (f"?{httpx.QueryParams(http_request.query)}" if http_request.query else "")
        )
        deadline_s = time.monotonic() + attempt.timeout_s
        try:
            with self.http().stream(
                http_request.method,
                url,
                content=http_request.body or None,
                headers=http_request.headers(attempt.timeout_s, attempt.ref),
                timeout=attempt.timeout_s,
            ) as response:
                body = self._read_body(response, deadline_s)
                status, leader = response.status_code, response.headers.get(LEADER_HEADER, "")
        except httpx.HTTPError as error:
            self._reload_tls_files()
            raise _classify_connection_error(error) from None
        except RuntimeError as error:  # httpx raises this if another thread has closed the client
            has_started = isinstance(error, httpx.StreamError)
            raise AttemptFailed(
                Unavailable(f"this client is closed ({error})"), RetryAction.STOP, outcome_unknown=has_started
            ) from None
        if leader:
            self._saw_leader(leader)
        if status >= 300:
            raise classify_error_response(status, body, response.headers.get("Rocinante-Reason", ""))
        return body

    def _read_body(self, response: httpx.Response, deadline_s: float) -> bytes:
        chunks, size = [], 0
        for chunk in response.iter_bytes():
            chunks.append(chunk)
            size += len(chunk)
            if size > CLIENT_REST_BODY_BYTES_MAX:
                text = (
                    f"the response exceeds {CLIENT_REST_BODY_BYTES_MAX} bytes: {ASKS_FOR_PAGES} the results with limit"
                )
                raise AttemptFailed(
                    ResourceExhausted(text, reason=Reason.RESPONSE_TOO_LARGE), RetryAction.STOP, outcome_unknown=True
                )
            if time.monotonic() > deadline_s:
                text = "timed out while reading the response"
                raise AttemptFailed(
                    OutcomeUnknown(text), RetryAction.TRY_OTHER_NODE, outcome_unknown=True, node_down=True
                )
        return b"".join(chunks)

    def close(self) -> None:
        with self._lock:
            for pool in (self._pool, self._previous_pool):
                if pool is not None:
                    pool.close()
