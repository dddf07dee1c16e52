"""The backends of one service, the results of this host's checks, and the choice among them.

| A backend that                          | gets new sessions                   | keeps its sessions          |
| --------------------------------------- | ----------------------------------- | --------------------------- |
| passed its last `rise` checks (is *up*) | yes                                 | yes                         |
| is draining in the file                 | if no other is up                   | yes                         |
| was drained by an operator              | no                                  | yes                         |
| was disabled                            | no                                  | no                          |
| is unchecked, or failed a recent check  | if none at all is up                | yes                         |
| failed its last `fall` checks           | if none at all is up                | unless most observers agree |
| only another host lists (a *guest*)     | with `failover`, if no other is up  | like a listed one           |

While no backend is up, this host moves no session: the fault is probably its own."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from hashlib import blake2s
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import TCP_CHECK, BackendConfig, HealthCheckConfig
from rocinante.errors import Unavailable
from rocinante.flows import Backend

log = logging.getLogger(__name__)
_SCORE_BYTES: Final = 6
"""Few enough that a float holds the hash exactly."""
_DISPUTED_RANK, _DRAINING_RANK, _STANDBY_RANK, _BEST_RANK = range(1, 5)


@dataclass(slots=True)
class CheckFailure:
    """An uninterrupted series of failed checks."""

    cause: str
    since_ms: int
    checks: int = 0
    dead_since_s: float | None = None
    """Monotonic time from which this host votes that the backend is dead."""


class BackendPool:
    """The state of a service's backends. Performs no I/O."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._check = TCP_CHECK
        self.listed: Mapping[Backend, BackendConfig] = {}
        self.guests: dict[Backend, int] = {}
        """Maps each guest to the number of consecutive checks that found no listing for it."""
        self.up: set[Backend] = set()
        self.failures: dict[Backend, CheckFailure] = {}
        self._streaks: dict[Backend, int] = {}
        """The consecutive failed checks of each backend during which another one was up."""
        self._missing_passes: dict[Backend, int] = {}
        """The number of checks that each backend must still pass after a failure."""
        self.closed: frozenset[Backend] = frozenset()
        """The backends that an operator has drained or disabled."""
        self.disabled: frozenset[Backend] = frozenset()
        self.agreed_down: frozenset[Backend] = frozenset()
        self.standbys: frozenset[Backend] = frozenset()
        """The guests that may get new sessions."""

    def configure(self, listed: Mapping[Backend, BackendConfig], check: HealthCheckConfig) -> None:
        """Replaces the list. A removed backend becomes a guest, because other hosts may still list it."""
        known = dict.fromkeys(self.listed, 0) | self.guests
        self.listed = listed
        self._check = check
        self.guests = {backend: misses for backend, misses in known.items() if backend not in listed}

    def __contains__(self, backend: Backend) -> bool:
        return backend in self.listed or backend in self.guests

    def keeps_sessions(self, backend: Backend) -> bool:
        """Returns whether sessions stay on a backend, whatever the other observers say."""
        if self.disabled and backend in self.disabled:
            return False
        if backend in self.up:
            return True
        is_trusted = backend in self.listed or backend in self.failures  # unlike a guest before its first check
        return is_trusted and self._streaks.get(backend, 0) < self._check.fall

    def gets_new_sessions(self, backend: Backend) -> bool:
        return self._rank(backend) == _BEST_RANK

    def record_listing(self, backend: Backend, *, exists: bool) -> None:
        """Records whether any host lists a backend."""
        if backend in self.guests:
            self.guests[backend] = 0 if exists else self.guests[backend] + 1
            if self.guests[backend] >= constants.UNLISTED_AFTER_CHECKS:
                self.up.discard(backend)
                for table in (self.guests, self.failures, self._streaks, self._missing_passes):
                    table.pop(backend, None)
        elif exists and backend not in self.listed and len(self.guests) < constants.BACKENDS_MAX:
            self.guests[backend] = 0

    def record_checks(self, results: Mapping[Backend, str | None]) -> None:
        """Records one round of results of `check_backend`."""
        for backend, cause in results.items():
            if cause and (failure := self.record_failure(backend, cause)):
                failure.checks += 1
                self.record_failure(backend, cause, is_dead=failure.checks >= self._check.fall)
            elif cause == "":
                self.record_pass(backend)
        for backend, cause in results.items():
            if cause and self.up and backend in self:
                self._streaks[backend] = self._streaks.get(backend, 0) + 1
            else:
                self._streaks.pop(backend, None)

    def record_failure(self, backend: Backend, cause: str, *, is_dead: bool = False) -> CheckFailure | None:
        """Stops sending new sessions to a backend."""
        if backend not in self:
            return None
        if backend not in self._missing_passes:
            log.warning("backend %s of %s failed its check: %s", backend, self._name, cause)
        self._missing_passes[backend] = self._check.rise
        self.up.discard(backend)
        failure = self.failures.setdefault(backend, CheckFailure(cause, int(1000 * time.time())))
        if is_dead and failure.dead_since_s is None:
            failure.dead_since_s = time.monotonic()
        return failure

    def record_dead_guest(self, backend: Backend, cause: str) -> None:
        """Records that a guest has failed its first check, which counts like `fall` of them."""
        if self.record_failure(backend, cause, is_dead=True):
            self._streaks[backend] = self._check.fall

    def record_pass(self, backend: Backend) -> None:
        self.failures.pop(backend, None)
        if (missing := self._missing_passes.pop(backend, 0)) > 1:
            self._missing_passes[backend] = missing - 1
            return
        if missing:
            log.warning("backend %s of %s passes its check again", backend, self._name)
        if backend in self:
            self.up.add(backend)

    def choose(self, seed: bytes) -> Backend:
        """Returns the backend for a new session. Raises Unavailable if the service has none."""
        if not self.listed:
            raise Unavailable(f"no host name of {self._name} has been resolved yet")
        if (choice := self.choose_replacement(seed, ())) is not None:
            return choice
        if not (enabled := self.listed.keys() - self.closed):
            raise Unavailable(f"all backends of {self._name} are drained or disabled")
        return self._rendezvous(seed, [item for item in enabled if not self.listed[item].is_draining] or enabled)

    def choose_replacement(self, seed: bytes, failed: Container[Backend]) -> Backend | None:
        """Returns a backend that is up and not among `failed`, if there is one."""
        ranks = {backend: self._rank(backend) for backend in self.up if backend not in failed}
        if not (best := max(ranks.values(), default=0)):
            return None
        return self._rendezvous(seed, [backend for backend, rank in ranks.items() if rank == best])

    def _rank(self, backend: Backend) -> int:
        """Returns how suitable a backend is for new sessions, or 0 if it must get none."""
        if backend not in self.up or backend in self.closed:
            return 0
        if (config := self.listed.get(backend)) is None:
            return _STANDBY_RANK if backend in self.standbys and backend not in self.agreed_down else 0
        if backend in self.agreed_down:
            return _DISPUTED_RANK
        return _DRAINING_RANK if config.is_draining else _BEST_RANK

    def _rendezvous(self, seed: bytes, candidates: Iterable[Backend]) -> Backend:
        """Chooses by weighted rendezvous hashing, so that agents with the same backends agree without the cluster."""

        def score(backend: Backend) -> float:
            config = self.listed.get(backend)
            digest = blake2s(seed + backend.address + backend.port.to_bytes(2), digest_size=_SCORE_BYTES).digest()
            fraction = (int.from_bytes(digest) + 0.5) / (1 << 8 * _SCORE_BYTES)
            return -(config.weight if config else 1) / math.log(fraction)

        return max(candidates, key=score)
