"""Fuzzes a manually driven node with well-formed peer messages that have arbitrary content.

`targets/peers.py` describes which messages may stop a node."""

import logging
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.membership import encode_change
from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    FatalInconsistency,
    MembershipConfig,
    MessageType,
    SingleConfigChange,
)
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node import constants
from rocinante.server.node.persistence.snapshot_stream import encode_members
from rocinante.state import command
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.version import PROTOCOL_VERSION
from tests.fuzz.manual_node import ManualNode, StreamRejected
from tests.fuzz.runs import fuzz_settings
from tests.fuzz.samples import CLUSTER, NODE, PEER, THIRD, make_hello, raft_message, sample_commands
from tests.fuzz.strategies import BOUNDARY_VALUES, FieldStrategies, proto_messages
from tests.fuzz.targets.peers import NODE_FACTORIES, PROTOCOL_VIOLATIONS
from tests.fuzz.targets.storage import change_seeds

IDS = st.sampled_from([NODE, PEER, THIRD, 0, 1])
SMALL = st.integers(0, 5)
FIELD_STRATEGIES: FieldStrategies = {
    "rocinante.v1.Hello.cluster_id": st.just(CLUSTER),
    "rocinante.v1.Hello.sender": st.just(PEER),
    "rocinante.v1.Hello.to": st.just(NODE),
    "rocinante.v1.Hello.protocol_version": st.just(PROTOCOL_VERSION),
    "rocinante.v1.Hello.rules": st.just(LATEST_CLUSTER_VERSION.number),
    "rocinante.v1.RaftMessage.type": st.integers(1, 10),
    "rocinante.v1.RaftMessage.to": st.just(NODE),
    "rocinante.v1.RaftMessage.sender": st.just(PEER),
    "rocinante.v1.RaftMessage.term": SMALL,
    "rocinante.v1.RaftMessage.log_index": SMALL,
    "rocinante.v1.RaftMessage.log_term": SMALL,
    "rocinante.v1.RaftMessage.commit": SMALL,
    "rocinante.v1.RaftMessage.hint_index": SMALL,
    "rocinante.v1.RaftMessage.hint_term": SMALL,
    "rocinante.v1.LogEntryFrame.index": SMALL,
    "rocinante.v1.LogEntryFrame.term": SMALL,
    "rocinante.v1.LogEntryFrame.kind": st.integers(0, 1),
    "rocinante.v1.LogEntryFrame.data": st.sampled_from(
        [b"", *change_seeds(), *(command.pack_commands([item]) for item in sample_commands())]
    ),
    "rocinante.v1.Forward.commands": st.sampled_from(sample_commands()),
    "rocinante.v1.NodeInfo.role": st.sampled_from(["follower", "leader", "candidate", "not_ready"]),
    "rocinante.v1.TransferRequest.to": IDS,
}
MESSAGES = proto_messages(pb.PeerMessage, FIELD_STRATEGIES)
NUMBERS = st.sampled_from(BOUNDARY_VALUES) | SMALL


@pytest.fixture(autouse=True)
def _disable_logging() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def is_protocol_violation(error: FatalInconsistency) -> bool:
    return any(fragment in str(error) for fragment in PROTOCOL_VIOLATIONS)


def assert_survives(node: ManualNode, batches: list[bytes]) -> None:
    """Delivers each batch on its own stream. The node may stop on a Raft protocol violation; otherwise it must keep
    serving."""
    for batch in batches:
        try:
            node.receive(batch)
        except StreamRejected:
            continue
        except FatalInconsistency as error:
            if not is_protocol_violation(error):
                raise
            node.check_durable()
            return
    node.check_durable()
    node.check_serves()


@pytest.mark.slow
@settings(fuzz_settings(120))
@given(make_node=st.sampled_from(NODE_FACTORIES), streams=st.lists(st.lists(MESSAGES, max_size=4), max_size=4))
def test_node_survives_arbitrary_member_streams(
    make_node: type[ManualNode], streams: list[list[pb.PeerMessage]]
) -> None:
    with make_node() as node:
        assert_survives(
            node, [pb.PeerBatch(hello=make_hello(), messages=stream).SerializeToString() for stream in streams]
        )


@pytest.mark.slow
@settings(fuzz_settings(50))
@given(make_node=st.sampled_from(NODE_FACTORIES), batch=proto_messages(pb.PeerBatch, FIELD_STRATEGIES))
def test_node_survives_streams_from_any_sender(make_node: type[ManualNode], batch: pb.PeerBatch) -> None:
    with make_node() as node:
        assert_survives(node, [batch.SerializeToString()])


