"""The rate limit agent's listener. It serves gRPC for Envoy, and HTTP/1 for nginx, curl and other clients without gRPC.
The protocol is detected from the first bytes of each connection.

    GET /limit/shop?user=ann     200, or 429 if a limit is exceeded; accepts any method
    GET /auth/shop?user=@x-user  200 or 403, for nginx's `auth_request`; @x-user is the value of that header
    POST /json                   a JSON request in the format of envoyproxy/ratelimit
    GET /rlconfig                the active limits
    GET /healthcheck, /ready, /metrics

A rate limit request is answered in the same event loop iteration in which it arrives."""

import asyncio
import json
import math
import socket
from collections.abc import Callable, Mapping, Sequence
from itertools import product
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from rocinante.agents.ratelimit import constants
from rocinante.agents.ratelimit.metrics import RatelimitCounters
from rocinante.agents.ratelimit.rules import DescriptorEntry, RuleDescriptor, TimeUnit, decode_for_display
from rocinante.agents.ratelimit.service import RatelimitDecider, RatelimitVerdict, SecretKeys
from rocinante.errors import InvalidArgument
from rocinante.net.codes import GrpcStatus
from rocinante.net.http1 import JSON_CONTENT_TYPE, METRICS_CONTENT_TYPE, HttpReply, HttpRequest, HttpServer
from rocinante.net.protocol_detect import ProtocolDetector
from rocinante.net.server import AsyncGrpcServer
from rocinante.net.server_call import IncomingCall
from rocinante.net.tls_manager import TlsManager
from rocinante.pb.envoy import ratelimit_pb2 as pb
from rocinante.ratelimit.redaction import is_secret_name

RATE_LIMIT_METHOD: Final = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"
_NO_CERTIFICATE_RESPONSE: Final = (
    b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 33\r\n\r\na client certificate is required\n"
)
HEALTH_CHECK_METHOD: Final = "/grpc.health.v1.Health/Check"
SERVING_RESPONSE: Final = b"\x08\x01"
"""Encoded gRPC HealthCheckResponse with the status SERVING."""


class RatelimitServer(AsyncGrpcServer):
    """The gRPC and HTTP/1 server of the rate limit agent. Use it only on the agent's event loop.

    With `requires_client_certificate`, clients must present a certificate signed by the CA in `tls`. With
    `with_headers`, Envoy adds the limit and the remaining hits to its responses."""

    def __init__(
        self,
        decider: RatelimitDecider,
        http_handler: RatelimitHttpHandler,
        *,
        tls: TlsManager | None = None,
        requires_client_certificate: bool = False,
        with_headers: bool = False,
    ) -> None:
        super().__init__(
            self._dispatch_call,
            tls=tls,
            http=_close_connection,
            fast_methods={RATE_LIMIT_METHOD: self._decide_on_fast_path},
        )
        self._decider = decider
        self._http_handler = http_handler
        self._requires_client_certificate = requires_client_certificate
        self._with_headers = with_headers
        self._methods: dict[str, Callable[[IncomingCall, bytes], None]] = {
            RATE_LIMIT_METHOD: self._handle_decide_call,
            HEALTH_CHECK_METHOD: _handle_health_check,
        }
        self._http1 = HttpServer(http_handler.handle_request)

    def on_protocol_detected(self, detector: ProtocolDetector, *, is_http1: bool) -> None:
        transport = detector.transport
        if (
            self._requires_client_certificate
            and not detector.rejection_reason
            and not transport.get_extra_info("peercert")
        ):
            detector.rejection_reason = "a client certificate is required"
            if is_http1:
                transport.write(_NO_CERTIFICATE_RESPONSE)
                transport.close()
                return
        if not is_http1 or detector.rejection_reason:
            super().on_protocol_detected(detector, is_http1=is_http1)
            return
        session = self._http1.create_session()
        transport.set_protocol(session)
        session.connection_made(transport)
        session.data_received(detector.initial_data)

    async def stop(self, grace_s: float) -> None:
        self._http1.close()
        await super().stop(grace_s)

    # --- gRPC

    def _dispatch_call(self, call: IncomingCall) -> None:
        method = self._methods.get(call.path)
        if method is None:
            call.finish(GrpcStatus.UNIMPLEMENTED, f"unknown method; use {RATE_LIMIT_METHOD}")
        else:
            call.on_message = method

    def _decide_on_fast_path(self, message: bytes) -> bytes | None:
        """Decides a gRPC request on the fast path and returns the encoded response. Returns None for an invalid
        request, which `_handle_decide_call` then reports."""
        try:
            return self._decider.decide(message).encode(with_headers=self._with_headers)
        except InvalidArgument:
            return None

    def _handle_decide_call(self, call: IncomingCall, message: bytes) -> None:
        """Decides a gRPC request that the fast path did not handle because it arrived in several chunks or is
        invalid."""
        try:
            response = self._decider.decide(message).encode(with_headers=self._with_headers)
        except InvalidArgument as error:
            self._http_handler.counters.errors += 1
            call.finish(GrpcStatus.INVALID_ARGUMENT, error.message)
        else:
            call.respond(response)


