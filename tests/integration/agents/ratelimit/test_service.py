"""Tests of the rate limit service's gRPC and HTTP responses, over real connections and with the counters of a single
process."""

import asyncio
import http.client
import json
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any, cast

import grpc
import pytest

from rocinante.agents.ratelimit import constants
from rocinante.agents.ratelimit.config import load_rules
from rocinante.agents.ratelimit.metrics import RatelimitCounters
from rocinante.agents.ratelimit.rules import LimitDefinition, TimeUnit
from rocinante.agents.ratelimit.server import (
    HEALTH_CHECK_METHOD,
    RATE_LIMIT_METHOD,
    RatelimitHttpHandler,
    RatelimitServer,
)
from rocinante.agents.ratelimit.service import (
    DescriptorStatus,
    RatelimitDecider,
    RatelimitVerdict,
    encode_current_limit,
)
from rocinante.client.rate_limits import RateLimitClient
from rocinante.net.http1 import HttpReply, HttpRequest
from rocinante.net.tls_manager import TlsManager
from rocinante.pb.envoy import ratelimit_pb2 as pb
from rocinante.ratelimit import LimitCounts
from tests.support.ca import CertificateAuthority

LIMITS_YAML = """
domain: shop
descriptors:
  - key: user
    rate_limit: {unit: day, requests_per_unit: 3, name: users}
  - key: user
    value: vip
    rate_limit: {unlimited: true}
  - key: address
    rate_limit: {unit: day, requests_per_unit: 10}
  - key: try
    shadow_mode: true
    rate_limit: {unit: day, requests_per_unit: 1}
  - key: team
    rate_limit: {unit: day, requests_per_unit: 1, replaces: [{name: users}]}
  - key: model
    quota_mode: true
    rate_limit: {unit: day, requests_per_unit: 2}
"""
OK, OVER = pb.RateLimitResponse.OK, pb.RateLimitResponse.OVER_LIMIT


class LocalLimits:
    """A fake `client.limits` that counts locally and does not synchronize with other processes."""

    def __init__(self) -> None:
        self._counts = LimitCounts(b"12345678")
        self.rejections: list[tuple[str, str]] = []

    def now_ms(self) -> int:
        return 1_800_000_000_000

    def decide(
        self, window: int, digest: bytes, limit: int, units: int, already_used: bool = False
    ) -> tuple[bool, int]:
        return self._counts.take(window, digest, limit, units, already_used)

    def credit(self, window: int, digest: bytes, units: int) -> tuple[int, int]:
        return self._counts.refund(window, digest, units)

    def refused(self, _window: int, _digest: bytes, name: str, key: str, _limit: int, _units: int) -> None:
        self.rejections.append((name, key))


class ServiceRunner:
    def __init__(self, directory: Path, tls: TlsManager | None = None) -> None:
        """Creates the service. With `tls`, clients must also present a certificate."""
        self._tls = tls
        path = directory / "limits.yaml"
        path.write_text(LIMITS_YAML)
        self.limits, self.counters = LocalLimits(), RatelimitCounters()
        self.decider = RatelimitDecider(cast(RateLimitClient, self.limits), load_rules([path]), self.counters)
        self.port = 0
        self._started: Future[None] = Future()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), name="test-port")

    async def _serve(self) -> None:
        self._loop, self._stop_event = asyncio.get_running_loop(), asyncio.Event()
        handler = RatelimitHttpHandler(self.decider, self.counters, lambda: "", lambda: "figures\n")
        port = RatelimitServer(self.decider, handler, tls=self._tls, requires_client_certificate=self._tls is not None)
        self.port = port.listen("127.0.0.1", 0)
        await port.start()
        self._started.set_result(None)
        await self._stop_event.wait()
        await port.stop(1)

    def start(self) -> None:
        self._thread.start()
        self._started.result(30)

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._stop_event.set)
        self._thread.join()

    def send_request(self, *descriptors: str, hits: int = 0, **descriptor_fields: Any) -> pb.RateLimitResponse:
        request = pb.RateLimitRequest(domain=b"shop", hits_addend=hits)
        for text in descriptors:
            descriptor = request.descriptors.add(**descriptor_fields)
            for entry in text.split(","):
                key, _, value = entry.partition("=")
                descriptor.entries.add(key=key.encode(), value=value.encode("latin-1"))
        return pb.RateLimitResponse.FromString(self.decider.decide(request.SerializeToString()).encode())


