"""Tests for the invariants and the encoding of membership changes. Individual cases are in `tables/membership.txt`."""

from random import Random

import pytest

from rocinante.raft.membership import check_config, decode_change, decode_config, encode_change, next_config
from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    ConfigTransition,
    EntryKind,
    FatalInconsistency,
    InvalidChange,
    MembershipConfig,
    RaftEntry,
    SingleConfigChange,
)

from .harness import InMemoryCluster
from .script import format_config
from .tables import parse_change


def parse_config(text: str) -> MembershipConfig:
    """Parses a configuration such as `1 2 | 3 4 | 5 | 3 | auto`.

    The fields are voters, outgoing voters, learners, staged learners and auto-leave."""
    parts = [part.strip() for part in (text + "||||").split("|")]
    sets = [frozenset(int(word) for word in part.split()) for part in parts[:4]]
    return MembershipConfig(sets[0], sets[1], sets[2], sets[3], parts[4] == "auto")


def test_random_changes_preserve_invariants() -> None:
    random = Random(4)
    current = parse_config("1 2 3")
    accepted = 0
    for _ in range(3000):
        kinds = random.choices(list(ConfigChangeKind), k=random.randint(0, 3))
        changes = tuple(SingleConfigChange(kind, random.randint(1, 7)) for kind in kinds)
        try:
            after = next_config(current, ConfigChange(changes, random.choice(list(ConfigTransition))))
        except InvalidChange:
            continue
        accepted += 1
        assert check_config(after).voters
        if not current.joint and not after.joint:
            assert len(current.voters ^ after.voters) <= 1
        if not current.joint and after.joint:
            assert after.voters_outgoing == current.voters
        if current.joint:
            assert after == MembershipConfig(current.voters, learners=current.learners | current.learners_next)
        current = after
    assert accepted > 300


# --- encoding

SAMPLES = [
    ConfigChange(),
    ConfigChange(transition=ConfigTransition.LEAVE),
    ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_VOTER, 1),), context=b"node1 10.0.0.1:35001"),
    ConfigChange(
        (
            SingleConfigChange(ConfigChangeKind.REMOVE, (1 << 64) - 1),
            SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 2),
        ),
        ConfigTransition.JOINT_EXPLICIT,
    ),
]


@pytest.mark.parametrize("sample", SAMPLES)
@pytest.mark.parametrize("result", [None, MembershipConfig(), parse_config("1 2 3 | 3 4 | 9 | 4 | auto")])
def test_change_encoding_round_trip(sample: ConfigChange, result: MembershipConfig | None) -> None:
    data = encode_change(sample, result)
    assert decode_change(data) == sample
    assert decode_config(data) == result


def test_change_encoding_is_stable() -> None:
    """Later releases must be able to read existing logs."""
    sample = ConfigChange(
        (SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 0x1122),), ConfigTransition.JOINT_IMPLICIT, b"ab"
    )
    assert encode_change(sample, parse_config("5 6 || 7")).hex() == (
        "01" "01" "01" "00000002" "01" "0000000000001122" "6162"  # format, transition, count, context; change; context
        "00" "02000100" "0000000000000005" "0000000000000006" "0000000000000007"  # auto-leave, counts; members
    )  # fmt: skip


