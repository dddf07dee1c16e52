"""Tests for dialing a host name: each dial resolves the name and tries all of its addresses."""

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from rocinante.net import dial as dialing
from rocinante.net.dial import HappyEyeballsConnector, describe_dial_error, dial, peer_address
from rocinante.net.resolver import HostResolver, IpAddresses
from tests.support.ca import CertificateAuthority
from tests.support.fake_resolver import FakeDns
from tests.unit.net.echo_server import WAIT_S, run_async, running_echo_server

Connect = Callable[[str], Awaitable[str]]


class FakeNetwork:
    """Simulates connection attempts and represents each connection by its address.

    Addresses in `unresponsive` never respond, and addresses in `refusing` refuse the connection immediately."""

    def __init__(self, *, unresponsive: str = "", refusing: str = "") -> None:
        self.unresponsive, self.refusing = unresponsive.split(), refusing.split()
        self.tried: list[str] = []
        self.closed: list[str] = []

    async def connect(self, address: str) -> str:
        self.tried.append(address)
        if address in self.refusing:
            raise ConnectionRefusedError(111, "refused")
        if address in self.unresponsive:
            await asyncio.Event().wait()
        return address

    async def race(self, names: Callable[[str], IpAddresses]) -> str:
        async with asyncio.timeout(WAIT_S):
            return await HappyEyeballsConnector(
                "node1", HostResolver(names, cache_ttl_s=0.0), self.connect, self.closed.append
            ).connect_first()


@pytest.mark.parametrize(
    "network", [FakeNetwork(unresponsive="10.0.0.1 10.0.0.2"), FakeNetwork(refusing="10.0.0.1 10.0.0.2")]
)
def test_dial_skips_dead_addresses(network: FakeNetwork) -> None:
    names = FakeDns(node1="10.0.0.1 10.0.0.2 2001:db8::3")
    assert asyncio.run(network.race(names)) == "2001:db8::3"


def test_unresolvable_name_reports_resolver_error() -> None:
    with pytest.raises(socket.gaierror) as exc_info:
        asyncio.run(FakeNetwork().race(FakeDns()))
    assert describe_dial_error(exc_info.value) == "cannot be resolved yet (Name or service not known)"


def test_lookup_recovers_after_memory_error() -> None:
    """Otherwise the lookup would stay pending indefinitely, and the peer would never be dialed again."""
    errors = iter([MemoryError("out of memory")])

    def fake_lookup(_host: str) -> IpAddresses:
        for error in errors:
            raise error
        return ("10.0.0.1",)

    resolver = HostResolver(fake_lookup, cache_ttl_s=0.0)
    with pytest.raises(OSError, match="out of memory"):
        resolver.resolve_blocking("node1", WAIT_S)
    assert resolver.resolve_blocking("node1", WAIT_S) == ("10.0.0.1",)


def test_dial_fails_when_all_addresses_refuse() -> None:
    with pytest.raises(ConnectionRefusedError):
        asyncio.run(FakeNetwork(refusing="10.0.0.1 10.0.0.2").race(FakeDns(node1="10.0.0.1 10.0.0.2")))


def test_dial_follows_address_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "RESOLVE_RETRY_S", 0.01)
    names, network = FakeDns(node1="10.0.0.1"), FakeNetwork(unresponsive="10.0.0.1")

    async def scenario() -> str:
        race_task = asyncio.create_task(network.race(names), name="race")
        while not network.tried:
            await asyncio.sleep(0)
        names["node1"] = ("10.0.0.2",)
        return await race_task

    assert asyncio.run(scenario()) == "10.0.0.2"


def test_losing_connection_attempt_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_S", 0.0)
    network, both_started = FakeNetwork(), asyncio.Event()

    async def connect(address: str) -> str:
        network.tried.append(address)
        if len(network.tried) == 2:
            both_started.set()
        await both_started.wait()
        return address

    async def scenario() -> str:
        names = FakeDns(node1="10.0.0.1 10.0.0.2")
        winner = await HappyEyeballsConnector(
            "node1", HostResolver(names), connect, network.closed.append
        ).connect_first()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return winner

    winner = asyncio.run(scenario())
    assert sorted([winner, *network.closed]) == ["10.0.0.1", "10.0.0.2"]


def test_slow_lookup_is_shared_between_attempts() -> None:
    unblocked, names = threading.Event(), FakeDns(node1="10.0.0.1")

    def slow_lookup(host: str) -> IpAddresses:
        unblocked.wait(WAIT_S)
        return names(host)

    async def scenario() -> None:
        resolver = HostResolver(slow_lookup, cache_ttl_s=0.0)
        for _ in range(3):
            with pytest.raises(TimeoutError) as exc_info:
                async with asyncio.timeout(0.01):
                    await resolver.resolve("node1")
            assert (
                describe_dial_error(exc_info.value, "node1:1", resolver)
                == "cannot be resolved yet (the DNS resolver is not responding)"
            )
        unblocked.set()
        assert await resolver.resolve("node1") == ("10.0.0.1",)
        assert names.lookups["node1"] == 1
        names["node1"] = ("10.0.0.2",)
        assert await resolver.resolve("node1") == ("10.0.0.2",)

    asyncio.run(scenario())


def test_lookup_results_are_cached() -> None:
    names = FakeDns(node1="10.0.0.1")
    resolver = HostResolver(names, cache_ttl_s=WAIT_S)
    assert {resolver.resolve_blocking("node1", WAIT_S) for _ in range(9)} == {("10.0.0.1",)}
    with pytest.raises(socket.gaierror):
        resolver.resolve_blocking("node2", WAIT_S)
    assert names.lookups == {"node1": 1, "node2": 1}


def test_invalid_host_name_fails_to_resolve() -> None:
    with pytest.raises(OSError, match="label"):
        HostResolver().resolve_blocking("a..b", WAIT_S)


def test_names_are_resolved_concurrently() -> None:
    barrier = threading.Barrier(2, timeout=WAIT_S)

    def blocking_lookup(host: str) -> IpAddresses:
        barrier.wait()
        return (host,)

    resolved = HostResolver(blocking_lookup).resolve_all(["a", "b", "a"], WAIT_S)
    assert resolved == {"a": ("a",), "b": ("b",)}


def test_certificate_must_match_dialed_name(tmp_path: Path) -> None:
    """The resolved address may have been reassigned to another node."""
    authority = CertificateAuthority(tmp_path)
    resolver = HostResolver(FakeDns(node1="127.0.0.1", node2="127.0.0.1"))

    async def scenario() -> None:
        async with running_echo_server(tls=authority.tls("node1")) as (_, _, port):
            channel = await dial(f"node1:{port}", tls=authority.tls(), resolver=resolver)
            assert await channel.unary_call("/echo", b"hello", timeout_s=WAIT_S) == b"hello"
            assert peer_address(channel) == "127.0.0.1"
            channel.close()
            with pytest.raises(OSError) as exc_info:
                await dial(f"node2:{port}", tls=authority.tls(), resolver=resolver)
            assert "certificate failed verification: Hostname mismatch" in describe_dial_error(exc_info.value)

    run_async(scenario)