@pytest.fixture
def service(tmp_path: Path) -> Iterator[ServiceRunner]:
    runner = ServiceRunner(tmp_path)
    runner.start()
    yield runner
    runner.stop()


def test_grpc_response_reports_remaining_quota(service: ServiceRunner) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{service.port}") as channel:
        decide = channel.unary_unary(RATE_LIMIT_METHOD)
        user_request = pb.RateLimitRequest(domain=b"shop")
        # A header may contain arbitrary bytes.
        user_request.descriptors.add().entries.add(key=b"user", value=b"\xff\xfe")
        responses = [
            pb.RateLimitResponse.FromString(decide(user_request.SerializeToString(), timeout=30)) for _ in range(5)
        ]
        assert [response.overall_code for response in responses] == [OK] * 3 + [OVER] * 2
        assert [response.statuses[0].limit_remaining for response in responses] == [2, 1, 0, 0, 0]
        assert (
            responses[0].statuses[0].current_limit.requests_per_unit,
            responses[0].statuses[0].current_limit.unit,
        ) == (
            3,
            4,
        )
        assert 0 < responses[0].statuses[0].duration_until_reset.seconds <= 86_400
        assert [header.key for header in responses[4].response_headers_to_add] == ["retry-after"]
        assert service.limits.rejections[0] == ("shop.user", "user=\\xff\\xfe")
        for health_request in (b"", b"\x0a\x09ratelimit"):
            assert channel.unary_unary(HEALTH_CHECK_METHOD)(health_request, timeout=30) == b"\x08\x01"
        for method, request, code in (
            (RATE_LIMIT_METHOD, b"\xff", grpc.StatusCode.INVALID_ARGUMENT),
            (RATE_LIMIT_METHOD, b"", grpc.StatusCode.INVALID_ARGUMENT),
            ("/other/Method", b"", grpc.StatusCode.UNIMPLEMENTED),
        ):
            with pytest.raises(grpc.RpcError) as error:
                channel.unary_unary(method)(request, timeout=30)
            assert error.value.code() == code  # type: ignore[attr-defined]  # the error is also a completed call


def test_rejected_request_consumes_no_quota(service: ServiceRunner) -> None:
    assert service.send_request("user=ann", "address=1", hits=3).overall_code == OK
    rejected = service.send_request("address=1", "user=ann")
    assert rejected.overall_code == OVER
    assert [(status.code, status.limit_remaining) for status in rejected.statuses] == [(OK, 7), (OVER, 0)]
    assert service.send_request("address=1", hits=7).overall_code == OK
    assert service.send_request("address=1").overall_code == OVER


def test_duplicate_descriptors_are_summed(service: ServiceRunner) -> None:
    """Envoy sends a descriptor twice if a route and its virtual host have the same action."""
    assert service.send_request("user=ann", "user=ann").overall_code == OK
    rejected = service.send_request("user=ann", "user=ann")
    assert [(status.code, status.limit_remaining) for status in rejected.statuses] == [(OK, 1), (OVER, 0)]
    assert rejected.overall_code == OVER
    assert service.send_request("user=ann").overall_code == OK, "the rejected request consumed no quota"
    assert service.counters.rules["shop", "user"].total_hits == 5


def test_hits_reported_after_response_count_toward_limit(service: ServiceRunner) -> None:
    """Envoy checks the limit with 0 hits before a request and reports the tokens afterward (`apply_on_stream_done`)."""
    cost = pb.Descriptor.Number(value=4)
    allowed = 0
    for _ in range(5):
        if service.send_request("address=1", hits_addend=pb.Descriptor.Number(value=0)).overall_code == OK:
            allowed += 1
            service.send_request("address=1", hits_addend=cost)
    assert allowed == 3
    rule_stats = service.counters.rules["shop", "address"]
    assert (rule_stats.total_hits, rule_stats.within_limit, rule_stats.near_limit, rule_stats.over_limit) == (
        12,
        10,
        2,
        2,
    )
    assert service.limits.rejections[-1] == ("shop.address", "address=1")
    assert service.send_request("address=2", "user=ann", hits_addend=cost).overall_code == OVER
    assert service.send_request("address=2", hits=7).overall_code == OVER, "each limit was charged"


