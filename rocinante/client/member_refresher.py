"""Keeps the member list of an idle client current.

A client normally refreshes the list before a request. One that only reads a stream, or has nothing to write, sends
none, and would know no other node when its own is removed. The thread `client-members` therefore refreshes the list for
as long as any part of the client requests that."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from rocinante.client import constants
from rocinante.client.retry import ClientCallContext
from rocinante.errors import Unavailable


class MemberRefresher:
    """Calls `refresh` every few seconds, on one thread for all users, until the client is closed."""

    def __init__(self, caller: ClientCallContext, refresh: Callable[[], None]) -> None:
        self._caller = caller
        self._refresh = refresh
        self._lock = threading.Lock()
        self._users: set[object] = set()
        self._has_thread = False

    def add_user(self, user: object) -> None:
        with self._lock:
            self._users.add(user)
            if not self._has_thread:
                threading.Thread(target=self._run, name="client-members", daemon=True).start()
                self._has_thread = True

    def remove_users(self) -> None:
        self._users.clear()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Refreshes the members until the block ends."""
        self.add_user(user := object())
        try:
            yield
        finally:
            self._users.discard(user)  # without the lock, because the garbage collector may end the block

    def _run(self) -> None:
        with suppress(Unavailable):  # the client was closed
            while self._wait_for_turn():
                self._refresh()

    def _wait_for_turn(self) -> bool:
        self._caller.sleep(self._caller.rng.uniform(*constants.CLIENT_DISCOVERY_POLL_RANGE_S))
        with self._lock:
            self._has_thread = bool(self._users)
            return self._has_thread
