"""Tests that the peer service rejects and counts unknown senders and malformed messages, and that they do not harm the
node."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import grpc
import pytest

from rocinante import limits
from rocinante.identity import cluster_id
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import MessageType
from rocinante.server.node.consensus.history import HISTORY_FILE_NAME, HistoryFile
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.state.snapshot.format import VERSION, frame_sections
from rocinante.version import PROTOCOL_VERSION, PROTOCOL_VERSION_NEWEST
from tests.integration.node.helpers import get_metrics, other_nodes, repair_cluster
from tests.support.cluster import Cluster


@dataclass(slots=True)
class FakePeer:
    """A client that connects to node `to` and poses as the member `sender`."""

    endpoint: str
    to: int
    sender: int
    history: int

    def hello(self, **overrides: int) -> pb.Hello:
        fields: dict[str, Any] = {
            "cluster_id": cluster_id("test", "dc1"),
            "sender": self.sender,
            "to": self.to,
            "protocol_version": PROTOCOL_VERSION,
            "rules": LATEST_CLUSTER_VERSION.number,
            "history": self.history,
        }
        return pb.Hello(**{**fields, **overrides}, channel="append")

    def send(self, method: str, batches: Iterable[bytes]) -> tuple[str, str]:
        """Sends the batches and returns the stream's final status code and message."""
        options = [("grpc.max_send_message_length", -1)]
        with grpc.insecure_channel(self.endpoint, options=options) as channel:
            call = channel.stream_unary(f"/rocinante.v1.Peer/{method}")
            try:
                call(iter(batches), timeout=60.0, wait_for_ready=True)
            except grpc.RpcError as error:
                return error.code().name, error.details()
        return "OK", ""


def encode_batches(*batches: pb.PeerBatch | bytes) -> list[bytes]:
    return [batch if isinstance(batch, bytes) else batch.SerializeToString() for batch in batches]


def make_raft_message(peer: FakePeer, **overrides: int) -> pb.PeerMessage:
    fields: dict[str, int] = {
        "type": int(MessageType.HEARTBEAT_RESPONSE), "to": peer.to, "sender": peer.sender, "term": 1
    }  # fmt: skip
    return pb.PeerMessage(raft=pb.RaftMessage(**{**fields, **overrides}))  # type: ignore[arg-type]


def hello_stream(peer: FakePeer, **overrides: int) -> list[bytes]:
    return encode_batches(pb.PeerBatch(hello=peer.hello(**overrides)))


def message_stream(peer: FakePeer, message: pb.PeerMessage) -> list[bytes]:
    return encode_batches(pb.PeerBatch(hello=peer.hello(), messages=[message]))


def make_append_message(peer: FakePeer, index: int, term: int) -> pb.PeerMessage:
    message = make_raft_message(peer, type=int(MessageType.APPEND), log_index=1, log_term=1)
    message.raft.entries.append(pb.LogEntryFrame(index=index, term=term, data=b"x"))
    return message


NON_MEMBER_ID = 0x0123456789ABCDEF
GARBAGE = b"\xff\xfe\xfd garbage"
TOO_LARGE = bytes(limits.GRPC_MESSAGE_BYTES_MAX + 1)
SNAPSHOT_TYPE = int(MessageType.SNAPSHOT)
NO_HELLO = pb.SnapshotChunk(index=1).SerializeToString()
FIVE_BYTES = b"12345"
VALID_CONTENT = b"\0\0\0\2[]" + b"".join(frame_sections(VERSION, [(1, b"payload")]))
"""Snapshot content that passes all checks that a receiver makes before loading it."""
REJECTED, INVALID = "FAILED_PRECONDITION", "INVALID_ARGUMENT"
RejectionCase = tuple[str, str, str, Callable[[FakePeer], list[bytes]]]