def test_cost_is_not_charged_for_rejected_request(service: ServiceRunner) -> None:
    service.send_request("user=ann", hits=3)
    request = pb.RateLimitRequest(domain=b"shop")
    for key, value in ((b"user", b"ann"), (b"address", b"1")):
        request.descriptors.add().entries.add(key=key, value=value)
    request.descriptors[1].hits_addend.value = 10
    assert not service.decider.decide(request.SerializeToString()).is_allowed
    assert service.send_request("address=1", hits=10).overall_code == OK


def test_rejection_reports_zero_remaining_for_exceeded_limit(service: ServiceRunner) -> None:
    """Envoy reports the limit with the lowest remaining quota to its client."""
    service.send_request("address=1", hits=8)
    rejected = service.send_request("user=ann", "address=1", hits=3)
    assert [(status.code, status.limit_remaining) for status in rejected.statuses] == [(OK, 3), (OVER, 0)]


def test_quota_mode_allows_while_any_quota_remains(service: ServiceRunner) -> None:
    assert service.send_request("model=a", hits=2).overall_code == OK
    response = service.send_request("model=a", "model=b")
    assert (response.overall_code, [status.code for status in response.statuses]) == (OK, [OVER, OK])
    assert not service.limits.rejections, "no request was rejected"
    assert service.send_request("model=a").overall_code == OVER
    assert service.send_request("model=a", "model=b").overall_code == OK
    assert service.send_request("model=a", "model=b").overall_code == OVER
    assert service.send_request("model=c", "user=ann", hits=3).overall_code == OVER
    assert service.send_request("model=c", "user=ann", hits=2).overall_code == OK


def test_zero_hits_consume_no_quota_and_negative_hits_refund_it(service: ServiceRunner) -> None:
    assert service.send_request("user=ann", hits=4).overall_code == OVER
    assert service.send_request("user=ann", hits=3).statuses[0].limit_remaining == 0
    assert service.send_request("user=ann", hits_addend=pb.Descriptor.Number(value=0)).overall_code == OK
    assert service.send_request("user=ann", hits=2, is_negative_hits=True).statuses[0].limit_remaining == 2
    assert service.send_request("user=ann", hits=9, is_negative_hits=True).statuses[0].limit_remaining == 3
    assert service.counters.rules["shop", "user"].given_back == 3


def test_service_honors_unlimited_shadow_replace_and_override_options(service: ServiceRunner) -> None:
    for _ in range(5):
        assert service.send_request("user=vip").statuses[0].limit_remaining == 2**32 - 1
        assert service.send_request("nobody=1").overall_code == OK
    responses = [service.send_request("try=1") for _ in range(3)]
    assert [(response.overall_code, response.statuses[0].shadow_over_limit) for response in responses] == [
        (OK, False),
        (OK, True),
        (OK, True),
    ]
    rule_stats = service.counters.rules["shop", "try"]
    assert (rule_stats.total_hits, rule_stats.within_limit, rule_stats.over_limit, rule_stats.shadow_mode) == (
        3,
        1,
        2,
        2,
    )
    assert service.send_request("user=ann", "team=1").overall_code == OK
    assert service.send_request("user=ann", hits=3).overall_code == OK, "the limit `users` was replaced and not charged"
    override = pb.Descriptor.Limit(requests_per_unit=1, unit=1)
    assert [service.send_request("own=1", limit=override).overall_code for _ in range(2)] == [OK, OVER]


def test_shadow_mode_rejects_no_requests(service: ServiceRunner) -> None:
    service.decider = RatelimitDecider(
        cast(RateLimitClient, service.limits), service.decider.rules, service.counters, is_shadow=True
    )
    responses = [service.send_request("user=ann", "address=1", hits=2) for _ in range(3)]
    assert {response.overall_code for response in responses} == {OK}
    assert [response.statuses[0].shadow_over_limit for response in responses] == [False, True, True]
    assert service.counters.rules["shop", "user"].shadow_mode == 4


