"""The client's REST transport: makes single HTTP attempts, manages the connection pool and classifies failures.

The code that both clients share builds gRPC requests. `translate_request` converts each one to an HTTP request, and the
JSON response back to the gRPC message.

The transport is thread-safe. An attempt returns the response's JSON (or bytes) or raises `AttemptFailed`. A node
reports an error as `{"error": {"code", "message"}}`, with the codes of rocinante/errors.py. An error response in any
other format did not come from a node, so the outcome of the request is unknown."""

from __future__ import annotations

import base64
import json
import re
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar
from urllib.parse import quote

from rocinante.client.bounds import CLIENT_REST_BODY_BYTES_MAX, CLIENT_REST_CONNECTIONS_MAX
from rocinante.client.flow_messages import entry_from_json
from rocinante.client.methods import Method
from rocinante.client.retry import Failed, Next, Try, answered
from rocinante.client.session import SessionRef
from rocinante.errors import (
    Code,
    ConfigError,
    FailedPrecondition,
    InvalidArgument,
    OutcomeUnknown,
    ResourceExhausted,
    Unavailable,
)
from rocinante.flows import TcpState, parse_address
from rocinante.formats.dataclass_convert import message_of
from rocinante.formats.flow_messages import record_to_message
from rocinante.formats.links import link_from_json
from rocinante.identity import format_id, parse_id
from rocinante.limits import REQUEST_TIMEOUT_S_MAX
from rocinante.net.tls import TlsFiles, client_context
from rocinante.net.tokens import bearer
from rocinante.pb.v1 import cluster_pb2, flow_pb2, link_pb2
from rocinante.protocol_texts import ASKS_FOR_PAGES, NO_SUCH_PATH
from rocinante.tables.aggregation import ORDERS

try:
    import httpx
except ModuleNotFoundError as missing:
    text = "RestClient requires httpx, which the client package does not install by default: pip install 'rocinante-client[rest]'"
    raise ModuleNotFoundError(text, name=missing.name) from None

Q = TypeVar("Q")
R = TypeVar("R")

LEADER_HEADER: Final = "Rocinante-Leader"
JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"


@dataclass(frozen=True, slots=True)
class Ask:
    """An HTTP request to the REST API that can be sent to any node."""

    method: str
    path: str
    """The URL path, with special characters percent-encoded."""
    query: Mapping[str, str | int | list[str]] = field(default_factory=dict)
    body: bytes = b""
    content_type: str = ""

    def headers(self, timeout_s: float, ref: SessionRef | None) -> dict[str, str]:
        timeout_ms = int(min(timeout_s, REQUEST_TIMEOUT_S_MAX) * 1000)
        headers = {"Rocinante-Timeout-Ms": str(max(1, timeout_ms))}
        if self.content_type:
            headers["Content-Type"] = self.content_type
        return headers if ref is None else headers | {name.title(): value for name, value in ref.metadata()}


_OWN_PATH: Final = re.compile(r"/v1/(?!v1/)")
"""Matches the start of the paths that this client requests. It does not match if the configured base URL includes a
path."""

HTTP: Final[Method[Ask, Any]] = Method("HTTP", Ask, dict)
"""Pseudo-method for plain HTTP requests that have no gRPC equivalent. The response is the decoded JSON."""


def key_path(key: bytes | str) -> str:
    """Encodes a key as a single URL path segment. Dots are encoded too, because a ".." segment would be removed."""
    return quote(key, safe="").replace(".", "%2E")


def query_of(**values: Any) -> dict[str, str | int | list[str]]:
    """Builds query parameters, omitting empty and zero values. True is encoded as `true`."""
    return {name: "true" if value is True else value for name, value in values.items() if value}


def conditions_of(filter_: flow_pb2.FlowFilter | None) -> dict[str, Any]:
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