@pytest.mark.parametrize(
    ("data", "pattern"),
    [
        (b"", "too short"),
        (b"\x02\x00\x00\x00\x00\x00\x00", "unknown format version 2"),
        (b"\x01\x00\x41\x00\x00\x00\x00", "at most 64"),
        (b"\x01\x00\x00\xff\x00\x00\x00", "context: expected at most"),
        (b"\x01\x00\x00\x00\x00\x00\x01", "expected at least 8 bytes"),
        (b"\x01\x09\x00\x00\x00\x00\x00", "9 is not a valid ConfigTransition"),
        (b"\x01\x00\x01\x00\x00\x00\x00" + b"\x07" + bytes(7) + b"\x01", "7 is not a valid ConfigChangeKind"),
        (b"\x01\x00\x01\x00\x00\x00\x00" + bytes(9), "expected an ID"),
        (b"\x01\x00\x00\x00\x00\x00\x00" + b"\x00", "config: 1 bytes is too short"),
        (b"\x01\x00\x00\x00\x00\x00\x00" + b"\x00\x01\x00\x00\x00", "config: expected 13 bytes"),
        (b"\x01\x00\x00\x00\x00\x00\x00" + b"\x02\x00\x00\x00\x00", "auto_leave: expected 0 or 1"),
        (b"\x01\x00\x00\x00\x00\x00\x00" + b"\x00\x02\x00\x00\x00" + (bytes(7) + b"\x01") * 2, "duplicate node ID"),
        (
            b"\x01\x00\x00\x00\x00\x00\x00" + b"\x00\x00\x00\x01\x00" + bytes(7) + b"\x01",
            "voters: expected at least one",
        ),
    ],
)
def test_invalid_encoding_reports_specific_error(data: bytes, pattern: str) -> None:
    with pytest.raises(InvalidChange, match=pattern):
        decode_change(data)


def test_corrupt_bytes_decode_or_raise_invalid_change() -> None:
    random = Random(5)
    valid = encode_change(SAMPLES[3], parse_config("1 2 3 | 3 4 | 9 | 4 | auto"))
    for _ in range(3000):
        data = bytearray(valid)
        for _flip in range(random.randint(1, 3)):
            data[random.randrange(len(data))] = random.randrange(256)
        try:
            decoded = decode_change(bytes(data[: random.randint(0, len(data))]))
        except InvalidChange:
            continue
        assert isinstance(decoded, ConfigChange)


def test_out_of_range_change_fails_to_encode() -> None:
    with pytest.raises(InvalidChange, match="at most 64"):
        encode_change(
            ConfigChange(tuple(SingleConfigChange(ConfigChangeKind.ADD_LEARNER, node) for node in range(1, 66)))
        )
    with pytest.raises(InvalidChange, match="context"):
        encode_change(ConfigChange(context=bytes(64 * 1024 + 1)))
    with pytest.raises(InvalidChange, match="node"):
        encode_change(ConfigChange((SingleConfigChange(ConfigChangeKind.REMOVE, 0),)))
    with pytest.raises(InvalidChange, match="members"):
        encode_change(ConfigChange(), MembershipConfig(frozenset(range(1, 300))))


# --- applying changes in the core


def test_unvalidated_change_is_ignored() -> None:
    """An unvalidated change carries no resulting configuration and may violate invariants, so all nodes must ignore
    it."""
    cluster = InMemoryCluster([1, 2, 3])
    leader = cluster.elect(1)
    for spec in ("r1 r2 r3", "v3", "leave"):
        leader.raft.log.append(leader.raft.term, EntryKind.CONFIG, encode_change(parse_change(spec.split())))
    cluster.tick()
    assert leader.raft.log.applied == 4
    assert {format_config(node.raft.config) for node in cluster.nodes.values()} == {"(1 2 3)"}


def test_undecodable_change_is_fatal() -> None:
    cluster = InMemoryCluster([1])
    leader = cluster.elect(1)
    leader.raft.log.append(leader.raft.term, EntryKind.CONFIG, b"nonsense")
    with pytest.raises(FatalInconsistency, match="cannot decode the membership change"):
        cluster.tick()


def test_changes_are_applied_once_in_order() -> None:
    cluster = InMemoryCluster([1])
    node = cluster.elect(1)
    node.raft.propose_config_change(parse_change(["l2"]))
    node.process()
    node.persist()
    ready = node.raft.ready()
    [entry] = ready.committed
    with pytest.raises(FatalInconsistency, match="was not applied"):
        node.raft.applied_to(entry.index)
    with pytest.raises(FatalInconsistency, match="not the next membership change"):
        node.raft.apply_config_change(RaftEntry(99, 1, EntryKind.CONFIG, entry.data))
    assert format_config(node.raft.apply_config_change(entry)) == "(1) learners=(2)"
    with pytest.raises(FatalInconsistency, match="not the next membership change"):
        node.raft.apply_config_change(entry)
    node.raft.applied_to(entry.index)
