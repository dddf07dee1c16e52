"""Fuzz targets for input from peers: message batches to a follower, leader or leaderless node, and snapshots.

A member that violates the Raft protocol must stop the node, because Raft does not tolerate Byzantine faults and the
node cannot tell which history is correct. Violations are claiming leadership in a term that has another leader,
committing an entry that this node never acknowledged, and contradicting a committed entry. `PROTOCOL_VIOLATIONS` lists
the Raft core's messages for them. All other input must be rejected or ignored, and the node must keep running."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from rocinante.formats.protobuf_wire import varint
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Config, FatalInconsistency
from rocinante.server.node.persistence.snapshot_stream import snapshot_head
from rocinante.server.peers import MalformedMessage
from rocinante.server.peers.codec import batch_of, decode_batch, decode_message, encode_config, encode_message
from rocinante.state.snapshot.format import SnapshotError
from tests.fuzz.manual_node import HandDriven, Refused
from tests.fuzz.samples import NODE, PEER, THIRD, hello, peer_messages, sample_machine
from tests.fuzz.targets import Target

LIES: Final = ("two leaders in term ", "the leader has committed entry ", "conflicts with a committed one")
LIVES: Final[list[Callable[[], HandDriven]]] = [HandDriven.follower, HandDriven.leader, HandDriven]


def one_exchange(data: bytes) -> None:
    """Delivers a batch to a node. The first byte selects the node's role, and whether a valid Hello precedes the
    batch."""
    if not data:
        return
    with LIVES[data[0] % len(LIVES)]() as node:
        batches = [data[1:]]
        if not data[0] & 0x80:
            batches.insert(0, pb.PeerBatch(hello=hello()).SerializeToString())
        try:
            node.receive(*batches)
        except Refused:
            pass
        except FatalInconsistency as error:
            assert any(lie in str(error) for lie in LIES), error
            node.check_durable()
            return
        node.check_durable()
        node.check_serves()


def exchange_seeds() -> list[bytes]:
    messages = peer_messages()
    seeds = [
        bytes((life,)) + pb.PeerBatch(messages=[message]).SerializeToString()
        for life in range(len(LIVES))
        for message in messages
    ]
    return [*seeds, b"\x83" + pb.PeerBatch(hello=hello(), messages=messages[-3:]).SerializeToString()]


def one_message(data: bytes) -> None:
    """Checks that a message that the codec accepts survives a round trip, and that the C decoder agrees with
    protobuf."""
    in_c = decode_batch(b"\x12" + varint(1 + len(varint(len(data))) + len(data)) + b"\x0a" + varint(len(data)) + data)
    try:
        frame = pb.RaftMessage.FromString(data)
        message = decode_message(frame)
    except (DecodeError, MalformedMessage):
        assert in_c is None
        return
    assert in_c in (None, [message])
    again = b"".join(batch_of([encode_message(message)]))
    (sent,) = pb.PeerBatch.FromString(again).messages
    assert decode_message(sent.raft) == message


def message_seeds() -> list[bytes]:
    return [message.raft.SerializeToString() for message in peer_messages() if message.HasField("raft")]


def _snapshot_content() -> bytes:
    node = HandDriven()
    with node, sample_machine().freeze() as frozen:
        return snapshot_head(node.node.replica.membership.described, node.core.config) + b"".join(
            frozen.chunks(1 << 20)
        )


def snapshot_chunk(content: bytes, **changed: object) -> pb.SnapshotChunk:
    """Returns a complete snapshot as one chunk, sent by `PEER` in term 2."""
    from hashlib import blake2b

    fields: dict[str, object] = {
        "hello": hello(),
        "term": 2,
        "index": 6,
        "index_term": 1,
        "config": encode_config(Config(voters=frozenset({NODE, PEER, THIRD}))),
        "total_bytes": len(content),
        "digest": blake2b(content, digest_size=32).digest(),
        "data": content,
    }
    return pb.SnapshotChunk(**{**fields, **changed})  # type: ignore[arg-type]


def one_install(data: bytes) -> None:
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
        right = snapshot_chunk(chunk.data)
        chunk.total_bytes, chunk.digest = right.total_bytes, right.digest
        raw = chunk.SerializeToString()
    with LIVES[data[0] // 2 % len(LIVES)]() as node:
        try:
            node.receive_snapshot(raw)
        except Refused:
            pass
        except SnapshotError:
            return  # Valid checksums around an invalid state are also a protocol violation.
        except FatalInconsistency as error:
            assert any(lie in str(error) for lie in LIES), error
            return
        assert not node.node.replica.receiver._receiving
        node.check_durable()
        node.check_serves()


def install_seeds() -> list[bytes]:
    content = _snapshot_content()
    return [
        bytes((life,)) + chunk.SerializeToString()
        for life in range(2 * len(LIVES))
        for chunk in (
            snapshot_chunk(content),
            snapshot_chunk(content, config=encode_config(Config(frozenset({PEER}), frozenset({NODE})))),
        )
    ]


TARGETS: Final = [
    Target("peer_exchange", one_exchange, exchange_seeds, 1024, 250),
    Target("peer_message", one_message, message_seeds, 512),
    Target("peer_snapshot", one_install, install_seeds, 4096, 100),
]
