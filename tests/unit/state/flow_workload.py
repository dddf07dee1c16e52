"""Random flow commands for differential tests, and what a state machine makes of them."""

import random
from dataclasses import replace

import numpy as np

from rocinante.flows import FlowFilter, iter_pairs, packed, unpacked, validate_batch
from rocinante.flows.batch import (
    BatchKind,
    build_fixed_width_batch,
    encode_single_batch,
    split_batch,
    view_value_fields,
)
from rocinante.flows.field_mask import FIELD_NAMES, parse_fields
from rocinante.flows.filter import BackendMatch
from rocinante.flows.ipv4_mapped import to_mapped_keys, widen_values
from rocinante.flows.timeouts import TIMEOUT_NAMES, TimeoutTable
from rocinante.state.command import CommandKind, encode_command, encode_outcome
from rocinante.state.datacenter_links.commands import encode_incarnation
from rocinante.state.flow_decisions import DecisionTimes
from rocinante.state.flow_lifetimes import UpdateLifetimes
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, encode_flow_update
from rocinante.tables.flow_commands import encode_deadline_sources, encode_flow_end, encode_put
from tests.unit.state.harness import state_digest, upgrade_driver
from tests.unit.state.link_helpers import Cluster, import_changes, put_changes
from tests.unit.state.random_flows import random_record

TIMEOUTS = TimeoutTable({name: 1 + number % 3 for number, name in enumerate(TIMEOUT_NAMES)})
SESSIONS = (1, 2, 3)
UNKNOWN_SESSION = 4


class Workload:
    """Generates flow commands, most of which can share a write."""

    def __init__(self, seed, has_decisions=True):
        self._has_decisions = has_decisions
        self.rng = random.Random(seed)
        self.now_ms = 1000
        self._families = self.rng.choice([[4], [6], [4, 4, 4, 6]])
        self._seq = 0
        self._options = self._choose_options()
        self._rare = self.rng.choice([0.01, 0.01, 0.2])
        """The probability of each unusual form."""

    def records(self, count=None):
        rng = self.rng
        family = rng.choice(self._families)
        count = count or rng.choice([1, 1, 1, 1, 2, 5, 23, 24, 24])
        numbers = rng.sample(range(190), count) if rng.random() < 0.95 else rng.choices(range(9), k=count)
        is_fixed = count > 5 or rng.random() > self._rare
        records = [
            replace(
                random_record(rng, number, family, is_fixed),
                updated_ms=self.now_ms - rng.choice([0] * 30 + [30, 200]),
                deadline_ms=rng.choice([0, self.now_ms + 30, self.now_ms + 200]),
            )
            for number in numbers
        ]
        if rng.random() < 0.03:
            records[0] = replace(records[0], original=records[0].original.turned())
        return records

    def command(self):
        rng = self.rng
        records = self.records()
        batch = self._encode(records)
        kind = rng.choices([CommandKind.FLOW_UPDATE, CommandKind.FLOW_PUT, CommandKind.FLOW_END], [14, 4, 1])[0]
        origin = rng.choices(["dc2", "dc1", "other"], [20, 1, 1])[0]
        body = encode_put(origin, batch)
        mixed = bytes(rng.randrange(2) for _ in records)
        body = encode_deadline_sources(rng.choices([b"", b"\1", mixed], [10, 10, 1])[0]) + body
        if kind is CommandKind.FLOW_UPDATE:
            options = self._options = self._choose_options() if rng.random() < 0.5 else self._options
            if rng.random() < 0.2:
                options = options._replace(lifetimes=UpdateLifetimes.for_batch(batch, TIMEOUTS))
            if rng.random() < 0.05 and self._has_decisions:
                times = [self.now_ms - rng.choice([0, 20, 200]) for _ in records]
                options = options._replace(decisions=[DecisionTimes(time_ms, time_ms - 1) for time_ms in times])
            body = encode_flow_update(options, body)
        elif kind is CommandKind.FLOW_END:
            body = encode_flow_end(self.now_ms, "", [record.key for record in records])
        if rng.random() < 0.03 and origin != "dc1":
            body = body[: rng.randrange(len(body))]
        self._seq += 1
        seq = max(0, self._seq - rng.choice([0] * 20 + [1, 2, 9]))
        session = rng.choice([*SESSIONS * 10, 0, UNKNOWN_SESSION])
        return encode_command(kind, session, seq, max(0, seq - rng.randrange(8)), body)

    def mixed_entry(self):
        return [self.command() for _ in range(self.rng.choice([1, 4, 12]))]

    def uniform_entry(self):
        """Returns updates with the same options, as in a round of claims."""
        rng = self.rng
        options, prefix = self._choose_options(), encode_deadline_sources(rng.choice([b"", b"", b"\1", b"\1", b"\1\0"]))
        counts = rng.choices([1, 2, 5, 24], [12, 6, 2, 1], k=rng.choice([2, 6, 12]))
        bodies = [prefix + encode_put("dc2", self._encode(self.records(count))) for count in counts]
        return [encode_command(CommandKind.FLOW_UPDATE, 0, 0, 0, encode_flow_update(options, body)) for body in bodies]

    def _encode(self, records):
        rng = self.rng
        batch = encode_single_batch(records)
        if batch[5] == BatchKind.V4 and rng.random() < self._rare:
            batch = map_flows(batch)
        elif batch[5] == BatchKind.V6 and rng.random() < self._rare:
            batch = map_backends(batch)
        return bytes(packed(batch)) if rng.random() < 0.1 else batch

    def _choose_options(self):
        rng = self.rng
        backend = rng.choice([None] * 6 + ["10.1.0.1:80", "10.1.0.1:81", "10.1.0.2/31", "[2001:db8::2]:80", "web"])
        return FlowUpdateOptions(
            ExistenceCondition(rng.randrange(8)),
            backend and BackendMatch.parse(backend),
            parse_fields(rng.choice([[], ["deadline_ms"], ["backend", "deadline_ms"], rng.sample(FIELD_NAMES, 5)])),
            deadline_ms=rng.choice([0, self.now_ms + 100] * 10 + [self.now_ms]),
            now_ms=self.now_ms,
            hold_ms=rng.choice([0, 500]),
        )


