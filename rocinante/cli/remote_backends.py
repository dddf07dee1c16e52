"""Finds the backends of other datacenters, to which a generated HAProxy backend must be able to follow a session."""

from collections.abc import Iterable
from contextlib import suppress

from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import ServiceConfig
from rocinante.cli.common import CliSettings
from rocinante.cli.credentials import load_node_config
from rocinante.cli.output import print_error
from rocinante.errors import FailedPrecondition, NotFound, RocinanteError
from rocinante.flows import Backend


def query_remote_backends(settings: CliSettings, services: Iterable[ServiceConfig]) -> dict[str, list[Backend]]:
    """Returns them by service. It needs no cluster unless the YAML has links, or the command names the nodes."""
    config = load_node_config(settings.config)
    if settings.cluster is None and not (config and config.datacenters):
        return {}
    found: dict[str, list[Backend]] = {}
    try:
        with settings.connect() as client:
            local = client.cluster.status().datacenter
            is_linked = bool(client.links())
            for service in services:
                with suppress(NotFound):
                    statuses = client.backends.list(service.name, sessions=False, stale=True)
                    remote = (item for status in statuses for item in status.backends if {*item.datacenters} - {local})
                    found[service.name] = [parse_backend_address(item.address) for item in remote]
                if is_linked and not found.get(service.name):
                    print_error(
                        f"warning: no other datacenter lists backends of {service.name}. If one will, generate this "
                        "file again once its balancers run, or its users are logged out here"
                    )
    except RocinanteError as error:
        raise FailedPrecondition(
            f"cannot query the backends of the other datacenters ({error.message}). Add --no-remote to omit them, "
            "which logs out their users who reach this HAProxy"
        ) from None
    return found