@st.composite
def appends(draw: st.DrawFn) -> pb.PeerMessage:
    """Generates an APPEND message with arbitrary numbers and data, whose entries have consecutive indexes and
    non-decreasing terms."""
    start, term, log_term = draw(SMALL), draw(st.integers(2, 4)), draw(st.integers(0, 3))
    entries, last = [], log_term
    for offset in range(draw(st.integers(0, 4))):
        last = draw(st.integers(last, max(last, term)))
        kind = draw(st.integers(0, 1))
        data: bytes = draw(FIELD_STRATEGIES["rocinante.v1.LogEntryFrame.data"] | st.binary(max_size=40))
        entries.append(pb.LogEntryFrame(index=start + 1 + offset, term=last, kind=kind, data=data))
    return raft_message(
        MessageType.APPEND, term=term, log_index=start, log_term=log_term, entries=entries, commit=draw(NUMBERS)
    )


@pytest.mark.slow
@settings(fuzz_settings(150))
@given(make_node=st.sampled_from(NODE_FACTORIES), sent=st.lists(appends() | MESSAGES, max_size=6))
def test_node_survives_arbitrary_appends(make_node: type[ManualNode], sent: list[pb.PeerMessage]) -> None:
    with make_node() as node:
        assert_survives(
            node, [pb.PeerBatch(hello=make_hello(), messages=[message]).SerializeToString() for message in sent]
        )


@pytest.mark.slow
@pytest.mark.parametrize("make_node", NODE_FACTORIES, ids=["follower", "leader", "leaderless"])
@pytest.mark.parametrize("kind", [kind for kind in MessageType if kind is not MessageType.SNAPSHOT])
@pytest.mark.parametrize("field", ["term", "log_index", "log_term", "commit", "hint_index", "hint_term", "context"])
@pytest.mark.parametrize("number", [2**63 - 1, 2**64 - 1])
def test_node_survives_extreme_field_value(
    make_node: type[ManualNode], kind: MessageType, field: str, number: int
) -> None:
    """The rest of the message is valid. It is also sent with `force`, which lets a vote request override the leader
    lease."""
    fields = {"term": 3, "log_index": 9, "log_term": 2, field: number}
    for force in (False, True):
        message = raft_message(kind, **fields, force=force)
        with make_node() as node:
            assert_survives(node, [pb.PeerBatch(hello=make_hello(), messages=[message]).SerializeToString()])


BAD_CONFIGS: dict[str, bytes] = {
    "noise": b"no change at all",
    "nothing": b"",
    "context is not a member list": encode_change(
        ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 7),), context=b"{}"),
        MembershipConfig(frozenset({NODE, PEER, THIRD})),
    ),
    "member without port": encode_change(
        ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 7),), context=b'[{"address": "127.0.0.1"}]')
    ),
    "numeric member name": encode_change(
        ConfigChange(
            (SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 7),),
            context=encode_members([ClusterMember(0, "x", "127.0.0.1", 1, 1)]).replace(b'"x"', b"5"),
        )
    ),
    "member port out of range": encode_change(
        ConfigChange(
            (SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 7),),
            context=encode_members([ClusterMember(0, "x", "127.0.0.1", 10**9, 1)]),
        )
    ),
}


@pytest.mark.parametrize("data", BAD_CONFIGS.values(), ids=BAD_CONFIGS)
def test_undecodable_membership_change_is_rejected_on_receipt(data: bytes) -> None:
    """Once in the log, such an entry would stop every node that has it, again on every restart."""
    entry = pb.LogEntryFrame(index=4, term=2, kind=1, data=data)
    message = raft_message(MessageType.APPEND, log_index=3, log_term=2, entries=[entry], commit=4)
    with ManualNode.follower() as node:
        with pytest.raises(StreamRejected, match="entries"):
            node.feed(message)
        assert node.core.log.last_index == 3
        node.check_serves()


INVALID_FORWARDS: dict[str, list[bytes]] = {
    "truncated command": [b"short"],
    "empty command": [b""],
    "too many commands": [sample_commands()[0]] * (constants.ENTRY_COMMANDS_MAX + 1),
    "command too large": [bytes(constants.COMMAND_BYTES_MAX + 1)],
    "total size too large": [bytes(constants.ENTRY_BYTES_MAX // 2 + 1)] * 2,
}


@pytest.mark.parametrize("forwarded", INVALID_FORWARDS.values(), ids=INVALID_FORWARDS)
def test_invalid_forwarded_commands_are_rejected(forwarded: list[bytes]) -> None:
    """An entry that exceeds the peer message size could never be replicated, and would stall the cluster
    permanently."""
    with ManualNode.leader() as node:
        before = node.core.log.last_index
        with pytest.raises(StreamRejected, match="commands"):
            node.feed(pb.PeerMessage(forward=pb.Forward(commands=forwarded, number=1)))
        assert node.core.log.last_index == before


INVALID_INFOS: dict[str, dict[str, object]] = {
    "unknown role": {"role": "emperor"},
    "version too long": {"role": "leader", "version": "x" * 100_000},
}


@pytest.mark.parametrize("fields", INVALID_INFOS.values(), ids=INVALID_INFOS)
def test_invalid_node_info_is_rejected(fields: dict[str, object]) -> None:
    with ManualNode.leader() as node, pytest.raises(StreamRejected, match="info"):
        node.feed(pb.PeerMessage(info=pb.NodeInfo(**fields)))  # type: ignore[arg-type]
