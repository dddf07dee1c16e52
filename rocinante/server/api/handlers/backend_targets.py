"""Finds the backends that a request names. A *target* is IP:PORT, NAME:PORT, or a host without a port."""

from collections.abc import Container, Sequence
from typing import Final, NamedTuple

from rocinante.backends.records import parse_backend_address
from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, Reason
from rocinante.flows import FlowError
from rocinante.flows.session import abbreviate_service
from rocinante.formats.backends import BackendStatus
from rocinante.identity import format_endpoint, is_ip, normalize_address, split_endpoint
from rocinante.net.resolver import RESOLVER, describe_lookup_error
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.interfaces import BackendDirectoryInterface

TARGETS_MAX: Final = 100
_LOOKUP_TIMEOUT_S: Final = 3.0
_ANY_PORT: Final = 1

Selection = dict[tuple[str, str], BackendStatus | None]
"""The backends by service and address. None is one that no balancer lists."""


class Target(NamedTuple):
    host: str
    port: int
    """0 selects all backends of the host."""
    ips: tuple[str, ...] = ()

    def __str__(self) -> str:
        text = format_endpoint(self.host, self.port) if self.port else self.host
        return text if is_ip(self.host) else f"{text} ({', '.join(self.ips) or 'no usable address'})"


def parse_targets(texts: Sequence[object]) -> list[Target]:
    """Raises InvalidArgument, whose message omits the text in case it is a misplaced session key."""
    if not 0 < len(texts) <= TARGETS_MAX:
        raise InvalidArgument("backends", f"must have 1 to {TARGETS_MAX} items")
    try:
        return list(map(_parse_target, texts))
    except TypeError, ValueError:
        raise InvalidArgument(
            "backends", "each must be an IP address and a port, such as 10.0.0.5:8000, or NAME:PORT, or only a host"
        ) from None


def _parse_target(text: object) -> Target:
    if not isinstance(text, str):
        raise TypeError("not a string")
    if text.count(":") == 1 or "]:" in text:
        host, port = split_endpoint(text)
    else:
        host, port = text[1:-1] if text.startswith("[") and text.endswith("]") else text, 0
    host = normalize_address(host)
    if is_ip(host) and not _normalize_ip(host):
        raise ValueError("not the address of a backend")
    return Target(host, port)


def _normalize_ip(ip: str) -> str:
    """Returns an IP address as it appears in the address of a backend, or "" if no backend can have it."""
    try:
        return split_endpoint(str(parse_backend_address(format_endpoint(ip, _ANY_PORT))))[0]
    except FlowError:
        return ""


async def resolve_targets(ctx: RequestContext, targets: Sequence[Target]) -> list[Target]:
    """Adds the IP addresses. Raises NotFound if this node cannot resolve a name."""
    names = [target.host for target in targets if not is_ip(target.host)]
    results = {}
    if names:
        timeout_s = min(_LOOKUP_TIMEOUT_S, ctx.timeout_s() / 2)
        results = await ctx.offload(lambda: RESOLVER.resolve_all(names, timeout_s))
    resolved = []
    for target in targets:
        ips = results.get(target.host, (target.host,))
        if isinstance(ips, OSError):
            raise NotFound(
                f"the node cannot resolve {target.host}: {describe_lookup_error(ips)}; check the name, or give the IP "
                "address",
                reason=Reason.UNRESOLVED_HOST,
            )
        resolved.append(target._replace(ips=tuple(filter(None, map(_normalize_ip, ips)))))
    return resolved


def select_backends(
    directory: BackendDirectoryInterface,
    targets: Sequence[Target],
    service: str,
    permitted: Container[str] | None,
    *,
    force: bool,
    is_drain: bool,
) -> Selection:
    """Returns the backends of the targets in one service, or in all. Raises NotFound for a target that has none, unless
    `force`, `service` and its port say which ones to assume. `permitted` hides all but these stored names.

    A drain that would omit a hidden backend raises FailedPrecondition, because its result would not be safe to stop."""
    services = [] if all(target.port for target in targets) else directory.list_services(service)
    selection: Selection = {}
    for target in targets:
        found: Selection
        if target.port:
            addresses = [str(parse_backend_address(format_endpoint(ip, target.port))) for ip in target.ips]
            found = {
                (name, address): backend
                for address in addresses
                for name, backend in directory.find_backend(service, address).items()
            }
            if not found and force and service:
                found = {(service, address): None for address in addresses}
        else:
            found = {
                (item.name, backend.address): backend
                for item in services
                for backend in item.backends
                if split_endpoint(backend.address)[0] in target.ips
            }
        if permitted is not None:
            hidden = [backend for key, backend in found.items() if abbreviate_service(key[0]) not in permitted]
            found = {key: backend for key, backend in found.items() if abbreviate_service(key[0]) in permitted}
            if is_drain and found and any(backend and backend.datacenters for backend in hidden):
                raise FailedPrecondition(
                    f"{target} also serves a service that this caller may not drain: grant `backends: write` for all "
                    "its services, or name one service (--service) if the others keep running",
                    reason=Reason.BACKEND_HAS_OTHER_SERVICE,
                )
        if not found:
            raise NotFound(
                f"no balancer lists {target}{service and f' for {service}'}: check `rocinante backend list`"
                f"{', or name the service and force the change' if target.port else ''}",
                reason=Reason.UNKNOWN_BACKEND,
            )
        selection |= found
    return selection
