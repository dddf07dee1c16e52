"""Selects the deletions for the live watches that name a holder (`WatchFlowsRequest.holder`, `tables/holders.py`).

The deletion of a flow with one holder costs one lookup, however many watches there are. That of a flow with several
costs one comparison of arrays. If the node does not know the holders, all watches share the event, like a move."""

from collections import defaultdict
from collections.abc import Hashable, Iterable
from typing import NamedTuple

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.holders import ALL_HOLDERS, SIGNATURE_BITS, compute_signatures
from rocinante.tables.mmap_array import U64


class Holder(NamedTuple):
    """The content of a `rocinante.v1.FlowHolder`."""

    signatures: frozenset[int]
    omitted_authors: frozenset[int]
    """The sessions whose own deletions the watch does not receive."""

    @classmethod
    def from_request(cls, request: pb.WatchFlowsRequest) -> Holder | None:
        """Returns the holder that a watch names, if any. Raises InvalidArgument."""
        if not request.HasField("holder"):
            return None
        sessions = list(request.holder.sessions)
        if not request.reassignments:
            raise InvalidArgument("holder", "requires reassignments")
        if len(sessions) > limits.FLOW_HOLDER_SESSIONS_MAX:
            raise InvalidArgument("holder", f"has {len(sessions)} sessions; at most {limits.FLOW_HOLDER_SESSIONS_MAX}")
        if 0 in sessions:
            raise InvalidArgument("holder", "0 is not a client session")
        signatures = compute_signatures(np.array(sessions, np.uint64)).tolist()
        return cls(frozenset(signatures), frozenset(sessions if request.holder.omits_own else ()))


class OrderedChange(NamedTuple):
    log_index: int
    position: int
    """The position of the change within its log entry."""
    change: FlowChangeEvent


class RoutedChanges[M: Hashable](NamedTuple):
    """The changes of one round, in log order."""

    shared: list[OrderedChange]
    by_member: dict[M, list[OrderedChange]]
    has_omissions: bool
    """Whether a watch without a holder would receive more."""


class DeletionRouter[M: Hashable]:
    """Knows the holder of each member."""

    def __init__(self) -> None:
        self._holders: dict[M, Holder] = {}
        self._members: dict[int, dict[M, frozenset[int]]] = {}
        """By signature: its members, each with its omitted authors."""
        self._signatures: U64 | None = None
        """The keys of `_members`, or None if they have changed."""

    def __len__(self) -> int:
        return len(self._holders)

    def add(self, member: M, holder: Holder) -> None:
        self._holders[member] = holder
        self._signatures = None
        for signature in holder.signatures:
            self._members.setdefault(signature, {})[member] = holder.omitted_authors

    def discard(self, member: M) -> None:
        if (holder := self._holders.pop(member, None)) is not None:
            self._signatures = None
            for signature in holder.signatures:
                del self._members[signature][member]
                if not self._members[signature]:
                    del self._members[signature]

    def route(self, entries: Iterable[AppliedEvents]) -> RoutedChanges[M]:
        """Splits the deletions with known holders among the members. All other changes are shared."""
        shared = []
        by_member: dict[M, list[OrderedChange]] = defaultdict(list)
        has_omissions = False
        for entry in entries:
            for position, change in enumerate(entry.flows):
                if change.kind is not FlowChangeKind.DELETE or not change.authors:
                    shared.append(OrderedChange(entry.index, position, change))
                    continue
                has_omissions = True
                unknown, known = self._split_keys(change)
                if unknown:
                    shared.append(OrderedChange(entry.index, position, _select_keys(change, unknown)))
                for member, numbers in known.items():
                    by_member[member].append(OrderedChange(entry.index, position, _select_keys(change, numbers)))
        return RoutedChanges(shared, by_member, has_omissions)

    def _split_keys(self, change: FlowChangeEvent) -> tuple[list[int], dict[M, list[int]]]:
        """Returns the numbers of the keys that all members receive, and of those that each one receives."""
        unknown = []
        known: dict[M, list[int]] = defaultdict(list)
        masks = memoryview(change.holders).cast("Q")
        authors = memoryview(change.authors).cast("Q")
        for number, mask in enumerate(masks):
            if (members := self._members.get(mask)) is None:
                if mask.bit_count() <= SIGNATURE_BITS:
                    continue
                if mask == ALL_HOLDERS:
                    unknown.append(number)
                    continue
                members = self._find_members(mask)
            for member, omitted_authors in members.items():
                if authors[number] not in omitted_authors:
                    known[member].append(number)
        return unknown, known

    def _find_members(self, mask: int) -> dict[M, frozenset[int]]:
        """Returns the members that match the mask of several holders."""
        if self._signatures is None:
            self._signatures = np.fromiter(self._members, np.uint64)
        members: dict[M, frozenset[int]] = {}
        for signature in self._signatures[self._signatures & np.uint64(ALL_HOLDERS ^ mask) == 0].tolist():
            members |= self._members[signature]
        return members


def _select_keys(change: FlowChangeEvent, numbers: list[int]) -> FlowChangeEvent:
    keys = change.keys
    if len(numbers) < len(keys):
        width = keys.key_bytes
        keys = FlowKeyBuffer(
            b"".join([keys.packed[number * width : (number + 1) * width] for number in numbers]), width
        )
    return FlowChangeEvent(change.kind, change.origin, keys=keys, is_expired=change.is_expired)
