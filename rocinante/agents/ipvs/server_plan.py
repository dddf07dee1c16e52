"""Translates a balancer's plan into real servers, and compares them with the kernel's. Performs no I/O.

| The backend | Its real server | Effect in the kernel |
| --- | --- | --- |
| gets new flows | has its weight | |
| keeps its flows | has the weight 0 | connections and persistent clients stay |
| is dead | is removed, but stays in the holding service | only TCP connections stay (`holding_service.py`) |
| is ending | is removed | connections are dropped, and persistent clients are scheduled again |"""

import math
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rocinante.agents.ipvs.constants import PERSISTENCE_S_MAX
from rocinante.agents.ipvs.services import RealServer, Services, VirtualService
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import Balance, Frontend, Protocol, ServiceConfig
from rocinante.flows import Backend
from rocinante.flows.key import PROTOCOL_TCP, PROTOCOL_UDP


class ServerSetting(NamedTuple):
    """What a plan requires of one real server."""

    weight: int = 0
    is_removed: bool = False
    is_listed: bool = False
    """Whether the file has it, so that keepalived's configuration must have it too."""
    is_ending: bool = False
    """Whether it is removed from the holding service too."""


def explain_unsupported(config: ServiceConfig) -> str:
    """Returns why a director cannot serve a service, or "" if it can."""
    if config.extra_ports:
        cause = "extraPorts, because it keeps a client's server for each port separately"
    elif config.balance is Balance.CONNECTION:
        cause = "balance: connection, because its services are persistent"
    elif not all(isinstance(item.address, Backend) for item in config.backends):
        cause = "host names as backends, because keepalived's configuration does not follow DNS"
    elif config.ttl_s > PERSISTENCE_S_MAX:
        return f"ttl is the persistence timeout of IPVS, which keepalived limits to {PERSISTENCE_S_MAX // 86_400} days"
    else:
        return ""
    return f"an IPVS director does not support {cause}: use `rocinante agent conntrack --services` for this service"


def get_persistence_s(config: ServiceConfig) -> int:
    return math.ceil(config.ttl_s)


def to_virtual_service(frontend: Frontend) -> VirtualService:
    protocol = PROTOCOL_TCP if frontend.protocol is Protocol.TCP else PROTOCOL_UDP
    return protocol, frontend.address.address, frontend.address.port


def list_servers(config: ServiceConfig, frontend: Frontend) -> list[RealServer]:
    """Returns the real servers that the file gives a frontend: the backends of its address family."""
    service = to_virtual_service(frontend)
    backends = (item.address for item in config.backends if isinstance(item.address, Backend))
    return [RealServer(service, item.address, item.port) for item in backends if len(item.address) == len(service[1])]


def build_settings(plan: Plan) -> dict[RealServer, ServerSetting]:
    """Returns the settings of the real servers that a plan names. Any other one must have the weight 0."""
    settings = {}
    for service in plan.values():
        for frontend in service.counted_frontends:
            virtual = to_virtual_service(frontend)
            for backend in service.ending | service.dead:
                setting = ServerSetting(is_removed=True, is_ending=backend in service.ending)
                settings[RealServer(virtual, backend.address, backend.port)] = setting
    # A frontend can have moved to another service, so the listed servers come last.
    for service in plan.values():
        for frontend in service.config.frontends:
            for server in list_servers(service.config, frontend):
                backend = Backend(server.address, server.port)
                weight = service.targets.get(backend, 0)
                is_ending = backend in service.ending
                is_removed = is_ending or backend in service.dead
                settings[server] = ServerSetting(weight, is_removed=is_removed, is_listed=True, is_ending=is_ending)
    return settings


def has_holding_service(service: VirtualService) -> bool:
    """IPVS does not show whether a server responds on a UDP flow, so all UDP flows leave a dead one."""
    return service[0] == PROTOCOL_TCP


def lacks_holding_service(settings: Mapping[RealServer, ServerSetting], kernel: Services) -> bool:
    """Returns whether one of the kernel's servers would lose its TCP connections if it failed."""
    servers = (kernel.loads.keys() & settings.keys()) - kernel.holding_loads.keys()
    return any(has_holding_service(server.service) and not settings[server].is_ending for server in servers)


def list_differences(plan: Plan, settings: Mapping[RealServer, ServerSetting], kernel: Services) -> Iterator[str]:
    """Yields each way in which the kernel does not follow a plan. `settings` is from `build_settings`."""
    owners = {}
    for name, service in plan.items():
        owners.update(dict.fromkeys(map(to_virtual_service, service.counted_frontends), name))
        for frontend in service.config.frontends:
            virtual = to_virtual_service(frontend)
            subject = f"{frontend.protocol} {frontend.address} of {name}"
            if virtual not in kernel.methods:
                yield f"{subject} is missing"
            elif (actual_s := kernel.persistence_s.get(virtual, 0)) != (timeout_s := get_persistence_s(service.config)):
                yield f"{subject} has the persistence timeout {actual_s} s instead of {timeout_s} s"
    for server in dict.fromkeys((*settings, *kernel.loads)):
        if server.service not in owners:
            continue
        setting = settings.get(server, ServerSetting())
        if setting.is_ending and server in kernel.holding_loads:
            difference = "has not been removed from its holding service"
        elif (load := kernel.loads.get(server)) is None:
            difference = "is missing" if setting.is_listed and not setting.is_removed else ""
        elif setting.is_removed:
            difference = "has not been removed"
        else:
            difference = f"has the weight {load.weight} instead of {setting.weight}" * (load.weight != setting.weight)
        if difference:
            yield f"the real server {Backend(server.address, server.port)} of {owners[server.service]} {difference}"
