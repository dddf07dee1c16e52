"""Tests the health checks for TLS, HTTP/2 and gRPC against real servers, and their identity among the agents."""

import asyncio
import socket
import ssl
from contextlib import ExitStack
from dataclasses import replace
from unittest import mock

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckResponse

from rocinante.agents.services import health_check
from rocinante.agents.services.backend_tls import TrustLoader
from rocinante.agents.services.checker import BackendChecker
from rocinante.agents.services.health_check import CheckPacer, check_backend
from rocinante.backends.backend_record import PASSED, CheckOutcome, CheckResult
from rocinante.backends.report import compute_check_group
from rocinante.backends.settings import BackendTls, HealthCheckConfig, Protocol
from rocinante.backends.votes import Vote
from rocinante.flows import Backend
from tests.support.ca import CertificateAuthority
from tests.support.event_loop import on_event_loop
from tests.support.polling import TIMEOUT_S
from tests.support.protocol_backends import GrpcBackend, WebBackend
from tests.unit.agents.affinity.pools import A, B, Host

NAME = "app.test"


@pytest.fixture
def ca(tmp_path):
    return CertificateAuthority(tmp_path / "ca")


@pytest.fixture
def start():
    with ExitStack() as stack:

        def start(server):
            stack.callback(server.stop)
            return Backend("127.0.0.1", server.port)

        yield start


def make_check(protocol, ca, **settings):
    tls = BackendTls(ca.path, NAME) if Protocol(protocol).uses_tls else BackendTls()
    return HealthCheckConfig(**{"protocol": Protocol(protocol), "tls": tls, "timeout_s": TIMEOUT_S} | settings)


async def run_check(backend, check):
    trust = await TrustLoader("web").load(check)
    return await check_backend(backend, check, "listed:80", trust and trust.context)


def fails_with(cause):
    return CheckResult(CheckOutcome.UNHEALTHY, cause) if cause else PASSED


@pytest.mark.parametrize("protocol", [Protocol.HTTPS, Protocol.H2C, Protocol.H2])
@on_event_loop
async def test_check_speaks_the_protocol(protocol, ca, start):
    backend = start(
        server := WebBackend(is_http2=protocol.uses_http2, tls=ca.files(NAME) if protocol.uses_tls else None)
    )
    check = make_check(protocol, ca, drain_statuses=frozenset([404]))
    assert await run_check(backend, check) == PASSED
    assert await run_check(backend, replace(check, path="/")) == PASSED
    assert await run_check(backend, replace(check, path="/503", host="own")) == fails_with("status 503")
    assert server.hosts == [NAME if protocol.uses_tls else "listed:80", "own"]
    assert (await run_check(backend, replace(check, path="/404"))).outcome is CheckOutcome.DRAINING


@on_event_loop
async def test_http2_server_may_announce_its_last_request(ca, start):
    backend = start(server := WebBackend(is_http2=True))
    server.is_last_request = True
    assert await run_check(backend, make_check("h2c", ca, path="/")) == PASSED


@on_event_loop
async def test_wrong_certificate_fails_with_its_cause(ca, start, tmp_path):
    backend = start(server := WebBackend(tls=ca.files("other.test")))
    check = make_check("https", ca, path="/")
    assert await run_check(backend, check) == fails_with(f"TLS: the certificate is not valid for {NAME}")
    server.use_certificate(CertificateAuthority(tmp_path / "other", "other").files(NAME))
    assert "does not lead to a root in tls.ca" in (await run_check(backend, check)).cause
    server.use_certificate(ca.files("expired", addresses=(NAME,), days=0))
    assert await run_check(backend, check) == fails_with("TLS: certificate has expired")
    assert not server.hosts


@pytest.mark.parametrize(
    ("protocol", "has_tls", "cause"),
    [
        ("https", False, "TLS: the backend responded with another protocol"),
        ("h2", True, "TLS: the backend does not offer HTTP/2"),
        ("h2c", False, "no valid HTTP/2 response"),
        ("grpc", False, "no valid HTTP/2 response"),
    ],
)
@on_event_loop
async def test_backend_with_another_protocol_fails(protocol, has_tls, cause, ca, start):
    backend = start(WebBackend(tls=ca.files(NAME) if has_tls else None))
    assert await run_check(backend, make_check(protocol, ca)) == fails_with(cause)