def carried(request: Any) -> tuple[Ask, Callable[[Any], Any]]:
    """Translates a gRPC request to an HTTP request and a function that converts the JSON response to the gRPC response
    message. A plain HTTP request is passed through. Raises InvalidArgument."""
    match request:
        case Ask():
            return request, lambda answer: answer
        case cluster_pb2.MembersRequest():
            return Ask("GET", "/v1/members"), _members
        case cluster_pb2.OpenSessionRequest():
            ask = Ask("POST", "/v1/sessions", body=b"{}", content_type=JSON)
            return ask, lambda answer: cluster_pb2.OpenSessionResponse(session=parse_id(answer["session"]))
        case cluster_pb2.CloseSessionRequest():
            path = f"/v1/sessions/{format_id(request.session)}"
            return Ask("DELETE", path), lambda _: cluster_pb2.CloseSessionResponse()
        case flow_pb2.WaitAppliedRequest():
            wait_ms, where = min(request.timeout_ms, int(1000 * REQUEST_TIMEOUT_S_MAX)), request.datacenter
            query = query_of(index=request.index, timeout_ms=wait_ms, datacenter=where)
            return Ask("GET", "/v1/applied", query), (
                lambda answer: flow_pb2.WaitAppliedResponse(index=int(answer["index"]), datacenter=where)
            )
        case flow_pb2.PutFlowsRequest():
            ask = Ask("POST", "/v1/flows", query_of(origin=request.origin), request.batch, BYTES)
            return ask, lambda answer: flow_pb2.PutFlowsResponse(records=answer["records"], index=answer["index"])
        case flow_pb2.UpdateFlowsRequest():
            return _update_request(request), _update_response
        case flow_pb2.DeleteFlowsRequest(keys=[key]):
            ask = Ask("DELETE", f"/v1/flows/{key.hex()}", query_of(origin=request.origin))
            return ask, lambda answer: flow_pb2.DeleteFlowsResponse(deleted=answer["deleted"], index=answer["index"])
        case flow_pb2.DeleteFlowsRequest():
            asked = conditions_of(request.filter) | {"origin": request.origin, "all": request.all}
            ask = Ask("DELETE", "/v1/flows", query_of(cursor=request.cursor.decode(), **asked))
            return ask, lambda answer: flow_pb2.DeleteFlowsResponse(
                cursor=answer["cursor"].encode(),
                **{name: answer[name] for name in ("deleted", "index", "looked_at", "places")},
            )
        case flow_pb2.GetFlowsRequest(keys=[key]):
            ask = Ask("GET", f"/v1/flows/{key.hex()}", _reading(request))
            return ask, lambda answer: flow_pb2.GetFlowsResponse(results=[{"found": True, "flow": _flow(answer)}])
        case flow_pb2.ListFlowsRequest():
            cursor, asked = request.cursor.decode("ascii", "replace"), conditions_of(request.filter)
            return Ask("GET", "/v1/flows", _reading(request, limit=request.limit, cursor=cursor, **asked)), _flows
        case flow_pb2.RankFlowsRequest():
            if request.order not in ORDERS:  # without an order, the node would treat this as a list request
                raise InvalidArgument("order", f"is {request.order!r}, must be one of {', '.join(ORDERS)}")
            query = _reading(request, limit=request.limit, order=request.order, **conditions_of(request.filter))
            return Ask("GET", "/v1/flows", query), _flows
        case flow_pb2.CountFlowsRequest():
            ask = Ask("GET", "/v1/flows/count", _reading(request, **conditions_of(request.filter)))
            return ask, lambda answer: _counts(answer, by_backend=request.by_backend, by_state=request.by_tcp_state)
        case link_pb2.ListLinksRequest():
            return Ask("GET", "/v1/links"), lambda answer: link_pb2.ListLinksResponse(
                links=[message_of(link_pb2.LinkStatus, link_from_json(item)) for item in answer["links"]]
            )
        case link_pb2.KeyConflictsRequest():
            return Ask("GET", "/v1/links/conflicts"), lambda answer: link_pb2.KeyConflictsResponse(
                conflicts=map(_conflict, answer["conflicts"]), total=int(answer["total"])
            )
        case link_pb2.ControlLinkRequest():
            if not request.datacenter:
                raise InvalidArgument("datacenter", "is empty")
            action = link_pb2.ControlLinkRequest.Action.Name(request.action).lower()
            path = f"/v1/links/{key_path(request.datacenter)}/{action}"
            return Ask("POST", path, body=b"{}", content_type=JSON), lambda answer: link_pb2.ControlLinkResponse(
                index=int(answer["index"]), flows=int(answer["flows"]), left=int(answer["left"])
            )
    raise TypeError(f"{type(request).__name__} is not supported over REST")


def bytes_from_json(item: Mapping[str, Any], name: str) -> bytes:
    text = str(item.get(name, ""))
    return base64.b64decode(text) if item.get(f"{name}_encoding") == "base64" else text.encode()


def _members(answer: Any) -> cluster_pb2.MembersResponse:
    known = cluster_pb2.Member.DESCRIPTOR.fields_by_name  # newer nodes may send additional fields
    found = ({name: item[name] for name in known} | {"id": parse_id(item["id"])} for item in answer["members"])
    members = [cluster_pb2.Member(**fields) for fields in found]
    return cluster_pb2.MembersResponse(members=members, joint=bool(answer["changing"]))


def _reading(request: Any, **query: Any) -> dict[str, str | int | list[str]]:
    return query_of(consistency="stale" if request.consistency == flow_pb2.STALE else "", **query)