def map_flows(batch):
    """Converts an IPv4 batch to IPv4-mapped addresses."""
    keys, values = split_batch(batch, BatchKind.V4)
    return build_fixed_width_batch(to_mapped_keys(keys), widen_values(values))


def map_backends(batch):
    """Converts the IPv4 backends of an IPv6 batch to IPv4-mapped addresses."""
    keys, values = (array.copy() for array in split_batch(batch, BatchKind.V6))
    fields = view_value_fields(values)
    is_ipv4 = fields["flags"] & 0x80 != 0
    fields["backend_low"][is_ipv4] = fields["backend"][is_ipv4] >> np.uint64(32) | np.uint64(0xFFFF << 32)
    fields["backend"][is_ipv4] = 0
    fields["flags"][is_ipv4] ^= 0x80
    return build_fixed_width_batch(keys, values)


def observe(applied):
    """Returns the outcomes and the changes of an entry, as watchers receive them."""

    def pairs(batch):
        return iter_pairs(batch, validate_batch(batch, records_max=4096, bytes_max=1 << 20)) if batch else ()

    changes = applied.events.flows if applied.events else ()
    return (
        [(outcome.session, outcome.seq, encode_outcome(outcome.result)) for outcome in applied.outcomes],
        [(change.origin, item) for change in changes for item in change.keys or pairs(unpacked(change.raw_batch))],
        [write.batch for change in changes for write in change.split_writes()],
    )


def run_workload(seed, version, build_entry=Workload.mixed_entry):
    """Returns the cluster after a random workload, and what was observable after each of its entries."""
    workload = Workload(seed, has_decisions=version >= 7)
    cluster = Cluster()
    upgrade_driver(cluster, version)
    cluster.machine.track_reassignments(FlowFilter())
    for session in SESSIONS:
        cluster.do(CommandKind.SESSION_OPEN, session=session)
    is_linked = seed % 2
    if is_linked:
        cluster.do(CommandKind.LINK_INCARNATION, encode_incarnation(7))
    observed = []
    for step in range(40):
        workload.now_ms += 10
        cluster.do(CommandKind.CLOCK, workload.now_ms.to_bytes(8))
        applied = cluster.apply_entry(*build_entry(workload))
        observed.append((*observe(applied), state_digest(cluster.machine)))
        if is_linked and step % 2:
            origin = workload.rng.choice(["dc1", "dc3"])
            changes = put_changes(*workload.records(), origin=origin)
            import_changes(cluster, changes, origin=origin, source_ms=workload.now_ms - 50, local_ms=workload.now_ms)
    return cluster, observed
