"""Tests that DELETE events name every session that has sent an update for their flows."""

import random
from collections import defaultdict
from contextlib import suppress

import numpy as np
import pytest

from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, encode_batch, packed
from rocinante.state.command import CommandKind, encode_command, unpack_commands
from rocinante.state.flow_holders import _iter_updated_keys
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, decode_flow_update, encode_flow_update
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.flow_commands import decode_put, encode_delete, encode_put
from rocinante.tables.flow_rows import iter_batch_keys, parse_batch
from rocinante.tables.holders import ALL_HOLDERS, compute_signatures
from tests.unit.state.flow_workload import SESSIONS, Workload
from tests.unit.state.harness import snapshot_chunks, state_digest
from tests.unit.state.holder_helpers import FIRST, SECOND, sign
from tests.unit.state.link_helpers import (
    Cluster,
    delete,
    delete_changes,
    expire_flows,
    flow,
    import_changes,
    linked_cluster,
    put,
    put_changes,
)

CLAIM = FlowUpdateOptions(ExistenceCondition.ABSENT, now_ms=1)


class HolderCluster:
    """A cluster with two sessions, whose flow 0 keeps the IPv4 store from becoming empty."""

    def __init__(self, *, tracks_holders=True):
        self.driver = linked_cluster()
        self._seq = 0
        for session in (FIRST, SECOND):
            self.driver.do(CommandKind.SESSION_OPEN, session=session)
        put(self.driver, "dc2", flow(0))
        if tracks_holders:
            self.driver.machine.track_holders()

    def _encode(self, kind, session, body):
        self._seq += 1
        return encode_command(kind, session, self._seq, self._seq, body)

    def encode_claim(self, session, *records, encode=bytes):
        (batch,) = encode_batch(records)
        body = encode_flow_update(CLAIM, encode_put("dc2", encode(batch)))
        return self._encode(CommandKind.FLOW_UPDATE, session, body)

    def encode_release(self, session, record):
        return self._encode(CommandKind.FLOW_DELETE, session, encode_delete("dc2", [record.key]))

    def claim(self, session, *records, encode=bytes):
        self.driver.apply_entry(self.encode_claim(session, *records, encode=encode))

    def read_deletions(self, field="holders"):
        """Returns a field of the last entry's deletions, for each key."""
        changes = [change for change in self.driver.events.flows if change.kind is FlowChangeKind.DELETE]
        return [value for change in changes for value in memoryview(getattr(change, field)).cast("Q")]

    def delete(self, *records):
        delete(self.driver, "dc2", *records)
        return self.read_deletions()


@pytest.fixture
def cluster():
    return HolderCluster()


def test_winner_and_loser_of_a_claim_are_holders(cluster):
    cluster.claim(FIRST, flow(1), flow(2))
    cluster.claim(SECOND, flow(2))
    put(cluster.driver, "dc2", flow(3))
    assert cluster.delete(flow(1), flow(2), flow(3)) == [sign(FIRST), sign(FIRST, SECOND), 0]


@pytest.mark.parametrize(
    ("records", "encode"),
    [([flow(7)], bytes), ([flow(1, backend_name="web")], bytes), ([flow(10 * n) for n in range(1, 9)], packed)],
    ids=["IPv6", "variable", "packed"],
)
def test_every_kind_of_batch_makes_a_holder(cluster, records, encode):
    cluster.claim(FIRST, *records, encode=encode)
    assert cluster.delete(*records) == [sign(FIRST)] * len(records)


@pytest.mark.parametrize("end", ["deletion", "expiry"])
def test_next_flow_in_a_row_has_no_holders(cluster, end):
    cluster.claim(FIRST, flow(1, deadline_ms=5))
    cluster.delete(flow(1)) if end == "deletion" else expire_flows(cluster.driver, "dc2", 10)
    cluster.claim(SECOND, flow(2))
    assert cluster.delete(flow(2)) == [sign(SECOND)]


def test_claim_in_the_entry_of_the_deletion_makes_a_holder(cluster):
    cluster.claim(FIRST, flow(1))
    cluster.driver.apply_entry(cluster.encode_claim(SECOND, flow(1)), cluster.encode_release(FIRST, flow(1)))
    assert cluster.read_deletions() == [sign(FIRST, SECOND)]
    assert cluster.read_deletions("authors") == [FIRST]


def test_rejected_release_has_no_author(cluster):
    late_copy = cluster.encode_release(FIRST, flow(1))
    cluster.claim(FIRST, flow(1))
    cluster.driver.apply_entry(cluster.encode_release(SECOND, flow(1)), late_copy)
    assert cluster.read_deletions("authors") == [SECOND]