EXCHANGE_CASES: list[RejectionCase] = [
    ("wrong cluster", REJECTED, "cluster_id: ", lambda p: hello_stream(p, cluster_id=1)),
    ("wrong recipient", REJECTED, "to: ", lambda p: hello_stream(p, to=1)),
    ("non-member sender", REJECTED, "is not a member", lambda p: hello_stream(p, sender=NON_MEMBER_ID)),
    (
        "sender is recipient",
        REJECTED,
        "must differ from the receiving node's ID",
        lambda p: hello_stream(p, sender=p.to),
    ),
    (
        "protocol too new",
        REJECTED,
        f"protocol_version: {PROTOCOL_VERSION_NEWEST + 1}",
        lambda p: hello_stream(p, protocol_version=PROTOCOL_VERSION_NEWEST + 1),
    ),
    ("protocol too old", REJECTED, "protocol_version: 1", lambda p: hello_stream(p, protocol_version=1)),
    ("release too old", REJECTED, "does not support cluster version 8", lambda p: hello_stream(p, rules=7)),
    (
        "missing hello",
        INVALID,
        "hello: missing",
        lambda p: encode_batches(pb.PeerBatch(messages=[make_raft_message(p)])),
    ),
    ("garbage in first batch", INVALID, "PeerBatch: ", lambda p: encode_batches(GARBAGE)),
    (
        "garbage in later batch",
        INVALID,
        "PeerBatch: ",
        lambda p: encode_batches(pb.PeerBatch(hello=p.hello()), GARBAGE),
    ),
    (
        "sender mismatch",
        INVALID,
        "does not match the stream's sender",
        lambda p: message_stream(p, make_raft_message(p, sender=NON_MEMBER_ID)),
    ),
    ("sender zero", INVALID, "must not be 0", lambda p: message_stream(p, make_raft_message(p, sender=0))),
    (
        "unknown message type",
        INVALID,
        "type: unknown message type 77",
        lambda p: message_stream(p, make_raft_message(p, type=77)),
    ),
    (
        "snapshot on exchange stream",
        INVALID,
        "InstallSnapshot",
        lambda p: message_stream(p, make_raft_message(p, type=SNAPSHOT_TYPE)),
    ),
    (
        "gap in entries",
        INVALID,
        "entries: expected index 2, got 7",
        lambda p: message_stream(p, make_append_message(p, 7, 1)),
    ),
    ("entries from future term", INVALID, "entries: term 9", lambda p: message_stream(p, make_append_message(p, 2, 9))),
    ("too large", "RESOURCE_EXHAUSTED", "larger than max", lambda p: [*hello_stream(p), TOO_LARGE]),
]


def make_chunk(peer: FakePeer, **fields: object) -> bytes:
    config = pb.ConfigFrame(voters=[peer.sender, peer.to])
    defaults: dict[str, object] = {"hello": peer.hello(), "term": 1, "index": 10**9, "index_term": 1, "config": config}
    return pb.SnapshotChunk(**{**defaults, **fields}).SerializeToString()  # type: ignore[arg-type]


def make_complete_chunk(peer: FakePeer, content: bytes, **fields: object) -> bytes:
    """Returns a single chunk with all of `content` and its correct length and digest."""
    digest = blake2b(content, digest_size=32).digest()
    return make_chunk(peer, **{"total_bytes": len(content), "data": content, "digest": digest, **fields})


SNAPSHOT_CASES: list[RejectionCase] = [
    ("wrong cluster", REJECTED, "cluster_id: ", lambda p: [make_chunk(p, hello=p.hello(cluster_id=1))]),
    ("non-member sender", REJECTED, "is not a member", lambda p: [make_chunk(p, hello=p.hello(sender=NON_MEMBER_ID))]),
    ("garbage", INVALID, "SnapshotChunk: ", lambda p: [GARBAGE]),
    ("empty stream", INVALID, "contains no chunks", lambda p: []),
    ("missing hello", INVALID, "hello: missing", lambda p: [NO_HELLO]),
    ("missing index", INVALID, "must not be empty", lambda p: [make_chunk(p, index=0)]),
    (
        "longer than announced",
        INVALID,
        "exceeds the announced size of 3 bytes",
        lambda p: [make_chunk(p, total_bytes=3, data=FIVE_BYTES)],
    ),
    (
        "shorter than announced",
        INVALID,
        "expected 9 bytes, received 3",
        lambda p: [make_chunk(p, total_bytes=9, data=bytes(3))],
    ),
    (
        "out of order",
        INVALID,
        "offset: expected 0, got 4",
        lambda p: [make_chunk(p, total_bytes=9), make_chunk(p, offset=4, data=b"x")],
    ),
    ("wrong digest", INVALID, "digest", lambda p: [make_complete_chunk(p, VALID_CONTENT, digest=bytes(32))]),
    ("missing member list", INVALID, "member list is too large", lambda p: [make_complete_chunk(p, FIVE_BYTES)]),
    (
        "invalid member list",
        INVALID,
        "cannot parse the snapshot member list",
        lambda p: [make_complete_chunk(p, b"\0\0\0\2{}")],
    ),
    ("unsupported version", INVALID, "version 9", lambda p: [make_complete_chunk(p, b"\0\0\0\2[]RSTATE\0\x09")]),
    ("corrupt section", INVALID, "checksum is wrong", lambda p: [make_complete_chunk(p, VALID_CONTENT[:-1] + b"\0")]),
    ("truncated", INVALID, "ends within", lambda p: [make_complete_chunk(p, VALID_CONTENT[:-1])]),
]


