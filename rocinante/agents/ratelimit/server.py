"""The rate limit agent's listener. It serves gRPC for Envoy, and HTTP/1 for nginx, curl and other clients without gRPC.
The protocol is detected from the first bytes of each connection.

    GET /limit/shop?user=ann     200, or 429 if a limit is exceeded; accepts any method
    GET /auth/shop?user=@x-user  200 or 403, for nginx's `auth_request`; @x-user is the value of that header
    POST /json                   a JSON request in the format of envoyproxy/ratelimit
    GET /rlconfig                the active limits
    GET /healthcheck, /ready, /metrics

A rate limit request is answered in the same event loop iteration in which it arrives."""

from __future__ import annotations

import asyncio
import json
import math
import socket
from collections.abc import Callable, Mapping, Sequence
from itertools import product
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from rocinante.agents.ratelimit import bounds
from rocinante.agents.ratelimit.metrics import RatelimitTally
from rocinante.agents.ratelimit.rules import Descriptor, Entry, Unit, text_of
from rocinante.agents.ratelimit.service import Decider, SecretKeys, Verdict
from rocinante.errors import InvalidArgument
from rocinante.net.codes import Status
from rocinante.net.http1 import JSON, METRICS, HttpReply, HttpRequest, HttpServer
from rocinante.net.protocol_detect import Opening
from rocinante.net.server import Server
from rocinante.net.server_call import IncomingCall
from rocinante.net.tls import Tls
from rocinante.pb.envoy import ratelimit_pb2 as pb
from rocinante.ratelimit.redaction import is_secret_name

DECIDE: Final = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"
_NO_CERTIFICATE: Final = (
    b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 33\r\n\r\na client certificate is required\n"
)
HEALTH: Final = "/grpc.health.v1.Health/Check"
SERVING: Final = b"\x08\x01"
"""Encoded gRPC HealthCheckResponse with the status SERVING."""


class Port(Server):
    """The gRPC and HTTP/1 server of the rate limit agent. Use it only on the agent's event loop.

    With `requires_client_certificate`, clients must present a certificate signed by the CA in `tls`. With
    `with_headers`, Envoy adds the limit and the remaining hits to its responses."""

    def __init__(
        self,
        decider: Decider,
        answers: Answers,
        *,
        tls: Tls | None = None,
        wants_certificate: bool = False,
        with_headers: bool = False,
    ) -> None:
        super().__init__(self._take_call, tls=tls, http=_unused, quick={DECIDE: self._answer})
        self._decider, self._answers, self._wants_certificate = decider, answers, wants_certificate
        self._with_headers = with_headers
        self._methods: dict[str, Callable[[IncomingCall, bytes], None]] = {DECIDE: self._decide, HEALTH: _health}
        self._http1 = HttpServer(answers.answer)

    def opened(self, opening: Opening, *, is_http1: bool) -> None:
        transport = opening.transport
        if self._wants_certificate and not opening.refusal and not transport.get_extra_info("peercert"):
            opening.refusal = "a client certificate is required"
            if is_http1:
                transport.write(_NO_CERTIFICATE)
                transport.close()
                return
        if not is_http1 or opening.refusal:
            super().opened(opening, is_http1=is_http1)
            return
        session = self._http1.session()
        transport.set_protocol(session)
        session.connection_made(transport)
        session.data_received(opening.begun)

    async def stop(self, grace_s: float) -> None:
        self._http1.close()
        await super().stop(grace_s)

    # --- gRPC

    def _take_call(self, call: IncomingCall) -> None:
        method = self._methods.get(call.path)
        if method is None:
            call.finish(Status.UNIMPLEMENTED, f"unknown method; use {DECIDE}")
        else:
            call.on_message = method

    def _answer(self, message: bytes) -> bytes | None:
        """Decides a gRPC request on the fast path and returns the encoded response. Returns None for an invalid
        request, which `_handle_decide_call` then reports."""
        try:
            return self._decider.decide(message).encoded(with_headers=self._with_headers)
        except InvalidArgument:
            return None

    def _decide(self, call: IncomingCall, message: bytes) -> None:
        """Decides a gRPC request that the fast path did not handle because it arrived in several chunks or is
        invalid."""
        try:
            answer = self._decider.decide(message).encoded(with_headers=self._with_headers)
        except InvalidArgument as error:
            self._answers.tally.errors += 1
            call.finish(Status.INVALID_ARGUMENT, error.message)
        else:
            call.answer(answer)


