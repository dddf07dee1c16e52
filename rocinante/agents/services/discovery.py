"""Turns the entries of a service's file into addresses."""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from rocinante.agents.services import constants
from rocinante.backends.constants import BACKENDS_MAX
from rocinante.backends.pool import DiscoveredBackends
from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import BackendConfig, BackendName, ServiceConfig
from rocinante.flows import Backend, FlowError
from rocinante.net.resolver import HostResolver

log = logging.getLogger(__name__)


class _Lookup(NamedTuple):
    addresses: list[str]
    error: str | None = None


class BackendDiscovery:
    """Remembers the last DNS response for each host name. A failed lookup changes nothing."""

    def __init__(self, resolver: HostResolver, addresses: Mapping[str, list[str]]) -> None:
        self._resolver = resolver
        self.addresses = dict(addresses)
        self.errors: dict[str, str] = {}
        self._is_truncated = False

    async def resolve_backends(self, config: ServiceConfig) -> DiscoveredBackends:
        """Looks up the names in the file, and returns the backends."""
        hosts = _list_hosts(config)
        results = dict(zip(hosts, await asyncio.gather(*map(self._resolve_name, hosts)), strict=True))
        new_hosts = results.keys() - self.addresses.keys()
        self.addresses = {host: self.addresses.get(host, []) for host in hosts}
        errors = {}
        for host, result in results.items():
            if result.error is None:
                self.addresses[host] = result.addresses
                continue
            errors[host] = result.error
            if host not in self.errors:
                log.warning("%s; %s keeps its %d known addresses", result.error, config.name, len(self.addresses[host]))
        self.errors = errors
        return DiscoveredBackends(self._list_addresses(config), results.keys() - errors.keys(), new_hosts)

    def list_backends(self, config: ServiceConfig) -> DiscoveredBackends:
        """Returns the backends with the last known addresses."""
        return DiscoveredBackends(self._list_addresses(config), (), set(_list_hosts(config)) - self.addresses.keys())

    async def _resolve_name(self, host: str) -> _Lookup:
        try:
            async with asyncio.timeout(constants.RESOLVE_WAIT_S):
                return _Lookup(sorted(await self._resolver.resolve(host)))
        except OSError as error:
            return _Lookup([], f"cannot resolve {host}: {error.strerror or str(error) or 'timeout'}")

    def _list_addresses(self, config: ServiceConfig) -> dict[Backend, BackendConfig]:
        """The entry of an address overrides that of a name, so that one address can be drained."""
        listed = {item.address: item for item in config.backends if isinstance(item.address, Backend)}
        for item in config.backends:
            if isinstance(name := item.address, BackendName):
                for address in self.addresses.get(name.host, ()):
                    host = f"[{address}]" if ":" in address else address
                    with suppress(FlowError):  # such as 0.0.0.0
                        listed.setdefault(parse_backend_address(f"{host}:{name.port}"), item)
        if len(listed) > BACKENDS_MAX and not self._is_truncated:
            log.warning("%s has %d addresses: using the first %d", config.name, len(listed), BACKENDS_MAX)
        self._is_truncated = len(listed) > BACKENDS_MAX
        return dict(islice(listed.items(), BACKENDS_MAX))


def _list_hosts(config: ServiceConfig) -> list[str]:
    return sorted({item.address.host for item in config.backends if isinstance(item.address, BackendName)})