def _flow(item: Any) -> flow_pb2.FlowRecord:
    entry = entry_from_json(item)
    message = record_to_message(entry.record, entry.origin)
    message.id = entry.id
    return message


def _update_request(request: flow_pb2.UpdateFlowsRequest) -> Ask:
    ttl = f"{request.ttl_ms}ms" if request.ttl_ms else ""
    query = query_of(origin=request.origin, if_backend=request.if_backend, ttl=ttl)
    if request.fields:
        query |= query_of(fields=list(request.fields), create=request.if_absent, if_unassigned=request.if_unassigned)
        return Ask("PATCH", "/v1/flows", query, request.batch, BYTES)
    return Ask("POST", "/v1/flows", query | query_of(if_absent=request.if_absent), request.batch, BYTES)


def _update_response(body: Any) -> flow_pb2.UpdateFlowsResponse:
    response = flow_pb2.UpdateFlowsResponse(index=body["index"], records=body["records"])
    response.applied = bytes(bool(result["applied"]) for result in body["results"])
    for result in body["results"]:
        response.results.add(applied=result["applied"], flow=_flow(result["flow"]) if "flow" in result else None)
    return response


def _flows(answer: Any) -> flow_pb2.ListFlowsResponse:
    return flow_pb2.ListFlowsResponse(flows=map(_flow, answer["flows"]), cursor=str(answer.get("cursor", "")).encode())


def _counts(answer: Any, *, by_backend: bool, by_state: bool) -> flow_pb2.CountFlowsResponse:
    """Converts flow counts from JSON to the gRPC response. REST always groups by both backend and TCP state, so the
    groups are merged as requested."""
    groups: Counter[tuple[int, bytes, int, str]] = Counter()
    for one in answer["counts"] if by_backend or by_state else ():
        end = one.get("backend") if by_backend else None
        backend = (b"", 0) if end is None else (parse_address(end["address"], "backend"), int(end["port"]))
        state = TcpState[one["tcp_state"]] if by_state else 0
        groups[state, *backend, str(one.get("backend_name", "")) if by_backend else ""] += int(one["flows"])
    found = flow_pb2.CountFlowsResponse(flows=int(answer["flows"]))
    for (state, address, port, name), flows in groups.most_common():
        count = found.counts.add(flows=flows, tcp_state=state, backend_name=name)
        if address:
            count.backend.address, count.backend.port = address, port
    return found


def _conflict(item: Mapping[str, Any]) -> link_pb2.KeyConflict:
    won, lost = _write(item["won"]), _write(item["lost"])
    return link_pb2.KeyConflict(key=bytes_from_json(item, "key"), seen_ms=int(item["seen_ms"]), won=won, lost=lost)


def _write(item: Mapping[str, Any]) -> link_pb2.KeyConflict.Write:
    return link_pb2.KeyConflict.Write(
        datacenter=item["datacenter"],
        written_ms=int(item["written_ms"]),
        value=bytes_from_json(item, "value"),
        size=int(item["size"]),
        deleted=bool(item["deleted"]),
    )


def classify_answer(status: int, body: bytes) -> Failed:
    """Classifies an HTTP error response for the retry loop."""
    try:
        error = json.loads(body)["error"]
        code, message = Code(error["code"]), str(error["message"])
    except (ValueError, KeyError, TypeError):
        text = f"received HTTP {status} from a server that is not a Rocinante node: check the REST address"
        if status < 500:
            return Failed(FailedPrecondition(text), Next.STOP)
        return Failed(Unavailable(text), Next.ELSEWHERE, unknown=True, node_down=True)
    if code is Code.NOT_FOUND and message.startswith(NO_SUCH_PATH):
        text = f"{message}: the node may be older than this client"
        if not _OWN_PATH.match(message, len(NO_SUCH_PATH)):
            text = f"{message}: specify the REST address without a path, such as http://127.0.0.1:8001"
        return Failed(FailedPrecondition(text), Next.STOP)
    return answered(code, message)


