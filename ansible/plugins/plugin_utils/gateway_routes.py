"""Checks the return addresses and BGP settings of an inventory. These faults would show only at a failover."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address, ip_network
from typing import Any, Final, NamedTuple

from .access import to_strings

_PREFIX_ADDRESSES_MAX: Final = 16
_BGP_KEYS: Final = {"as", "neighbors", "networks"}
_BGP_FORMAT: Final = (
    "{as: NUMBER, neighbors: [{address: IP, as: NUMBER}], networks: [NETWORK]}, and optionally router_id"
)


class GatewayAddresses(NamedTuple):
    host: str
    group: str
    datacenter: str
    virtual: frozenset[str]
    returns: Sequence[str]


def list_route_problems(
    own: GatewayAddresses, gateways: Sequence[GatewayAddresses], listen: Sequence[str], bgp: Any
) -> Iterator[str]:
    for text in own.returns:
        if cause := _explain_invalid(text):
            yield f"rocinante_gateway_return_addresses of {own.host}: {cause}"
    for other in gateways:
        is_pair = own.datacenter == other.datacenter and own.virtual & other.virtual
        if own.host != other.host and own.group == other.group and not is_pair:
            for address in sorted(_find_shared(own.returns, other.returns)):
                hosts = " and ".join(sorted((own.host, other.host)))
                yield f"{hosts} have the return address {address}, which only a VRRP pair may share"
    if not bgp:
        return
    if not _has_bgp_format(bgp):
        yield f"rocinante_gateway_bgp of {own.host}: expected {_BGP_FORMAT}"
        return
    returns = (text for other in gateways if other.group == own.group for text in other.returns)
    announced = [*listen, *(text for text in returns if not _explain_invalid(text))]
    try:
        yield from (f"rocinante_gateway_bgp: {cause}" for cause in _list_bgp_problems(bgp, announced, listen))
    except ValueError as error:
        yield f"the listen addresses or BGP settings are invalid: {error}"


def _explain_invalid(text: str) -> str:
    try:
        size = ip_network(text).num_addresses
    except ValueError as error:
        return str(error)
    return f"{text} has more than {_PREFIX_ADDRESSES_MAX} addresses" if size > _PREFIX_ADDRESSES_MAX else ""


def _find_shared(first: Sequence[str], second: Sequence[str]) -> set[str]:
    """Returns the first address of each overlap."""
    ours, theirs = ([ip_network(text) for text in texts if not _explain_invalid(text)] for texts in (first, second))
    return {
        str(max(one[0], other[0]))
        for one in ours
        for other in theirs
        if one.version == other.version and one.overlaps(other)
    }


def _has_bgp_format(bgp: Any) -> bool:
    if not (isinstance(bgp, dict) and bgp.keys() - {"router_id"} == _BGP_KEYS and isinstance(bgp["neighbors"], list)):
        return False
    if not all(isinstance(item, dict) and item.keys() == {"address", "as"} for item in bgp["neighbors"]):
        return False
    return all(str(item["as"]).isdecimal() for item in (bgp, *bgp["neighbors"]))


def _list_bgp_problems(bgp: Mapping[str, Any], announced: Sequence[str], listen: Sequence[str]) -> Iterator[str]:
    networks = [ip_network(text) for text in to_strings(bgp["networks"])]
    versions = {ip_address(str(item["address"])).version for item in bgp["neighbors"]}
    for text in dict.fromkeys(announced):
        if not all(any(address in network for network in networks) for address in ip_network(text)):
            yield f"networks must include {text}, or it is not announced"
    for version in sorted({ip_address(address).version for address in listen} - versions):
        yield f"IPv{version} services need a neighbor with an IPv{version} address"
    if any(int(item["as"]) == int(bgp["as"]) for item in bgp["neighbors"]):
        yield "a neighbor needs another AS number than the gateway, or it would reject the backup routes"
