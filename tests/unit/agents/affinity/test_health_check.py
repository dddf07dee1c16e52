"""Tests single checks against sockets on the loopback interface, also from an event loop that is late."""

import asyncio
import errno
import socket
from unittest import mock

import pytest

from rocinante.agents.services import checker, constants, health_check
from rocinante.agents.services.checker import BackendChecker
from rocinante.agents.services.health_check import CheckPacer, check_backend
from rocinante.backends.backend_record import PASSED, CheckOutcome, CheckResult
from rocinante.backends.settings import HealthCheckConfig
from rocinante.flows import Backend
from tests.support.event_loop import on_event_loop
from tests.support.polling import TIMEOUT_S
from tests.support.ports import count_waiting_connections, refused_endpoint
from tests.unit.agents.affinity.pools import Host

OK = b"HTTP/1.1 200 OK\r\n\r\n"


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


def start_check(listener, timeout_s=TIMEOUT_S):
    check = HealthCheckConfig(path="/", timeout_s=timeout_s, drain_statuses=frozenset([404]))
    return asyncio.create_task(check_backend(Backend(*listener.getsockname()), check))


async def receive_request(listener):
    loop = asyncio.get_running_loop()
    connection, _ = await loop.sock_accept(listener)
    await loop.sock_recv(connection, 1000)
    return connection


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        (OK, ""),
        (b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.0 302\r\n\r\nbody\r\n\r\n", ""),
        (b"HTTP/1.1 503 -\r\n\r\n", "status 503"),
        (b"HTTP/1.1 200 OK\r\n", "no valid HTTP response"),
        (b"SSH-2.0\r\n\r\n", "no valid HTTP response"),
        (b"HTTP/1.1 100 -\r\n\r\n" * 10_000, "no valid HTTP response"),
    ],
    ids=["ok", "interim", "status", "truncated", "foreign", "endless"],
)
@on_event_loop
async def test_http_check_reads_the_final_status(listener, response, cause):
    check = start_check(listener)
    with await receive_request(listener) as connection:
        await asyncio.get_running_loop().sock_sendall(connection, response)
    assert await check == (CheckResult(CheckOutcome.UNHEALTHY, cause) if cause else PASSED)


@on_event_loop
async def test_tcp_checks_do_not_reach_the_application(listener):
    for _ in range(20):
        assert await check_backend(Backend(*listener.getsockname()), HealthCheckConfig(timeout_s=TIMEOUT_S)) == PASSED
    assert count_waiting_connections(listener) < 10  # a stall of 200 ms lets one through


@on_event_loop
async def test_check_tells_a_refusal_from_a_hanging_application(listener):
    with refused_endpoint() as endpoint:
        refused = await check_backend(Backend("127.0.0.1", int(endpoint.rpartition(":")[2])), HealthCheckConfig())
    assert refused == (CheckOutcome.REFUSED, "connection refused")
    assert await start_check(listener, 0.05) == (CheckOutcome.UNHEALTHY, "no response within 0.05 s")


@pytest.mark.parametrize(
    ("error", "cause"), [(errno.EINVAL, "no route to host"), (errno.EACCES, "prohibited by a route or a firewall")]
)
@on_event_loop
async def test_blackhole_or_prohibit_route_is_reported_as_a_routing_problem(listener, monkeypatch, error, cause):
    monkeypatch.setattr(socket.socket, "connect_ex", lambda *_: error)
    assert await start_check(listener) == (CheckOutcome.UNREACHABLE, cause)


@on_event_loop
async def test_check_uses_its_own_port(listener):
    with refused_endpoint() as endpoint:
        backend = Backend("127.0.0.1", int(endpoint.rpartition(":")[2]))
        assert await check_backend(backend, HealthCheckConfig(port=listener.getsockname()[1])) == PASSED


@on_event_loop
async def test_delay_of_the_event_loop_is_no_failure_of_the_backend(listener, monkeypatch):
    """The agent wakes up after the timeout, although the backend has responded at once."""
    clock = mock.Mock(**{"monotonic.return_value": 0})
    monkeypatch.setattr(health_check, "time", clock)
    check = start_check(listener)
    with await receive_request(listener) as connection:
        connection.sendall(OK)
        clock.monotonic.return_value = 2 * TIMEOUT_S
    assert await check == PASSED


@on_event_loop
async def test_early_timer_of_the_event_loop_does_not_shorten_the_timeout(listener, monkeypatch):
    """uvloop's timers count from the beginning of the iteration."""
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "call_later", lambda _, callback: loop.call_soon(callback))
    check = start_check(listener)
    with await receive_request(listener) as connection:
        for _ in range(10):
            await asyncio.sleep(0)
        assert not check.done()
        connection.sendall(OK)
    assert await check == PASSED


@on_event_loop
async def test_round_over_many_backends_leaves_the_event_loop_to_requests(monkeypatch):
    started = []

    async def check(backend, *_):
        started.append(backend)
        return PASSED

    monkeypatch.setattr(checker, "check_backend", check)
    host = Host(*(Backend("10.0.0.5", port) for port in range(1, 257)))
    run = asyncio.create_task(BackendChecker(host.pool, CheckPacer(), list).run_round(host.pool.list_own()))
    while not run.done():
        before = len(started)
        await asyncio.sleep(0)
        assert len(started) - before <= constants.CHECK_BATCH
    assert len(started) == 256


@on_event_loop
async def test_drain_status_is_no_failure(listener):
    check = start_check(listener)
    with await receive_request(listener) as connection:
        connection.sendall(b"HTTP/1.1 404 Not Found\r\n\r\n")
    result = await check
    assert result.outcome is CheckOutcome.DRAINING
    assert not result.is_failure


@on_event_loop
async def test_connection_attempt_from_before_a_recovery_does_not_fail_the_backend_again(monkeypatch):
    backend = Backend("10.0.0.5", 80)
    pool = Host(backend).pool
    backend_checker = BackendChecker(pool, CheckPacer(), list)
    attempts = 0

    async def check(*_):
        nonlocal attempts
        attempts += 1
        if attempts > 2:
            return PASSED
        if attempts == 2:  # the network returns while this attempt waits for its timeout
            await backend_checker.run_round(pool.list_own())
        return CheckResult(CheckOutcome.UNREACHABLE, "no response")

    monkeypatch.setattr(checker, "check_backend", check)
    assert not await backend_checker.accepts_connections(backend)
    assert await backend_checker.accepts_connections(backend)
    assert pool.records[backend].failure is None
