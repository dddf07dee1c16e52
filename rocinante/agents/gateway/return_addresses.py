"""Parses and formats return addresses, and remembers the other gateways', which the cluster has from their reports.

A gateway with a *prefix* has each of its addresses, with a host route for each. Unlike a route for the whole prefix,
those cannot lose against a longer backup route, such as that of an address that the gateway had before. The *first*
address stands for the gateway in the probes. The others are its *aliases*."""

import ipaddress
from collections.abc import Container, Iterable, Iterator, Set
from contextlib import suppress
from functools import lru_cache

from rocinante.agents.gateway.constants import RETURN_ADDRESSES_MAX
from rocinante.agents.state_file import AgentStateStorage
from rocinante.backends.constants import RETURN_PREFIX_ADDRESSES_MAX
from rocinante.flows import FlowError, format_address, parse_address
from rocinante.flows.key import unmap_address

type Prefix = tuple[bytes, ...]
"""Its addresses in ascending order. A single address is a prefix too."""


def parse_return_address(text: str) -> bytes:
    """Raises FlowError."""
    packed = unmap_address(parse_address(text, "return-address"))
    address = ipaddress.ip_address(packed)
    if address.is_unspecified or address.is_loopback or address.is_multicast or address.is_link_local:
        raise FlowError("return-address", f"{address} cannot be routed to a gateway")
    return packed


@lru_cache(maxsize=2 * RETURN_ADDRESSES_MAX)  # each round of the upkeep reads the same texts
def parse_return_prefix(text: str) -> Prefix:
    """Accepts IP and IP/LENGTH. Raises FlowError."""
    address, slash, length = text.partition("/")
    first = parse_return_address(address)
    bits = 8 * len(first)
    lengths = range(bits + 1 - RETURN_PREFIX_ADDRESSES_MAX.bit_length(), bits + 1)
    if slash and length not in map(str, lengths):
        raise FlowError(
            "return-address",
            f"{text} needs a length from {lengths[0]} to {bits}: a gateway can have {RETURN_PREFIX_ADDRESSES_MAX} "
            "addresses of each family",
        )
    network = ipaddress.ip_network((first, int(length or bits)), strict=False)
    if network.network_address.packed != first:
        raise FlowError("return-address", f"{text} is not the first address of its prefix: use {network}")
    return tuple(item.packed for item in network)


def format_prefix(prefix: Prefix) -> str:
    length = 8 * len(prefix[0]) + 1 - len(prefix).bit_length()
    return format_address(prefix[0]) + (f"/{length}" if len(prefix) > 1 else "")


def split_prefixes(own: Iterable[bytes]) -> list[Prefix]:
    """Returns the prefix of each family among one gateway's addresses."""
    addresses = sorted(own)
    return [prefix for size in (4, 16) if (prefix := tuple(item for item in addresses if len(item) == size))]


def describe_own_addresses(own: Iterable[bytes]) -> tuple[str, ...]:
    """Returns each prefix and its first address for the reports, which have no capacity for the aliases."""
    prefixes = split_prefixes(own)
    return tuple(sorted({format_prefix(item) for prefix in prefixes for item in (prefix, prefix[:1])}))


def select_used(texts: Iterable[str], used: Container[bytes]) -> set[str]:
    """Returns the prefixes that have an address in `used`."""
    return {format_prefix(prefix) for prefix in _parse_valid(texts) if any(item in used for item in prefix)}


class KnownReturnAddresses:
    """A gateway's own former address counts as another's, because its older flows still have it."""

    def __init__(self, own: frozenset[bytes], storage: AgentStateStorage) -> None:
        self.own = own
        self._storage = storage
        self._saved = storage.read()
        self.uses_aliases = self._saved.get("uses_aliases") is True
        """Whether new flows may get an alias, because every gateway would continue them."""
        saved = self._saved.get("addresses")
        self._adopt(sorted(_parse_valid(saved if isinstance(saved, list) else ())))

    def update(self, reported: Iterable[str], used: Container[bytes] | None) -> None:
        """Adopts the cluster's list. A prefix that it lacks stays while flows use it, or `used` is unknown."""
        kept = {prefix for prefix in self._prefixes if used is None or any(item in used for item in prefix)}
        self._adopt([*sorted(kept), *sorted(set(_parse_valid(reported)) - kept)])
        texts = sorted(map(format_prefix, {*self._prefixes, *split_prefixes(self.own)}))
        saved: dict[str, object] = {"addresses": texts, "uses_aliases": self.uses_aliases}
        if saved != self._saved:
            self._saved = saved
            self._storage.write(saved)

    def list_used(self, used: Set[bytes]) -> tuple[str, ...]:
        """Returns the others' prefixes that have an address in `used`. Thread-safe."""
        foreign = used - self.own
        return tuple(sorted(format_prefix(prefix) for prefix in self._prefixes if not foreign.isdisjoint(prefix)))

    def _adopt(self, candidates: Iterable[Prefix]) -> None:
        """Keeps the first candidates that fit the limit."""
        foreign = [prefix for prefix in candidates if not self.own.issuperset(prefix)]
        firsts = {prefix[0] for prefix in foreign if len(prefix) > 1}
        prefixes = [prefix for prefix in foreign if len(prefix) > 1 or prefix[0] not in firsts][:RETURN_ADDRESSES_MAX]
        self._prefixes = prefixes
        self.others = frozenset(address for prefix in prefixes for address in prefix) - self.own
        unaliased = {prefix[0] for prefix in prefixes} - self.own | {item[0] for item in split_prefixes(self.own)}
        self.aliases = (self.own | self.others) - unaliased
        """The gateway's own, and the others'."""


def _parse_valid(texts: Iterable[object]) -> Iterator[Prefix]:
    for text in texts:
        with suppress(FlowError):
            yield parse_return_prefix(str(text))
