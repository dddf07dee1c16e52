"""Tests of the rate limit service's gRPC and HTTP responses, over real connections and with the counters of a single
process."""

from __future__ import annotations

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

from rocinante.agents.ratelimit import bounds
from rocinante.agents.ratelimit.config import load_rules
from rocinante.agents.ratelimit.metrics import RatelimitTally
from rocinante.agents.ratelimit.rules import Limit, Unit
from rocinante.agents.ratelimit.server import DECIDE, HEALTH, Answers, Port
from rocinante.agents.ratelimit.service import Decider, DescriptorStatus, Verdict, encoded_limit
from rocinante.client.limits import Limits
from rocinante.net.http1 import HttpReply, HttpRequest
from rocinante.net.tls import Tls
from rocinante.pb.envoy import ratelimit_pb2 as pb
from rocinante.ratelimit import LimitCounts
from tests.support.ca import Authority

FILE = """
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


class Alone:
    """A fake `client.limits` that counts locally and does not synchronize with other processes."""

    def __init__(self) -> None:
        self._counts = LimitCounts(b"12345678")
        self.noted: list[tuple[str, str]] = []

    def now_ms(self) -> int:
        return 1_800_000_000_000

    def decide(
        self, window: int, digest: bytes, limit: int, units: int, already_used: bool = False
    ) -> tuple[bool, int]:
        return self._counts.take(window, digest, limit, units, already_used)

    def credit(self, window: int, digest: bytes, units: int) -> tuple[int, int]:
        return self._counts.give_back(window, digest, units)

    def refused(self, _window: int, _digest: bytes, name: str, key: str, _limit: int, _units: int) -> None:
        self.noted.append((name, key))


class Running:
    def __init__(self, directory: Path, tls: Tls | None = None) -> None:
        """Creates the service. With `tls`, clients must also present a certificate."""
        self._tls = tls
        path = directory / "limits.yaml"
        path.write_text(FILE)
        self.limits, self.tally = Alone(), RatelimitTally()
        self.decider = Decider(cast(Limits, self.limits), load_rules([path]), self.tally)
        self.port = 0
        self._started: Future[None] = Future()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), name="test-port")

    async def _serve(self) -> None:
        self._loop, self._ended = asyncio.get_running_loop(), asyncio.Event()
        answers = Answers(self.decider, self.tally, lambda: "", lambda: "figures\n")
        port = Port(self.decider, answers, tls=self._tls, wants_certificate=self._tls is not None)
        self.port = port.listen("127.0.0.1", 0)
        await port.start()
        self._started.set_result(None)
        await self._ended.wait()
        await port.stop(1)

    def start(self) -> None:
        self._thread.start()
        self._started.result(30)

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._ended.set)
        self._thread.join()

    def ask(self, *descriptors: str, hits: int = 0, **more: Any) -> pb.RateLimitResponse:
        asked = pb.RateLimitRequest(domain=b"shop", hits_addend=hits)
        for text in descriptors:
            described = asked.descriptors.add(**more)
            for entry in text.split(","):
                key, _, value = entry.partition("=")
                described.entries.add(key=key.encode(), value=value.encode("latin-1"))
        return pb.RateLimitResponse.FromString(self.decider.decide(asked.SerializeToString()).encoded())


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Running]:
    made = Running(tmp_path)
    made.start()
    yield made
    made.stop()


def test_envoy_is_told_what_is_left(running: Running) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        decide = channel.unary_unary(DECIDE)
        asked = pb.RateLimitRequest(domain=b"shop")
        asked.descriptors.add().entries.add(key=b"user", value=b"\xff\xfe")  # a header may contain arbitrary bytes
        answers = [pb.RateLimitResponse.FromString(decide(asked.SerializeToString(), timeout=30)) for _ in range(5)]
        assert [answer.overall_code for answer in answers] == [OK] * 3 + [OVER] * 2
        assert [answer.statuses[0].limit_remaining for answer in answers] == [2, 1, 0, 0, 0]
        assert (answers[0].statuses[0].current_limit.requests_per_unit, answers[0].statuses[0].current_limit.unit) == (
            3,
            4,
        )
        assert 0 < answers[0].statuses[0].duration_until_reset.seconds <= 86_400
        assert [header.key for header in answers[4].response_headers_to_add] == ["retry-after"]
        assert running.limits.noted[0] == ("shop.user", "user=\\xff\\xfe")
        for service in (b"", b"\x0a\x09ratelimit"):
            assert channel.unary_unary(HEALTH)(service, timeout=30) == b"\x08\x01"
        for method, request, code in (
            (DECIDE, b"\xff", grpc.StatusCode.INVALID_ARGUMENT),
            (DECIDE, b"", grpc.StatusCode.INVALID_ARGUMENT),
            ("/other/Method", b"", grpc.StatusCode.UNIMPLEMENTED),
        ):
            with pytest.raises(grpc.RpcError) as error:
                channel.unary_unary(method)(request, timeout=30)
            assert error.value.code() == code  # type: ignore[attr-defined]  # the error is also a completed call


def test_a_request_that_is_refused_uses_up_nothing(running: Running) -> None:
    assert running.ask("user=ann", "address=1", hits=3).overall_code == OK
    refused = running.ask("address=1", "user=ann")
    assert refused.overall_code == OVER
    assert [(status.code, status.limit_remaining) for status in refused.statuses] == [(OK, 7), (OVER, 0)]
    assert running.ask("address=1", hits=7).overall_code == OK
    assert running.ask("address=1").overall_code == OVER


def test_descriptors_that_count_together_are_added_up(running: Running) -> None:
    """Envoy sends a descriptor twice if a route and its virtual host have the same action."""
    assert running.ask("user=ann", "user=ann").overall_code == OK
    refused = running.ask("user=ann", "user=ann")
    assert [(status.code, status.limit_remaining) for status in refused.statuses] == [(OK, 1), (OVER, 0)]
    assert refused.overall_code == OVER
    assert running.ask("user=ann").overall_code == OK, "the rejected request consumed no quota"
    assert running.tally.rules["shop", "user"].total_hits == 5


def test_a_budget_that_is_charged_after_the_response_ends(running: Running) -> None:
    """Envoy checks the limit with 0 hits before a request and reports the tokens afterward (`apply_on_stream_done`)."""
    used = pb.Descriptor.Number(value=4)
    passed = 0
    for _ in range(5):
        if running.ask("address=1", hits_addend=pb.Descriptor.Number(value=0)).overall_code == OK:
            passed += 1
            running.ask("address=1", hits_addend=used)
    assert passed == 3
    figures = running.tally.rules["shop", "address"]
    assert (figures.total_hits, figures.within_limit, figures.near_limit, figures.over_limit) == (12, 10, 2, 2)
    assert running.limits.noted[-1] == ("shop.address", "address=1")
    assert running.ask("address=2", "user=ann", hits_addend=used).overall_code == OVER
    assert running.ask("address=2", hits=7).overall_code == OVER, "each limit was charged"


def test_a_cost_is_not_charged_where_another_limit_refuses_the_request(running: Running) -> None:
    running.ask("user=ann", hits=3)
    asked = pb.RateLimitRequest(domain=b"shop")
    for key, value in ((b"user", b"ann"), (b"address", b"1")):
        asked.descriptors.add().entries.add(key=key, value=value)
    asked.descriptors[1].hits_addend.value = 10
    assert not running.decider.decide(asked.SerializeToString()).is_allowed
    assert running.ask("address=1", hits=10).overall_code == OK


def test_a_refusal_shows_the_limit_that_refuses(running: Running) -> None:
    """Envoy reports the limit with the lowest remaining quota to its client."""
    running.ask("address=1", hits=8)
    refused = running.ask("user=ann", "address=1", hits=3)
    assert [(status.code, status.limit_remaining) for status in refused.statuses] == [(OK, 3), (OVER, 0)]


def test_of_several_quotas_one_is_enough(running: Running) -> None:
    assert running.ask("model=a", hits=2).overall_code == OK
    other = running.ask("model=a", "model=b")
    assert (other.overall_code, [status.code for status in other.statuses]) == (OK, [OVER, OK])
    assert not running.limits.noted, "no request was rejected"
    assert running.ask("model=a").overall_code == OVER
    assert running.ask("model=a", "model=b").overall_code == OK
    assert running.ask("model=a", "model=b").overall_code == OVER
    assert running.ask("model=c", "user=ann", hits=3).overall_code == OVER
    assert running.ask("model=c", "user=ann", hits=2).overall_code == OK


def test_units_zero_negative_and_apart(running: Running) -> None:
    assert running.ask("user=ann", hits=4).overall_code == OVER
    assert running.ask("user=ann", hits=3).statuses[0].limit_remaining == 0
    assert running.ask("user=ann", hits_addend=pb.Descriptor.Number(value=0)).overall_code == OK
    assert running.ask("user=ann", hits=2, is_negative_hits=True).statuses[0].limit_remaining == 2
    assert running.ask("user=ann", hits=9, is_negative_hits=True).statuses[0].limit_remaining == 3
    assert running.tally.rules["shop", "user"].given_back == 3


def test_unlimited_shadow_replaced_and_asked_limits(running: Running) -> None:
    for _ in range(5):
        assert running.ask("user=vip").statuses[0].limit_remaining == 2**32 - 1
        assert running.ask("nobody=1").overall_code == OK
    answers = [running.ask("try=1") for _ in range(3)]
    assert [(answer.overall_code, answer.statuses[0].shadow_over_limit) for answer in answers] == [
        (OK, False),
        (OK, True),
        (OK, True),
    ]
    figures = running.tally.rules["shop", "try"]
    assert (figures.total_hits, figures.within_limit, figures.over_limit, figures.shadow_mode) == (3, 1, 2, 2)
    assert running.ask("user=ann", "team=1").overall_code == OK
    assert running.ask("user=ann", hits=3).overall_code == OK, "the limit `users` was replaced and not charged"
    asked = pb.Descriptor.Limit(requests_per_unit=1, unit=1)
    assert [running.ask("own=1", limit=asked).overall_code for _ in range(2)] == [OK, OVER]


def test_in_shadow_nobody_is_refused(running: Running) -> None:
    running.decider = Decider(cast(Limits, running.limits), running.decider.rules, running.tally, is_shadow=True)
    answers = [running.ask("user=ann", "address=1", hits=2) for _ in range(3)]
    assert {answer.overall_code for answer in answers} == {OK}
    assert [answer.statuses[0].shadow_over_limit for answer in answers] == [False, True, True]
    assert running.tally.rules["shop", "user"].shadow_mode == 4


def test_a_misspelt_domain_is_logged_once(running: Running, caplog: pytest.LogCaptureFixture) -> None:
    asked = pb.RateLimitRequest(domain=b"shpo")
    for value in (b"ann", b"bob"):
        asked.descriptors.add().entries.add(key=b"user", value=value)
        assert running.decider.decide(asked.SerializeToString()).is_allowed
    assert [record.message for record in caplog.records] == [
        "allowing all requests for unknown domain 'shpo'; the limit files define shop"
    ]


def test_a_long_key_counts_as_a_whole_and_is_shown_in_part(running: Running) -> None:
    """Clients control the keys. Formatting a long key in full would exceed Envoy's timeout."""
    key = "user=" + "é" * 100_000
    assert [running.ask(key).overall_code for _ in range(4)] == [OK, OK, OK, OVER]
    assert running.ask(f"{key}e").overall_code == OK, "this is a different key"
    assert len(running.limits.noted[-1][1]) <= 4 * bounds.TEXT_BYTES_MAX


