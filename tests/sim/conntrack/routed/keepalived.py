"""A VRRP pair with the scripts and priorities of docs/conntrack.md."""

from collections import Counter
from typing import Final

from .host import RoutedGateway

_FALL: Final = 3
_BASE_PRIORITIES: Final = (110, 100)
_PRIORITY_MAX: Final = 254


class VrrpPair:
    def __init__(self, hosts: list[RoutedGateway]) -> None:
        self.hosts = hosts
        self._failures = Counter[tuple[RoutedGateway, str]]()
        self._priorities: dict[RoutedGateway, int] = {}

    def run_scripts(self) -> None:
        """Updates the priorities. Call it once a second."""
        for host, priority in zip(self.hosts, _BASE_PRIORITIES, strict=True):
            must_keep = bool(host.virtual_addresses) and not host.agent.is_replicated
            is_ready = host.agent.is_ready and not host.agent.is_evacuated
            priority += 100 * self._run_script(host, "has_the_flows", passes=is_ready)
            priority += 154 * self._run_script(host, "must_keep_address", passes=must_keep)
            priority -= 253 * (not self._run_script(host, "can_serve", passes=host.can_serve))
            self._priorities[host] = min(max(priority, 1), _PRIORITY_MAX)
        self.elect()

    def _run_script(self, host: RoutedGateway, name: str, *, passes: bool) -> bool:
        failures = self._failures.get((host, name), _FALL) + 1 if host.up else _FALL
        self._failures[host, name] = 0 if passes and host.up else failures
        return self._failures[host, name] < _FALL

    def elect(self) -> None:
        """Makes each host a master unless a better one reaches it. A master keeps the address in a tie."""
        worse, better = sorted(
            self.hosts, key=lambda host: (self._priorities.get(host, 0), bool(host.virtual_addresses))
        )
        for host, is_master in (better, better.up), (worse, worse.up and not (better.can_send and worse.can_receive)):
            if is_master != bool(host.virtual_addresses):
                host.scheduler.record_trace(f"{host} becomes {'master' if is_master else 'backup'}")
                host.set_addresses(is_master, host.pair_addresses)
