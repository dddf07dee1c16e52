"""The backends of one service, their health, and the choice among them.

| A backend that                          | gets new sessions    | keeps its sessions          |
| --------------------------------------- | -------------------- | --------------------------- |
| passed its last `rise` checks (is *up*) | yes                  | yes                         |
| is draining                             | if no other is up    | yes                         |
| is unchecked, or failed a recent check  | if none at all is up | yes                         |
| failed its last `fall` checks           | no                   | no                          |
| only another host lists (a *guest*)     | no                   | yes, unless it is dead      |

While no listed backend is up, none counts as dead: the fault is probably this host's, and moving the sessions would
disrupt them at all other proxies."""

from __future__ import annotations

import logging
import math
from collections.abc import Container, Iterable, Mapping
from hashlib import blake2s
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import TCP_CHECK, BackendConfig, HealthCheckConfig
from rocinante.errors import Unavailable
from rocinante.flows import Backend

log = logging.getLogger(__name__)
_SCORE_BYTES: Final = 6
"""Few enough that a float holds the hash exactly."""


class BackendPool:
    """The state of a service's backends. Performs no I/O."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._check = TCP_CHECK
        self.listed: Mapping[Backend, BackendConfig] = {}
        self.guests: dict[Backend, int] = {}
        """Maps each guest to the number of consecutive checks that found no listing for it."""
        self.up: set[Backend] = set()
        self._failures: dict[Backend, int] = {}
        self._missing_passes: dict[Backend, int] = {}
        """The number of checks that each backend must still pass after a failure."""

    def configure(self, listed: Mapping[Backend, BackendConfig], check: HealthCheckConfig) -> None:
        """Replaces the list. A removed backend becomes a guest, because other hosts may still list it."""
        known = dict.fromkeys(self.listed, 0) | self.guests
        self.listed = listed
        self._check = check
        self.guests = {backend: misses for backend, misses in known.items() if backend not in listed}
        self.up.intersection_update(listed)

    def __contains__(self, backend: Backend) -> bool:
        return backend in self.listed or backend in self.guests

    def keeps_sessions(self, backend: Backend) -> bool:
        return backend in self.up or (backend in self and self._failures.get(backend, 0) < self._check.fall)

    def gets_new_sessions(self, backend: Backend) -> bool:
        return backend in self.up and not self.listed[backend].is_draining

    def record_listing(self, backend: Backend, *, exists: bool) -> None:
        """Records whether any host lists a backend."""
        if backend in self.guests:
            self.guests[backend] = 0 if exists else self.guests[backend] + 1
            if self.guests[backend] >= constants.UNLISTED_AFTER_CHECKS:
                del self.guests[backend]
                self._failures.pop(backend, None)
                self._missing_passes.pop(backend, None)
        elif exists and backend not in self.listed and len(self.guests) < constants.BACKENDS_MAX:
            self.guests[backend] = 0

    def record_checks(self, results: Mapping[Backend, str | None]) -> None:
        """Records one round of results of `check_backend`."""
        for backend, cause in results.items():
            if cause:
                self.record_failure(backend, cause)
            elif cause is not None:
                self._record_pass(backend)
        self._failures = {
            backend: self._failures.get(backend, 0) + 1 for backend, cause in results.items() if cause and self.up
        }

    def record_failure(self, backend: Backend, cause: str) -> None:
        """Stops sending new sessions to a backend."""
        if backend in self:
            if backend not in self._missing_passes:
                log.warning("backend %s of %s failed its check: %s", backend, self._name, cause)
            self._missing_passes[backend] = self._check.rise
            self.up.discard(backend)

    def _record_pass(self, backend: Backend) -> None:
        if (missing := self._missing_passes.pop(backend, 0)) > 1:
            self._missing_passes[backend] = missing - 1
            return
        if missing:
            log.warning("backend %s of %s passes its check again", backend, self._name)
        if backend in self.listed:
            self.up.add(backend)

    def choose(self, seed: bytes) -> Backend:
        """Returns the backend for a new session. Raises Unavailable if the service has none."""
        if not self.listed:
            raise Unavailable(f"no host name of {self._name} has been resolved yet")
        return self._rendezvous(seed, self.up or self.listed)

    def choose_replacement(self, seed: bytes, failed: Container[Backend]) -> Backend | None:
        """Returns a backend that is up and not among `failed`, if there is one."""
        candidates = [backend for backend in self.up if backend not in failed]
        return self._rendezvous(seed, candidates) if candidates else None

    def _rendezvous(self, seed: bytes, candidates: Iterable[Backend]) -> Backend:
        """Chooses by weighted rendezvous hashing, so that agents with the same backends agree without the cluster."""

        def score(backend: Backend) -> tuple[bool, float]:
            config = self.listed[backend]
            digest = blake2s(seed + backend.address + backend.port.to_bytes(2), digest_size=_SCORE_BYTES).digest()
            fraction = (int.from_bytes(digest) + 0.5) / (1 << 8 * _SCORE_BYTES)
            return not config.is_draining, -config.weight / math.log(fraction)

        return max(candidates, key=score)