def test_unknown_domain_is_logged_once(service: ServiceRunner, caplog: pytest.LogCaptureFixture) -> None:
    request = pb.RateLimitRequest(domain=b"shpo")
    for value in (b"ann", b"bob"):
        request.descriptors.add().entries.add(key=b"user", value=value)
        assert service.decider.decide(request.SerializeToString()).is_allowed
    assert [record.message for record in caplog.records] == [
        "allowing all requests for unknown domain 'shpo'; the limit files define shop"
    ]


def test_long_key_counts_fully_but_displays_truncated(service: ServiceRunner) -> None:
    """Clients control the keys. Formatting a long key in full would exceed Envoy's timeout."""
    key = "user=" + "é" * 100_000
    assert [service.send_request(key).overall_code for _ in range(4)] == [OK, OK, OK, OVER]
    assert service.send_request(f"{key}e").overall_code == OK, "this is a different key"
    assert len(service.limits.rejections[-1][1]) <= 4 * constants.DISPLAY_BYTES_MAX


def test_near_limit_hits_are_counted(service: ServiceRunner) -> None:
    for _ in range(11):
        service.send_request("address=2")
    rule_stats = service.counters.rules["shop", "address"]
    assert (rule_stats.total_hits, rule_stats.within_limit, rule_stats.near_limit, rule_stats.over_limit) == (
        11,
        10,
        2,
        1,
    )


def test_http_endpoints_return_statuses_and_ratelimit_headers(service: ServiceRunner) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", service.port, timeout=30)

    def get(path: str, method: str = "GET", body: str | None = None, **headers: str) -> tuple[int, dict[str, str], str]:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, dict(response.getheaders()), response.read().decode()

    status, headers, _ = get("/limit/shop?user=ann")
    assert status == 200
    assert (headers["RateLimit-Limit"], headers["RateLimit-Remaining"]) == ("3", "2")
    assert 0 < int(headers["RateLimit-Reset"]) <= 86_400
    assert get("/limit/shop?user=ann", "POST", "a body")[0] == 200
    assert get("/auth/shop?user=@x-user", **{"X-User": "ann"})[0] == 200
    assert get("/auth/shop?user=@x-user", **{"X-User": "ann"})[0] == 403
    assert get("/auth/shop?user=@x-user")[0] == 200, "the limit does not apply without the header"
    assert get("/auth/shop?user=@x-user", **{"X-User": "ann&x=1"})[0] == 200
    assert ("shop.user", "user=ann") in service.limits.rejections
    status, headers, body = get("/limit/shop?user=ann")
    assert (status, headers["Retry-After"], body) == (429, headers["RateLimit-Reset"], "too many requests\n")
    request = {"domain": "shop", "descriptors": [{"entries": [{"key": "user", "value": "bob"}]}], "hitsAddend": 3}
    status, _, body = get("/json", "POST", json.dumps(request))
    assert (status, json.loads(body)["statuses"][0]["currentLimit"]) == (
        200,
        {"requestsPerUnit": 3, "unit": "DAY", "name": "users"},
    )
    assert get("/json", "POST", json.dumps(request))[0] == 429
    for path, expected in (
        ("/healthcheck", 200),
        ("/ready", 200),
        ("/metrics", 200),
        ("/rlconfig", 200),
        ("/none", 404),
        ("/limit/", 400),
        ("/limit/shop", 400),
        ("/json", 400),
    ):
        assert get(path)[0] == expected, path
    for body in (
        "",
        "[]",
        '{"domain": "shop"}',
        '{"domain": "shop", "descriptors": 5}',
        '{"domain": "shop", "hits_addend": 1e999, "descriptors": []}',
        "[" * 100_000,
    ):
        assert get("/json", "POST", body)[0] == 400
    connection.close()


