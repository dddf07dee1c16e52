"""The result types of `client.cluster` and `client.admin`, apart from the status."""

from dataclasses import dataclass

from rocinante.pb.v1 import cluster_pb2


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster. `port` is its gRPC port, and `rest` is its REST port."""

    id: int
    name: str
    address: str
    port: int
    rest: int
    learner: bool
    """Whether it receives the log without voting."""
    leader: bool

    @property
    def endpoint(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"

    @classmethod
    def from_pb(cls, member: cluster_pb2.Member) -> Member:
        return cls(
            member.id, member.name, member.address, member.port, member.rest, bool(member.learner), bool(member.leader)
        )


@dataclass(frozen=True, slots=True)
class Members:
    """The membership of the cluster."""

    members: tuple[Member, ...]
    joint: bool
    """Whether a membership change is in progress."""
    index: int
    """The log index of the membership change; 0 in a listing."""


@dataclass(frozen=True, slots=True)
class LogEntry:
    """A summary of one entry in a node's Raft log."""

    index: int
    term: int
    kind: str
    """The type of the entry, such as noop, config or commands."""
    size_bytes: int
    commands: tuple[str, ...]
    """One human-readable line per command."""
    committed: bool


@dataclass(frozen=True, slots=True)
class SnapshotResult:
    """The log position, size and digest of a snapshot that a node has taken."""

    index: int
    term: int
    size_bytes: int
    digest: bytes
    """A BLAKE2b-256 hash."""


@dataclass(frozen=True, slots=True)
class TimeChange:
    """The cluster time before and after `set_time`, as Unix time in ms. The values are equal if the time was already
    correct."""

    previous_ms: int
    now_ms: int


@dataclass(frozen=True, slots=True)
class StateDigest:
    """The digest of a node's state at a log index."""

    index: int
    digest: bytes
    """A BLAKE2b-256 hash."""
    revision: int
