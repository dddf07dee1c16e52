"""Invariants for replicated keys, checked against the logs: an overwritten or deleted value never reappears, and a key
disappears only if a client deleted it.

A *version* is either a value, which is written only once, or a deletion. Its *ancestors* are the versions that its
writer overwrote and, transitively, their ancestors. A cluster that has had a version never reverts to one of its
ancestors."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NoReturn

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import Kind
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine
from tests.sim.cluster.replicated_key_clients import PREFIX
from tests.sim.scheduler import SimulationFailure, World

Version = bytes
_DELETED = b"deleted "


class Pasts:
    """Records the ancestors of every version written in a run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.of: dict[Version, frozenset[Version]] = {}
        self.deletions: dict[bytes, list[Version]] = {}
        """Key → its deletion versions."""

    def write(self, key: bytes, version: Version, before: Iterable[Version]) -> None:
        past = frozenset(before)
        self.of[version] = past.union(*(self.of.get(each, frozenset()) for each in past))
        if version.startswith(_DELETED):
            self.deletions.setdefault(key, []).append(version)


class KeyRules:
    """Checks the invariants for the replicated keys of one cluster."""

    def __init__(self, datacenter: str, pasts: Pasts) -> None:
        self.datacenter, self._pasts = datacenter, pasts
        self._had: dict[bytes, set[Version]] = {}
        """Key → the versions that this cluster has had, excluding those that are ancestors of another one in the
        set."""
        self._here: dict[bytes, Version] = {}

    def restored(self, state: StateMachine) -> None:
        """Initializes the known versions from a restored state."""
        for key, value in table(state).items():
            self._here[key] = value
            self._had[key] = {value}

    def applied(self, carried: Iterable[tuple[int, int, int, bytes, Any]], events: AppliedEvents | None) -> None:
        """Records the local writes of an applied entry and checks its replicated changes."""
        own = {revision for _, _, kind, _, result in carried if (revision := _revision(kind, result))}
        for change in events.kv if events is not None else ():
            for event in change.events:
                key = bytes(event.kv.key)
                if key.startswith(PREFIX.encode()):
                    value = b"" if event.type else bytes(event.kv.value)
                    (self._written if change.revision in own else self._came)(key, value)

    def _written(self, key: bytes, value: bytes) -> None:
        version = value or b"%s%s-%d" % (_DELETED, self.datacenter.encode(), len(self._pasts.of))
        self._pasts.write(key, version, self._had.get(key, ()))
        self._here[key], self._had[key] = version, {version}

    def _came(self, key: bytes, value: bytes) -> None:
        """Checks a change that was replicated from another datacenter."""
        of, had, here = self._pasts.of, self._had.setdefault(key, set()), self._here.get(key)
        world = self._pasts.world
        world.count("key changes replicated")
        if value and value not in of:
            self._fail(f"{key!r} was set to {value!r}, which no client wrote")
        if any(value in of[each] for each in had):
            self._fail(f"{key!r} reverted from {here!r} to {value!r}")
        version = value or self._deletion(key, had)
        if here is not None and here != version and here not in of[version]:
            world.count("concurrent key writes in two datacenters")
        self._here[key] = version
        self._had[key] = {each for each in had if each not in of[version]} | {version}

    def _deletion(self, key: bytes, had: set[Version]) -> Version:
        """Returns a placeholder version for a replicated deletion. The link does not identify the deletion, so the
        placeholder gets the ancestors that all candidates share."""
        of = self._pasts.of
        may = [each for each in self._pasts.deletions.get(key, []) if not any(each in of[had_] for had_ in had)]
        if not may:
            self._fail(f"{key!r} with value {self._here.get(key)!r} was deleted, but no client deletion explains it")
        version = b"%s-%d" % (_DELETED, len(of))
        of[version] = frozenset.intersection(*(of[each] for each in may))
        return version

    def _fail(self, what: str) -> NoReturn:
        raise SimulationFailure(f"{self.datacenter}: {what}")


def _revision(kind: int, result: Any) -> int:
    """Returns the revision that a client's write created, or 0 if it created none."""
    made = kind == Kind.KV_PUT or (kind == Kind.KV_DELETE and result.deleted)
    return int(result.header.revision) if made else 0


def table(state: StateMachine) -> dict[bytes, bytes]:
    """Returns all replicated keys and their values."""
    asked = rpc_pb2.RangeRequest(key=PREFIX.encode(), range_end=PREFIX[:-1].encode() + b"0")
    return {bytes(kv.key): bytes(kv.value) for kv in state.kv_range(asked).kvs}
