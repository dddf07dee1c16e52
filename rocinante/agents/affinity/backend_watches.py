"""Tells a proxy when the clients of a backend must move.

A proxy asks for a backend once per UDP session, and the client cannot notice that nobody listens. The agent has no
privilege to close the proxy's sockets. Each active session therefore waits for a decision with a long poll."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.services import constants as service_constants
from rocinante.errors import Unavailable
from rocinante.flows import Backend
from rocinante.net.http1 import HttpReply, LongPoll

KEEP: Final = HttpReply(200, headers=(("X-Affinity-Decision", "keep"),))
MOVE: Final = HttpReply(200, headers=(("X-Affinity-Decision", "move"),))


class BackendWatches:
    """The waiting requests for one service. One task per backend calls `must_move`, however many requests wait."""

    def __init__(self, must_move: Callable[[Backend], Awaitable[bool]]) -> None:
        self._must_move = must_move
        self._polls: dict[Backend, set[LongPoll]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def add(self, backend: Backend, wait_s: float) -> LongPoll:
        """Returns a response that becomes MOVE, or KEEP after `wait_s`. Raises Unavailable."""
        if backend not in self._polls:
            if len(self._polls) >= constants.WATCHED_BACKENDS_MAX:
                raise Unavailable(f"{constants.WATCHED_BACKENDS_MAX} backends are already being watched")
            self._polls[backend] = set()
            self._tasks.add(task := asyncio.create_task(self._follow(backend)))
            task.add_done_callback(self._tasks.discard)
        poll = LongPoll()
        polls = self._polls[backend]
        polls.add(poll)
        timer = asyncio.get_running_loop().call_later(wait_s, _respond, poll, KEEP)

        def forget(_: object) -> None:
            timer.cancel()
            polls.discard(poll)

        poll.add_done_callback(forget)
        return poll

    async def _follow(self, backend: Backend) -> None:
        polls = self._polls[backend]
        reply = KEEP  # after a cancellation, the proxy asks again
        try:
            while polls and not await self._must_move(backend):
                await asyncio.sleep(service_constants.TICK_S)
            reply = MOVE
        finally:
            del self._polls[backend]
            for poll in polls:
                _respond(poll, reply)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _respond(poll: LongPoll, reply: HttpReply) -> None:
    if not poll.done():
        poll.set_result(reply)
