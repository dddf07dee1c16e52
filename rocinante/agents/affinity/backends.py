"""The backends of one service, their health, and the choice among them.

| A backend that                          | gets new sessions    | keeps its sessions          |
| --------------------------------------- | -------------------- | --------------------------- |
| passed its last check                   | yes                  | yes                         |
| is draining                             | if no other is up    | yes                         |
| is unchecked, or failed one check       | if none at all is up | yes                         |
| failed `DEAD_AFTER_CHECKS`              | no                   | no                          |
| only another host lists (a *guest*)     | no                   | yes, unless it is dead      |

While no listed backend is up, none counts as dead: the fault is probably this host's, and moving the sessions would
disrupt them at all other proxies."""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import socket
from collections.abc import Container, Iterable, Mapping
from hashlib import blake2s
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import BackendConfig, ServiceConfig
from rocinante.flows import Backend

log = logging.getLogger(__name__)
_SCORE_BYTES: Final = 6
"""Few enough that a float holds the hash exactly."""
_LOCAL_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL)


class BackendPool:
    """The state of a service's backends. Performs no I/O."""

    def __init__(self, config: ServiceConfig) -> None:
        self._name = config.name
        self.listed = {backend.address: backend for backend in config.backends}
        self.guests: dict[Backend, int] = {}
        """Maps each guest to the number of consecutive checks that found no listing for it."""
        self.up: set[Backend] = set()
        """The listed backends that passed their last check."""
        self._failures: dict[Backend, int] = {}

    def configure(self, config: ServiceConfig) -> None:
        """Replaces the list. A removed backend becomes a guest, because other hosts may still list it."""
        known = dict.fromkeys(self.listed, 0) | self.guests
        self.listed = {backend.address: backend for backend in config.backends}
        self.guests = {backend: misses for backend, misses in known.items() if backend not in self.listed}
        self.up.intersection_update(self.listed)

    def __contains__(self, backend: Backend) -> bool:
        return backend in self.listed or backend in self.guests

    def keeps_sessions(self, backend: Backend) -> bool:
        return backend in self.up or (backend in self and self._failures.get(backend, 0) < constants.DEAD_AFTER_CHECKS)

    def record_listing(self, backend: Backend, *, exists: bool) -> None:
        """Records whether any host lists a backend."""
        if backend in self.guests:
            self.guests[backend] = 0 if exists else self.guests[backend] + 1
            if self.guests[backend] >= constants.UNLISTED_AFTER_CHECKS:
                del self.guests[backend]
        elif exists and backend not in self.listed and len(self.guests) < constants.BACKENDS_MAX:
            self.guests[backend] = 0

    def record_checks(self, results: Mapping[Backend, bool | None]) -> None:
        """Records one round of checks. None stands for a check that could not run."""
        self.up = {backend for backend in self.listed if results.get(backend)}
        failures = {
            backend: self._failures.get(backend, 0) + 1 if self.up else 0
            for backend, has_passed in results.items()
            if has_passed is False
        }
        for backend in failures.keys() - self._failures.keys():
            log.warning("backend %s of %s does not accept connections", backend, self._name)
        for backend in filter(results.get, self._failures):
            log.warning("backend %s of %s accepts connections again", backend, self._name)
        self._failures = failures

    def choose(self, seed: bytes) -> Backend:
        """Returns the backend for a new session."""
        return self.choose_replacement(seed, ()) or _rendezvous(seed, self.listed.values())

    def choose_replacement(self, seed: bytes, failed: Container[Backend]) -> Backend | None:
        """Returns a backend that is up and not among `failed`, if there is one."""
        candidates = [self.listed[backend] for backend in self.up if backend not in failed]
        return _rendezvous(seed, candidates) if candidates else None


def _rendezvous(seed: bytes, candidates: Iterable[BackendConfig]) -> Backend:
    """Chooses by weighted rendezvous hashing, so that agents with the same backends agree even without the cluster."""

    def score(candidate: BackendConfig) -> tuple[bool, float]:
        address, port = candidate.address
        digest = blake2s(seed + address + port.to_bytes(2), digest_size=_SCORE_BYTES).digest()
        fraction = (int.from_bytes(digest) + 0.5) / (1 << 8 * _SCORE_BYTES)
        return not candidate.is_draining, -candidate.weight / math.log(fraction)

    return max(candidates, key=score).address


async def accepts_connections(backend: Backend) -> bool | None:
    """Returns whether a backend accepts a TCP connection, or None if this host lacks the resources to find out."""
    host = backend.host
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        async with asyncio.timeout(constants.CHECK_TIMEOUT_S):
            loop = asyncio.get_running_loop()
            transport, _ = await loop.create_connection(asyncio.Protocol, host, backend.port, family=family)
    except OSError as error:
        return None if error.errno in _LOCAL_ERRORS else False
    transport.close()
    return True
