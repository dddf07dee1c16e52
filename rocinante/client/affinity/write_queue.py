"""The order in which an affinity sends its pending writes. The table's lock guards it."""

from collections import OrderedDict
from collections.abc import Iterator

from rocinante.client import constants
from rocinante.client.affinity.assignment import FlowAssignment
from rocinante.client.affinity.states import Claim, Restoring


class WriteQueue:
    """Holds at most one write per flow. Established clients come first: moves and releases, then write-backs of lost
    records, then claims.

    A full flow table rejects a whole request if its new flows do not all fit. Writes that need space therefore wait
    apart from the others. They are retried one at a time, and in batches of twice the size after each success."""

    def __init__(self) -> None:
        self._changes: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        self._write_backs: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        self._claims: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        self._rejected: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        self._by_priority = (self._changes, self._write_backs, self._claims)
        self._retry_records = 1
        self._retry_s = 0.0

    def __len__(self) -> int:
        return self.sendable_count + len(self._rejected)

    def __iter__(self) -> Iterator[FlowAssignment]:
        for queue in (*self._by_priority, self._rejected):
            yield from queue.values()

    @property
    def sendable_count(self) -> int:
        """The number of writes that do not wait for space."""
        return len(self._changes) + len(self._write_backs) + len(self._claims)

    @property
    def awaits_space(self) -> bool:
        return bool(self._rejected)

    def pop_if_alone(self, assignment: FlowAssignment) -> bool:
        """Removes a claim, move or release if it is the only write, and returns whether it was."""
        if self._write_backs or self._rejected or len(self._claims) + len(self._changes) != 1:
            return False
        queue = self._claims or self._changes
        return queue.get(assignment.key) is assignment and queue.pop(assignment.key) is assignment

    def add(self, assignment: FlowAssignment) -> None:
        if assignment.awaits_space:
            self._rejected[assignment.key] = assignment
            self._rejected.move_to_end(assignment.key, last=not assignment.state.known_ms)
        elif isinstance(assignment.state, Claim):
            self._claims[assignment.key] = assignment
        elif isinstance(assignment.state, Restoring):
            self._write_backs[assignment.key] = assignment
        else:
            self._changes[assignment.key] = assignment

    def discard(self, key: bytes) -> None:
        for queue in self._by_priority:
            queue.pop(key, None)
        self._rejected.pop(key, None)

    def on_table_full(self, now_s: float) -> None:
        self._retry_records = 1
        if self._retry_s <= now_s:
            self._retry_s = now_s + constants.AFFINITY_FULL_RETRY_S

    def pop_batch(self, now_s: float) -> list[FlowAssignment]:
        """Removes and returns the writes to send next."""
        batch: list[FlowAssignment] = []
        for queue in self._by_priority:
            while queue and len(batch) < constants.AFFINITY_BATCH_RECORDS:
                batch.append(queue.popitem(last=False)[1])
        if self._rejected and now_s >= self._retry_s:
            count = min(self._retry_records, len(self._rejected))
            batch.extend(self._rejected.popitem(last=False)[1] for _ in range(count))
            self._retry_records = min(2 * self._retry_records, constants.AFFINITY_BATCH_RECORDS)
        return batch