def status_with_headers(service: ServiceRunner, path: str, *values: str) -> int:
    """Sends a request with one `x-user` header per value and returns the response status."""
    connection = http.client.HTTPConnection("127.0.0.1", service.port, timeout=30)
    try:
        connection.putrequest("GET", path)
        for value in values:
            connection.putheader("X-User", value)
        connection.endheaders()
        return connection.getresponse().status
    finally:
        connection.close()


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("key", "limit"), [("user", 3), ("model", 2)])
def test_repeated_header_counts_each_value(service: ServiceRunner, key: str, limit: int, order: int) -> None:
    statuses = [status_with_headers(service, f"/auth/shop?{key}=@x-user", *["ann", str(n)][::order]) for n in range(5)]
    assert statuses == [200] * limit + [403] * (5 - limit)


def test_repeated_header_counts_equal_values_once(service: ServiceRunner) -> None:
    statuses = [status_with_headers(service, "/limit/shop?user=@x-user", *["ann"] * 20) for _ in range(4)]
    assert statuses == [200, 200, 200, 429]
    assert status_with_headers(service, "/limit/shop?user=@x-user", "vip", "ann") == 429


def test_repeated_header_over_value_limit_is_rejected(service: ServiceRunner) -> None:
    values = [str(n) for n in range(constants.HEADER_VALUES_MAX + 1)]
    assert status_with_headers(service, "/auth/shop?user=@x-user", *values[1:]) == 200
    assert status_with_headers(service, "/auth/shop?user=@x-user", *values) == 403
    assert status_with_headers(service, "/limit/shop?user=@x-user", *values) == 400


def test_rlconfig_matches_envoyproxy_format(service: ServiceRunner) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", service.port, timeout=30)
    connection.request("GET", "/rlconfig")
    lines = connection.getresponse().read().decode().splitlines()
    connection.close()
    assert "shop.try: unit=DAY requests_per_unit=1, shadow_mode: true, quota_mode: false" in lines
    assert "shop.user_vip: unit=UNKNOWN requests_per_unit=0, shadow_mode: false, quota_mode: false" in lines
    assert len(lines) == service.decider.rules.count


def get_first_status(connection: http.client.HTTPConnection) -> int:
    connection.request("GET", "/limit/shop?user=ann")
    return connection.getresponse().status


def test_tls_requires_client_certificate(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    service = ServiceRunner(tmp_path, ca.tls())
    service.start()
    pem, target = ca.files("envoy").read_contents(), f"127.0.0.1:{service.port}"
    request = pb.RateLimitRequest(domain=b"shop")
    request.descriptors.add().entries.add(key=b"user", value=b"ann")
    try:
        for has_certificate in (True, False):
            pair = (pem.key, pem.certificate) if has_certificate else (None, None)
            context = ssl.create_default_context(cafile=str(ca.path))
            if has_certificate:
                context.load_cert_chain(ca.files("envoy").certificate or "", ca.files("envoy").key)
            connection = http.client.HTTPSConnection("127.0.0.1", service.port, timeout=30, context=context)
            with grpc.secure_channel(target, grpc.ssl_channel_credentials(pem.authority, *pair)) as channel:
                decide = channel.unary_unary(RATE_LIMIT_METHOD)
                if has_certificate:
                    assert pb.RateLimitResponse.FromString(decide(request.SerializeToString(), timeout=30)).statuses
                    assert get_first_status(connection) == 200
                else:
                    with pytest.raises(grpc.RpcError, match="certificate"):
                        decide(request.SerializeToString(), timeout=30)
                    assert get_first_status(connection) == 403
            connection.close()
    finally:
        service.stop()


def test_domain_may_contain_non_ascii_characters(tmp_path: Path) -> None:
    """curl sends such characters unescaped, whereas browsers percent-encode them."""
    path = tmp_path / "limits.yaml"
    path.write_text("domain: café\ndescriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 0}}]")
    counters = RatelimitCounters()
    handler = RatelimitHttpHandler(
        RatelimitDecider(cast(RateLimitClient, LocalLimits()), load_rules([path]), counters), counters, str, str
    )
    for domain in ("café".encode().decode("latin-1"), "caf%C3%A9"):
        reply = handler.handle_request(HttpRequest("GET", f"/limit/{domain}", b"user=ann", {}))
        assert cast(HttpReply, reply).status == 429


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET nothing\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nContent-Length: x\r\n\r\n", b"400"),
        (b"POST /json HTTP/1.1\r\nContent-Length: 2\r\nContent-Length: 0\r\n\r\n{}", b"400"),
        (b"POST /json HTTP/1.1\r\nContent-Length: " + b"9" * 5_000 + b"\r\n\r\n", b"413"),
        (b"PATCH /limit/shop?user=ann HTTP/1.0\r\n\r\n", b"200"),
        (b"PROPFIND /limit/shop?user=ann HTTP/1.0\r\n\r\n", b"200"),
        (b"GET /auth/shop?user=@x-user HTTP/1.0\r\nX-User: a\r\nX: " + b"x" * 33_000 + b"\r\n\r\n", b"200"),
        (b"POST /json HTTP/1.1\r\nTransfer-Encoding: gzip\r\n\r\n", b"501"),
        (b"POST /json HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n", b"400"),
        (b"POST /json HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0x5\r\n", b"400"),
        (b"POST /json HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{}\r\n", b"400"),
        (b"POST /json HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nfffffff\r\n", b"413"),
        (b"GET http://limits/ready HTTP/1.0\r\n\r\n", b"200"),
        (b"POST /json HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n", b"413"),
        (b"GET / HTTP/1.1\r\nX: " + b"x" * 70_000, b"431"),
        (b"GET /ready HTTP/1.0\r\n\r\n", b"200"),
        (b"GET /ready HTTP/1.1\r\n\r\nHEAD /ready HTTP/1.1\r\nConnection: close\r\n\r\n", b"200"),
    ],
)
def test_unusual_http_request_gets_status_and_connection_is_closed(
    service: ServiceRunner, sent: bytes, status: bytes
) -> None:
    import socket

    with socket.create_connection(("127.0.0.1", service.port), 30) as connection:
        connection.sendall(sent)
        response = b""
        while data := connection.recv(65_536):
            response += data
    assert response.startswith(b"HTTP/1.1 " + status)


