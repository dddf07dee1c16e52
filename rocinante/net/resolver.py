"""Resolves host names without blocking an event loop or a request thread.

getaddrinfo can take half a minute if a DNS server is unresponsive, and it cannot be canceled. Each lookup therefore
runs in its own thread, which is abandoned if all callers stop waiting. Concurrent requests for the same name share one
lookup. Results are cached briefly, because a node that is down is dialed several times per second, which would put load
on the DNS servers."""

import socket
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Final
lazy import asyncio

LOOKUPS_MAX: Final = 128
"""Maximum number of host names that are resolved concurrently."""
CACHE_TTL_S: Final = 0.4
"""Time for which a lookup result is cached."""
UNUSED_RESULT_TTL_S: Final = 5.0
"""Time for which a result is cached if all its callers timed out before it arrived. Otherwise, a host whose lookup
takes longer than the dial timeout could never be reached."""

IpAddresses = tuple[str, ...]
"""IP addresses as strings, in the system's order of preference."""
LookupFunction = Callable[[str], IpAddresses]


def system_lookup(host: str) -> IpAddresses:
    """Resolves a host name with the system resolver (/etc/hosts, DNS, …). Raises OSError."""
    address_infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(address[0]) for *_, address in address_infos))


class _DnsLookup:
    def __init__(self) -> None:
        self.future: Future[IpAddresses] = Future()
        self.future.set_running_or_notify_cancel()  # so that one caller cannot cancel it for the others
        self.completed_at_s = 0.0
        self.is_used = False


class HostResolver:
    """A thread-safe host name resolver that runs lookups in background threads and caches results briefly.

    Tests and simulations can replace `lookup_function`."""

    def __init__(self, lookup_function: LookupFunction = system_lookup, *, cache_ttl_s: float = CACHE_TTL_S) -> None:
        self._lookup_function = lookup_function
        self._cache_ttl_s = cache_ttl_s
        self._lock = threading.Lock()
        self._lookups: dict[str, _DnsLookup] = {}
        """Pending and recently completed lookups, by host name."""

    async def resolve(self, host: str) -> IpAddresses:
        """Returns the current IP addresses of a host name. Raises OSError."""
        lookup = self._get_or_start_lookup(host)
        try:
            return await asyncio.wrap_future(lookup.future)
        finally:
            lookup.is_used = lookup.future.done()

    def resolve_blocking(self, host: str, timeout_s: float) -> IpAddresses:
        """Resolves a host name, blocking the calling thread for up to `timeout_s`. Raises OSError, including
        TimeoutError."""
        lookup = self._get_or_start_lookup(host)
        try:
            return lookup.future.result(timeout_s)
        except TimeoutError:
            raise TimeoutError(f"DNS lookup timed out after {timeout_s:g} s") from None
        finally:
            lookup.is_used = lookup.future.done()

    def resolve_all(self, hosts: Iterable[str], timeout_s: float) -> dict[str, IpAddresses | OSError]:
        """Resolves host names concurrently, and returns the addresses or the error for each one."""
        deadline_s, results = time.monotonic() + timeout_s, dict[str, IpAddresses | OSError]()
        unique_hosts = list(dict.fromkeys(hosts))
        for host in unique_hosts[:LOOKUPS_MAX]:
            self._get_or_start_lookup(host)
        for host in unique_hosts:
            try:
                results[host] = self.resolve_blocking(host, max(0.001, deadline_s - time.monotonic()))
            except OSError as error:
                results[host] = error
        return results

    def is_resolving(self, host: str) -> bool:
        """Returns whether a lookup of the host name is in progress."""
        lookup = self._lookups.get(host)
        return lookup is not None and not lookup.future.done()

    def _get_or_start_lookup(self, host: str) -> _DnsLookup:
        with self._lock:
            existing = self._lookups.get(host)
            if existing is not None and (not existing.future.done() or self._is_fresh(existing)):
                return existing
            if existing is None and len(self._lookups) >= LOOKUPS_MAX:
                self._evict_completed()
            lookup = self._lookups[host] = _DnsLookup()
        thread = threading.Thread(target=self._run_lookup, args=(host, lookup), name=f"resolve-{host}", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            lookup.future.set_exception(OSError("cannot start a thread for the DNS lookup"))
        return lookup

    def _evict_completed(self) -> None:
        """Evicts completed lookups to free capacity. Raises OSError if all lookups are still in progress."""
        self._lookups = {host: lookup for host, lookup in self._lookups.items() if not lookup.future.done()}
        if len(self._lookups) >= LOOKUPS_MAX:
            raise OSError(f"too many concurrent DNS lookups (the limit is {LOOKUPS_MAX})")

    def _is_fresh(self, lookup: _DnsLookup) -> bool:
        return time.monotonic() - lookup.completed_at_s < (self._cache_ttl_s if lookup.is_used else UNUSED_RESULT_TTL_S)

    def _run_lookup(self, host: str, lookup: _DnsLookup) -> None:
        try:
            addresses = self._lookup_function(host)
        except (OSError, ValueError, MemoryError) as error:  # some strings cannot be encoded as a host name
            lookup.completed_at_s = time.monotonic()
            lookup.future.set_exception(error if isinstance(error, OSError) else OSError(str(error)))
        else:
            lookup.completed_at_s = time.monotonic()
            lookup.future.set_result(addresses)


RESOLVER: Final = HostResolver()
"""The process-wide resolver."""


def describe_lookup_error(error: OSError) -> str:
    """Returns a human-readable reason why a DNS lookup failed."""
    return (error.strerror or str(error) or "no response").rstrip(".")