def test_near_the_limit(running: Running) -> None:
    for _ in range(11):
        running.ask("address=2")
    figures = running.tally.rules["shop", "address"]
    assert (figures.total_hits, figures.within_limit, figures.near_limit, figures.over_limit) == (11, 10, 2, 1)


def test_http_answers_with_the_usual_headers(running: Running) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", running.port, timeout=30)

    def get(path: str, method: str = "GET", body: str | None = None, **headers: str) -> tuple[int, dict[str, str], str]:
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        return answer.status, dict(answer.getheaders()), answer.read().decode()

    status, headers, _ = get("/limit/shop?user=ann")
    assert status == 200
    assert (headers["RateLimit-Limit"], headers["RateLimit-Remaining"]) == ("3", "2")
    assert 0 < int(headers["RateLimit-Reset"]) <= 86_400
    assert get("/limit/shop?user=ann", "POST", "a body")[0] == 200
    assert get("/auth/shop?user=@x-user", **{"X-User": "ann"})[0] == 200
    assert get("/auth/shop?user=@x-user", **{"X-User": "ann"})[0] == 403
    assert get("/auth/shop?user=@x-user")[0] == 200, "the limit does not apply without the header"
    assert get("/auth/shop?user=@x-user", **{"X-User": "ann&x=1"})[0] == 200
    assert ("shop.user", "user=ann") in running.limits.noted
    status, headers, body = get("/limit/shop?user=ann")
    assert (status, headers["Retry-After"], body) == (429, headers["RateLimit-Reset"], "too many requests\n")
    asked = {"domain": "shop", "descriptors": [{"entries": [{"key": "user", "value": "bob"}]}], "hitsAddend": 3}
    status, _, body = get("/json", "POST", json.dumps(asked))
    assert (status, json.loads(body)["statuses"][0]["currentLimit"]) == (
        200,
        {"requestsPerUnit": 3, "unit": "DAY", "name": "users"},
    )
    assert get("/json", "POST", json.dumps(asked))[0] == 429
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


