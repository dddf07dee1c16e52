"""Simulates key replication between datacenters, each represented by one state machine.

The links advance one step at a time and mirror `server/api/grpc/link_export.py` and `server/links/puller.py`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from random import Random

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import Kind
from rocinante.state.links.commands import (
    ImportFlags,
    encode_import,
    encode_incarnation,
    encode_keys,
    encode_link_keys,
    encode_link_time,
)
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys.export import Rest, Seen, frames_of, merge_seen
from rocinante.state.replicated_keys.writes import Frame, KeyWrites
from rocinante.state.versions import NEWEST, encode_rules
from rocinante.tables.links import LinkPlace
from tests.unit.state.harness import content
from tests.unit.state.link_helpers import Cluster, place

PREFIX = b"k/"
_numbers = iter(range(1, 1 << 40))


class Datacenter(Cluster):
    """Cluster that consists of one state machine. `history` holds the applied events that its nodes retain."""

    def __init__(self, name: str, *prefixes: bytes) -> None:
        super().__init__()
        self.name, self._prefixes = name, prefixes or (PREFIX,)
        self._begin(StateMachine())

    def _begin(self, machine: StateMachine) -> None:
        """Starts a new cluster incarnation from the state of `machine`."""
        super().__init__(machine)
        self.kept_after = machine.position.index
        machine.move_on(next(self._indexes), 1, encode_rules(NEWEST.number))
        self.travel(*self._prefixes)
        self.do(Kind.LINK_INCARNATION, encode_incarnation(next(_numbers)))

    def wipe(self) -> None:
        self._begin(StateMachine())

    def restore(self, backup: list[bytes]) -> None:
        machine = StateMachine()
        machine.restore(backup)
        machine.skip(1000, 1000)
        self._begin(machine)

    def travel(self, *prefixes: bytes) -> None:
        self.do(Kind.LINK_KEYS, encode_link_keys(self.name, prefixes))

    def time(self, now_ms: int) -> None:
        self.do(Kind.LINK_TIME, encode_link_time(now_ms))

    def forget_history(self) -> None:
        """Discards the event history, as if it had aged out."""
        self.history, self.kept_after = [], self.machine.position.index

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
        everything = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
        return {each.key: each.value for each in self.machine.kv_range(everything).kvs}


class KeyLink:
    """Simulated link through which `local` imports the key writes of `remote`.

    Each step transfers one message. After a disconnect, the link resumes from the position stored in the state
    machine."""

    def __init__(self, here: Datacenter, there: Datacenter, origin: str = "") -> None:
        self.here, self.there, self.origin = here, there, origin or there.name
        self._steps: Iterator[bool] | None = None
        self.tables = 0

    def break_off(self) -> None:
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
        here, there = self.here, self.there
        self._place = place(here, self.origin)
        incarnation, since = there.machine.incarnation, there.machine.keys_since
        index = self._place.index
        goes_on = self._place.incarnation == incarnation and not self._place.part
        if not goes_on or not index or index < max(there.kept_after, since):
            self.tables += 1
            index = 0
            for step in self._table():
                index = step
                yield True
            if not index:
                return
        while there.machine.keys_since == since and index >= there.kept_after:
            seen: Seen = {}
            following = there.machine.position.index
            changes = self._changes(index, following, seen)
            if changes or seen:
                changes += there.machine.encode_seen(seen)
                if not self._import(LinkPlace(incarnation, following), changes):
                    return
                index = following
                yield True
            else:
                index = following
                yield False

    def _table(self) -> Iterator[int]:
        """Runs a full sync step by step. The last value yielded is the index at which the table is complete."""
        machine = self.there.machine
        begun = LinkPlace(self.here.machine.keys_since, next(_numbers), 1)
        if not self._import(begun, b"", ImportFlags.BEGIN):
            yield 0
            return
        at = machine.position.index
        told: Seen = {}
        prefixes = set(self.here.machine.linked_prefixes) & set(machine.linked_prefixes)
        for prefix in sorted(prefixes):
            table = machine.key_table(prefix)
            merge_seen(told, {prefix: table.seen})
            while (piece := machine.key_piece(table)) is not None:
                if at < self.there.kept_after:
                    yield 0  # the sync fell behind the history that the source retains
                    return
                changes = self._changes(at, piece.index, told)
                at = piece.index
                if not self._import(self._next(), changes + encode_keys([piece.frame])):
                    yield 0
                    return
                yield at
        place = LinkPlace(machine.incarnation, at)
        yield at if self._import(place, machine.encode_seen(told), ImportFlags.WHOLE) else 0

    def _next(self) -> LinkPlace:
        return self._place._replace(part=self._place.part + 1)

    def _changes(self, after: int, until: int, seen: Seen) -> bytes:
        writes = [
            write
            for events in self.there.history
            if after < events.index <= until
            for write in events.keys
            if write.origin == self.origin
        ]
        rest, writers = Rest(), self.there.machine.key_writers
        made = frames_of(writes, self.here.machine.linked_prefixes, seen, writers, rest)
        return encode_keys([*made, *iter(rest.take, None)])

    def _import(self, following: LinkPlace, changes: bytes, flags: ImportFlags = ImportFlags.NONE) -> bool:
        body = encode_import(
            self.origin, self.there.name, self._place, following, source_ms=1, here_ms=1, flags=flags, changes=changes
        )
        done = self.here.do(Kind.LINK_IMPORT, body) == 1
        self._place = following
        return done


def mesh(*datacenters: Datacenter) -> list[KeyLink]:
    return [KeyLink(here, there) for here in datacenters for there in datacenters if here is not there]


def hub(one: Datacenter, middle: Datacenter, other: Datacenter) -> list[KeyLink]:
    """Returns links over which the two outer datacenters replicate through `middle`."""
    through = [KeyLink(one, middle, other.name), KeyLink(other, middle, one.name)]
    return [*mesh(one, middle), *mesh(middle, other), *through]


def settle(links: list[KeyLink]) -> None:
    """Runs all links until nothing is left to transfer."""
    for _ in range(100):
        for link in links:
            link.finish()
        moved = [link.step() for link in links]
        if not any(moved):
            return
    raise AssertionError("the links did not become idle")


def live(datacenters: Sequence[Datacenter], links: list[KeyLink], chance: Random, steps: int) -> None:
    """Runs random writes, deletions, clock changes, disconnects and state losses, then checks that all datacenters have
    the same keys."""
    names = [b"k/%d" % number for number in range(chance.choice((5, 8)))]
    backup: list[list[bytes]] = [[] for _ in datacenters]
    now_ms = [1000, 1000, 1000 + chance.choice([0, 500])]
    for number in range(steps):
        at = chance.randrange(len(datacenters))
        here, key = datacenters[at], chance.choice(names)
        match chance.randrange(14):
            case 0 | 1 | 2 | 3:
                here.put(key, b"%s %d" % (here.name.encode(), number))
            case 4 | 5:
                here.delete(key)
            case 6:
                first, last = sorted(chance.sample([b"a", *names, b"k0"], 2))
                here.delete(first, last)
            case 7:
                first, second, third, last = sorted(chance.sample(names, 4))
                here.replace((third, last), (first, second), puts=[second, last, b"other"])
            case 8:
                now_ms[at] += chance.randrange(300)
                here.time(now_ms[at])
            case 9:
                chance.choice(links).break_off()
            case 10 if chance.random() < 0.2:
                here.forget_history()
            case 10 if chance.random() < 0.2:
                backup[at] = content(here.machine)
            case 10 if chance.random() < 0.1:
                here.restore(backup[at]) if backup[at] and chance.random() < 0.7 else here.wipe()
                for link in links:
                    link.break_off()
            case _:
                for _ in range(chance.randrange(6)):
                    chance.choice(links).step()
    settle(links)
    found = [datacenter.keys() for datacenter in datacenters]
    for keys in found:
        keys.pop(b"other", None)
    assert all(keys == found[0] for keys in found)


def frames(*made: Frame) -> bytes:
    return encode_keys(made)


def told(writes: Iterable[KeyWrites]) -> list[object]:
    """Returns the writes in a form that is independent of their order and of how they were produced."""
    found: list[object] = []
    for origin, prefix, entries, seen, floor, late in writes:
        more = [] if late is None else [entry for part in late.parts(2) for entry in part]
        found.append((origin, prefix, sorted([*entries, *more]), seen, floor))
    return found
