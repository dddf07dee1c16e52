"""Decides when an IPVS director leaves its clients to another datacenter. Performs no I/O.

A director cannot forward new flows to backends that its file lacks, so its `failover` is to give up its addresses. That
moves all of its services. It does so only if one of them has no usable backend here, and one other datacenter can serve
them all. Two datacenters therefore never leave their clients to each other."""

from collections.abc import Collection, Iterable, Mapping, Set
from typing import NamedTuple

from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import ServiceConfig
from rocinante.formats.backends import BackendStatus
from rocinante.formats.failover import BalancerStatus


class OtherSites(NamedTuple):
    """The alternatives to this datacenter for one service. The default means that none is known."""

    serving: frozenset[str] = frozenset()
    """The other datacenters that have a ready director, and usable backends."""
    are_needed: bool = False
    """Whether this director has no usable backend for one of the service's addresses."""


def list_director_sites(balancers: Iterable[BalancerStatus]) -> set[str]:
    return {item.datacenter for item in balancers if item.kind == "director" and item.state.is_ready}


def find_other_sites(config: ServiceConfig, backends: Collection[BackendStatus], candidates: Set[str]) -> OtherSites:
    """`candidates` are the other datacenters that have a ready director."""
    own = {str(item.address) for item in config.backends}
    serving = frozenset(candidates)
    are_needed = False
    for size in {len(item.address) for item in config.listen}:
        usable = [item for item in backends if item.is_usable and _get_address_size(item) == size]
        serving &= {name for item in usable for name in item.datacenters}
        are_needed |= own.isdisjoint(item.address for item in usable)
    return OtherSites(serving, are_needed)


def list_serving_sites(services: Mapping[str, OtherSites]) -> frozenset[str]:
    """Returns the other datacenters that can serve all these services."""
    return frozenset.intersection(*(sites.serving for sites in services.values())) if services else frozenset()


def explain_handover(services: Mapping[str, OtherSites]) -> str:
    """Returns why a director with these services must give up its addresses, or "" if it keeps them."""
    if not (stranded := sorted(name for name, sites in services.items() if sites.are_needed)):
        return ""
    common = list_serving_sites(services)
    return f"{stranded[0]} has no usable backend here, and {min(common)} can serve its clients" if common else ""


def _get_address_size(backend: BackendStatus) -> int:
    return len(parse_backend_address(backend.address).address)