def _broken(error: httpx.HTTPError) -> Failed:
    """Classifies a connection error for the retry loop. The request was definitely not executed only if the connection
    was never established."""
    words = str(error) or type(error).__name__
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout):
        text = "connection refused: is the node running?" if "refused" in words else f"cannot connect ({words})"
        return Failed(Unavailable(text), Next.ELSEWHERE, node_down=True)
    if isinstance(error, httpx.TimeoutException):
        return Failed(OutcomeUnknown("timed out waiting for a response"), Next.ELSEWHERE, unknown=True, node_down=True)
    if isinstance(error, httpx.UnsupportedProtocol | httpx.LocalProtocolError):
        return Failed(InvalidArgument("request", words), Next.STOP)
    return Failed(Unavailable(f"connection lost ({words})"), Next.ELSEWHERE, unknown=True, node_down=True)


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
        self._headers = bearer(token)
        self._lock = threading.Lock()
        self._stamps: tuple[object, ...] = ()
        self._before: httpx.Client | None = None
        """The pool that was in use before the TLS files changed. It stays open so that its in-flight requests can
        finish."""
        self._pool: httpx.Client | None = None

    def _open(self) -> httpx.Client:
        bounds = httpx.Limits(
            max_connections=CLIENT_REST_CONNECTIONS_MAX, max_keepalive_connections=CLIENT_REST_CONNECTIONS_MAX
        )
        verify: ssl.SSLContext | bool = self._tls
        if self._files is not None and self._tls:
            self._stamps = self._files.stamps()
            verify = client_context(self._files)
        # Ignore proxy environment variables, which are not meant for cluster connections.
        return httpx.Client(
            headers=self._headers, limits=bounds, trust_env=False, follow_redirects=False, verify=verify
        )

    def after_fork(self) -> None:
        """Drops the parent's connection pools in a forked child, which opens its own connections on demand."""
        self._lock = threading.Lock()
        self._pool = self._before = None

    def keep_only(self, _endpoints: Sequence[str]) -> None:
        """Does nothing, because idle HTTP connections expire on their own."""

    def http(self) -> httpx.Client:
        with self._lock:
            if self._pool is None:
                self._pool = self._open()
            return self._pool

    def _renew(self) -> None:
        """Replaces the connection pool if the TLS files have changed and are valid. Runs after a connection has failed
        or broken."""
        if self._files is None or not self._tls or self._stamps == self._files.stamps():
            return
        with self._lock:
            if self._pool is None or self._pool.is_closed:
                return
            try:
                pool = self._open()
            except ConfigError:  # a certificate and its key are rarely replaced atomically
                self._stamps = ()
                return
            over, self._before, self._pool = self._before, self._pool, pool
        if over is not None:
            over.close()

    def call(self, method: Method[Q, R], request: Q, attempt: Try) -> R:
        """Makes one attempt of a gRPC method, or of a plain `HTTP` request, over REST. Raises `AttemptFailed`."""
        try:
            ask, read = carried(request)
        except InvalidArgument as error:
            raise Failed(error, Next.STOP) from None
        body = self._content(ask, attempt)
        try:
            answer: R = read(json.loads(body))
        except (KeyError, TypeError, ValueError):
            text = f"invalid response to {method.name} ({ask.path}): check the REST address"
            raise Failed(Unavailable(text), Next.ELSEWHERE, unknown=True, node_down=True) from None
        return answer

    def _content(self, ask: Ask, attempt: Try) -> bytes:
        """Sends one HTTP request and returns the response body. Raises `AttemptFailed`."""
        url = attempt.endpoint + ask.path + (f"?{httpx.QueryParams(ask.query)}" if ask.query else "")
        ends_s = time.monotonic() + attempt.timeout_s
        try:
            with self.http().stream(
                ask.method,
                url,
                content=ask.body or None,
                headers=ask.headers(attempt.timeout_s, attempt.ref),
                timeout=attempt.timeout_s,
            ) as answer:
                body = self._read(answer, ends_s)
                status, leader = answer.status_code, answer.headers.get(LEADER_HEADER, "")
        except httpx.HTTPError as error:
            self._renew()
            raise _broken(error) from None
        except RuntimeError as error:  # httpx raises this if another thread has closed the client
            began = isinstance(error, httpx.StreamError)
            raise Failed(Unavailable(f"this client is closed ({error})"), Next.STOP, unknown=began) from None
        if leader:
            self._saw_leader(leader)
        if status >= 300:
            raise classify_answer(status, body)
        return body

    def _read(self, answer: httpx.Response, ends_s: float) -> bytes:
        parts, size = [], 0
        for part in answer.iter_bytes():
            parts.append(part)
            size += len(part)
            if size > CLIENT_REST_BODY_BYTES_MAX:
                text = f"the response exceeds {CLIENT_REST_BODY_BYTES_MAX} bytes: {ASKS_FOR_PAGES} the results with limit"
                raise Failed(ResourceExhausted(text), Next.STOP, unknown=True)
            if time.monotonic() > ends_s:
                text = "timed out while reading the response"
                raise Failed(OutcomeUnknown(text), Next.ELSEWHERE, unknown=True, node_down=True)
        return b"".join(parts)

    def close(self) -> None:
        with self._lock:
            for pool in (self._pool, self._before):
                if pool is not None:
                    pool.close()
