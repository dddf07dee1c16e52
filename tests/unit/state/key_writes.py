"""Applies random logs of key writes, and hashes everything that replicas must agree on."""

from collections import Counter
from hashlib import blake2b
from random import Random
from typing import Final

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state import command
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind, encode_outcome
from rocinante.state.datacenter_links.commands import encode_incarnation, encode_link_time, encode_replicated_prefixes
from rocinante.state.etcd_alarms import encode_alarm_change
from rocinante.state.leases import encode_lease_grant
from rocinante.state.machine import StateMachine
from tests.unit.state.harness import Driver, state_digest
from tests.unit.state.replicated_keys import normalize_writes
from tests.unit.state.requests import KINDS, RequestGenerator

SESSIONS: Final = (7, 8)
KEYS: Final = (b"a", b"k/1", b"k/2", b"k/" + b"long" * 50, b"k/" + b"x" * 1022)
LEASES: Final = (5, 6)
"""Only the first of these leases exists."""
VALUES: Final = (b"", b"v", b"value" * 50, b"large" * 4000)
Request = pb.PutRequest | pb.DeleteRangeRequest | pb.TxnRequest


def random_put(rng: Random, key: bytes) -> pb.PutRequest:
    request = pb.PutRequest(key=key, value=rng.choice(VALUES), lease=rng.choice((0, 0, 0, *LEASES)))
    match rng.randrange(24):
        case 0:
            request.prev_kv = True
        case 1:
            request.value, request.ignore_value = b"", True
        case 2:
            request.lease, request.ignore_lease = 0, True
        case 3:
            request.key = b"k" * rng.choice((0, 1025))
        case _:
            pass
    return request


def random_delete(rng: Random, key: bytes) -> pb.DeleteRangeRequest:
    request = pb.DeleteRangeRequest(key=key, prev_kv=rng.random() < 0.1)
    if rng.random() < 0.05:
        request.range_end = b"k/2"
    return request


def random_txn(rng: Random, key: bytes, revision: int) -> pb.TxnRequest:
    """Returns a random transaction that compares against revisions close to `revision`."""
    request, names = pb.TxnRequest(), ("version", "create_revision", "mod_revision", "value", "lease")
    for _ in range(rng.choice((0, 1, 1, 1, 1, 1, 1, 1, 2))):
        target = rng.randrange(6)  # the last one is unknown
        compare = request.compare.add(
            key=key if rng.random() < 0.97 else rng.choice(KEYS),
            target=target,
            result=rng.choice((0, 0, 1, 2, 3, 3, 7)),
        )
        number = rng.choice((0, 0, 1, 2, 5, revision, revision - 1, revision - rng.randrange(9), -1))
        if target < len(names) and rng.random() < 0.9:
            setattr(compare, names[target], b"v" if names[target] == "value" else number)
    for _ in range(rng.choice((1, 1, 1, 1, 1, 1, 1, 1, 0, 2))):
        operation = request.success.add()
        if rng.random() < 0.7:
            operation.request_put.CopyFrom(random_put(rng, key))
        else:
            operation.request_delete_range.CopyFrom(random_delete(rng, key))
    if rng.random() < 0.6:
        read = request.failure.add().request_range
        read.key, read.keys_only = key, rng.random() < 0.05
    return request


def random_write(rng: Random, revision: int) -> Request:
    key = rng.choice(KEYS)
    match rng.randrange(6):
        case 0:
            return random_put(rng, key)
        case 1:
            return random_delete(rng, key)
        case _:
            return random_txn(rng, key, revision)


def corrupt_body(rng: Random, body: bytes) -> bytes:
    """Returns the encoded request with some bytes replaced, removed or inserted."""
    raw = bytearray(body)
    for _ in range(rng.randrange(3)):
        offset = rng.randrange(min(len(raw), 60) + 1)
        byte = bytes((rng.choice((0, 1, 8, 16, 18, 26, 127, 128, 255)),))
        raw[offset : offset + rng.randrange(2)] = byte * rng.randrange(3)
    return bytes(raw)


def random_other_command(rng: Random, revision: int) -> tuple[CommandKind, bytes]:
    """Returns a command of another kind that changes the state that the writes see."""
    match rng.randrange(7):
        case 0:
            return CommandKind.LINK_TIME, encode_link_time(rng.randrange(1 << 40))
        case 1:
            return CommandKind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=5).SerializeToString()
        case 2:
            return CommandKind.KV_COMPACT, pb.CompactionRequest(revision=revision - 3).SerializeToString()
        case 3 | 4:
            return CommandKind.ETCD_ALARM, encode_alarm_change(1, pb.NOSPACE, activate=rng.random() < 0.1)
        case _:
            grant = pb.LeaseGrantRequest(ID=5, TTL=60)
            return CommandKind.LEASE_GRANT, encode_lease_grant(0, grant.SerializeToString())


def random_command(rng: Random, revision: int) -> tuple[CommandKind, bytes]:
    """Returns a write as clients commonly send it, an arbitrary transaction, or occasionally another command."""
    request = random_write(rng, revision)
    if rng.random() < 0.3:
        generator = RequestGenerator(rng, (*KEYS[:3], b"b", b"k/3", b"z"), (b"",) * 8 + (b"\0", b"k/2", b"l"))
        generator.revision = revision
        request = generator.txn()
    kind, body = KINDS[type(request)], request.SerializeToString()
    if rng.random() < 0.05:
        body = corrupt_body(rng, body)
    if rng.random() < 0.05:
        kind, body = command.wrap_with_auth_revision(rng.choice((0, 3)), kind, body)
    return random_other_command(rng, revision) if rng.random() < 0.05 else (kind, body)


def hash_random_log(machine: StateMachine, seed: int, cluster_version: int, entries: int = 80) -> str:
    """Applies random entries to an empty state machine. Returns a hash of their outcomes and events, and of the final
    state. With an odd seed, some keys are replicated to other datacenters."""
    rng, digest, seqs = Random(seed), blake2b(digest_size=8), Counter[int]()
    machine.upgrade_cluster_version(1, 1, encode_cluster_version(cluster_version))
    driver = Driver(machine)
    for session in SESSIONS:
        driver.do(CommandKind.SESSION_OPEN, session=session)
    if seed % 2:
        driver.outcome(CommandKind.LINK_KEYS, encode_replicated_prefixes("here", (b"k/",)))
        driver.outcome(CommandKind.LINK_INCARNATION, encode_incarnation(7))
    for _ in range(entries):
        commands: list[bytes] = []
        for _ in range(rng.choice((1, 2, 5, 20))):
            kind, body = random_command(rng, machine.revision + len(commands) // 2)
            session = SESSIONS[0] if rng.random() < 0.9 else rng.choice((0, 9, *SESSIONS))
            seq = seqs[session] = seqs[session] + rng.choice((1,) * 8 + (0, 2))  # 0: a retry
            commands.append(command.encode_command(kind, session, seq, max(0, seq // 10 * 10 - 30), body))
        _, outcomes, events = driver.apply_entry(*commands)
        for _, _, result in outcomes:
            digest.update(result if isinstance(result, bytes) else encode_outcome(result))
        if events is not None:
            for changes in events.kv:
                digest.update(pb.WatchResponse(watch_id=changes.revision, events=changes.events).SerializeToString())
            digest.update(repr(normalize_writes(events.keys)).encode())
        lease = machine.get_lease(5, keys=True)
        digest.update(repr(lease and sorted(lease.keys)).encode())
        if machine.disk_keys is not None:
            machine.disk_keys.flush_queue.flush_step()
    digest.update(state_digest(machine))
    return digest.hexdigest()
