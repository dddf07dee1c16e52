"""Simulates key replication between datacenters, each represented by one state machine.

The links advance one step at a time and mirror `server/api/grpc/link_source.py` and
`server/datacenter_links/subscriber.py`."""

from collections.abc import Iterable, Iterator, Sequence
from random import Random

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    LinkSourceState,
    encode_incarnation,
    encode_key_changes,
    encode_link_import,
    encode_link_time,
    encode_replicated_prefixes,
)
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys.export import (
    DeletionBacklog,
    WriterProgress,
    build_write_frames,
    merge_writer_progress,
)
from rocinante.state.replicated_keys.writes import ReplicatedKeyWrites
from rocinante.tables.datacenter_links import LinkPosition
from tests.unit.state.harness import snapshot_chunks
from tests.unit.state.link_helpers import Cluster, link_position

PREFIX = b"k/"
_numbers = iter(range(1, 1 << 40))


class Datacenter(Cluster):
    """Cluster that consists of one state machine. `history` holds the applied events that its nodes retain."""

    def __init__(self, name: str, *prefixes: bytes) -> None:
        super().__init__()
        self.name, self._prefixes = name, prefixes or (PREFIX,)
        self._bootstrap(StateMachine())

    def _bootstrap(self, machine: StateMachine) -> None:
        """Starts a new cluster incarnation from the state of `machine`."""
        super().__init__(machine)
        self.history_floor = machine.position.index
        machine.upgrade_cluster_version(next(self._indexes), 1, encode_cluster_version(LATEST_CLUSTER_VERSION.number))
        self.replicate_prefixes(*self._prefixes)
        self.do(CommandKind.LINK_INCARNATION, encode_incarnation(next(_numbers)))

    def wipe(self) -> None:
        self._bootstrap(StateMachine())

    def restore(self, backup: list[bytes]) -> None:
        machine = StateMachine()
        machine.restore(backup)
        machine.advance_index_and_revision(1000, 1000)
        self._bootstrap(machine)

    def replicate_prefixes(self, *prefixes: bytes) -> None:
        self.do(CommandKind.LINK_KEYS, encode_replicated_prefixes(self.name, prefixes))

    def set_link_time(self, now_ms: int) -> None:
        self.do(CommandKind.LINK_TIME, encode_link_time(now_ms))

    def clear_history(self) -> None:
        """Discards the event history, as if it had aged out."""
        self.history, self.history_floor = [], self.machine.position.index

    def replace(self, *ranges: tuple[bytes, bytes], puts: Iterable[bytes] = ()) -> None:
        """Applies a transaction that deletes `ranges` and then puts keys."""
        request = rpc_pb2.TxnRequest()
        for first, stop in ranges:
            delete = request.success.add().request_delete_range
            delete.key, delete.range_end = first, stop
        for key in puts:
            request.success.add().request_put.key = key
        self.txn(request)

    def keys(self) -> dict[bytes, bytes]:
        all_keys = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
        return {pair.key: pair.value for pair in self.machine.kv_range(all_keys).kvs}


class KeyLink:
    """Simulated link through which `local` imports the key writes of `remote`.

    Each step transfers one message. After a disconnect, the link resumes from the position stored in the state
    machine."""

    def __init__(
        self, local: Datacenter, remote: Datacenter, origin: str = "", source_state: LinkSourceState | None = None
    ) -> None:
        self._source_state = source_state
        self.local, self.remote, self.origin = local, remote, origin or remote.name
        self._steps: Iterator[bool] | None = None
        self.full_syncs = 0

    def disconnect(self) -> None:
        self._steps = None

    def step(self) -> bool:
        """Runs one step of the link and returns whether it had work to do."""
        if self._steps is None:
            self._steps = self._run()
        done = next(self._steps, None)
        if done is None:
            self._steps = None
        return done is not False

    def finish(self) -> None:
        for _ in range(10_000):
            if not self.step():
                return
        raise AssertionError("the link did not become idle")

    def _run(self) -> Iterator[bool]:
        local, remote = self.local, self.remote
        self._position = link_position(local, self.origin)
        incarnation, since = remote.machine.incarnation, remote.machine.prefixes_changed_index
        index = self._position.index
        can_resume = self._position.incarnation == incarnation and not self._position.part
        if not can_resume or not index or index < max(remote.history_floor, since):
            self.full_syncs += 1
            index = 0
            for step in self._run_full_sync():
                index = step
                yield True
            if not index:
                return
        while remote.machine.prefixes_changed_index == since and index >= remote.history_floor:
            seen: WriterProgress = {}
            next_index = remote.machine.position.index
            changes = self._encode_changes(index, next_index, seen)
            if changes or seen:
                changes += remote.machine.encode_key_progress(seen)
                if not self._import(LinkPosition(incarnation, next_index), changes):
                    return
                index = next_index
                yield True
            else:
                index = next_index
                yield False

    def _run_full_sync(self) -> Iterator[int]:
        """Runs a full sync step by step. The last value yielded is the index at which the table is complete."""
        machine = self.remote.machine
        start = LinkPosition(self.local.machine.prefixes_changed_index, next(_numbers), 1)
        if not self._import(start, b"", LinkImportFlags.FULL_SYNC_START):
            yield 0
            return
        index = machine.position.index
        sent_progress: WriterProgress = {}
        prefixes = set(self.local.machine.replicated_prefixes) & set(machine.replicated_prefixes)
        for prefix in sorted(prefixes):
            table = machine.start_key_export(prefix)
            merge_writer_progress(sent_progress, {prefix: table.seen})
            while (chunk := machine.next_key_chunk(table)) is not None:
                if index < self.remote.history_floor:
                    yield 0  # the sync fell behind the history that the source retains
                    return
                changes = self._encode_changes(index, chunk.index, sent_progress)
                index = chunk.index
                if not self._import(self._next_position(), changes + encode_key_changes([chunk.frame])):
                    yield 0
                    return
                yield index
        position = LinkPosition(machine.incarnation, index)
        yield (
            index
            if self._import(position, machine.encode_key_progress(sent_progress), LinkImportFlags.FULL_SYNC_DONE)
            else 0
        )

    def _next_position(self) -> LinkPosition:
        return self._position._replace(part=self._position.part + 1)

    def _encode_changes(self, after: int, until: int, seen: WriterProgress) -> bytes:
        writes = [
            write
            for events in self.remote.history
            if after < events.index <= until
            for write in events.keys
            if write.origin == self.origin
        ]
        backlog, writers = DeletionBacklog(), self.remote.machine.key_writers
        write_frames = build_write_frames(writes, self.local.machine.replicated_prefixes, seen, writers, backlog)
        return encode_key_changes([*write_frames, *iter(backlog.pop_frame, None)])

    def _import(
        self, next_position: LinkPosition, changes: bytes, flags: LinkImportFlags = LinkImportFlags.NONE
    ) -> bool:
        body = encode_link_import(
            self.origin,
            self.remote.name,
            self._position,
            next_position,
            source_ms=1,
            local_ms=1,
            flags=flags,
            changes=changes,
            source_state=self._source_state,
        )
        done = self.local.do(CommandKind.LINK_IMPORT, body) == 1
        self._position = next_position
        return done