def _health(call: IncomingCall, _message: bytes) -> None:
    call.answer(SERVING)


def _unused(connection: socket.socket, _client: tuple[Any, ...], _names: Sequence[str] | None) -> None:
    """Closes the connection. This placeholder exists because the base server requires an HTTP handler, while
    `RatelimitServer` serves HTTP/1 itself."""
    connection.close()


_LONG: Final = ("/metrics", "/rlconfig")
"""Paths whose responses can list thousands of rules. They are built on another thread so that they do not delay
decisions."""
_THERE: Final = "unknown path; use /limit/DOMAIN, /auth/DOMAIN, /json, /rlconfig, /healthcheck, /ready or /metrics\n"
_TOO_MANY_VALUES: Final = f"repeated headers have more than {bounds.HEADER_VALUES_MAX} distinct values\n"


class Answers:
    """Handles the HTTP requests of the rate limit agent.

    `get_not_ready_reason` returns why the agent is not ready, or "" if it is. `render_metrics` returns the metrics in
    Prometheus format."""

    def __init__(
        self, decider: Decider, tally: RatelimitTally, ready: Callable[[], str], metrics: Callable[[], str]
    ) -> None:
        self._decider, self.tally = decider, tally
        self._ready, self._metrics = ready, metrics

    def answer(self, request: HttpRequest) -> HttpReply | asyncio.Future[HttpReply]:
        """Returns the response to an HTTP request, or a future if the response is built on another thread."""
        if request.path in _LONG:
            return asyncio.get_running_loop().run_in_executor(None, self._long, request.path)
        root, _, domain = request.path[1:].partition("/")
        try:
            if root in ("limit", "auth"):
                return self._decide(unquote_to_bytes(domain.encode("latin-1")), request, is_auth=root == "auth")
            if request.path == "/json":
                return self._json(request)
        except InvalidArgument as error:
            self.tally.errors += 1
            return HttpReply(400, f"{error.message}\n")
        if request.path == "/healthcheck":
            return HttpReply(200, "OK\n")
        if request.path == "/ready":
            why = self._ready()
            return HttpReply(503, f"{why}\n") if why else HttpReply(200, "ready\n")
        return HttpReply(404, _THERE)

    def _long(self, path: str) -> HttpReply:
        return HttpReply(200, self._rules()) if path == "/rlconfig" else HttpReply(200, self._metrics(), METRICS)

    def _rules(self) -> str:
        rules, text = None, ""
        while rules is not self._decider.rules:  # retry if the rules were replaced and freed during the iteration
            rules = self._decider.rules
            text = "".join(map(_rule_line, rules.descriptors()))
        return text

    def _decide(self, domain: bytes, request: HttpRequest, *, is_auth: bool) -> HttpReply:
        """Decides a `/limit` or `/auth` request. Every value of a repeated header is counted, because the application
        may read any of them."""
        if not domain:
            raise InvalidArgument("domain", "is missing: /limit/DOMAIN?key=value")
        choices, secret_keys = _entries(request)
        if not choices:
            raise InvalidArgument("key", "is missing: /limit/DOMAIN?key=value")
        combinations = math.prod(map(len, choices))
        if not combinations:  # a header that the limit depends on is missing
            return HttpReply(200)
        if combinations > bounds.HEADER_VALUES_MAX:
            self.tally.errors += 1
            # nginx converts every status other than 401 and 403 to 500.
            return HttpReply(403 if is_auth else 400, _TOO_MANY_VALUES)
        # Use one request per value. In a single request, `replaces` and `quota_mode` would let one value exempt
        # another.
        for entries in product(*choices):
            asked = pb.RateLimitRequest(domain=domain)
            described = asked.descriptors.add()
            for key, value in entries:
                described.entries.add(key=key, value=value)
            verdict = self._decider.decide(asked.SerializeToString(), secret_keys)
            if not verdict.is_allowed:
                break
        return _reply(verdict, 403 if is_auth else 429)

    def _json(self, request: HttpRequest) -> HttpReply:
        if request.method != "POST":
            raise InvalidArgument("method", "must be POST")
        decision = self._decider.decide(_request_from(request.body).SerializeToString())
        return _reply(decision, 429)._replace(body=json.dumps(_shown(decision)) + "\n", kind=JSON)


