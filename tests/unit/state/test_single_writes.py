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
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state import command
from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION, LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.command import CommandKind, decode_outcome, encode_outcome
from rocinante.state.datacenter_links.commands import encode_incarnation, encode_link_time, encode_replicated_prefixes
from rocinante.state.kv.versions import NO_LOCK
from rocinante.state.leases import encode_lease_grant
from rocinante.state.machine import StateMachine
from tests.support.memory_store import MemoryKeyStoreManager
from tests.support.native_backends import use_backend
from tests.unit.state.harness import Driver, state_digest
from tests.unit.state.replicated_keys import normalize_writes
from tests.unit.state.requests import KINDS
from tests.unit.state.single_writes import KEYS, corrupt_body, disable_fast_path, random_write
from tests.unit.state.two_stores import new_disk_machine

SESSION = 7


class Replica(Driver):
    def __init__(
        self, machine: StateMachine, apply_context: Callable[[], AbstractContextManager[None]], cluster_version: int
    ) -> None:
        """Creates a replica that applies each entry inside `apply_context()`."""
        super().__init__(machine)
        self._apply_context = apply_context
        machine.upgrade_cluster_version(next(self._indexes), 1, encode_cluster_version(cluster_version))
        self.do(CommandKind.SESSION_OPEN, session=SESSION)

    def apply_all(self, commands: list[bytes]) -> tuple[list[bytes], Any, Any]:
        """Applies the commands as one entry and returns their outcomes and events."""
        with self._apply_context():
            applied = self.apply_entry(*commands)
        outcomes = [
            result if isinstance(result, bytes) else encode_outcome(result) for _, _, result in applied.outcomes
        ]
        events = applied.events
        return outcomes, events and events.kv, events and normalize_writes(events.keys)


def create_replicas(cluster_version: int) -> list[Replica]:
    in_memory = [
        Replica(StateMachine(), apply_context, cluster_version)
        for apply_context in (disable_fast_path, nullcontext, partial(use_backend, "fallback"))
    ]
    return [
        *in_memory,
        Replica(new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0)), nullcontext, cluster_version),
    ]


def random_other_command(rng: Random, revision: int) -> tuple[CommandKind, bytes]:
    """Returns a command of another kind that changes the state that the writes see."""
    match rng.randrange(4):
        case 0:
            return CommandKind.LINK_TIME, encode_link_time(rng.randrange(1 << 40))
        case 1:
            return CommandKind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=5).SerializeToString()
        case 2:
            return CommandKind.KV_COMPACT, pb.CompactionRequest(revision=revision - 3).SerializeToString()
        case _:
            return CommandKind.LEASE_GRANT, encode_lease_grant(
                0, pb.LeaseGrantRequest(ID=5, TTL=60).SerializeToString()
            )


