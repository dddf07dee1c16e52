"""Derives the identity under which a balancer reports backends.

A report vouches for the sockets of one network namespace, so its ID depends on that and on the kernel's boot ID. It
survives a crash or a new configuration of the cluster. It needs no file, which a clone would copy. After a reboot, the
leader recognizes the host by its name and its addresses, and deletes the previous report (`backends/upkeep.py`)."""

import os
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2s
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

import psutil

from rocinante.backends.records import BalancerIdentity


class HostFacts(NamedTuple):
    name: str
    machine_id: bytes | None
    namespace: str
    """The boot ID and the network namespace, or "" if a unit hides them."""
    addresses: tuple[str, ...]
    """What distinguishes the host from a clone with its name."""


def derive_identity(listeners: Iterable[str]) -> BalancerIdentity:
    """Returns the identity of the balancer that listens on `listeners`."""
    host = read_host_facts()
    listeners = sorted(listeners)
    machine_id = [] if host.machine_id is None else [host.machine_id.hex()]
    return BalancerIdentity(
        instance=_hash([host.name, machine_id, listeners, host.namespace or host.addresses], 8),
        started_ms=int(1000 * time.time()),
        host_marks=tuple(_hash([host.name, machine_id, address], 4) for address in host.addresses or [""]),
        listeners=_hash(listeners, 4),
    )


def _hash(value: object, size: int) -> int:
    return int.from_bytes(blake2s(repr(value).encode(), digest_size=size).digest()) or 1


def read_host_facts() -> HostFacts:
    machine_id, namespace = None, ""
    with suppress(OSError):
        machine_id = Path("/etc/machine-id").read_bytes()
    with suppress(OSError):
        namespace = f"{Path('/proc/sys/kernel/random/boot_id').read_text()} {Path('/proc/self/ns/net').readlink()}"
    is_pod = "KUBERNETES_SERVICE_HOST" in os.environ  # its name is unique, and its addresses change with each start
    return HostFacts(socket.gethostname(), machine_id, namespace, () if is_pod else _list_primary_addresses())


def _list_primary_addresses() -> tuple[str, ...]:
    """Returns the IP and hardware address of the first configured interface. Clones can have the same addresses on
    later ones, such as a container bridge, and on the loopback interface."""
    with suppress(OSError):
        interfaces = psutil.net_if_addrs()
        for _, name in sorted(socket.if_nameindex())[1:]:
            items = interfaces.get(name, ())
            ips = (item.address for item in items if item.family in (socket.AF_INET, socket.AF_INET6))
            if ip := next((ip for ip in ips if not ip_address(ip).is_link_local), None):
                return ip, *(
                    item.address for item in items if item.family == psutil.AF_LINK and item.address.strip("0:")
                )
    return ()
