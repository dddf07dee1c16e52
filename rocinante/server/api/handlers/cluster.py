"""Adds members, sets the cluster's time, opens client sessions, shows events, and waits until a write has reached a
node or a datacenter."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import Final, NamedTuple, TypeVar

from rocinante.errors import FailedPrecondition, OutcomeUnknown, RocinanteError
from rocinante.server.api.handlers.context import Asking, until_known
from rocinante.server.interfaces import Event, Incident, Outcome, SessionRef, described_member
from rocinante.state import time_correction
from rocinante.state.command import Kind

T = TypeVar("T")
_CLOCKS_AGREE_MS: Final = 60_000
_TIME_CORRECT_MS: Final = 1_000
"""A smaller error of the cluster's time is left to the leader, which slews it."""


async def add_member(ask: Asking, address: str, port: int, *, name: str, rest: int, voter: bool) -> int:
    """Add a node, as a learner unless `voter`. Returns the log index of the change. Raises InvalidArgument,
    AlreadyExists, FailedPrecondition."""
    member = described_member(address, port, name=name, rest=rest)
    return await ask.act(lambda: ask.node.add_member(member, voter=voter))


async def set_time(ask: Asking, expected_ms: int) -> tuple[int, int]:
    """Set the cluster's time to the clock of this node's host. Returns the time before and after. Raises
    FailedPrecondition if that clock is far from `expected_ms` (0: no check), or during an upgrade."""
    await until_known(ask, time_correction.RULES, "corrections of its time")
    await ask.read(linearizable=True)
    correction = ask.node.time_correction()
    if expected_ms and abs(offset_ms := correction.correct_ms - expected_ms) > _CLOCKS_AGREE_MS:
        where = f"{abs(offset_ms) // 1000} s {'ahead of' if offset_ms > 0 else 'behind'}"
        raise FailedPrecondition(
            f"the clock of {ask.node.status().name} is {where} the caller's: correct the wrong one, then try again"
        )
    if abs(correction.step_ms) <= _TIME_CORRECT_MS:
        return correction.wrong_ms, correction.wrong_ms
    outcome = await ask.propose(Kind.CLOCK_SET, correction.encode(), is_one_of_several=True)
    await ask.wait_until(partial(ask.node.wait_applied, outcome.index), ask.timeout_s())  # the node's clock has it then
    return correction.wrong_ms, correction.correct_ms


class Session(NamedTuple):
    number: int
    index: int  # type: ignore[assignment]  # hides tuple.index


async def open_session(ask: Asking) -> Session:
    """Open a session: with one, a write that is sent again applies once (dissertation, section 6.3)."""
    until_s = monotonic() + ask.timeout_s()
    while True:
        number = secrets.randbits(64) or 1  # 0 is the system's
        try:
            outcome = await ask.propose(Kind.SESSION_OPEN, b"", SessionRef(number, 0))
        except OutcomeUnknown:
            if monotonic() >= until_s:
                raise
            continue  # under another number: the first may be open already, and ends when it is not used
        return Session(number, outcome.index)


async def close_session(ask: Asking, number: int) -> Outcome:
    """Close a session. If it is not open, nothing changes."""
    return await ask.propose(Kind.SESSION_CLOSE, b"", SessionRef(number, 0))


async def wait_applied(ask: Asking, index: int, *, datacenter: str, timeout_s: float) -> int:
    """Wait until this node has applied a log index, or until another `datacenter` has applied that write. Returns the
    index that is applied there then. Raises Unavailable if it takes too long, and NotFound for an unknown
    datacenter."""
    node = ask.node
    if datacenter and datacenter != ask.datacenter:
        begin = partial(node.links.wait_reached, datacenter, index, timeout_s=timeout_s)
    else:
        begin = partial(node.wait_applied, index, timeout_s=timeout_s)
    return (await ask.wait_until(begin, timeout_s)).index


async def events(ask: Asking, since_ms: int, limit: int, form: Callable[[Sequence[Event], Sequence[Incident]], T]) -> T:
    """Show the newest events and incidents of all nodes, at most `limit` of each (0: all). Only a caller that may
    read all flows learns which backend has most of them."""
    monitor, with_flows = ask.node.monitor, may_read_all_flows(ask)

    def read() -> T:
        events = monitor.events(since_ms, limit, with_flows=with_flows)
        return form(events, monitor.incidents(since_ms, limit, with_flows=with_flows))

    return await ask.offload(read)


def may_read_all_flows(ask: Asking) -> bool:
    try:
        ask.by.check_zone(None)
    except RocinanteError:
        return False
    return True