def _handle_health_check(call: IncomingCall, _message: bytes) -> None:
    call.respond(SERVING_RESPONSE)


def _close_connection(connection: socket.socket, _client: tuple[Any, ...], _names: Sequence[str] | None) -> None:
    """Closes the connection. This placeholder exists because the base server requires an HTTP handler, while
    `RatelimitServer` serves HTTP/1 itself."""
    connection.close()


_SLOW_PATHS: Final = ("/metrics", "/rlconfig")
"""Paths whose responses can list thousands of rules. They are built on another thread so that they do not delay
decisions."""
_NOT_FOUND_BODY: Final = (
    "unknown path; use /limit/DOMAIN, /auth/DOMAIN, /json, /rlconfig, /healthcheck, /ready or /metrics\n"
)
_TOO_MANY_VALUES_BODY: Final = f"repeated headers have more than {constants.HEADER_VALUES_MAX} distinct values\n"


class RatelimitHttpHandler:
    """Handles the HTTP requests of the rate limit agent.

    `get_not_ready_reason` returns why the agent is not ready, or "" if it is. `render_metrics` returns the metrics in
    Prometheus format."""

    def __init__(
        self,
        decider: RatelimitDecider,
        counters: RatelimitCounters,
        get_not_ready_reason: Callable[[], str],
        render_metrics: Callable[[], str],
    ) -> None:
        self._decider, self.counters = decider, counters
        self._get_not_ready_reason, self._render_metrics = get_not_ready_reason, render_metrics

    def handle_request(self, request: HttpRequest) -> HttpReply | asyncio.Future[HttpReply]:
        """Returns the response to an HTTP request, or a future if the response is built on another thread."""
        if request.path in _SLOW_PATHS:
            return asyncio.get_running_loop().run_in_executor(None, self._build_rules_or_metrics_reply, request.path)
        root, _, domain = request.path[1:].partition("/")
        try:
            if root in ("limit", "auth"):
                return self._handle_limit_request(
                    unquote_to_bytes(domain.encode("latin-1")), request, is_auth=root == "auth"
                )
            if request.path == "/json":
                return self._handle_json_request(request)
        except InvalidArgument as error:
            self.counters.errors += 1
            return HttpReply(400, f"{error.message}\n")
        if request.path == "/healthcheck":
            return HttpReply(200, "OK\n")
        if request.path == "/ready":
            reason = self._get_not_ready_reason()
            return HttpReply(503, f"{reason}\n") if reason else HttpReply(200, "ready\n")
        return HttpReply(404, _NOT_FOUND_BODY)

    def _build_rules_or_metrics_reply(self, path: str) -> HttpReply:
        return (
            HttpReply(200, self._format_rules())
            if path == "/rlconfig"
            else HttpReply(200, self._render_metrics(), METRICS_CONTENT_TYPE)
        )

    def _format_rules(self) -> str:
        rules, text = None, ""
        while rules is not self._decider.rules:  # retry if the rules were replaced and freed during the iteration
            rules = self._decider.rules
            text = "".join(map(_format_rule, rules.iter_descriptors()))
        return text

    def _handle_limit_request(self, domain: bytes, request: HttpRequest, *, is_auth: bool) -> HttpReply:
        """Decides a `/limit` or `/auth` request. Every value of a repeated header is counted, because the application
        may read any of them."""
        if not domain:
            raise InvalidArgument("domain", "is missing: /limit/DOMAIN?key=value")
        candidates, secret_keys = _parse_query(request)
        if not candidates:
            raise InvalidArgument("key", "is missing: /limit/DOMAIN?key=value")
        combinations = math.prod(map(len, candidates))
        if not combinations:  # a header that the limit depends on is missing
            return HttpReply(200)
        if combinations > constants.HEADER_VALUES_MAX:
            self.counters.errors += 1
            # nginx converts every status other than 401 and 403 to 500.
            return HttpReply(403 if is_auth else 400, _TOO_MANY_VALUES_BODY)
        # Use one request per value. In a single request, `replaces` and `quota_mode` would let one value exempt
        # another.
        for entries in product(*candidates):
            proto_request = pb.RateLimitRequest(domain=domain)
            descriptor = proto_request.descriptors.add()
            for key, value in entries:
                descriptor.entries.add(key=key, value=value)
            verdict = self._decider.decide(proto_request.SerializeToString(), secret_keys)
            if not verdict.is_allowed:
                break
        return _build_response(verdict, 403 if is_auth else 429)

    def _handle_json_request(self, request: HttpRequest) -> HttpReply:
        if request.method != "POST":
            raise InvalidArgument("method", "must be POST")
        decision = self._decider.decide(_parse_json_request(request.body).SerializeToString())
        return _build_response(decision, 429)._replace(
            body=json.dumps(_verdict_to_json(decision)) + "\n", content_type=JSON_CONTENT_TYPE
        )