@pytest.mark.parametrize("is_linked", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_all_write_paths_produce_identical_bytes(seed: int, is_linked: bool) -> None:
    rng = Random(seed)
    all_replicas = create_replicas(
        rng.choice((2, LATEST_CLUSTER_VERSION.number)) if not is_linked else LATEST_CLUSTER_VERSION.number
    )
    if is_linked:
        for item in all_replicas:
            item.do(CommandKind.LINK_KEYS, encode_replicated_prefixes("here", (b"k/",)))
            item.do(CommandKind.LINK_INCARNATION, encode_incarnation(7))
    seq, seen = 0, set()
    for _ in range(80):
        commands: list[bytes] = []
        revision = all_replicas[0].machine.revision
        for _ in range(rng.choice((1, 2, 5, 20))):
            request = random_write(rng, revision + len(commands) // 2)
            kind, body = KINDS[type(request)], request.SerializeToString()
            if rng.random() < 0.05:
                body = corrupt_body(rng, body)
            if rng.random() < 0.05:
                kind, body = command.wrap_with_auth_revision(rng.choice((0, 3)), kind, body)
            if rng.random() < 0.04:
                kind, body = random_other_command(rng, revision)
            seq += rng.choice((1, 1, 1, 1, 1, 0, 2))  # 0: a retry
            commands.append(command.encode_command(kind, SESSION * (rng.random() < 0.97), seq, max(0, seq - 30), body))
        results = [item.apply_all(commands) for item in all_replicas]
        assert all(result == results[0] for result in results[1:])
        seen |= {type(decode_outcome(outcome)) for outcome in results[0][0]}
    assert len({state_digest(item.machine) for item in all_replicas}) == 1
    assert len({str(item.machine.get_lease(5, keys=True)) for item in all_replicas}) == 1
    assert {pb.PutResponse, pb.DeleteRangeResponse, pb.TxnResponse} < seen
    assert any(issubclass(item, RocinanteError) for item in seen)


def parse_writes_reference(data: bytes) -> tuple[list[Any], int]:
    """Computes the expected result of `native.compiled.parse_writes`, one command at a time."""
    runs: list[Any] = []
    offset, expected_header = 0, (0, 0, 0)
    try:
        for kind, session, seq, ack, body in command.unpack_commands(data):
            write = native.compiled.parse_write(kind, body)
            if not session or write is None:
                break
            if (session, seq, ack) != expected_header:
                runs.append((session, seq, ack, offset, []))
            runs[-1][4].append(write)
            offset += command.FRAME_OVERHEAD_BYTES + len(body)
            expected_header = session, seq + 1, ack
    except command.CommandError:
        pass
    return runs, offset


@pytest.mark.skipif(not native.in_use, reason=native.fallback_reason)
@pytest.mark.parametrize("seed", range(4))
def test_entry_parser_matches_per_command_parser(seed: int) -> None:
    rng, counts = Random(seed), set()
    for _ in range(500):
        entry = bytearray()
        seq = rng.choice((0, 1, 2**64 - 2))
        for _ in range(rng.randrange(1, 6)):
            request = random_write(rng, 9)
            seq = (seq + rng.choice((1, 1, 1, 2))) % 2**64
            session = rng.choice((SESSION,) * 9 + (0, 8))
            entry += command.encode_framed_command(KINDS[type(request)], session, seq, 0, request.SerializeToString())
        if rng.random() < 0.3:
            entry[rng.randrange(min(len(entry), 40))] = rng.randrange(256)
        data = bytes(entry[: rng.choice((len(entry), rng.randrange(len(entry))))])
        parsed = native.compiled.parse_writes(data)
        assert parsed == parse_writes_reference(data)
        assert native.compiled.count_writes(data) == (sum(len(run[4]) for run in parsed[0]), parsed[1])
        counts.add(len(parsed[0]))
    assert counts >= {0, 1, 2}


@pytest.mark.skipif(not native.in_use, reason=native.fallback_reason)
def test_fast_path_limits_fit_every_cluster_version() -> None:
    for key_bytes, value_bytes, is_parsed in (
        (limits.KEY_BYTES_MAX, FIRST_CLUSTER_VERSION.value_bytes_max, True),
        (limits.KEY_BYTES_MAX + 1, 1, False),
        (1, FIRST_CLUSTER_VERSION.value_bytes_max + 1, False),
    ):
        raw = pb.PutRequest(key=bytes(key_bytes), value=bytes(value_bytes)).SerializeToString()
        assert (native.compiled.parse_write(CommandKind.KV_PUT, raw) is not None) == is_parsed
    for revision in (1, 127, 128, 2**63 - 2):
        headers = [pb.PutResponse(header=pb.ResponseHeader(revision=revision + increment)) for increment in range(2)]
        assert native.compiled.encode_headers(revision, 2) == [response.SerializeToString() for response in headers]


def test_numeric_comparison_reads_no_value_from_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0))
    driver = Driver(machine)
    driver.put(KEYS[0], b"value")
    keys = machine.disk_keys
    assert keys is not None
    keys.sync_to_disk(machine.revision)
    while keys.overlay.index.versions:
        driver.do(CommandKind.CLOCK, bytes(8))
    monkeypatch.setattr(keys._records, "load_values", lambda _pairs: pytest.fail("a value was read"))
    for extra_keys in ([], [KEYS[1]]):  # the second one also writes another key
        request = pb.TxnRequest(compare=[pb.Compare(key=KEYS[0], target="MOD", mod_revision=1)])
        for key in (KEYS[0], *extra_keys):
            request.success.add().request_put.key = key
        assert not driver.txn(request).succeeded
    assert keys.get_at(KEYS[0], machine.revision, NO_LOCK, skip_values=True)