def _rule_line(each: Descriptor) -> str:
    """Formats a rule as one line of `/rlconfig` output, in the format of envoyproxy/ratelimit."""
    if (limit := each.node.limit) is None:
        return ""
    unit = "UNKNOWN" if limit.is_unlimited else limit.unit.name
    modes = f"shadow_mode: {limit.is_shadow}, quota_mode: {limit.is_quota}".lower()
    return f"{text_of(each.domain)}.{each.rule}: unit={unit} requests_per_unit={limit.requests}, {modes}\n"


def _entries(request: HttpRequest) -> tuple[list[list[Entry]], SecretKeys]:
    """Parses the query string into the candidate descriptor entries for each key, in order. Also returns the keys whose
    headers carry credentials.

    A key that refers to a header has one entry per distinct value of that header, and none if the header is missing."""
    found, secret_keys = [], []
    for pair in request.query.split(b"&"):
        quoted, _, value = pair.partition(b"=")
        key = unquote_to_bytes(quoted)
        if value.startswith(b"@"):
            found.append([(key, each) for each in dict.fromkeys(request.values(value[1:].lower()))])
            if is_secret_name(value[1:]):
                secret_keys.append(key)
        elif pair:
            found.append([(key, unquote_to_bytes(value.replace(b"+", b" ")))])
    return found, tuple(secret_keys)


def _reply(decision: Verdict, refused: int) -> HttpReply:
    headers = decision.headers()
    if decision.is_allowed:
        return HttpReply(200, headers=headers)
    return HttpReply(refused, "too many requests\n", headers=[*headers, ("Retry-After", decision.wait_s)])


# --- protobuf JSON mapping


def _request_from(body: bytes) -> pb.RateLimitRequest:
    """Parses a RateLimitRequest from JSON. Raises InvalidArgument if the body is invalid."""
    try:
        given = json.loads(body)
        asked = pb.RateLimitRequest(domain=_bytes(given["domain"]), hits_addend=int(_of(given, "hits_addend", 0)))
        for each in given["descriptors"]:
            descriptor = asked.descriptors.add(is_negative_hits=bool(_of(each, "is_negative_hits", False)))
            for entry in each["entries"]:
                descriptor.entries.add(key=_bytes(entry["key"]), value=_bytes(entry.get("value", "")))
            if (hits := _of(each, "hits_addend", None)) is not None:
                descriptor.hits_addend.value = int(hits)
            if (limit := each.get("limit")) is not None:
                unit = limit["unit"]
                number = Unit[unit.upper()] if isinstance(unit, str) else Unit(unit)
                descriptor.limit.requests_per_unit = int(_of(limit, "requests_per_unit", 0))
                descriptor.limit.unit = number
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise InvalidArgument("body", f"is not a valid RateLimitRequest in JSON ({type(error).__name__}: {error})") from None
    return asked


def _of(given: Mapping[str, Any], name: str, default: Any) -> Any:
    """Returns a field of a JSON object by its snake_case protobuf name or its camelCase JSON name."""
    first, *others = name.split("_")
    return given.get(name, given.get(first + "".join(map(str.title, others)), default))


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


def _shown(answer: Verdict) -> dict[str, Any]:
    statuses = []
    for status in answer.statuses:
        shown: dict[str, Any] = {"code": "OVER_LIMIT" if status.is_over else "OK"}
        if (limit := status.limit) is not None:
            shown["currentLimit"] = {"requestsPerUnit": limit.requests, "unit": limit.unit.name}
            if limit.name:
                shown["currentLimit"]["name"] = limit.name
            shown["durationUntilReset"] = f"{status.resets_s}s"
        if status.left:
            shown["limitRemaining"] = status.left
        if status.is_shadow:
            shown["shadowOverLimit"] = True
        statuses.append(shown)
    return {"overallCode": "OK" if answer.is_allowed else "OVER_LIMIT", "statuses": statuses}
