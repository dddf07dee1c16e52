"""Tests for dialing a host name: each dial resolves the name and tries all of its addresses."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from rocinante.net import dial as dialing
from rocinante.net.dial import Race, address_of, dial, why
from rocinante.net.resolver import Addresses, Resolver
from tests.support.ca import Authority
from tests.support.fake_resolver import Names
from tests.unit.net.echo_server import WAIT_S, run, serving

Connect = Callable[[str], Awaitable[str]]


class Line:
    """Simulates connection attempts and represents each connection by its address.

    Addresses in `unresponsive` never respond, and addresses in `refusing` refuse the connection immediately."""

    def __init__(self, *, silent: str = "", refusing: str = "") -> None:
        self.silent, self.refusing = silent.split(), refusing.split()
        self.tried: list[str] = []
        self.closed: list[str] = []

    async def connect(self, address: str) -> str:
        self.tried.append(address)
        if address in self.refusing:
            raise ConnectionRefusedError(111, "refused")
        if address in self.silent:
            await asyncio.Event().wait()
        return address

    async def race(self, names: Callable[[str], Addresses]) -> str:
        async with asyncio.timeout(WAIT_S):
            return await Race("node1", Resolver(names, fresh_s=0.0), self.connect, self.closed.append).run()


@pytest.mark.parametrize("line", [Line(silent="10.0.0.1 10.0.0.2"), Line(refusing="10.0.0.1 10.0.0.2")])
def test_the_address_that_answers_is_found_behind_dead_ones(line: Line) -> None:
    names = Names(node1="10.0.0.1 10.0.0.2 2001:db8::3")
    assert asyncio.run(line.race(names)) == "2001:db8::3"


def test_a_name_that_gives_no_address_fails_with_the_resolvers_reason() -> None:
    with pytest.raises(socket.gaierror) as failed:
        asyncio.run(Line().race(Names()))
    assert why(failed.value) == "cannot be resolved yet (Name or service not known)"


def test_a_lookup_without_memory_ends_and_the_next_one_may_work() -> None:
    """Otherwise the lookup would stay pending indefinitely, and the peer would never be dialed again."""
    answers = iter([MemoryError("out of memory")])

    def look_up(_host: str) -> Addresses:
        for error in answers:
            raise error
        return ("10.0.0.1",)

    resolver = Resolver(look_up, fresh_s=0.0)
    with pytest.raises(OSError, match="out of memory"):
        resolver.resolve_now("node1", WAIT_S)
    assert resolver.resolve_now("node1", WAIT_S) == ("10.0.0.1",)


def test_when_all_refuse_the_dial_ends() -> None:
    with pytest.raises(ConnectionRefusedError):
        asyncio.run(Line(refusing="10.0.0.1 10.0.0.2").race(Names(node1="10.0.0.1 10.0.0.2")))


def test_a_node_that_moves_during_the_dial_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "RESOLVE_RETRY_S", 0.01)
    names, line = Names(node1="10.0.0.1"), Line(silent="10.0.0.1")

    async def moves() -> str:
        racing_ = asyncio.create_task(line.race(names), name="race")
        while not line.tried:
            await asyncio.sleep(0)
        names["node1"] = ("10.0.0.2",)
        return await racing_

    assert asyncio.run(moves()) == "10.0.0.2"


def test_a_connection_that_comes_too_late_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_S", 0.0)
    line, both = Line(), asyncio.Event()

    async def connect(address: str) -> str:
        line.tried.append(address)
        if len(line.tried) == 2:
            both.set()
        await both.wait()
        return address

    async def scenario() -> str:
        names = Names(node1="10.0.0.1 10.0.0.2")
        won = await Race("node1", Resolver(names), connect, line.closed.append).run()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return won

    won = asyncio.run(scenario())
    assert sorted([won, *line.closed]) == ["10.0.0.1", "10.0.0.2"]


def test_a_resolver_that_hangs_is_asked_once_and_its_late_answer_is_used() -> None:
    goes_on, names = threading.Event(), Names(node1="10.0.0.1")

    def slow(host: str) -> Addresses:
        goes_on.wait(WAIT_S)
        return names(host)

    async def scenario() -> None:
        resolver = Resolver(slow, fresh_s=0.0)
        for _ in range(3):
            with pytest.raises(TimeoutError) as failed:
                async with asyncio.timeout(0.01):
                    await resolver.resolve("node1")
            assert why(failed.value, "node1:1", resolver) == "cannot be resolved yet (the DNS resolver is not responding)"
        goes_on.set()
        assert await resolver.resolve("node1") == ("10.0.0.1",)
        assert names.asked["node1"] == 1
        names["node1"] = ("10.0.0.2",)
        assert await resolver.resolve("node1") == ("10.0.0.2",)

    asyncio.run(scenario())


def test_a_node_that_is_dialled_often_is_looked_up_now_and_then() -> None:
    names = Names(node1="10.0.0.1")
    resolver = Resolver(names, fresh_s=WAIT_S)
    assert {resolver.resolve_now("node1", WAIT_S) for _ in range(9)} == {("10.0.0.1",)}
    with pytest.raises(socket.gaierror):
        resolver.resolve_now("node2", WAIT_S)
    assert names.asked == {"node1": 1, "node2": 1}


def test_what_is_no_name_has_no_address() -> None:
    with pytest.raises(OSError, match="label"):
        Resolver().resolve_now("a..b", WAIT_S)


def test_names_are_looked_up_together() -> None:
    both = threading.Barrier(2, timeout=WAIT_S)

    def together(host: str) -> Addresses:
        both.wait()
        return (host,)

    found = Resolver(together).resolve_all(["a", "b", "a"], WAIT_S)
    assert found == {"a": ("a",), "b": ("b",)}


def test_a_certificate_must_be_for_the_name_that_was_dialled(tmp_path: Path) -> None:
    """The resolved address may have been reassigned to another node."""
    authority = Authority(tmp_path)
    resolver = Resolver(Names(node1="127.0.0.1", node2="127.0.0.1"))

    async def scenario() -> None:
        async with serving(tls=authority.tls("node1")) as (_, _, port):
            channel = await dial(f"node1:{port}", tls=authority.tls(), resolver=resolver)
            assert await channel.ask("/echo", b"hello", timeout_s=WAIT_S) == b"hello"
            assert address_of(channel) == "127.0.0.1"
            channel.close()
            with pytest.raises(OSError) as failed:
                await dial(f"node2:{port}", tls=authority.tls(), resolver=resolver)
            assert "certificate failed verification: Hostname mismatch" in why(failed.value)

    run(scenario)