def mesh_links(*datacenters: Datacenter) -> list[KeyLink]:
    return [KeyLink(local, remote) for local in datacenters for remote in datacenters if local is not remote]


def hub_links(first: Datacenter, middle: Datacenter, last: Datacenter) -> list[KeyLink]:
    """Returns links over which the two outer datacenters replicate through `middle`."""
    relayed = [KeyLink(first, middle, last.name), KeyLink(last, middle, first.name)]
    return [*mesh_links(first, middle), *mesh_links(middle, last), *relayed]


def drain_links(links: list[KeyLink]) -> None:
    """Runs all links until nothing is left to transfer."""
    for _ in range(100):
        for link in links:
            link.finish()
        progressed = [link.step() for link in links]
        if not any(progressed):
            return
    raise AssertionError("the links did not become idle")


def run_random_scenario(datacenters: Sequence[Datacenter], links: list[KeyLink], rng: Random, steps: int) -> None:
    """Runs random writes, deletions, clock changes, disconnects and state losses, then checks that all datacenters have
    the same keys."""
    names = [b"k/%d" % number for number in range(rng.choice((5, 8)))]
    backup: list[list[bytes]] = [[] for _ in datacenters]
    now_ms = [1000, 1000, 1000 + rng.choice([0, 500])]
    for number in range(steps):
        dc_index = rng.randrange(len(datacenters))
        current, key = datacenters[dc_index], rng.choice(names)
        match rng.randrange(14):
            case 0 | 1 | 2 | 3:
                current.put(key, b"%s %d" % (current.name.encode(), number))
            case 4 | 5:
                current.delete(key)
            case 6:
                first, last = sorted(rng.sample([b"a", *names, b"k0"], 2))
                current.delete(first, last)
            case 7:
                first, second, third, last = sorted(rng.sample(names, 4))
                current.replace((third, last), (first, second), puts=[second, last, b"other"])
            case 8:
                now_ms[dc_index] += rng.randrange(300)
                current.set_link_time(now_ms[dc_index])
            case 9:
                rng.choice(links).disconnect()
            case 10 if rng.random() < 0.2:
                current.clear_history()
            case 10 if rng.random() < 0.2:
                backup[dc_index] = snapshot_chunks(current.machine)
            case 10 if rng.random() < 0.1:
                current.restore(backup[dc_index]) if backup[dc_index] and rng.random() < 0.7 else current.wipe()
                for link in links:
                    link.disconnect()
            case _:
                for _ in range(rng.randrange(6)):
                    rng.choice(links).step()
    drain_links(links)
    key_sets = [datacenter.keys() for datacenter in datacenters]
    for keys in key_sets:
        keys.pop(b"other", None)
    assert all(keys == key_sets[0] for keys in key_sets)


def normalize_writes(writes: Iterable[ReplicatedKeyWrites]) -> list[object]:
    """Returns the writes in a form that is independent of their order and of how they were produced."""
    normalized: list[object] = []
    for origin, prefix, entries, seen, floor, late in writes:
        deferred = [] if late is None else [entry for part in late.iter_batches(2) for entry in part]
        normalized.append((origin, prefix, sorted([*entries, *deferred]), seen, floor))
    return normalized
