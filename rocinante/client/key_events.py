"""The event types of watches on keys, flows and stick tables."""

from dataclasses import dataclass

from rocinante.client.key_types import KeyValue, previous_from_pb
from rocinante.enums import NamedIntEnum
from rocinante.pb.etcd import kv_pb2


class EventKind(NamedIntEnum):
    """The type of a watch event for keys or flows. It can be compared with its name: `event.kind == "PUT"`."""

    PUT = 0
    DELETE = 1
    EXPIRE = 2
    """The flow's deadline has passed. Only for flows."""
    RESET = 3
    """A snapshot starts: discard all flows, because PUT events for the whole table follow. Only for flows."""
    SYNCED = 4
    """The snapshot is complete, and incremental changes follow. Only for flows."""

    def __bool__(self) -> bool:
        """Returns True for every event kind, including PUT, whose value is 0."""
        return True


@dataclass(frozen=True, slots=True)
class KvEvent:
    """A change to a key, as delivered by a watch."""

    kind: EventKind
    item: KeyValue
    """The changed key. For a deletion, only `key` and `mod_revision` are set."""
    previous: KeyValue | None = None
    """The key before the change, if the watch requested it and the key existed."""

    @classmethod
    def from_pb(cls, event: kv_pb2.Event) -> KvEvent:
        return cls(EventKind(int(event.type)), KeyValue.from_pb(event.kv), previous_from_pb(event))
