"""Loads the services that a kernel balancer serves, and refuses the settings that only a proxy can honor."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from rocinante.agents.services.config import load_services
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend

_FAMILIES: Final = {4: "IPv4", 16: "IPv6"}


def load_balanced_services(path: Path, explain_unsupported: Callable[[ServiceConfig], str]) -> dict[str, ServiceConfig]:
    """Returns the TCP and UDP services of a file. `explain_unsupported` is the data plane's. Raises ConfigError."""

    def explain(config: ServiceConfig) -> str:
        return (_explain_proxy_setting(config) or explain_unsupported(config)) if config.protocol.is_layer4 else ""

    services = load_services(path, explain, has_failover=True)
    return {name: config for name, config in services.items() if config.protocol.is_layer4}


def _explain_proxy_setting(config: ServiceConfig) -> str:
    if config.has_proxy_protocol:
        return "proxyProtocol requires a proxy: the kernel adds no header, and backends see the client's own address"
    addresses = [item.address for item in config.backends if isinstance(item.address, Backend)]
    has_names = len(addresses) < len(config.backends)
    for address in config.listen:
        if not any(address.address):
            return f"listen {address} requires a proxy: the kernel needs the address that clients connect to"
        if not (has_names or any(len(backend.address) == len(address.address) for backend in addresses)):
            family = _FAMILIES[len(address.address)]
            return f"listen {address} has no {family} backend, and only a proxy can forward to another family"
    for backend in addresses:
        if not any(len(address.address) == len(backend.address) for address in config.listen):
            family = _FAMILIES[len(backend.address)]
            return f"backend {backend} has no {family} listen address, and only a proxy can forward to another family"
    return ""
