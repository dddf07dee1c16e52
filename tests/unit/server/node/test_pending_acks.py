"""Tests that acknowledgments are sent only after their entries are durable (server/node/consensus/pending_acks.py)."""

from __future__ import annotations

from itertools import product

import pytest

from rocinante.raft.types import Message, MessageType, Ready
from rocinante.server.node.consensus.pending_acks import PendingAcks, PreparedSend

ACK = Message(MessageType.APPEND_RESPONSE, to=2, sender=1, term=1)


class AckHarness:
    """Simulates a driver and its WAL writer. Each `Ready` has one message, and the test chooses which thread runs
    next."""

    def __init__(self, *, can_send: bool = True) -> None:
        self.acks = PendingAcks()
        self.in_flight: list[Ready] = []
        self.durable = 0
        self.sent_by_wal_writer: list[int] = []
        self.sent_by_driver: list[int] = []
        self._can_send = can_send
        self._number = 0

    def submit_ready(self) -> Ready:
        self._number += 1
        ready = Ready(self._number, messages_after_persist=[ACK])
        self.acks.add_inflight()
        self.in_flight.append(ready)
        return ready

    def prepare(self, ready: Ready) -> None:
        def prepare_send(_message: Message) -> PreparedSend:
            def send() -> bool:
                assert ready.number <= self.durable, "an acknowledgment was sent before its entries were durable"
                if self._can_send:
                    self.sent_by_wal_writer.append(ready.number)
                return self._can_send

            return send

        self.acks.prepare_acks(ready, prepare_send)

    def write(self) -> bool:
        """Persists all in-flight writes. Returns whether the driver is woken."""
        readys, self.in_flight = self.in_flight, []
        self.durable = readys[-1].number if readys else self.durable
        return bool(readys) and self.acks.on_written(readys)

    def run_driver(self, *, on_unsent: bool = True, on_any_write: bool = False) -> bool:
        for ready in self.acks.take_completed():
            assert ready.number <= self.durable
            self.sent_by_driver += [ready.number] * len(ready.messages_after_persist)
        return self.acks.set_wakeup_conditions(on_unsent=on_unsent, on_any_write=on_any_write)


@pytest.mark.parametrize("can_send", [True, False], ids=["", "connection busy"])
@pytest.mark.parametrize("steps", list(product("pwt", repeat=4)), ids="".join)
def test_each_ack_is_sent_once_after_persisting(steps: tuple[str, ...], can_send: bool) -> None:
    """Covers every order in which the driver prepares acknowledgments (p) and runs an iteration (t), and the WAL writer
    writes (w)."""
    harness = AckHarness(can_send=can_send)
    first, second = harness.submit_ready(), harness.submit_ready()
    unprepared = [first, second]
    for step in steps:
        if step == "p" and unprepared:
            harness.prepare(unprepared.pop(0))
        elif step == "w":
            harness.write()
        elif step == "t":
            harness.run_driver()
    harness.write()
    harness.run_driver()
    assert sorted(harness.sent_by_wal_writer + harness.sent_by_driver) == [1, 2]
    assert harness.acks.inflight_count == 0


@pytest.mark.parametrize(
    ("prepared", "on_unsent", "on_any_write", "woken"),
    [
        (True, True, False, False),
        (False, True, False, True),
        (False, False, False, False),
        (True, False, True, True),
    ],
    ids=["WAL writer sent the ack", "driver must send the ack", "ack is not urgent", "driver waits for WAL capacity"],
)
def test_driver_is_woken_only_when_needed(prepared: bool, on_unsent: bool, on_any_write: bool, woken: bool) -> None:
    harness = AckHarness()
    ready = harness.submit_ready()
    if prepared:
        harness.prepare(ready)
    assert not harness.run_driver(on_unsent=on_unsent, on_any_write=on_any_write)
    assert harness.write() is woken


def test_write_completed_during_iteration_triggers_another() -> None:
    harness = AckHarness()
    harness.submit_ready()
    assert not harness.run_driver(on_unsent=False)
    assert not harness.write()
    assert harness.acks.set_wakeup_conditions(on_unsent=True, on_any_write=False)
