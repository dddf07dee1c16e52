"""The rules for keys that travel between datacenters, checked against the logs: no overwritten or deleted value comes
back, and no key goes that nobody deleted.

A *version* is a value, which is written only once, or a deletion. What its writer overwrote with it, and all that came
before that, is its past. A cluster that has had a version never goes back to something of its past.
"""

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
    """The past of each version of a run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.of: dict[Version, frozenset[Version]] = {}
        self.deletions: dict[bytes, list[Version]] = {}
        """Key → its deletions."""

    def write(self, key: bytes, version: Version, before: Iterable[Version]) -> None:
        past = frozenset(before)
        self.of[version] = past.union(*(self.of.get(each, frozenset()) for each in past))
        if version.startswith(_DELETED):
            self.deletions.setdefault(key, []).append(version)


class KeyRules:
    """The rules for the keys of one cluster."""

    def __init__(self, datacenter: str, pasts: Pasts) -> None:
        self.datacenter, self._pasts = datacenter, pasts
        self._had: dict[bytes, set[Version]] = {}
        """Key → the versions that it had here, without those in the past of another one of them."""
        self._here: dict[bytes, Version] = {}

    def restored(self, state: StateMachine) -> None:
        """It begins with this."""
        for key, value in table(state).items():
            self._here[key] = value
            self._had[key] = {value}

    def applied(self, carried: Iterable[tuple[int, int, int, bytes, Any]], events: AppliedEvents | None) -> None:
        """An entry, with all that it changed."""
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
        """Checks a change that came from another datacenter."""
        of, had, here = self._pasts.of, self._had.setdefault(key, set()), self._here.get(key)
        world = self._pasts.world
        world.count("keys over links")
        if value and value not in of:
            self._fail(f"{key!r} becomes {value!r}, which nobody has written")
        if any(value in of[each] for each in had):
            self._fail(f"{key!r} was {here!r}, and goes back to {value!r}")
        version = value or self._deletion(key, had)
        if here is not None and here != version and here not in of[version]:
            world.count("two datacenters write a key at once")
        self._here[key] = version
        self._had[key] = {each for each in had if each not in of[version]} | {version}

    def _deletion(self, key: bytes, had: set[Version]) -> Version:
        """A stand-in for the deletion that has come. The link does not tell which one it was, so the stand-in has the
        past that all possible ones share."""
        of = self._pasts.of
        may = [each for each in self._pasts.deletions.get(key, []) if not any(each in of[had_] for had_ in had)]
        if not may:
            self._fail(f"{key!r} was {self._here.get(key)!r}, and is deleted; nobody has done that")
        version = b"%s-%d" % (_DELETED, len(of))
        of[version] = frozenset.intersection(*(of[each] for each in may))
        return version

    def _fail(self, what: str) -> NoReturn:
        raise SimulationFailure(f"{self.datacenter}: {what}")


def _revision(kind: int, result: Any) -> int:
    """The revision that a client's write has made; 0: none."""
    made = kind == Kind.KV_PUT or (kind == Kind.KV_DELETE and result.deleted)
    return int(result.header.revision) if made else 0


def table(state: StateMachine) -> dict[bytes, bytes]:
    """The keys that travel."""
    asked = rpc_pb2.RangeRequest(key=PREFIX.encode(), range_end=PREFIX[:-1].encode() + b"0")
    return {bytes(kv.key): bytes(kv.value) for kv in state.kv_range(asked).kvs}
