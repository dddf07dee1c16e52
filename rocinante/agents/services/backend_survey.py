"""Checks all backends of a services file once, so that the file can be tested before an agent uses it."""

import asyncio
from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante.agents.services.backend_tls import CheckTrust, TrustLoader
from rocinante.agents.services.discovery import BackendDiscovery
from rocinante.agents.services.health_check import check_backend
from rocinante.backends.backend_record import PASSED, CheckOutcome, CheckResult
from rocinante.backends.settings import TCP_CHECK, HealthCheckConfig, Protocol, ServiceConfig
from rocinante.flows import Backend
from rocinante.net.resolver import HostResolver

CONCURRENT_CHECKS_MAX: Final = 256
"""Well below the usual limit of 1,024 open files."""
_EMPTY_DATAGRAM: Final = HealthCheckConfig(protocol=Protocol.UDP)


class ServiceSurvey(NamedTuple):
    config: ServiceConfig
    reachable: list[str]
    failed: dict[str, str]
    """The cause for each backend that failed, and for each name that has no address."""


async def survey_services(configs: Iterable[ServiceConfig]) -> list[ServiceSurvey]:
    resolver = HostResolver()
    slots = asyncio.Semaphore(CONCURRENT_CHECKS_MAX)
    return await asyncio.gather(*(_survey_service(config, resolver, slots) for config in configs))


async def _survey_service(config: ServiceConfig, resolver: HostResolver, slots: asyncio.Semaphore) -> ServiceSurvey:
    discovery = BackendDiscovery(resolver, {})
    listed = (await discovery.resolve_backends(config)).listed
    loader = TrustLoader(config.name)
    trust = await loader.load(config.check or TCP_CHECK)
    if loader.problem:  # an unverified check would pass for any certificate
        return ServiceSurvey(config, [], discovery.errors | dict.fromkeys(map(str, listed), loader.problem))

    async def check(backend: Backend) -> CheckResult:
        async with slots:
            return await _check(backend, config, str(listed[backend].address), trust)

    results = dict(zip(map(str, listed), await asyncio.gather(*map(check, listed)), strict=True))
    failed = {name: result.cause for name, result in results.items() if not result.is_pass}
    return ServiceSurvey(config, [name for name in results if name not in failed], discovery.errors | failed)


async def _check(backend: Backend, config: ServiceConfig, host: str, trust: CheckTrust | None) -> CheckResult:
    """Also tests the port that clients use, if the service's own check does not."""
    is_udp = config.protocol is Protocol.UDP
    if check := config.check:
        result = await check_backend(backend, check, host, trust.context if trust else None)
        covers_port = check.port in (0, backend.port) and (check.protocol is Protocol.UDP) == is_udp
        if covers_port or not result.is_pass:
            return result
    if not is_udp:
        return await check_backend(backend, TCP_CHECK)
    result = await check_backend(backend, _EMPTY_DATAGRAM)
    return result if result.outcome is CheckOutcome.REFUSED else PASSED  # a server need not respond to it
