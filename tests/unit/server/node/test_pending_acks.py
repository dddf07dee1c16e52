"""Tests that acknowledgments are sent only after their entries are durable (server/node/consensus/pending_acks.py)."""

from __future__ import annotations

from itertools import product

import pytest

from rocinante.raft.types import Message, MessageType, Ready
from rocinante.server.node.consensus.pending_acks import Answers, Send

ANSWER = Message(MessageType.APPEND_RESPONSE, to=2, sender=1, term=1)


class Disk:
    """Simulates a driver and its WAL writer. Each `Ready` has one message, and the test chooses which thread runs
    next."""

    def __init__(self, *, works: bool = True) -> None:
        self.answers = Answers()
        self.under_way: list[Ready] = []
        self.durable = 0
        self.by_disk: list[int] = []
        self.by_driver: list[int] = []
        self._works = works
        self._number = 0

    def put(self) -> Ready:
        self._number += 1
        ready = Ready(self._number, messages_after_persist=[ANSWER])
        self.answers.await_disk()
        self.under_way.append(ready)
        return ready

    def prepare(self, ready: Ready) -> None:
        def prepared(_message: Message) -> Send:
            def send() -> bool:
                assert ready.number <= self.durable, "an acknowledgment was sent before its entries were durable"
                if self._works:
                    self.by_disk.append(ready.number)
                return self._works

            return send

        self.answers.prepare(ready, prepared)

    def write(self) -> bool:
        """Persists all in-flight writes. Returns whether the driver is woken."""
        readys, self.under_way = self.under_way, []
        self.durable = readys[-1].number if readys else self.durable
        return bool(readys) and self.answers.written(readys)

    def turn(self, *, needs_unsent: bool = True, needs_all: bool = False) -> bool:
        for ready in self.answers.take():
            assert ready.number <= self.durable
            self.by_driver += [ready.number] * len(ready.messages_after_persist)
        return self.answers.rest(needs_unsent=needs_unsent, needs_all=needs_all)


@pytest.mark.parametrize("works", [True, False], ids=["", "connection busy"])
@pytest.mark.parametrize("steps", list(product("pwt", repeat=4)), ids="".join)
def test_each_answer_goes_out_once_and_only_when_it_is_true(steps: tuple[str, ...], works: bool) -> None:
    """Covers every order in which the driver prepares acknowledgments (p) and runs an iteration (t), and the WAL writer
    writes (w)."""
    disk = Disk(works=works)
    first, second = disk.put(), disk.put()
    unprepared = [first, second]
    for step in steps:
        if step == "p" and unprepared:
            disk.prepare(unprepared.pop(0))
        elif step == "w":
            disk.write()
        elif step == "t":
            disk.turn()
    disk.write()
    disk.turn()
    assert sorted(disk.by_disk + disk.by_driver) == [1, 2]
    assert disk.answers.awaited == 0


@pytest.mark.parametrize(
    ("prepared", "needs_unsent", "needs_all", "woken"),
    [
        (True, True, False, False),
        (False, True, False, True),
        (False, False, False, False),
        (True, False, True, True),
    ],
    ids=["WAL writer sent the ack", "driver must send the ack", "ack is not urgent", "driver waits for WAL capacity"],
)
def test_the_driver_is_woken_only_for_what_it_needs(
    prepared: bool, needs_unsent: bool, needs_all: bool, woken: bool
) -> None:
    disk = Disk()
    ready = disk.put()
    if prepared:
        disk.prepare(ready)
    assert not disk.turn(needs_unsent=needs_unsent, needs_all=needs_all)
    assert disk.write() is woken


def test_a_write_that_ends_during_the_turn_brings_another_one() -> None:
    disk = Disk()
    disk.put()
    assert not disk.turn(needs_unsent=False)
    assert not disk.write()
    assert disk.answers.rest(needs_unsent=True, needs_all=False)
