"""Generates random key writes and tracks the expected state after each one in a dictionary."""

from collections.abc import Sequence
from random import Random
from typing import Final

from rocinante.pb.etcd import kv_pb2
from rocinante.state.machine import StateMachine
from tests.unit.state.harness import Driver

KEYS: Final = [b"k%02d" % number for number in range(24)]
Row = tuple[bytes, int, int, int]
"""Value, create revision, mod revision and version of a key."""


def rows_by_key(pairs: Sequence[kv_pb2.KeyValue]) -> dict[bytes, Row]:
    return {pair.key: (pair.value, pair.create_revision, pair.mod_revision, pair.version) for pair in pairs}


class ModelWriter:
    """Applies random writes to an initially empty state machine and to a reference model."""

    def __init__(self, machine: StateMachine, random: Random) -> None:
        self.driver, self.random = Driver(machine), random
        self.rows: list[dict[bytes, Row]] = [{}, {}]
        """Expected keys at each revision. A revision is added before the state machine applies it, so any thread can
        look it up."""

    def write(self) -> None:
        match self.random.randrange(10):
            case 0:
                self._delete(*sorted(self.random.sample(KEYS, 2)))
            case 1:
                compacted, newest = self.driver.machine.compacted_revision, self.driver.machine.revision
                if compacted < newest:
                    self.driver.compact(self.random.randint(compacted + 1, newest))
            case _:
                self._put(self.random.choice(KEYS))

    def _put(self, key: bytes) -> None:
        value = self.random.randbytes(self.random.choice((0, 3, 60)))
        current, revision = dict(self.rows[-1]), len(self.rows)
        _, create, _, version = current.get(key, (b"", revision, 0, 0))
        current[key] = value, create, revision, version + 1
        self.rows.append(current)
        self.driver.put(key, value)

    def _delete(self, first: bytes, end: bytes) -> None:
        before = self.rows[-1]
        remaining = {key: row for key, row in before.items() if not first <= key < end}
        if len(remaining) < len(before):
            self.rows.append(remaining)
        assert self.driver.delete(first, end).deleted == len(before) - len(remaining)
