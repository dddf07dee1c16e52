"""Membership changes: computing the new configuration, validating it, and encoding a change as a log entry.

`next_config` is a pure function. Every replica that applies the same change to the same configuration gets the same
result or the same `InvalidChange`. A simple change affects at most one voter (dissertation, section 4.1), and larger
changes use a joint configuration (section 4.3). No change may remove the last voter.

A `CONFIG` entry contains both the change and the resulting configuration, which the leader computes once and all nodes
adopt. A node that joins without data therefore reaches the same result, even though the initial configuration is not in
the log that it replays.

A voter that is demoted in a joint configuration keeps voting in the outgoing half. It stays in `learners_next` until
the cluster leaves the joint configuration."""

import struct
from typing import Final

from .types import (
    NONE,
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

CHANGES_MAX: Final = 64
"""The maximum number of changes in one `ConfigChange`."""
CONTEXT_BYTES_MAX: Final = 64 * 1024
"""The maximum size of `ConfigChange.context`."""
MEMBERS_MAX: Final = 255
"""The maximum number of members of each kind (such as voters or learners) in a configuration."""
NODE_ID_MAX: Final = (1 << 64) - 1

_FORMAT_VERSION: Final = 1
_HEADER: Final = struct.Struct(">BBBI")  # format version, transition, number of changes, context length
_CHANGE: Final = struct.Struct(">BQ")  # change kind, node ID
_CONFIG: Final = struct.Struct(">B4B")  # auto-leave flag; counts of voters, outgoing voters, learners, staged learners


def encode_change(change: ConfigChange, new_config: MembershipConfig | None = None) -> bytes:
    """Encodes a membership change as the data of a `CONFIG` entry.

    The layout is big-endian: header, changes, context, and then `new_config` if provided. Raises `InvalidChange` if a
    field exceeds its limit."""
    if len(change.changes) > CHANGES_MAX:
        raise InvalidChange(f"changes: expected at most {CHANGES_MAX}, got {len(change.changes)}")
    if len(change.context) > CONTEXT_BYTES_MAX:
        raise InvalidChange(f"context: expected at most {CONTEXT_BYTES_MAX} bytes, got {len(change.context)}")
    for _, node in change.changes:
        _check_node_id(node)
    header = _HEADER.pack(
        _FORMAT_VERSION, ConfigTransition(change.transition), len(change.changes), len(change.context)
    )
    changes = b"".join(_CHANGE.pack(ConfigChangeKind(kind), node) for kind, node in change.changes)
    return header + changes + change.context + (b"" if new_config is None else _encode_config(new_config))


def decode_change(data: bytes) -> ConfigChange:
    """Decodes the membership change in a `CONFIG` entry. Raises `InvalidChange` if the data is malformed."""
    change, _ = _decode_entry_data(data)
    return change


def decode_config(data: bytes) -> MembershipConfig | None:
    """Decodes the resulting configuration in a `CONFIG` entry, or returns None if the entry has none. Raises
    `InvalidChange` if the data is malformed."""
    _, config = _decode_entry_data(data)
    return config


def _decode_entry_data(data: bytes) -> tuple[ConfigChange, MembershipConfig | None]:
    if len(data) < _HEADER.size:
        raise InvalidChange(f"change: {len(data)} bytes is too short for the {_HEADER.size}-byte header")
    version, transition, count, context_bytes = _HEADER.unpack_from(data)
    if version != _FORMAT_VERSION:
        raise InvalidChange(f"change: unknown format version {version}, expected {_FORMAT_VERSION}")
    if count > CHANGES_MAX:
        raise InvalidChange(f"changes: expected at most {CHANGES_MAX}, got {count}")
    if context_bytes > CONTEXT_BYTES_MAX:
        raise InvalidChange(f"context: expected at most {CONTEXT_BYTES_MAX} bytes, got {context_bytes}")
    context_offset = _HEADER.size + count * _CHANGE.size
    end = context_offset + context_bytes
    if len(data) < end:
        raise InvalidChange(f"change: expected at least {end} bytes, got {len(data)}")
    try:
        changes = tuple(
            SingleConfigChange(ConfigChangeKind(kind), _check_node_id(node))
            for kind, node in _CHANGE.iter_unpack(data[_HEADER.size : context_offset])
        )
        change = ConfigChange(changes, ConfigTransition(transition), data[context_offset:end])
    except ValueError as error:  # unknown enum value
        raise InvalidChange(f"change: {error}") from None
    return change, _decode_config(data[end:]) if len(data) > end else None


def _member_sets(config: MembershipConfig) -> tuple[frozenset[int], ...]:
    return config.voters, config.voters_outgoing, config.learners, config.learners_next


def _encode_config(config: MembershipConfig) -> bytes:
    member_sets = _member_sets(config)
    if max(len(nodes) for nodes in member_sets) > MEMBERS_MAX:
        raise InvalidChange(f"config: expected at most {MEMBERS_MAX} members of each kind")
    header = _CONFIG.pack(config.auto_leave, *(len(nodes) for nodes in member_sets))
    return header + b"".join(struct.pack(f">{len(nodes)}Q", *sorted(nodes)) for nodes in member_sets)


def _decode_config(data: bytes) -> MembershipConfig:
    if len(data) < _CONFIG.size:
        raise InvalidChange(f"config: {len(data)} bytes is too short for the {_CONFIG.size}-byte header")
    auto_leave, *counts = _CONFIG.unpack_from(data)
    expected = _CONFIG.size + 8 * sum(counts)
    if len(data) != expected:
        raise InvalidChange(f"config: expected {expected} bytes, got {len(data)}")
    if auto_leave > 1:
        raise InvalidChange(f"auto_leave: expected 0 or 1, got {auto_leave}")
    nodes = struct.unpack(f">{sum(counts)}Q", data[_CONFIG.size :])
    member_sets: list[frozenset[int]] = []
    start = 0
    for count in counts:
        member_sets.append(frozenset(nodes[start : start + count]))
        if len(member_sets[-1]) != count:
            raise InvalidChange("config: duplicate node ID")
        start += count
    voters, outgoing, learners, staged = member_sets
    return check_config(MembershipConfig(voters, outgoing, learners, staged, bool(auto_leave)))


def _check_node_id(node: int) -> int:
    if not NONE < node <= NODE_ID_MAX:
        raise InvalidChange(f"node: expected an ID from 1 to 2^64 - 1, got {node}")
    return node


def next_config(config: MembershipConfig, change: ConfigChange) -> MembershipConfig:
    """Returns the configuration that results from applying `change` to `config`. Raises `InvalidChange` if the change
    is not allowed."""
    if change.transition is ConfigTransition.LEAVE:
        if change.changes:
            raise InvalidChange("changes: must be empty when leaving a joint configuration")
        return leave_joint(config)
    if config.joint:
        raise InvalidChange("the cluster must leave its joint configuration before another membership change")
    if not change.changes:
        raise InvalidChange("changes: expected at least one")
    nodes = [_check_node_id(node) for _, node in change.changes]
    if len(set(nodes)) != len(nodes):
        raise InvalidChange("changes: duplicate node ID")
    simple_config = _apply_member_changes(config, change, joint=False)
    voters_changed = len(simple_config.voters ^ config.voters)
    if change.transition is ConfigTransition.AUTO and (voters_changed <= 1 or not config.voters):
        return check_config(simple_config)
    return check_config(_apply_member_changes(config, change, joint=True))


def leave_joint(config: MembershipConfig) -> MembershipConfig:
    """Returns the configuration after leaving a joint configuration (C_old,new becomes C_new).

    Outgoing voters lose their vote, and staged learners become learners."""
    if not config.joint:
        raise InvalidChange("cannot leave a joint configuration: the current configuration is not joint")
    return check_config(MembershipConfig(voters=config.voters, learners=config.learners | config.learners_next))


def _apply_member_changes(config: MembershipConfig, change: ConfigChange, *, joint: bool) -> MembershipConfig:
    if joint and not config.voters:
        raise InvalidChange("cannot enter a joint configuration from a configuration without voters")
    voters = set(config.voters)
    learners = set(config.learners)
    staged: set[int] = set()
    outgoing = config.voters if joint else frozenset[int]()
    for kind, node in change.changes:
        if kind is ConfigChangeKind.ADD_VOTER:
            if node in voters:
                raise InvalidChange(f"node: {node:016x} is a voter already")
            learners.discard(node)
            voters.add(node)
        elif kind is ConfigChangeKind.ADD_LEARNER:
            if node in learners:
                raise InvalidChange(f"node: {node:016x} is already a learner")
            voters.discard(node)
            (staged if node in outgoing else learners).add(node)
        else:
            if node not in voters and node not in learners:
                raise InvalidChange(f"node: {node:016x} is not a member")
            voters.discard(node)
            learners.discard(node)
    if not voters:
        raise InvalidChange("changes: cannot remove the last voter")
    return MembershipConfig(
        voters=frozenset(voters),
        voters_outgoing=outgoing,
        learners=frozenset(learners),
        learners_next=frozenset(staged),
        auto_leave=joint and change.transition is not ConfigTransition.JOINT_EXPLICIT,
    )


def check_config(config: MembershipConfig) -> MembershipConfig:
    """Validates and returns `config`, or raises `InvalidChange`. The empty configuration is valid."""
    for node in config.members:
        _check_node_id(node)
    if config.learners & (config.voters | config.voters_outgoing):
        raise InvalidChange("learners: a node cannot be both a learner and a voter")
    if config.learners_next - config.voters_outgoing:
        raise InvalidChange("learners_next: every staged learner must be an outgoing voter")
    if config.learners_next & config.voters:
        raise InvalidChange("learners_next: a staged learner cannot be an incoming voter")
    if not config.joint and config.auto_leave:
        raise InvalidChange("auto_leave: requires a joint configuration")
    if not config.voters and config.members:
        raise InvalidChange("voters: expected at least one")
    return config


def apply_config_entry(config: MembershipConfig, entry: RaftEntry) -> MembershipConfig:
    """Returns the configuration in effect after a `CONFIG` entry, which is normally the one stored in the entry.

    Malformed data raises `FatalInconsistency`, because other nodes may be able to decode it."""
    if entry.kind is not EntryKind.CONFIG:
        raise FatalInconsistency(f"entry {entry.index} is not a membership change")
    try:
        change, new_config = decode_change(entry.data), decode_config(entry.data)
    except InvalidChange as error:
        raise FatalInconsistency(f"cannot decode the membership change in entry {entry.index}: {error}") from None
    if new_config is not None:
        return new_config
    try:
        return next_config(config, change)
    except InvalidChange:
        return config  # the proposer did not validate the change, so all nodes treat it as a no-op
