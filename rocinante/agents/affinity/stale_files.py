"""Notices that a proxy's generated files no longer match a service. Performs no I/O apart from logging, and takes the
time as an argument. It changes no routing decision.

The agent does not see a reload of the proxy, only its requests. A mismatch therefore ends when requests from current
files have replaced those that showed it, or after a long time without any."""

import logging
from collections.abc import Container
from dataclasses import dataclass

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.proxy_config.options import compute_fingerprint, find_queue_target
from rocinante.agents.affinity.proxy_identity import Proxy, ProxyIdentity
from rocinante.agents.services.constants import SERVICES_MAX
from rocinante.backends.settings import ServiceConfig
from rocinante.identity import is_valid_name

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Mismatch:
    seen_s: float
    settle_s: float = constants.STALE_SETTLE_S
    """The time without it after which requests from current files count as a reload."""


class ProxyFiles:
    """The state of the files that proxies use for one service."""

    def __init__(self, config: ServiceConfig) -> None:
        self.problem = ""
        """Other threads may read it."""
        self._fingerprints: set[bytes] = set()
        self._mismatch: _Mismatch | None = None
        self._has_current_request = False
        self.configure(config)

    def configure(self, config: ServiceConfig) -> None:
        """Applies the service's settings. A new fingerprint discards the evidence of earlier requests."""
        self._config = config
        fingerprints = {compute_fingerprint(config, queue).encode() for queue in (None, find_queue_target(config))}
        if fingerprints == self._fingerprints:
            return
        self._fingerprints = fingerprints
        self._forget_mismatch()

    def is_current(self, fingerprint: bytes) -> bool:
        """Returns whether a request with the service's key header may skip `record_request`. Pass b"" if it has no
        fingerprint."""
        if fingerprint in self._fingerprints:
            self._has_current_request = True
            return True
        return not fingerprint

    def record_request(self, sender: ProxyIdentity, now_s: float) -> None:
        if self.is_current(sender.fingerprint):
            return
        remedy = _format_remedy(sender.proxy)
        problem = f"{sender.proxy} has stale files for {self._config.name} (generated for other settings): {remedy}"
        if (mismatch := self._mismatch) is None:
            mismatch = self._mismatch = _Mismatch(now_s)
        elif self._has_current_request:  # a second proxy has current files, which must not hide the first one
            mismatch.settle_s = max(mismatch.settle_s, 2 * (now_s - mismatch.seen_s))
        mismatch.seen_s = now_s
        self._has_current_request = False
        if not self.problem:
            log.warning("%s", problem)
        self.problem = problem

    def advance(self, now_s: float) -> None:
        if (mismatch := self._mismatch) is None:
            return
        if now_s - mismatch.seen_s >= constants.STALE_MEMORY_S:
            self._forget_mismatch()
        elif self._has_current_request and now_s - mismatch.seen_s >= mismatch.settle_s:
            self._end_problem()

    def _forget_mismatch(self) -> None:
        self._mismatch = None
        self._end_problem()

    def _end_problem(self) -> None:
        if self.problem:
            log.warning("requests for %s no longer come from stale files", self._config.name)
        self.problem = ""


class MissingServices:
    """The services that generated files request, and which the agent does not have."""

    def __init__(self) -> None:
        self.problem = ""
        """Other threads may read it."""
        self._requests: dict[str, tuple[str, float]] = {}
        """The problem, and the time of the last request, by service."""

    @property
    def names(self) -> list[str]:
        return list(self._requests)

    def record_request(self, name: str, sender: ProxyIdentity, now_s: float) -> None:
        is_new = name not in self._requests
        if not is_valid_name(name) or (is_new and len(self._requests) >= SERVICES_MAX):
            return
        problem = f"{sender.proxy} requests the unknown service {name}: add it, or {_format_remedy(sender.proxy)}"
        self._requests[name] = problem, now_s
        if is_new:
            log.warning("%s", problem)
        self.problem = self.problem or problem

    def advance(self, services: Container[str], now_s: float) -> None:
        """Forgets the services that exist now, or that no proxy has requested recently."""
        for name, (_, seen_s) in list(self._requests.items()):
            if name in services or now_s - seen_s >= constants.MISSING_SERVICE_MEMORY_S:
                del self._requests[name]
        self.problem = next((problem for problem, _ in self._requests.values()), "")


def _format_remedy(proxy: Proxy) -> str:
    return f"run `rocinante proxy config {proxy}` again and reload {proxy}"