@pytest.fixture
def peer(cluster: Cluster) -> FakePeer:
    """Returns a client that poses as a follower of the leader, the node where a disruption does the most harm."""
    leader = cluster.wait_leader()
    node_ids = {number: int(str(cluster.status(number)["id"]), 16) for number in cluster.nodes}
    history = HistoryFile(cluster.nodes[leader].data / HISTORY_FILE_NAME).read()
    return FakePeer(cluster.endpoint(leader), node_ids[leader], node_ids[other_nodes(cluster, leader)[0]], history)


def format_case_id(case: object) -> str | None:
    return case[0] if isinstance(case, tuple) else None


@pytest.mark.slow
@pytest.mark.parametrize("case", EXCHANGE_CASES, ids=format_case_id)
def test_invalid_raft_message_stream_is_rejected_and_counted(
    cluster: Cluster, peer: FakePeer, case: RejectionCase
) -> None:
    _assert_rejected_without_harm(cluster, peer, "Exchange", case)


@pytest.mark.slow
@pytest.mark.parametrize("case", SNAPSHOT_CASES, ids=format_case_id)
def test_invalid_snapshot_stream_is_rejected_and_counted(cluster: Cluster, peer: FakePeer, case: RejectionCase) -> None:
    _assert_rejected_without_harm(cluster, peer, "InstallSnapshot", case)


def _assert_rejected_without_harm(cluster: Cluster, peer: FakePeer, method: str, case: RejectionCase) -> None:
    _, code, text, build_stream = case
    leader = cluster.wait_leader()
    before, term = get_metrics(cluster, leader), cluster.status(leader)["term"]
    status = peer.send(method, build_stream(peer))
    assert status[0] == code, status
    assert text in status[1], status
    if code != "RESOURCE_EXHAUSTED":  # gRPC itself rejects oversized messages
        after = get_metrics(cluster, leader)
        incremented = [name for name in ("peer_refused_total", "peer_malformed_total") if after[name] > before[name]]
        assert incremented == ["peer_refused_total" if code == REJECTED else "peer_malformed_total"]
    assert (cluster.leader(), cluster.status(leader)["term"]) == (leader, term)
    snapshots = cluster.nodes[leader].data / "snapshots"
    cluster.wait_until(
        lambda: not [path for path in snapshots.iterdir() if path.name.startswith(".")],
        "no partial snapshot file remains",
    )


def test_misdirected_messages_are_ignored(cluster: Cluster, peer: FakePeer) -> None:
    leader = cluster.wait_leader()
    term = int(str(cluster.status(leader)["term"]))
    before = get_metrics(cluster, leader)["raft_messages_ignored_total"]
    messages = [
        make_raft_message(peer, to=NON_MEMBER_ID, term=term),
        make_raft_message(peer, type=int(MessageType.VOTE_RESPONSE), term=term),
    ]
    messages += [pb.PeerMessage(), pb.PeerMessage(read_response=pb.ReadResponse(context=1, index=10**12))]
    messages += [pb.PeerMessage(dropped=pb.ForwardDropped(number=1, reason="no"))]
    assert peer.send("Exchange", encode_batches(pb.PeerBatch(hello=peer.hello(), messages=messages)))[0] == "OK"
    cluster.wait_until(
        lambda: get_metrics(cluster, leader)["raft_messages_ignored_total"] >= before + 2,
        "the ignored messages are counted",
    )
    assert cluster.leader() == leader


def test_invalid_forwarded_command_has_no_effect(cluster: Cluster, peer: FakePeer) -> None:
    """Data that cannot be a command is rejected. Data that only resembles one is appended to the log and has no
    effect."""
    leader = cluster.wait_leader()
    revision = cluster.put(leader, "peers/before", "v")
    for commands, code in (([b"", GARBAGE], INVALID), ([bytes(40)], "OK")):
        forward = pb.PeerMessage(forward=pb.Forward(commands=commands, number=7))
        assert peer.send("Exchange", message_stream(peer, forward))[0] == code
    assert cluster.put(leader, "peers/after", "v") == revision + 1
    repair_cluster(cluster)
    cluster.wait_equal_digests()
