"""Request handlers for cluster operations: adding members, setting the cluster time, managing client sessions, listing
events, and waiting for a write to reach a node or datacenter."""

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
"""An error of the cluster time up to this size is not stepped. The leader slews it instead."""


async def add_member(ask: Asking, address: str, port: int, *, name: str, rest: int, voter: bool) -> int:
    """Adds a node to the cluster, as a learner unless `voter` is set. Returns the log index of the change. Raises
    InvalidArgument, AlreadyExists or FailedPrecondition."""
    member = described_member(address, port, name=name, rest=rest)
    return await ask.act(lambda: ask.node.add_member(member, voter=voter))


async def set_time(ask: Asking, expected_ms: int) -> tuple[int, int]:
    """Sets the cluster time to this host's clock, and returns the time before and after. Raises FailedPrecondition
    during an upgrade, or if the clock differs too much from `expected_ms` (0 skips this check)."""
    await until_known(ask, time_correction.RULES, "cluster time corrections")
    await ask.read(linearizable=True)
    correction = ask.node.time_correction()
    if expected_ms and abs(offset_ms := correction.correct_ms - expected_ms) > _CLOCKS_AGREE_MS:
        where = f"{abs(offset_ms) // 1000} s {'ahead of' if offset_ms > 0 else 'behind'}"
        raise FailedPrecondition(
            f"the clock of {ask.node.status().name} is {where} the caller's clock: correct whichever is wrong, then retry"
        )
    if abs(correction.step_ms) <= _TIME_CORRECT_MS:
        return correction.wrong_ms, correction.wrong_ms
    outcome = await ask.propose(Kind.CLOCK_SET, correction.encode(), is_one_of_several=True)
    await ask.wait_until(partial(ask.node.wait_applied, outcome.index), ask.timeout_s())  # so that this node's clock is corrected too
    return correction.wrong_ms, correction.correct_ms


class Session(NamedTuple):
    number: int
    index: int  # type: ignore[assignment]  # hides tuple.index


async def open_session(ask: Asking) -> Session:
    """Opens a client session, which ensures that a retried write is applied only once (Raft dissertation, section
    6.3)."""
    until_s = monotonic() + ask.timeout_s()
    while True:
        number = secrets.randbits(64) or 1  # 0 is reserved for the system
        try:
            outcome = await ask.propose(Kind.SESSION_OPEN, b"", SessionRef(number, 0))
        except OutcomeUnknown:
            if monotonic() >= until_s:
                raise
            continue  # retry with a new ID: the first may already be open, and expires if unused
        return Session(number, outcome.index)


async def close_session(ask: Asking, number: int) -> Outcome:
    """Closes a client session. Has no effect if the session is not open."""
    return await ask.propose(Kind.SESSION_CLOSE, b"", SessionRef(number, 0))


async def wait_applied(ask: Asking, index: int, *, datacenter: str, timeout_s: float) -> int:
    """Waits until this node has applied a log index, or until another `datacenter` has applied that write. Returns the
    index applied there. Raises Unavailable on timeout and NotFound for an unknown datacenter."""
    node = ask.node
    if datacenter and datacenter != ask.datacenter:
        begin = partial(node.links.wait_reached, datacenter, index, timeout_s=timeout_s)
    else:
        begin = partial(node.wait_applied, index, timeout_s=timeout_s)
    return (await ask.wait_until(begin, timeout_s)).index


async def events(ask: Asking, since_ms: int, limit: int, form: Callable[[Sequence[Event], Sequence[Incident]], T]) -> T:
    """Lists the newest events and incidents of all nodes, at most `limit` of each (0 for all). Only a caller that may
    read all flows learns which backend has the most flows."""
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