def test_response_includes_ratelimit_headers_when_enabled() -> None:
    """The headers are for clients that understand those of envoyproxy/ratelimit."""
    limits = [LimitDefinition(60, TimeUnit.MINUTE), LimitDefinition(500, TimeUnit.DAY)]
    for is_over, number, remaining in ((False, 0, 58), (True, 1, 0)):
        statuses = [
            DescriptorStatus(False, limits[0], encode_current_limit(limits[0]), 58, 12),
            DescriptorStatus(is_over, limits[1], encode_current_limit(limits[1]), 0 if is_over else 100, 3_600),
        ]
        response = pb.RateLimitResponse.FromString(RatelimitVerdict(not is_over, statuses).encode(with_headers=True))
        resets_s = (12, 3_600)[number]
        expected = {
            "RateLimit-Limit": limits[number].requests,
            "RateLimit-Remaining": remaining,
            "RateLimit-Reset": resets_s,
        }
        expected |= {"retry-after": 3_600} if is_over else {}
        assert {header.key: int(header.value) for header in response.response_headers_to_add} == expected


def test_verdict_encoding_matches_protobuf() -> None:
    for requests, name, remaining, resets_s in (
        (0, "", 0, 1),
        (127, "a", 128, 59),
        (2**32 - 1, "é" * 200, 2**32 - 1, 2**25),
    ):
        limit = LimitDefinition(requests, TimeUnit.WEEK, name=name)
        for is_over, is_shadow in ((False, False), (True, False), (False, True)):
            status = DescriptorStatus(is_over, limit, encode_current_limit(limit), remaining, resets_s, is_shadow)
            expected = pb.RateLimitResponse(overall_code=OVER if is_over else OK)
            expected.statuses.add(code=OK)
            expected_status = expected.statuses.add(
                code=expected.overall_code, limit_remaining=remaining, shadow_over_limit=is_shadow
            )
            expected_status.current_limit.MergeFrom(
                pb.RateLimitResponse.RateLimit(requests_per_unit=requests, unit=7, name=name)
            )
            expected_status.duration_until_reset.seconds = resets_s
            if is_over:
                expected.response_headers_to_add.add(key="retry-after", value=str(resets_s))
            encoded = RatelimitVerdict(not is_over, [DescriptorStatus(), status]).encode()
            assert pb.RateLimitResponse.FromString(encoded) == expected
            assert encoded == expected.SerializeToString(deterministic=True)
