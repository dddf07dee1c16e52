"""Resolves host names without blocking an event loop or a request thread.

getaddrinfo can take half a minute if a DNS server is unresponsive, and it cannot be canceled. Each lookup therefore
runs in its own thread, which is abandoned if all callers stop waiting. Concurrent requests for the same name share one
lookup. Results are cached briefly, because a node that is down is dialed several times per second, which would put load
on the DNS servers."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Final

LOOKUPS_MAX: Final = 128
"""Maximum number of host names that are resolved concurrently."""
FRESH_S: Final = 0.4
"""Time for which a lookup result is cached."""
LATE_S: Final = 5.0
"""Time for which a result is cached if all its callers timed out before it arrived. Otherwise, a host whose lookup
takes longer than the dial timeout could never be reached."""

Addresses = tuple[str, ...]
"""IP addresses as strings, in the system's order of preference."""
LookUp = Callable[[str], Addresses]


def look_up(host: str) -> Addresses:
    """Resolves a host name with the system resolver (/etc/hosts, DNS, …). Raises OSError."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(address[0]) for *_, address in found))


class _Lookup:
    def __init__(self) -> None:
        self.answer: Future[Addresses] = Future()
        self.answer.set_running_or_notify_cancel()  # so that one caller cannot cancel it for the others
        self.ended_s = 0.0
        self.is_used = False


class Resolver:
    """A thread-safe host name resolver that runs lookups in background threads and caches results briefly.

    Tests and simulations can replace `lookup_function`."""

    def __init__(self, look_up: LookUp = look_up, *, fresh_s: float = FRESH_S) -> None:
        self._look_up = look_up
        self._fresh_s = fresh_s
        self._lock = threading.Lock()
        self._lookups: dict[str, _Lookup] = {}
        """Pending and recently completed lookups, by host name."""

    async def resolve(self, host: str) -> Addresses:
        """Returns the current IP addresses of a host name. Raises OSError."""
        lookup = self._ask(host)
        try:
            return await asyncio.wrap_future(lookup.answer)
        finally:
            lookup.is_used = lookup.answer.done()

    def resolve_now(self, host: str, timeout_s: float) -> Addresses:
        """Resolves a host name, blocking the calling thread for up to `timeout_s`. Raises OSError, including
        TimeoutError."""
        lookup = self._ask(host)
        try:
            return lookup.answer.result(timeout_s)
        except TimeoutError:
            raise TimeoutError(f"DNS lookup timed out after {timeout_s:g} s") from None
        finally:
            lookup.is_used = lookup.answer.done()

    def resolve_all(self, hosts: Iterable[str], timeout_s: float) -> dict[str, Addresses | OSError]:
        """Resolves host names concurrently, and returns the addresses or the error for each one."""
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
        """Returns whether a lookup of the host name is in progress."""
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
            made.answer.set_exception(OSError("cannot start a thread for the DNS lookup"))
        return made

    def _forget_old(self) -> None:
        """Evicts completed lookups to free capacity. Raises OSError if all lookups are still in progress."""
        self._lookups = {host: lookup for host, lookup in self._lookups.items() if not lookup.answer.done()}
        if len(self._lookups) >= LOOKUPS_MAX:
            raise OSError(f"too many concurrent DNS lookups (the limit is {LOOKUPS_MAX})")

    def _is_fresh(self, lookup: _Lookup) -> bool:
        return time.monotonic() - lookup.ended_s < (self._fresh_s if lookup.is_used else LATE_S)

    def _run(self, host: str, lookup: _Lookup) -> None:
        try:
            found = self._look_up(host)
        except (OSError, ValueError, MemoryError) as error:  # some strings cannot be encoded as a host name
            lookup.ended_s = time.monotonic()
            lookup.answer.set_exception(error if isinstance(error, OSError) else OSError(str(error)))
        else:
            lookup.ended_s = time.monotonic()
            lookup.answer.set_result(found)


RESOLVER: Final = Resolver()
"""The process-wide resolver."""


def why_unknown(error: OSError) -> str:
    """Returns a human-readable reason why a DNS lookup failed."""
    return (error.strerror or str(error) or "no response").rstrip(".")
