"""Fuzz targets for input from peers: message batches to a follower, leader or leaderless node, and snapshots.

A member that violates the Raft protocol must stop the node, because Raft does not tolerate Byzantine faults and the
node cannot tell which history is correct. Violations are claiming leadership in a term that has another leader,
committing an entry that this node never acknowledged, and contradicting a committed entry. `PROTOCOL_VIOLATIONS` lists
the Raft core's messages for them. All other input must be rejected or ignored, and the node must keep running."""

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import FatalInconsistency, MembershipConfig
from rocinante.server.node.persistence.snapshot_stream import encode_snapshot_header
from rocinante.server.peers import MalformedPeerMessage
from rocinante.server.peers.codec import decode_message, encode_batch, encode_config, encode_message
from rocinante.state.snapshot.format import SnapshotError
from tests.fuzz.manual_node import ManualNode, StreamRejected
from tests.fuzz.samples import NODE, PEER, THIRD, make_hello, peer_messages, sample_machine
from tests.fuzz.targets import FuzzTarget

PROTOCOL_VIOLATIONS: Final = (
    "two leaders in term ",
    "the leader has committed entry ",
    "conflicts with a committed one",
)
NODE_FACTORIES: Final[list[Callable[[], ManualNode]]] = [ManualNode.follower, ManualNode.leader, ManualNode]


def fuzz_exchange(data: bytes) -> None:
    """Delivers a batch to a node. The first byte selects the node's role, and whether a valid Hello precedes the
    batch."""
    if not data:
        return
    with NODE_FACTORIES[data[0] % len(NODE_FACTORIES)]() as node:
        batches = [data[1:]]
        if not data[0] & 0x80:
            batches.insert(0, pb.PeerBatch(hello=make_hello()).SerializeToString())
        try:
            node.receive(*batches)
        except StreamRejected:
            pass
        except FatalInconsistency as error:
            assert any(fragment in str(error) for fragment in PROTOCOL_VIOLATIONS), error
            node.check_durable()
            return
        node.check_durable()
        node.check_serves()


def exchange_seeds() -> list[bytes]:
    messages = peer_messages()
    seeds = [
        bytes((selector,)) + pb.PeerBatch(messages=[message]).SerializeToString()
        for selector in range(len(NODE_FACTORIES))
        for message in messages
    ]
    return [*seeds, b"\x83" + pb.PeerBatch(hello=make_hello(), messages=messages[-3:]).SerializeToString()]


def fuzz_message(data: bytes) -> None:
    """Checks that a message that the codec accepts survives a round trip."""
    try:
        frame = pb.RaftMessage.FromString(data)
        message = decode_message(frame)
    except DecodeError, MalformedPeerMessage:
        return
    reencoded = b"".join(encode_batch([encode_message(message)]))
    (sent,) = pb.PeerBatch.FromString(reencoded).messages
    assert decode_message(sent.raft) == message


def message_seeds() -> list[bytes]:
    return [message.raft.SerializeToString() for message in peer_messages() if message.HasField("raft")]


def _snapshot_content() -> bytes:
    node = ManualNode()
    with node, sample_machine().freeze() as frozen:
        return encode_snapshot_header(node.node.replica.membership.known_nodes, node.core.config) + b"".join(
            frozen.chunks(1 << 20)
        )


def snapshot_chunk(content: bytes, **overrides: object) -> pb.SnapshotChunk:
    """Returns a complete snapshot as one chunk, sent by `PEER` in term 2."""
    from hashlib import blake2b

    fields: dict[str, object] = {
        "hello": make_hello(),
        "term": 2,
        "index": 6,
        "index_term": 1,
        "config": encode_config(MembershipConfig(voters=frozenset({NODE, PEER, THIRD}))),
        "total_bytes": len(content),
        "digest": blake2b(content, digest_size=32).digest(),
        "data": content,
    }
    return pb.SnapshotChunk(**{**fields, **overrides})  # type: ignore[arg-type]


def fuzz_snapshot_install(data: bytes) -> None:
    """Delivers a snapshot chunk. If the first byte is odd, its length and digest are corrected so that invalid content
    gets through."""
    if not data:
        return
    try:
        chunk = pb.SnapshotChunk.FromString(data[1:])
    except DecodeError:
        return
    raw = data[1:]
    if data[0] & 1:
        valid_chunk = snapshot_chunk(chunk.data)
        chunk.total_bytes, chunk.digest = valid_chunk.total_bytes, valid_chunk.digest
        raw = chunk.SerializeToString()
    with NODE_FACTORIES[data[0] // 2 % len(NODE_FACTORIES)]() as node:
        try:
            node.receive_snapshot(raw)
        except StreamRejected:
            pass
        except SnapshotError:
            return  # Valid checksums around an invalid state are also a protocol violation.
        except FatalInconsistency as error:
            assert any(fragment in str(error) for fragment in PROTOCOL_VIOLATIONS), error
            return
        assert not node.node.replica.receiver._is_receiving_snapshot
        node.check_durable()
        node.check_serves()


def install_seeds() -> list[bytes]:
    content = _snapshot_content()
    return [
        bytes((selector,)) + chunk.SerializeToString()
        for selector in range(2 * len(NODE_FACTORIES))
        for chunk in (
            snapshot_chunk(content),
            snapshot_chunk(content, config=encode_config(MembershipConfig(frozenset({PEER}), frozenset({NODE})))),
        )
    ]


TARGETS: Final = [
    FuzzTarget("peer_exchange", fuzz_exchange, exchange_seeds, 1024, 250),
    FuzzTarget("peer_message", fuzz_message, message_seeds, 512),
    FuzzTarget("peer_snapshot", fuzz_snapshot_install, install_seeds, 4096, 100),
]
