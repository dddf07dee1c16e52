"""A distributed lock (`client.kv.lock()`) that is released automatically when its holder dies.

    with client.kv.lock("import", ttl=30) as lock:
        ...

Each contender creates a key `import/<lease>`, and a thread renews its lease. The oldest key under `import/` holds the
lock. This is etcd's lock recipe, so `etcdctl lock import` and the Lock service share the same queue. If the holder dies
or is partitioned, its lease expires after `ttl`, and the next client in the queue acquires the lock.

A holder that cannot renew its lease in time may have lost the lock. In that case `is_held` becomes false, `on_lost` is
called, and leaving the `with` block raises FailedPrecondition. The holder measures the lease from before each renewal
request, so it notices the loss before another client can acquire the lock.

A request sent just before the loss may still arrive afterward. The fencing token `fence` protects against this: it
increases with each holder, so a resource can reject a lower token. To protect a write to the cluster itself, add the
condition `create_revision(lock.key) == lock.fence` to its transaction."""

import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

from rocinante.client import atfork
from rocinante.client.blocking_primitives import TaskAwareEvent
from rocinante.client.connection import ClosingContext, Connection
from rocinante.client.key_types import (
    KV_END_LEASE,
    KV_GRANT_LEASE,
    KV_LEASE_KEEPALIVE,
    KV_PUT,
    KV_RANGE,
    Ttl,
    key_range,
    ttl_to_seconds,
)
from rocinante.client.kv_watch import KvReadApi
from rocinante.errors import FailedPrecondition, NotFound, OutOfRange, RocinanteError, Unavailable
from rocinante.pb.etcd import rpc_pb2

logger = logging.getLogger(__name__)
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_RENEWALS_PER_TTL: Final = 3
"""Number of renewals per lease TTL."""
_RELEASE_CHECK_S: Final = 2.0
"""The longest wait of `release` to learn whether the key was deleted since the last renewal."""


def _now_s() -> float:
    """Returns monotonic seconds, including time during which the host was suspended."""
    return time.clock_gettime(_CLOCK)


class _LockLease:
    """A lease that a background thread renews until it is revoked or lost. Thread-safe."""

    def __init__(self, connection: Connection, ttl_s: int, deadline_s: float, on_event: Callable[[], None]) -> None:
        """Grants the lease and starts renewing it. `on_event` is called in the renewal thread when the lease is lost
        and when `deadline_s` is reached."""
        started_s = _now_s()
        response = connection.read(KV_GRANT_LEASE, rpc_pb2.LeaseGrantRequest(TTL=ttl_s))
        self.id, self._ttl_s = response.ID, response.TTL
        self._valid_until_s = started_s + response.TTL
        self.key = b""
        """The lease's key, once it is written. Its deletion counts as a loss of the lease."""
        self.fence = 0
        """The revision that created the key."""
        self._connection = connection
        self._alarm_s = deadline_s
        self._on_event = on_event
        self._stop, self._revoked = threading.Event(), TaskAwareEvent()
        self._is_inherited = False
        atfork.register_fork_reset(self)
        threading.Thread(target=self._run_keepalive, name="lock", daemon=True).start()

    def after_fork(self) -> None:
        """Disowns the lease in a forked child process, because it still belongs to the parent process."""
        self._valid_until_s, self._is_inherited = -math.inf, True

    @property
    def is_alive(self) -> bool:
        """Whether the lease is guaranteed to still exist on the cluster."""
        return _now_s() < self._valid_until_s

    def end(self, *, wait: bool = False) -> None:
        """Revokes the lease on the cluster, which deletes its keys. With `wait`, blocks until that is done."""
        if self._is_inherited:
            return
        self._stop.set()
        if wait:
            self._revoked.wait()

    def _run_keepalive(self) -> None:
        while not self._stop.wait(max(0.0, min(self._ttl_s / _RENEWALS_PER_TTL, self._alarm_s - _now_s()))):
            if _now_s() >= self._alarm_s:
                self._alarm_s = math.inf
                self._on_event()
            elif not self._renew_lease():
                self._valid_until_s = -math.inf
                self._on_event()
                break
        self._revoke_lease()
        self._revoked.set()

    def _renew_lease(self) -> bool:
        while (remaining_s := self._valid_until_s - (started_s := _now_s())) > 0 and not self._stop.is_set():
            try:
                response = self._connection.read(
                    KV_LEASE_KEEPALIVE, rpc_pb2.LeaseKeepAliveRequest(ID=self.id), remaining_s
                )
                if self.key and not self.has_key(self._valid_until_s - _now_s()):
                    return False
            except RocinanteError as error:
                logger.info("failed to renew the lease of a lock: %s", error.message)
                self._stop.wait(min(1.0, max(0.0, self._valid_until_s - _now_s())))
            else:
                self._valid_until_s = started_s + response.TTL
                return response.TTL > 0
        return self._stop.is_set()

    def has_key(self, timeout_s: float) -> bool:
        """Returns whether the key has existed since it was written. Raises RocinanteError."""
        request = rpc_pb2.RangeRequest(key=self.key, keys_only=True)
        response = self._connection.read(KV_RANGE, request, max(0.001, timeout_s))
        return any(item.create_revision == self.fence for item in response.kvs)

    def _revoke_lease(self) -> None:
        try:
            self._connection.read(KV_END_LEASE, rpc_pb2.LeaseRevokeRequest(ID=self.id))
        except NotFound:
            return
        except RocinanteError as error:
            logger.info("failed to revoke the lease of a lock, it expires in %d s: %s", self._ttl_s, error.message)


