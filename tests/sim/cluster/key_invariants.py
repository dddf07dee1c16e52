"""Invariants for replicated keys, checked against the logs: an overwritten or deleted value never reappears, and a key
disappears only if a client deleted it.

A *version* is either a value, which is written only once, or a deletion. Its *ancestors* are the versions that its
writer overwrote and, transitively, their ancestors. A cluster that has had a version never reverts to one of its
ancestors."""

from collections.abc import Iterable
from typing import Any, NoReturn

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import CommandKind
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine
from tests.sim.cluster.replicated_key_clients import REPLICATED_PREFIX
from tests.sim.scheduler import Scheduler, SimulationFailure

KeyVersion = bytes
_DELETION_PREFIX = b"deleted "


class VersionGraph:
    """Records the ancestors of every version written in a run."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.ancestors: dict[KeyVersion, frozenset[KeyVersion]] = {}
        self.deletions: dict[bytes, list[KeyVersion]] = {}
        """Key → its deletion versions."""

    def add_version(self, key: bytes, version: KeyVersion, overwritten: Iterable[KeyVersion]) -> None:
        parents = frozenset(overwritten)
        self.ancestors[version] = parents.union(*(self.ancestors.get(parent, frozenset()) for parent in parents))
        if version.startswith(_DELETION_PREFIX):
            self.deletions.setdefault(key, []).append(version)


class KeyInvariants:
    """Checks the invariants for the replicated keys of one cluster."""

    def __init__(self, datacenter: str, graph: VersionGraph) -> None:
        self.datacenter, self._graph = datacenter, graph
        self._seen: dict[bytes, set[KeyVersion]] = {}
        """Key → the versions that this cluster has had, excluding those that are ancestors of another one in the
        set."""
        self._current: dict[bytes, KeyVersion] = {}

    def on_restore(self, state: StateMachine) -> None:
        """Initializes the known versions from a restored state."""
        for key, value in dump_replicated_keys(state).items():
            self._current[key] = value
            self._seen[key] = {value}

    def on_apply(self, executed: Iterable[tuple[int, int, int, bytes, Any]], events: AppliedEvents | None) -> None:
        """Records the local writes of an applied entry and checks its replicated changes."""
        local_revisions = {
            revision for _, _, kind, _, result in executed if (revision := _created_revision(kind, result))
        }
        for change in events.kv if events is not None else ():
            for event in change.events:
                key = bytes(event.kv.key)
                if key.startswith(REPLICATED_PREFIX.encode()):
                    value = b"" if event.type else bytes(event.kv.value)
                    (self._record_local_write if change.revision in local_revisions else self._check_replicated_change)(
                        key, value
                    )

    def _record_local_write(self, key: bytes, value: bytes) -> None:
        version = value or b"%s%s-%d" % (_DELETION_PREFIX, self.datacenter.encode(), len(self._graph.ancestors))
        self._graph.add_version(key, version, self._seen.get(key, ()))
        self._current[key], self._seen[key] = version, {version}

    def _check_replicated_change(self, key: bytes, value: bytes) -> None:
        """Checks a change that was replicated from another datacenter."""
        ancestors, seen, current = self._graph.ancestors, self._seen.setdefault(key, set()), self._current.get(key)
        scheduler = self._graph.scheduler
        scheduler.count("key changes replicated")
        if value and value not in ancestors:
            self._fail(f"{key!r} was set to {value!r}, which no client wrote")
        if any(value in ancestors[seen_version] for seen_version in seen):
            self._fail(f"{key!r} reverted from {current!r} to {value!r}")
        version = value or self._infer_deletion(key, seen)
        if current is not None and current != version and current not in ancestors[version]:
            scheduler.count("concurrent key writes in two datacenters")
        self._current[key] = version
        self._seen[key] = {seen_version for seen_version in seen if seen_version not in ancestors[version]} | {version}

    def _infer_deletion(self, key: bytes, seen: set[KeyVersion]) -> KeyVersion:
        """Returns a placeholder version for a replicated deletion. The link does not identify the deletion, so the
        placeholder gets the ancestors that all candidates share."""
        ancestors = self._graph.ancestors
        candidates = [
            candidate
            for candidate in self._graph.deletions.get(key, [])
            if not any(candidate in ancestors[seen_version] for seen_version in seen)
        ]
        if not candidates:
            self._fail(f"{key!r} with value {self._current.get(key)!r} was deleted, but no client deletion explains it")
        version = b"%s-%d" % (_DELETION_PREFIX, len(ancestors))
        ancestors[version] = frozenset.intersection(*(ancestors[candidate] for candidate in candidates))
        return version

    def _fail(self, message: str) -> NoReturn:
        raise SimulationFailure(f"{self.datacenter}: {message}")


def _created_revision(kind: int, result: Any) -> int:
    """Returns the revision that a client's write created, or 0 if it created none."""
    has_changed = kind == CommandKind.KV_PUT or (kind == CommandKind.KV_DELETE and result.deleted)
    return int(result.header.revision) if has_changed else 0


def dump_replicated_keys(state: StateMachine) -> dict[bytes, bytes]:
    """Returns all replicated keys and their values."""
    request = rpc_pb2.RangeRequest(key=REPLICATED_PREFIX.encode(), range_end=REPLICATED_PREFIX[:-1].encode() + b"0")
    return {bytes(kv.key): bytes(kv.value) for kv in state.kv_range(request).kvs}
