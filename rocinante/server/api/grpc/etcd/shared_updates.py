"""Encodes the key changes of a log entry once for all streams whose only watch selects the same events.

Key watches do not join a broadcast (`server/api/grpc/watch/`), because each has its own ID and revision, and shares its
stream with requests. But one entry wakes all its streams together, and they then ask for the same revisions."""

from collections.abc import Hashable, Iterable, Iterator
from typing import Final, NamedTuple

from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.grpc.etcd.watcher import EtcdWatcher, WatchUpdate
from rocinante.state.events import KvRevisionChanges

_CACHED_UPDATES_MAX: Final = 16


class EncodedUpdate(NamedTuple):
    update: WatchUpdate
    body: bytes
    """The serialized events of the response, without its header and watch ID."""


def encode_updates(
    watcher: EtcdWatcher, changes: Iterable[KvRevisionChanges], up_to_revision: int
) -> Iterator[EncodedUpdate]:
    """Lazily encodes the result of `EtcdWatcher.build_updates`."""
    return map(_encode_update, watcher.build_updates(changes, up_to_revision))


def _encode_update(update: WatchUpdate) -> EncodedUpdate:
    response = rpc_pb2.WatchResponse(events=update.events, fragment=update.fragment)
    return EncodedUpdate(update, response.SerializeToString())


class SharedUpdates:
    """A cache of the most recently encoded updates. Used on the event loop only."""

    def __init__(self) -> None:
        self._updates: dict[Hashable, list[EncodedUpdate]] = {}

    def encode(
        self, watcher: EtcdWatcher, changes: list[KvRevisionChanges], up_to_revision: int
    ) -> list[EncodedUpdate]:
        """Works like `encode_updates`. `changes` must be small, unfiltered and without gaps."""
        key = watcher.selection, max(watcher.next_revision, changes[0].revision), changes[-1].revision, up_to_revision
        if (updates := self._updates.get(key)) is None:
            if len(self._updates) >= _CACHED_UPDATES_MAX:
                del self._updates[next(iter(self._updates))]
            updates = self._updates[key] = list(encode_updates(watcher, changes, up_to_revision))
        return updates