def test_linked_flow_has_only_its_local_holders(cluster):
    import_changes(cluster.driver, put_changes(flow(1), flow(2)))
    cluster.claim(FIRST, flow(1))
    import_changes(cluster.driver, delete_changes(flow(1), flow(2)))
    assert cluster.read_deletions() == [sign(FIRST), 0]


@pytest.mark.parametrize("cause", ["first watch", "snapshot"])
def test_anyone_may_hold_an_earlier_flow(cause):
    cluster = HolderCluster(tracks_holders=cause == "snapshot")
    machine = cluster.driver.machine
    cluster.claim(FIRST, flow(1), flow(2))
    cluster.delete(flow(2))
    machine.restore(snapshot_chunks(machine)) if cause == "snapshot" else machine.track_holders()
    cluster.claim(SECOND, flow(1), flow(3))
    assert cluster.delete(flow(1), flow(3)) == [ALL_HOLDERS, sign(SECOND)]


def test_mask_of_five_holders_matches_few_other_sessions():
    rng = np.random.default_rng(1)
    signatures = compute_signatures(rng.integers(1, 2**64, 5000, np.uint64))
    masks = np.bitwise_or.reduce(signatures[:500].reshape(-1, 5), axis=1)
    assert 0.003 < np.mean(signatures[500:] & ~masks[:, None] == 0) < 0.007


def list_updated_keys(commands):
    """Decodes each command in the general way."""
    for command in commands:
        with suppress(InvalidArgument, FlowError):
            for keys in iter_batch_keys(parse_batch(decode_put(decode_flow_update(command.body)[1])[1])):
                yield from ((key, sign(command.session)) for key in keys.tolist())


def test_similar_updates_are_read_like_separate_ones(cluster):
    rng = random.Random(1)
    choices = [[flow(1)], [flow(2), flow(3)], [flow(7)], [flow(4, backend_name="web")]]
    claims = [
        cluster.encode_claim(rng.choice((FIRST, SECOND)), *rng.choices(choices, (9, 9, 2, 1))[0]) for _ in range(99)
    ]
    cluster.driver.apply_entry(*claims)
    commands = list(unpack_commands(cluster.driver.log[-1]))
    groups = list(_iter_updated_keys(commands))
    assert len(groups) < len(commands) / 2
    pairs = [pair for keys, signatures in groups for pair in zip(keys.tolist(), signatures.tolist(), strict=True)]
    assert pairs == list(list_updated_keys(commands))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_commands_lose_no_holder_and_change_no_state(seed):
    workload = Workload(seed)
    tracking, plain = linked_cluster(), linked_cluster()
    tracking.machine.track_holders()
    for session in SESSIONS:
        for driver in (tracking, plain):
            driver.do(CommandKind.SESSION_OPEN, session=session)
    holders = defaultdict(int)
    checked = 0
    for _ in range(60):
        commands = [workload.command() for _ in range(workload.rng.choice([1, 4, 12]))]
        plain.apply_entry(*commands)
        events = tracking.apply_entry(*commands).events
        for change in events.flows if events else ():
            for key, mask in zip(change.keys, memoryview(change.holders).cast("Q"), strict=True):
                expected = holders.pop((change.origin, key), 0)
                assert mask & expected == expected
                checked += bool(expected)
        remember_holders(tracking, holders)
    assert checked
    assert state_digest(tracking.machine) == state_digest(plain.machine)


def remember_holders(driver: Cluster, holders):
    updates = [command for command in unpack_commands(driver.log[-1]) if command.kind == CommandKind.FLOW_UPDATE]
    for key, signature in list_updated_keys(updates):
        for origin, table in driver.machine._tables.tables.items():
            if table.get_flow(key) is not None:
                holders[origin, key] |= signature


def test_corrupt_commands_do_not_stop_the_node(cluster):
    cluster.claim(FIRST, flow(1))
    for command in (cluster.encode_claim(0, flow(2)), cluster.encode_release(0, flow(2))):
        header, body = command[:25], command[25:]
        bodies = [body[:length] for length in range(len(body))]
        bodies += [body[:offset] + b"\x7f" + body[offset + 1 :] for offset in range(len(body))]
        cluster.driver.apply_entry(*(header + corrupt for corrupt in bodies))
    retry = encode_command(CommandKind.FLOW_DELETE, FIRST, 1, 1, b"\x03dc2\xff")  # returns the claim's outcome
    cluster.driver.apply_entry(retry, cluster.encode_release(SECOND, flow(1)))
    assert cluster.read_deletions("authors") == [SECOND]