@pytest.mark.parametrize("protocol", ["https", "h2c", "grpc"])
@on_event_loop
async def test_silent_backend_fails(protocol, ca):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        result = await run_check(Backend(*listener.getsockname()), make_check(protocol, ca, timeout_s=0.05))
    assert result == fails_with("no response within 0.05 s")


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (HealthCheckResponse.SERVING, ""),
        (HealthCheckResponse.NOT_SERVING, "the gRPC health service reports NOT_SERVING"),
        (HealthCheckResponse.UNKNOWN, "the gRPC health service reports UNKNOWN"),
        (grpc.StatusCode.NOT_FOUND, ""),
        (grpc.StatusCode.UNAUTHENTICATED, ""),
        (grpc.StatusCode.UNAVAILABLE, "gRPC status UNAVAILABLE"),
        (None, ""),
    ],
)
@on_event_loop
async def test_grpc_check_calls_the_health_service_if_there_is_one(reply, cause, ca, start):
    def health(_request, context):
        if isinstance(reply, grpc.StatusCode):
            context.abort(reply, "")
        return HealthCheckResponse(status=reply).SerializeToString()

    for protocol, tls in (("grpc", None), ("grpcs", ca.files(NAME))):
        backend = start(GrpcBackend(tls=tls, health=None if reply is None else health))
        assert await run_check(backend, make_check(protocol, ca)) == fails_with(cause)


@on_event_loop
async def test_web_server_is_no_grpc_server(ca, start):
    result = await run_check(start(WebBackend(is_http2=True)), make_check("grpc", ca))
    assert result == fails_with("no gRPC response, but HTTP status 200")


@on_event_loop
async def test_delay_of_the_agent_between_two_turns_of_a_handshake_is_no_failure(ca, monkeypatch):
    """TLS 1.2 needs a second response, which the backend cannot send before the agent has woken up."""
    clock = mock.Mock(**{"monotonic.return_value": 0})
    monkeypatch.setattr(health_check, "time", clock)
    files = ca.files(NAME)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(files.certificate, files.key)
    context.sni_callback = lambda *_: clock.monotonic.configure_mock(return_value=2 * TIMEOUT_S)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context) as server:
        assert await run_check(Backend(*server.sockets[0].getsockname()), make_check("https", ca)) == PASSED


async def run_rounds(checker, host):
    for _ in range(host.config.check.fall):
        await checker.run_round(host.pool.list_own())


@pytest.mark.parametrize("content", [None, "", "-----BEGIN CERTIFICATE-----\nMIIB"])
@on_event_loop
async def test_unusable_ca_moves_no_session_and_vouches_for_no_backend(content, ca, start):
    backend = start(WebBackend(tls=ca.files(NAME)))
    certificate = ca.path.read_text()
    ca.path.unlink()
    if content is not None:
        ca.path.write_text(content)
    host = Host(backend, check=make_check("https", ca))
    checker = BackendChecker(host.pool, CheckPacer(), list)
    await run_rounds(checker, host)
    assert f"so no check can pass: {ca.path}" in checker.trust.problem
    assert host.pool.records[backend].failure is None
    assert host.pool.records[backend].passes == 0
    assert host.list_choices() == [backend]
    assert host.get_entry(backend).vote is Vote.UNCHECKED
    blind_group = compute_check_group(host.pool)
    ca.path.write_text(certificate)
    await run_rounds(checker, host)
    assert blind_group not in (0, compute_check_group(host.pool))  # with 0, an unchecked backend would count as ready
    assert not checker.trust.problem
    assert host.get_entry(backend).vote is Vote.UP


@on_event_loop
async def test_checks_keep_verifying_after_the_ca_file_is_lost(ca, start):
    good, bad = (start(WebBackend(tls=ca.files(name))) for name in (NAME, "other.test"))
    host = Host(good, bad, check=make_check("https", ca))
    checker = BackendChecker(host.pool, CheckPacer(), list)
    await checker.run_round([])
    ca.path.unlink()
    await run_rounds(checker, host)
    assert "(no such file or directory), so the checks use its previous content" in checker.trust.problem
    assert host.list_choices() == [good]


@on_event_loop
async def test_new_content_of_the_ca_file_applies_without_a_reload(ca, start, tmp_path):
    successor = CertificateAuthority(tmp_path / "successor", "successor")
    backend = start(WebBackend(tls=successor.files(NAME)))
    assert (await run_check(backend, make_check("https", ca))).is_failure
    ca.path.write_text(ca.path.read_text() + successor.path.read_text())
    assert await run_check(backend, make_check("https", ca)) == PASSED


def test_checks_that_differ_in_protocol_or_tls_are_not_shared(ca):
    def compute_group(check, digest="one"):
        host = Host(A, B, check=check)
        host.pool.record_ca(digest if check.protocol.uses_tls else "")
        return compute_check_group(host.pool)

    https = make_check("https", ca)
    groups = [compute_group(make_check(protocol, ca)) for protocol in Protocol if not protocol.is_layer4]
    groups += compute_group(https, "two"), compute_group(replace(https, tls=BackendTls(ca.path, "other.test")))
    assert len(set(groups)) == len(groups)
    assert compute_group(replace(https, tls=BackendTls(server_name=NAME))) == compute_group(https)
    assert compute_group(HealthCheckConfig(path="/")) == 66870071  # plain HTTP keeps its identity