def status_with_headers(running: Running, path: str, *values: str) -> int:
    """Sends a request with one `x-user` header per value and returns the response status."""
    connection = http.client.HTTPConnection("127.0.0.1", running.port, timeout=30)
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
def test_repeated_header_counts_each_value(running: Running, key: str, limit: int, order: int) -> None:
    statuses = [status_with_headers(running, f"/auth/shop?{key}=@x-user", *["ann", str(n)][::order]) for n in range(5)]
    assert statuses == [200] * limit + [403] * (5 - limit)


def test_repeated_header_counts_equal_values_once(running: Running) -> None:
    statuses = [status_with_headers(running, "/limit/shop?user=@x-user", *["ann"] * 20) for _ in range(4)]
    assert statuses == [200, 200, 200, 429]
    assert status_with_headers(running, "/limit/shop?user=@x-user", "vip", "ann") == 429


def test_repeated_header_with_too_many_values_is_rejected(running: Running) -> None:
    values = [str(n) for n in range(bounds.HEADER_VALUES_MAX + 1)]
    assert status_with_headers(running, "/auth/shop?user=@x-user", *values[1:]) == 200
    assert status_with_headers(running, "/auth/shop?user=@x-user", *values) == 403
    assert status_with_headers(running, "/limit/shop?user=@x-user", *values) == 400


