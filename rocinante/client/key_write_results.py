"""The result types of the calls that change keys."""

from dataclasses import dataclass

from rocinante.client.key_types import KeyValue, RangeResult, key_values_from_pb, previous_from_pb
from rocinante.pb.etcd import rpc_pb2


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of `client.kv.put`. It is falsy only if `if_absent` was set and the key already existed."""

    revision: int
    """The revision of the key-value store after the request."""
    previous: KeyValue | None
    """The key's previous value, if it was requested and existed. With `if_absent`, this is the existing value that was
    kept."""
    written: bool = True

    def __bool__(self) -> bool:
        return self.written

    @classmethod
    def from_pb(cls, answer: rpc_pb2.PutResponse) -> PutResult:
        return cls(answer.header.revision, previous_from_pb(answer))


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of `client.kv.delete`."""

    deleted: int
    revision: int
    """The revision of the key-value store after the request."""
    previous: tuple[KeyValue, ...]
    """The deleted keys with their values, if they were requested."""

    @classmethod
    def from_pb(cls, answer: rpc_pb2.DeleteRangeResponse) -> DeleteResult:
        return cls(answer.deleted, answer.header.revision, key_values_from_pb(answer.prev_kvs))


@dataclass(frozen=True, slots=True)
class CompactResult:
    """The result of `client.kv.compact`."""

    revision: int


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a committed transaction."""

    succeeded: bool
    """Whether all conditions were met. If so, the `then` operations were executed, otherwise the `otherwise`
    operations."""
    responses: tuple[RangeResult | PutResult | DeleteResult | TxnResult, ...]
    """The result of each executed operation, in order."""
    revision: int
    """The revision of the key-value store after the request."""
