"""Looks host names up, and never holds up an event loop or a thread that answers.

getaddrinfo may take half a minute while a DNS server is silent, and nothing can end it. So each lookup has a thread of
its own, which is left alone when nobody waits any longer. All callers that ask for a name while it is being looked up
share one lookup. An answer is used again only for a moment: otherwise a node that is down, and dialled several times a
second, would burden the DNS servers.
"""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Final

LOOKUPS_MAX: Final = 128
"""Lookups at a time, each of another name."""
FRESH_S: Final = 0.4
"""How long an answer is used again."""
LATE_S: Final = 5.0
"""An answer that came too late for everybody who asked serves the next caller, up to this age. Otherwise a name whose
lookup takes longer than a dial may would never be reached."""

Addresses = tuple[str, ...]
"""IP addresses as text, in the order in which the system would try them."""
LookUp = Callable[[str], Addresses]


def look_up(host: str) -> Addresses:
    """Asks the system (/etc/hosts, DNS, …). Raises OSError."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(address[0]) for *_, address in found))


class _Lookup:
    def __init__(self) -> None:
        self.answer: Future[Addresses] = Future()
        self.answer.set_running_or_notify_cancel()  # a caller that gives up does not take it from the others
        self.ended_s = 0.0
        self.is_used = False


class Resolver:
    """See the module. Thread-safe. `look_up` may be replaced, by a test or a simulation."""

    def __init__(self, look_up: LookUp = look_up, *, fresh_s: float = FRESH_S) -> None:
        self._look_up = look_up
        self._fresh_s = fresh_s
        self._lock = threading.Lock()
        self._lookups: dict[str, _Lookup] = {}
        """Those under way, and the latest."""

    async def resolve(self, host: str) -> Addresses:
        """The addresses that the name has now. Raises OSError."""
        lookup = self._ask(host)
        try:
            return await asyncio.wrap_future(lookup.answer)
        finally:
            lookup.is_used = lookup.answer.done()

    def resolve_now(self, host: str, timeout_s: float) -> Addresses:
        """As `resolve`, for a thread that may wait. Raises OSError, TimeoutError too."""
        lookup = self._ask(host)
        try:
            return lookup.answer.result(timeout_s)
        except TimeoutError:
            raise TimeoutError(f"no answer within {timeout_s:g} s") from None
        finally:
            lookup.is_used = lookup.answer.done()

    def resolve_all(self, hosts: Iterable[str], timeout_s: float) -> dict[str, Addresses | OSError]:
        """The addresses of each name, or why there are none. All names are looked up at the same time."""
        until_s, found = time.monotonic() + timeout_s, dict[str, Addresses | OSError]()
        asked = list(dict.fromkeys(hosts))
        for host in asked[:LOOKUPS_MAX]:
            self._ask(host)
        for host in asked:
            try:
                found[host] = self.resolve_now(host, max(0.001, until_s - time.monotonic()))
            except OSError as error:
                found[host] = error
        return found

    def is_asking(self, host: str) -> bool:
        """Whether a lookup of the name is under way."""
        lookup = self._lookups.get(host)
        return lookup is not None and not lookup.answer.done()

    def _ask(self, host: str) -> _Lookup:
        with self._lock:
            known = self._lookups.get(host)
            if known is not None and (not known.answer.done() or self._is_fresh(known)):
                return known
            if known is None and len(self._lookups) >= LOOKUPS_MAX:
                self._forget_old()
            made = self._lookups[host] = _Lookup()
        thread = threading.Thread(target=self._run, args=(host, made), name=f"resolve-{host}", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            made.answer.set_exception(OSError("the system gives no more threads"))
        return made

    def _forget_old(self) -> None:
        """Makes room for another lookup. Raises OSError if all of them are under way."""
        self._lookups = {host: lookup for host, lookup in self._lookups.items() if not lookup.answer.done()}
        if len(self._lookups) >= LOOKUPS_MAX:
            raise OSError(f"{LOOKUPS_MAX} other names are being looked up")

    def _is_fresh(self, lookup: _Lookup) -> bool:
        return time.monotonic() - lookup.ended_s < (self._fresh_s if lookup.is_used else LATE_S)

    def _run(self, host: str, lookup: _Lookup) -> None:
        try:
            found = self._look_up(host)
        except (OSError, ValueError, MemoryError) as error:  # Python cannot encode every text as a host name
            lookup.ended_s = time.monotonic()
            lookup.answer.set_exception(error if isinstance(error, OSError) else OSError(str(error)))
        else:
            lookup.ended_s = time.monotonic()
            lookup.answer.set_result(found)


RESOLVER: Final = Resolver()
"""The resolver of this process."""


def why_unknown(error: OSError) -> str:
    """Why a lookup gave nothing, for people."""
    return (error.strerror or str(error) or "no answer").rstrip(".")
