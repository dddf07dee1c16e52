"""Tests the checks of UDP backends."""

import asyncio
import socket
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import pytest

from rocinante.agents.services.health_check import check_backend
from rocinante.agents.services.saved_state import StateDatabase
from rocinante.backends.backend_record import PASSED, CheckOutcome, Health
from rocinante.backends.report import compute_check_group
from rocinante.backends.settings import TCP_CHECK, HealthCheckConfig, Protocol
from rocinante.backends.votes import Vote
from rocinante.flows import Backend
from tests.support.event_loop import on_event_loop
from tests.support.polling import TIMEOUT_S
from tests.unit.agents.affinity.pools import A, B, Host
from tests.unit.agents.affinity.surroundings import Surroundings

PING = HealthCheckConfig(protocol=Protocol.UDP, send=b"ping", expect=b"pong", interval_s=3600, timeout_s=TIMEOUT_S)
QUICK_PING = replace(PING, timeout_s=0.3)


@asynccontextmanager
async def serve(*responses):
    """Yields a backend that sends each list of datagrams in response to one ping, and is then silent."""
    remaining = iter(responses)

    def respond():
        data, peer = server.recvfrom(100)
        for response in next(remaining, ()) if data == b"ping" else ():
            server.sendto(response, peer)

    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        asyncio.get_running_loop().add_reader(server, respond)
        try:
            yield Backend(*server.getsockname())
        finally:
            asyncio.get_running_loop().remove_reader(server)


@pytest.mark.parametrize(
    ("responses", "expect"), [([b"a pong!"], b"pong"), ([b"hello", b"pong"], b"pong"), ([b""], b"")]
)
@on_event_loop
async def test_response_with_the_expected_bytes_passes(responses, expect):
    async with serve(responses) as backend:
        assert await check_backend(backend, replace(PING, expect=expect)) == PASSED


@on_event_loop
async def test_datagram_goes_to_the_port_of_the_check():
    async with serve([b"pong"]) as backend:
        assert await check_backend(Backend(backend.address, 1), replace(PING, port=backend.port)) == PASSED


@on_event_loop
async def test_lost_datagrams_are_no_failure():
    async with serve([], [], [b"pong"]) as backend:
        assert await check_backend(backend, QUICK_PING) == PASSED


@pytest.mark.parametrize(
    ("responses", "outcome"),
    [([], CheckOutcome.UNREACHABLE), ([b"no"], CheckOutcome.UNHEALTHY), ([b"no"] * 50, CheckOutcome.UNHEALTHY)],
)
@on_event_loop
async def test_missing_or_wrong_response_fails(responses, outcome):
    async with serve(responses) as backend:
        assert (await check_backend(backend, QUICK_PING)).outcome is outcome


@on_event_loop
async def test_closed_port_is_a_refusal():
    with socket.socket(type=socket.SOCK_DGRAM) as holder:
        holder.bind(("127.0.0.1", 0))
        holder.connect(holder.getsockname())  # keeps the port, but accepts no other sender
        assert (await check_backend(Backend(*holder.getsockname()), PING)).outcome is CheckOutcome.REFUSED


def test_checks_with_other_datagrams_are_not_shared():
    checks = PING, replace(PING, send=b"a"), replace(PING, expect=b"a"), replace(PING, port=7)
    assert len({compute_check_group(Host(A, B, check=check).pool) for check in checks}) == len(checks)


@pytest.fixture
def world(monkeypatch):
    with closing(StateDatabase()) as database:
        yield Surroundings(database, monkeypatch)


@pytest.mark.parametrize(
    ("check", "probe"), [(PING, PING), (replace(TCP_CHECK, port=81, path="/"), replace(TCP_CHECK, port=81))]
)
@on_event_loop
async def test_probe_of_a_udp_backend_follows_its_check(world, check, probe):
    async with world.run(A, B, protocol=Protocol.UDP, check=check) as monitor:
        assert await monitor.checker.accepts_connections(A)
        assert world.last_check == probe


@on_event_loop
async def test_udp_backend_without_a_check_is_never_probed_or_reported_up(world):
    world.dead.add(A)
    async with world.run(A, B, protocol=Protocol.UDP, check=PING, move_after_s=60) as monitor:
        world.checks.clear()
        await monitor.start(replace(monitor.pool.config, check=None))
        monitor.checker.check_reported([A])
        assert await monitor.checker.accepts_connections(A)
        await asyncio.sleep(0)
        assert not world.checks
        assert monitor.pool.records[A].health is Health.UP
        assert world.get_entry(A).vote == Vote.UNCHECKED
