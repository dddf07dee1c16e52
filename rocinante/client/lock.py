"""`client.kv.lock()`: a lock over all hosts that ends with its holder.

    with client.kv.lock("import", ttl=30) as lock:
        ...

Contract. The holder has a key `import/<lease>`, whose lease a thread renews. The oldest key below `import/` has the
lock. This is etcd's recipe, so `etcdctl lock import` and the Lock service stand in the same queue. If the holder dies
or is cut off, its lease ends after `ttl`, and the next client in the queue has the lock.

A holder that could not renew its lease in time may have lost the lock: then `is_held` is false, `on_lost` is called,
and the end of `with` raises FailedPrecondition. The holder counts the time from before each renewal, so it notices the
loss before another client can have the lock. A request that it sent just before may still arrive later. `fence`
protects from that: it is greater for each later holder, so a resource can refuse a lower one. A write to the cluster
itself is protected by the condition `create_revision(lock.key) == lock.fence` in its transaction.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from typing import Final, Self

from rocinante.client import atfork
from rocinante.client.connection import Closing, Connection
from rocinante.client.key_types import (
    KV_END_LEASE,
    KV_GRANT_LEASE,
    KV_KEEP_LEASE,
    KV_PUT,
    KV_RANGE,
    Ttl,
    key_range,
    seconds_of,
)
from rocinante.client.kv_watch import KeyReader
from rocinante.client.sync import Flag
from rocinante.errors import FailedPrecondition, NotFound, OutOfRange, RocinanteError, Unavailable
from rocinante.pb.etcd import rpc_pb2

logger = logging.getLogger(__name__)
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_RENEWALS: Final = 3
"""Renewals within the lease's time."""


def _now_s() -> float:
    """Counts also the time in which the host slept."""
    return time.clock_gettime(_CLOCK)


class _Lease:
    """A lease that a thread renews until its end. Any thread may call the methods."""

    def __init__(self, connection: Connection, ttl_s: int, ends_s: float, told: Callable[[], None]) -> None:
        """`told` is called in the thread when the lease is lost, and when the time `ends_s` has come."""
        began_s = _now_s()
        made = connection.read(KV_GRANT_LEASE, rpc_pb2.LeaseGrantRequest(TTL=ttl_s))
        self.id, self._ttl_s = made.ID, made.TTL
        self._until_s = began_s + made.TTL
        self._connection, self._alarm_s, self._told = connection, ends_s, told
        self._ending, self._gone = threading.Event(), Flag()
        self._is_parents = False
        atfork.keep(self)
        threading.Thread(target=self._run, name="lock", daemon=True).start()

    def after_fork(self) -> None:
        """The lease stays the parent's."""
        self._until_s, self._is_parents = -math.inf, True

    @property
    def is_alive(self) -> bool:
        """Whether the cluster certainly has this lease."""
        return _now_s() < self._until_s

    def end(self, *, waits: bool = False) -> None:
        """Ends the lease on the cluster, which deletes its keys. `waits`: returns when that is done."""
        if self._is_parents:
            return
        self._ending.set()
        if waits:
            self._gone.wait()

    def _run(self) -> None:
        while not self._ending.wait(max(0.0, min(self._ttl_s / _RENEWALS, self._alarm_s - _now_s()))):
            if _now_s() >= self._alarm_s:
                self._alarm_s = math.inf
                self._told()
            elif not self._renewed():
                self._until_s = -math.inf
                self._told()
                break
        self._revoke()
        self._gone.set()

    def _renewed(self) -> bool:
        while (left_s := self._until_s - (began_s := _now_s())) > 0 and not self._ending.is_set():
            try:
                answer = self._connection.read(KV_KEEP_LEASE, rpc_pb2.LeaseKeepAliveRequest(ID=self.id), left_s)
            except RocinanteError as error:
                logger.info("a lock's lease is not renewed: %s", error.message)
                self._ending.wait(min(1.0, max(0.0, self._until_s - _now_s())))
            else:
                self._until_s = began_s + answer.TTL
                return answer.TTL > 0
        return self._ending.is_set()

    def _revoke(self) -> None:
        try:
            self._connection.read(KV_END_LEASE, rpc_pb2.LeaseRevokeRequest(ID=self.id))
        except NotFound:
            return
        except RocinanteError as error:
            logger.info("a lock's lease ends by itself, in %d s: %s", self._ttl_s, error.message)