class DistributedLock(ClosingContext):
    """A distributed lock on an etcd lease, created by `client.kv.lock`. Only one thread or task may use an instance at
    a time, so each contender needs its own.

    The lock `import` uses the keys `import/…`, and the oldest one holds it. It is compatible with `etcdctl lock`.
    `fence` is a fencing token that increases with each holder. When the lock is lost, `is_held` becomes false,
    `on_lost` is called, and `release` or the end of the `with` block raises FailedPrecondition."""

    def __init__(
        self,
        connection: Connection,
        kv: KvReadApi,
        name: bytes | str,
        *,
        ttl: Ttl,
        wait_s: float | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        self._connection = connection
        self._kv = kv
        self._on_lost = on_lost
        self._name, _ = key_range(name)
        self._ttl_s, self._wait_s = ttl_to_seconds(ttl), wait_s
        self._lease: _LockLease | None = None
        self._predecessor_key = b""
        """The key that was ahead of this client in the queue at the last check."""
        self._interrupt: Callable[[], None] | None = None
        """Interrupts the wait for the preceding client in the queue."""
        self.key = b""
        """The key that represents this holder."""
        self.fence = 0
        """The fencing token, which increases with each holder. It is 0 if this lock has never been held."""
        connection.writers.add(self)

    @property
    def is_held(self) -> bool:
        """Whether this client holds the lock and no other client can have acquired it. If someone deletes the lock's
        key, this becomes false with the next renewal."""
        lease = self._lease
        return lease is not None and lease.is_alive

    def acquire(self, *, wait_s: float | None = None) -> bool:
        """Acquires the lock and returns whether it succeeded. Raises Unavailable if the cluster does not respond.

        Waits for at most `wait_s`. With 0, the lock is acquired only if it is free. None uses the `wait_s` of
        `client.kv.lock`, or waits indefinitely if that is None too."""
        if self._lease is not None:
            raise FailedPrecondition(
                f"{self._display_name} is already held through this object: create a separate lock object "
                "for each thread"
            )
        wait_s = self._wait_s if wait_s is None else wait_s
        deadline_s = math.inf if wait_s is None else _now_s() + wait_s
        while True:
            lease = _LockLease(self._connection, self._ttl_s, deadline_s, self._on_lease_event)
            try:
                if self._wait_in_queue(lease, deadline_s):
                    self._lease = lease
                    return True
            except BaseException:
                lease.end()
                raise
            lease.end(wait=True)  # its key would block the clients behind it in the queue
            if _now_s() >= deadline_s:
                return False

    def _wait_in_queue(self, lease: _LockLease, deadline_s: float) -> bool:
        """Joins the lock's queue and waits until all earlier keys are deleted. Returns whether the lock was
        acquired."""
        start, end = self._name + b"/", self._name + b"0"
        key, holder = b"%s%x" % (start, lease.id), f"{socket.gethostname()}, process {os.getpid()}".encode()
        put_request = rpc_pb2.PutRequest(key=key, value=holder, lease=lease.id)
        fence = self._connection.write(KV_PUT, put_request).header.revision
        lease.fence = fence
        lease.key = key
        last_two_request = rpc_pb2.RangeRequest(
            key=start,
            range_end=end,
            max_create_revision=fence,
            sort_target=rpc_pb2.RangeRequest.CREATE,
            sort_order=rpc_pb2.RangeRequest.DESCEND,
            limit=2,
            keys_only=True,
        )
        while True:
            response = self._connection.read(KV_RANGE, last_two_request)
            if not response.kvs or response.kvs[0].key != key:
                return False  # the key expired with its lease or was deleted
            if len(response.kvs) == 1:
                self.key, self.fence = key, fence
                return lease.is_alive
            self._predecessor_key = response.kvs[1].key
            with self._kv.watch(self._predecessor_key, from_revision=response.header.revision + 1, puts=False) as watch:
                self._interrupt = watch.close
                if _now_s() >= deadline_s or not lease.is_alive:
                    return False
                try:
                    next(watch, None)
                except OutOfRange:
                    pass  # the revision was compacted, so read the queue again
                finally:
                    self._interrupt = None

    def _on_lease_event(self) -> None:
        """Interrupts the wait or reports the loss of the lock. Runs in the renewal thread when the wait times out or
        the lease is lost."""
        if (interrupt := self._interrupt) is not None:
            interrupt()
        elif self._lease is not None and not self._lease.is_alive:
            logger.warning("lost %s: its key was deleted, or its lease was not renewed in time", self._display_name)
            try:
                if self._on_lost is not None:
                    self._on_lost()
            except Exception:  # the thread must go on to revoke the lease, for which `release` waits
                logger.exception("on_lost callback raised an exception")

    def release(self) -> None:
        """Releases the lock to the next client in the queue. Does nothing if the lock was not acquired.

        Raises FailedPrecondition if the lock was lost earlier, because another client may have held it since."""
        lease, self._lease = self._lease, None
        if lease is None:
            return
        was_held = lease.is_alive
        try:
            with suppress(RocinanteError):  # during an outage, only the lease is known
                was_held = was_held and lease.has_key(_RELEASE_CHECK_S)
        finally:
            lease.end(wait=True)
        if not was_held:
            raise FailedPrecondition(
                f"{self._display_name} was lost before it was released: another client may have held it"
            )

    def close(self) -> None:
        """Releases the lock. Equivalent to `release`."""
        self.release()

    @property
    def _display_name(self) -> str:
        return f"lock {self._name.decode(errors='backslashreplace')!r}"

    def __enter__(self) -> Self:
        if not self.acquire():
            detail = (
                f": it is held by the key {self._predecessor_key.decode(errors='backslashreplace')!r}"
                if self._predecessor_key
                else ""
            )
            raise Unavailable(f"could not acquire {self._display_name} within {self._wait_s:g} s{detail}")
        return self
