"""Coalesces the responses to many watchers, by pausing after each round of sends.

A send costs the node and the client about the same for one change as for a hundred. The pause grows with the number of
sends in the round, which bounds the sends per second whatever the write rate. It follows the round, so a change on an
idle cluster is sent immediately, and a few watchers are never delayed."""

import asyncio
from collections.abc import Callable
from threading import get_ident

from rocinante.server.api.grpc import constants


class RoundPacer:
    """Runs `send_round` on the event loop when it is requested, but not during a pause."""

    def __init__(self, send_round: Callable[[], object]) -> None:
        self._send_round = send_round
        self._loop = asyncio.get_running_loop()
        self._thread_id = get_ident()
        self.is_requested = False
        self._paused_until_s = 0.0

    def request_round(self) -> None:
        """Schedules a round, unless one is scheduled. Safe to call from any thread."""
        if self.is_requested:
            return
        self.is_requested = True
        call_soon = self._loop.call_soon if get_ident() == self._thread_id else self._loop.call_soon_threadsafe
        try:
            call_soon(self._run_after_pause)
        except RuntimeError:
            return  # the loop is closed, so no watcher is left

    def pause_after(self, sends: int) -> None:
        """Starts the pause that follows a round with this number of sends."""
        if sends > constants.WATCH_UNPACED_SENDS:
            pause_s = (sends - constants.WATCH_UNPACED_SENDS) / constants.WATCH_SENDS_PER_S
            self._paused_until_s = self._loop.time() + min(pause_s, constants.WATCH_PAUSE_S_MAX)

    def _run_after_pause(self) -> None:
        if (remaining_s := self._paused_until_s - self._loop.time()) > 0:
            self._loop.call_later(remaining_s, self._run_round)
        else:
            self._run_round()

    def _run_round(self) -> None:
        self.is_requested = False  # cleared before the round reads its events, so that no request is lost
        self._send_round()