def test_the_limits_that_hold_are_shown_as_envoyproxy_does(running: Running) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", running.port, timeout=30)
    connection.request("GET", "/rlconfig")
    lines = connection.getresponse().read().decode().splitlines()
    connection.close()
    assert "shop.try: unit=DAY requests_per_unit=1, shadow_mode: true, quota_mode: false" in lines
    assert "shop.user_vip: unit=UNKNOWN requests_per_unit=0, shadow_mode: false, quota_mode: false" in lines
    assert len(lines) == running.decider.rules.count


def first_answer(connection: http.client.HTTPConnection) -> int:
    connection.request("GET", "/limit/shop?user=ann")
    return connection.getresponse().status


def test_with_tls_only_known_clients_are_answered(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    running = Running(tmp_path, authority.tls())
    running.start()
    parts, place = authority.files("envoy").found(), f"127.0.0.1:{running.port}"
    asked = pb.RateLimitRequest(domain=b"shop")
    asked.descriptors.add().entries.add(key=b"user", value=b"ann")
    try:
        for is_known in (True, False):
            pair = (parts.key, parts.certificate) if is_known else (None, None)
            context = ssl.create_default_context(cafile=str(authority.path))
            if is_known:
                context.load_cert_chain(authority.files("envoy").certificate or "", authority.files("envoy").key)
            connection = http.client.HTTPSConnection("127.0.0.1", running.port, timeout=30, context=context)
            with grpc.secure_channel(place, grpc.ssl_channel_credentials(parts.authority, *pair)) as channel:
                decide = channel.unary_unary(DECIDE)
                if is_known:
                    assert pb.RateLimitResponse.FromString(decide(asked.SerializeToString(), timeout=30)).statuses
                    assert first_answer(connection) == 200
                else:
                    with pytest.raises(grpc.RpcError, match="certificate"):
                        decide(asked.SerializeToString(), timeout=30)
                    assert first_answer(connection) == 403
            connection.close()
    finally:
        running.stop()


def test_a_domain_may_have_any_letters(tmp_path: Path) -> None:
    """curl sends such characters unescaped, whereas browsers percent-encode them."""
    path = tmp_path / "limits.yaml"
    path.write_text("domain: café\ndescriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 0}}]")
    tally = RatelimitTally()
    answers = Answers(Decider(cast(Limits, Alone()), load_rules([path]), tally), tally, str, str)
    for domain in ("café".encode().decode("latin-1"), "caf%C3%A9"):
        reply = answers.answer(HttpRequest("GET", f"/limit/{domain}", b"user=ann", {}))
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
def test_odd_requests_get_an_answer_and_the_end(running: Running, sent: bytes, status: bytes) -> None:
    import socket

    with socket.create_connection(("127.0.0.1", running.port), 30) as connection:
        connection.sendall(sent)
        answer = b""
        while data := connection.recv(65_536):
            answer += data
    assert answer.startswith(b"HTTP/1.1 " + status)


def test_envoy_adds_what_is_left_to_its_responses() -> None:
    """The headers are for clients that understand those of envoyproxy/ratelimit."""
    limits = [Limit(60, Unit.MINUTE), Limit(500, Unit.DAY)]
    for is_over, number, left in ((False, 0, 58), (True, 1, 0)):
        statuses = [
            DescriptorStatus(False, limits[0], encoded_limit(limits[0]), 58, 12),
            DescriptorStatus(is_over, limits[1], encoded_limit(limits[1]), 0 if is_over else 100, 3_600),
        ]
        answer = pb.RateLimitResponse.FromString(Verdict(not is_over, statuses).encoded(with_headers=True))
        resets_s = (12, 3_600)[number]
        expected = {
            "RateLimit-Limit": limits[number].requests,
            "RateLimit-Remaining": left,
            "RateLimit-Reset": resets_s,
        }
        expected |= {"retry-after": 3_600} if is_over else {}
        assert {each.key: int(each.value) for each in answer.response_headers_to_add} == expected


def test_the_answer_is_what_protobuf_writes() -> None:
    for requests, name, left, resets_s in (
        (0, "", 0, 1),
        (127, "a", 128, 59),
        (2**32 - 1, "é" * 200, 2**32 - 1, 2**25),
    ):
        limit = Limit(requests, Unit.WEEK, name=name)
        for is_over, is_shadow in ((False, False), (True, False), (False, True)):
            status = DescriptorStatus(is_over, limit, encoded_limit(limit), left, resets_s, is_shadow)
            expected = pb.RateLimitResponse(overall_code=OVER if is_over else OK)
            expected.statuses.add(code=OK)
            made = expected.statuses.add(code=expected.overall_code, limit_remaining=left, shadow_over_limit=is_shadow)
            made.current_limit.MergeFrom(pb.RateLimitResponse.RateLimit(requests_per_unit=requests, unit=7, name=name))
            made.duration_until_reset.seconds = resets_s
            if is_over:
                expected.response_headers_to_add.add(key="retry-after", value=str(resets_s))
            answer = Verdict(not is_over, [DescriptorStatus(), status]).encoded()
            assert pb.RateLimitResponse.FromString(answer) == expected
            assert answer == expected.SerializeToString(deterministic=True)