def _format_rule(descriptor: RuleDescriptor) -> str:
    """Formats a rule as one line of `/rlconfig` output, in the format of envoyproxy/ratelimit."""
    if (limit := descriptor.node.limit) is None:
        return ""
    unit = "UNKNOWN" if limit.is_unlimited else limit.unit.name
    modes = f"shadow_mode: {limit.is_shadow}, quota_mode: {limit.is_quota}".lower()
    return (
        f"{decode_for_display(descriptor.domain)}.{descriptor.rule}: unit={unit} requests_per_unit={limit.requests}, "
        f"{modes}\n"
    )


def _parse_query(request: HttpRequest) -> tuple[list[list[DescriptorEntry]], SecretKeys]:
    """Parses the query string into the candidate descriptor entries for each key, in order. Also returns the keys whose
    headers carry credentials.

    A key that refers to a header has one entry per distinct value of that header, and none if the header is missing."""
    candidates, secret_keys = [], []
    for pair in request.query.split(b"&"):
        raw_key, _, value = pair.partition(b"=")
        key = unquote_to_bytes(raw_key)
        if value.startswith(b"@"):
            candidates.append(
                [(key, header_value) for header_value in dict.fromkeys(request.header_values(value[1:].lower()))]
            )
            if is_secret_name(value[1:]):
                secret_keys.append(key)
        elif pair:
            candidates.append([(key, unquote_to_bytes(value.replace(b"+", b" ")))])
    return candidates, tuple(secret_keys)


def _build_response(decision: RatelimitVerdict, rejection_status: int) -> HttpReply:
    headers = decision.build_headers()
    if decision.is_allowed:
        return HttpReply(200, headers=headers)
    return HttpReply(
        rejection_status, "too many requests\n", headers=[*headers, ("Retry-After", decision.retry_after_s)]
    )


# --- protobuf JSON mapping


def _parse_json_request(body: bytes) -> pb.RateLimitRequest:
    """Parses a RateLimitRequest from JSON. Raises InvalidArgument if the body is invalid."""
    try:
        document = json.loads(body)
        proto_request = pb.RateLimitRequest(
            domain=_encode_string(document["domain"]), hits_addend=int(_get_json_field(document, "hits_addend", 0))
        )
        for descriptor_json in document["descriptors"]:
            descriptor = proto_request.descriptors.add(
                is_negative_hits=bool(_get_json_field(descriptor_json, "is_negative_hits", False))
            )
            for entry in descriptor_json["entries"]:
                descriptor.entries.add(key=_encode_string(entry["key"]), value=_encode_string(entry.get("value", "")))
            if (hits := _get_json_field(descriptor_json, "hits_addend", None)) is not None:
                descriptor.hits_addend.value = int(hits)
            if (limit := descriptor_json.get("limit")) is not None:
                unit = limit["unit"]
                time_unit = TimeUnit[unit.upper()] if isinstance(unit, str) else TimeUnit(unit)
                descriptor.limit.requests_per_unit = int(_get_json_field(limit, "requests_per_unit", 0))
                descriptor.limit.unit = time_unit
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise InvalidArgument(
            "body", f"is not a valid RateLimitRequest in JSON ({type(error).__name__}: {error})"
        ) from None
    return proto_request


def _get_json_field(document: Mapping[str, Any], name: str, default: Any) -> Any:
    """Returns a field of a JSON object by its snake_case protobuf name or its camelCase JSON name."""
    first_word, *remaining_words = name.split("_")
    return document.get(name, document.get(first_word + "".join(map(str.title, remaining_words)), default))


def _encode_string(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


def _verdict_to_json(verdict: RatelimitVerdict) -> dict[str, Any]:
    statuses = []
    for status in verdict.statuses:
        status_json: dict[str, Any] = {"code": "OVER_LIMIT" if status.is_over_limit else "OK"}
        if (limit := status.limit) is not None:
            status_json["currentLimit"] = {"requestsPerUnit": limit.requests, "unit": limit.unit.name}
            if limit.name:
                status_json["currentLimit"]["name"] = limit.name
            status_json["durationUntilReset"] = f"{status.reset_after_s}s"
        if status.remaining:
            status_json["limitRemaining"] = status.remaining
        if status.is_shadow:
            status_json["shadowOverLimit"] = True
        statuses.append(status_json)
    return {"overallCode": "OK" if verdict.is_allowed else "OVER_LIMIT", "statuses": statuses}