class Lock(Closing):
    """See the module; made by `client.kv.lock`. One thread or task at a time holds it; others make one of their own."""

    def __init__(
        self,
        connection: Connection,
        kv: KeyReader,
        name: bytes | str,
        *,
        ttl: Ttl,
        wait_s: float | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        self._connection, self._kv, self._on_lost = connection, kv, on_lost
        self._name, _ = key_range(name)
        self._ttl_s, self._wait_s = seconds_of(ttl), wait_s
        self._lease: _Lease | None = None
        self._before = b""
        """The key that had the lock when this client last looked."""
        self._interrupt: Callable[[], None] | None = None
        """Ends the wait for the client that is next before this one."""
        self.key = b""
        """The key that stands for the holder."""
        self.fence = 0
        """A number that is greater for each later holder. 0: this lock was not held yet."""
        connection.writers.add(self)

    @property
    def is_held(self) -> bool:
        """Whether no other client can have the lock."""
        lease = self._lease
        return lease is not None and lease.is_alive

    def acquire(self, *, wait_s: float | None = None) -> bool:
        """Waits for the lock, at most `wait_s` (0: takes it only if it is free; None: that of `client.kv.lock`, or as
        long as it takes). Returns whether it has the lock. Raises Unavailable when the cluster does not answer."""
        if self._lease is not None:
            raise FailedPrecondition(f"this lock is held already: make another {self._shown} for another thread")
        wait_s = self._wait_s if wait_s is None else wait_s
        ends_s = math.inf if wait_s is None else _now_s() + wait_s
        while True:
            lease = _Lease(self._connection, self._ttl_s, ends_s, self._is_told)
            try:
                if self._joined(lease, ends_s):
                    self._lease = lease
                    return True
            except BaseException:
                lease.end()
                raise
            lease.end(waits=True)  # its key would hold up the clients behind it
            if _now_s() >= ends_s:
                return False

    def _joined(self, lease: _Lease, ends_s: float) -> bool:
        """Joins the queue, and waits until all earlier keys are gone. Returns whether this one is the first."""
        start, end = self._name + b"/", self._name + b"0"
        key, holder = b"%s%x" % (start, lease.id), f"{socket.gethostname()}, process {os.getpid()}".encode()
        own = rpc_pb2.PutRequest(key=key, value=holder, lease=lease.id)
        fence = self._connection.write(KV_PUT, own).header.revision
        last_two = rpc_pb2.RangeRequest(
            key=start,
            range_end=end,
            max_create_revision=fence,
            sort_target=rpc_pb2.RangeRequest.CREATE,
            sort_order=rpc_pb2.RangeRequest.DESCEND,
            limit=2,
            keys_only=True,
        )
        while True:
            found = self._connection.read(KV_RANGE, last_two)
            if not found.kvs or found.kvs[0].key != key:
                return False  # it ended with its lease, or somebody has deleted it
            if len(found.kvs) == 1:
                self.key, self.fence = key, fence
                return lease.is_alive
            self._before = found.kvs[1].key
            with self._kv.watch(self._before, from_revision=found.header.revision + 1, puts=False) as watch:
                self._interrupt = watch.close
                if _now_s() >= ends_s or not lease.is_alive:
                    return False
                try:
                    next(watch, None)
                except OutOfRange:
                    pass  # compacted meanwhile: look again
                finally:
                    self._interrupt = None

    def _is_told(self) -> None:
        """Called in the thread of the lease: the time to wait is over, or the lease is lost."""
        if (interrupt := self._interrupt) is not None:
            interrupt()
        elif self._lease is not None and not self._lease.is_alive:
            logger.warning("%s is lost: its lease was not renewed in time", self._shown)
            if self._on_lost is not None:
                self._on_lost()

    def release(self) -> None:
        """Frees the lock, for the next client in the queue. Raises FailedPrecondition if it was lost before; another
        client may have had it since then. Without the lock nothing happens."""
        lease, self._lease = self._lease, None
        if lease is None:
            return
        was_held = lease.is_alive
        lease.end(waits=True)
        if not was_held:
            raise FailedPrecondition(f"{self._shown} was lost before its release: another client may have had it")

    def close(self) -> None:
        """As `release`."""
        self.release()

    @property
    def _shown(self) -> str:
        return f"lock {self._name.decode(errors='backslashreplace')!r}"

    def __enter__(self) -> Self:
        if not self.acquire():
            why = f": the key {self._before.decode(errors='backslashreplace')!r} has it" if self._before else ""
            raise Unavailable(f"{self._shown} was not free within {self._wait_s:g} s{why}")
        return self
