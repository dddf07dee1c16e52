"""Tests that the fast path for single-key writes produces the same outcomes, events and state as the general path."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from random import Random
from typing import Any

import pytest

from rocinante import limits, native
from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state import command
from rocinante.state.command import Kind, decode_outcome, encode_outcome
from rocinante.state.kv.versions import NO_LOCK
from rocinante.state.leases import encode_lease
from rocinante.state.links.commands import encode_incarnation, encode_link_keys, encode_link_time
from rocinante.state.machine import StateMachine
from rocinante.state.versions import FIRST, NEWEST, encode_rules
from tests.support.memory_store import MemoryStores
from tests.support.native_backends import way
from tests.unit.state.harness import Driver, digest
from tests.unit.state.replicated_keys import told
from tests.unit.state.requests import KINDS
from tests.unit.state.single_writes import KEYS, damaged, general, write
from tests.unit.state.two_stores import begun

SESSION = 7


class Replica(Driver):
    def __init__(self, machine: StateMachine, how: Callable[[], AbstractContextManager[None]], rules: int) -> None:
        """Creates a replica that applies each entry inside `apply_context()`."""
        super().__init__(machine)
        self._how = how
        machine.move_on(next(self._indexes), 1, encode_rules(rules))
        self.do(Kind.SESSION_OPEN, session=SESSION)

    def all(self, commands: list[bytes]) -> tuple[list[bytes], Any, Any]:
        """Applies the commands as one entry and returns their outcomes and events."""
        with self._how():
            applied = self.entry(*commands)
        outcomes = [made if isinstance(made, bytes) else encode_outcome(made) for _, _, made in applied.outcomes]
        events = applied.events
        return outcomes, events and events.kv, events and told(events.keys)


def replicas(rules: int) -> list[Replica]:
    made = [Replica(StateMachine(), how, rules) for how in (general, nullcontext, partial(way, "fallback"))]
    return [*made, Replica(begun(DiskSource(MemoryStores(), 0)), nullcontext, rules)]


def other(some: Random, revision: int) -> tuple[Kind, bytes]:
    """Returns a command of another kind that changes the state that the writes see."""
    match some.randrange(4):
        case 0:
            return Kind.LINK_TIME, encode_link_time(some.randrange(1 << 40))
        case 1:
            return Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=5).SerializeToString()
        case 2:
            return Kind.KV_COMPACT, pb.CompactionRequest(revision=revision - 3).SerializeToString()
        case _:
            return Kind.LEASE_GRANT, encode_lease(0, pb.LeaseGrantRequest(ID=5, TTL=60).SerializeToString())


@pytest.mark.parametrize("is_linked", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_every_way_gives_the_same_bytes(seed: int, is_linked: bool) -> None:
    some = Random(seed)
    all_ways = replicas(some.choice((2, NEWEST.number)) if not is_linked else NEWEST.number)
    if is_linked:
        for each in all_ways:
            each.do(Kind.LINK_KEYS, encode_link_keys("here", (b"k/",)))
            each.do(Kind.LINK_INCARNATION, encode_incarnation(7))
    seq, seen = 0, set()
    for _ in range(80):
        commands: list[bytes] = []
        revision = all_ways[0].machine.revision
        for _ in range(some.choice((1, 2, 5, 20))):
            request = write(some, revision + len(commands) // 2)
            kind, body = KINDS[type(request)], request.SerializeToString()
            if some.random() < 0.05:
                body = damaged(some, body)
            if some.random() < 0.05:
                kind, body = command.as_of(some.choice((0, 3)), kind, body)
            if some.random() < 0.04:
                kind, body = other(some, revision)
            seq += some.choice((1, 1, 1, 1, 1, 0, 2))  # 0: a retry
            commands.append(command.encode(kind, SESSION * (some.random() < 0.97), seq, max(0, seq - 30), body))
        results = [each.all(commands) for each in all_ways]
        assert all(result == results[0] for result in results[1:])
        seen |= {type(decode_outcome(outcome)) for outcome in results[0][0]}
    assert len({digest(each.machine) for each in all_ways}) == 1
    assert len({str(each.machine.lease(5, keys=True)) for each in all_ways}) == 1
    assert {pb.PutResponse, pb.DeleteRangeResponse, pb.TxnResponse} < seen
    assert any(issubclass(each, RocinanteError) for each in seen)


def slowly(data: bytes) -> tuple[list[Any], int]:
    """Computes the expected result of `native.compiled.parse_writes`, one command at a time."""
    runs: list[Any] = []
    at, following = 0, (0, 0, 0)
    try:
        for kind, session, seq, ack, body in command.unpack(data):
            write = native.compiled.parse_write(kind, body)
            if not session or write is None:
                break
            if (session, seq, ack) != following:
                runs.append((session, seq, ack, at, []))
            runs[-1][4].append(write)
            at += command.FRAME_BYTES + len(body)
            following = session, seq + 1, ack
    except command.CommandError:
        pass
    return runs, at


@pytest.mark.skipif(not native.in_use, reason=native.why_not)
@pytest.mark.parametrize("seed", range(4))
def test_an_entry_is_read_as_its_commands_are(seed: int) -> None:
    some, counts = Random(seed), set()
    for _ in range(500):
        entry = bytearray()
        seq = some.choice((0, 1, 2**64 - 2))
        for _ in range(some.randrange(1, 6)):
            request = write(some, 9)
            seq = (seq + some.choice((1, 1, 1, 2))) % 2**64
            session = some.choice((SESSION,) * 9 + (0, 8))
            entry += command.framed(KINDS[type(request)], session, seq, 0, request.SerializeToString())
        if some.random() < 0.3:
            entry[some.randrange(min(len(entry), 40))] = some.randrange(256)
        data = bytes(entry[: some.choice((len(entry), some.randrange(len(entry))))])
        found = native.compiled.parse_writes(data)
        assert found == slowly(data)
        assert native.compiled.count_writes(data) == (sum(len(run[4]) for run in found[0]), found[1])
        counts.add(len(found[0]))
    assert counts >= {0, 1, 2}


@pytest.mark.skipif(not native.in_use, reason=native.why_not)
def test_all_rules_allow_what_is_read() -> None:
    for key_bytes, value_bytes, is_read in (
        (limits.KEY_BYTES_MAX, FIRST.value_bytes_max, True),
        (limits.KEY_BYTES_MAX + 1, 1, False),
        (1, FIRST.value_bytes_max + 1, False),
    ):
        raw = pb.PutRequest(key=bytes(key_bytes), value=bytes(value_bytes)).SerializeToString()
        assert (native.compiled.parse_write(Kind.KV_PUT, raw) is not None) == is_read
    for revision in (1, 127, 128, 2**63 - 2):
        headers = [pb.PutResponse(header=pb.ResponseHeader(revision=revision + more)) for more in range(2)]
        assert native.compiled.encode_headers(revision, 2) == [each.SerializeToString() for each in headers]


def test_a_comparison_of_a_number_reads_no_value_from_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = begun(DiskSource(MemoryStores(), 0))
    driver = Driver(machine)
    driver.put(KEYS[0], b"value")
    keys = machine.stored_keys
    assert keys is not None
    keys.settle(machine.revision)
    while keys.near.index.versions:
        driver.do(Kind.CLOCK, bytes(8))
    monkeypatch.setattr(keys._records, "read", lambda _pairs: pytest.fail("a value was read"))
    for more in ([], [KEYS[1]]):  # the second one also writes another key
        request = pb.TxnRequest(compare=[pb.Compare(key=KEYS[0], target="MOD", mod_revision=1)])
        for key in (KEYS[0], *more):
            request.success.add().request_put.key = key
        assert not driver.txn(request).succeeded
    assert keys.at(KEYS[0], machine.revision, NO_LOCK, heads=True)
