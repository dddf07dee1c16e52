"""Remembers the return addresses of the other gateways, which the cluster has from their reports."""

import ipaddress
from collections.abc import Container, Iterable
from contextlib import suppress

from rocinante.agents.gateway.constants import RETURN_ADDRESSES_MAX
from rocinante.agents.state_file import AgentStateStorage
from rocinante.flows import FlowError, format_address, parse_address
from rocinante.flows.key import unmap_address


def parse_return_address(text: str) -> bytes:
    """Raises FlowError."""
    packed = unmap_address(parse_address(text, "return-address"))
    address = ipaddress.ip_address(packed)
    if address.is_unspecified or address.is_loopback or address.is_multicast or address.is_link_local:
        raise FlowError("return-address", f"{address} cannot be routed to a gateway")
    return packed


class KnownReturnAddresses:
    """A gateway's own former address counts as another's, because its older flows still have it."""

    def __init__(self, own: frozenset[bytes], storage: AgentStateStorage) -> None:
        self.own = own
        self._storage = storage
        saved = storage.read().get("addresses")
        self._saved = _parse_valid(saved if isinstance(saved, list) else ())
        self.others = self._saved - own

    def update(self, reported: Iterable[str], used: Container[bytes] | None) -> None:
        """Adopts the cluster's list. An address that it lacks stays while flows use it, or `used` is unknown."""
        kept = {address for address in self.others if used is None or address in used}
        addresses = [*kept, *sorted(_parse_valid(reported) - self.own - kept)]
        self.others = frozenset(addresses[:RETURN_ADDRESSES_MAX])
        if self._saved != self.others | self.own:
            self._saved = self.others | self.own
            self._storage.write({"addresses": sorted(map(format_address, self._saved))})


def _parse_valid(texts: Iterable[object]) -> frozenset[bytes]:
    addresses = set()
    for text in texts:
        with suppress(FlowError):
            addresses.add(parse_return_address(str(text)))
    return frozenset(addresses)
