"""A fake DNS resolver that replaces the system resolver in tests."""

import socket
from collections import Counter

import pytest

from rocinante.net.resolver import RESOLVER, IpAddresses


class FakeDns(dict[str, tuple[str, ...]]):
    """Maps host names to addresses, and can be modified at any time. Implements `rocinante.net.resolver.LookUp`."""

    def __init__(self, **records: str) -> None:
        super().__init__({name: tuple(addresses.split()) for name, addresses in records.items()})
        self.lookups: Counter[str] = Counter()

    def __call__(self, host: str) -> IpAddresses:
        self.lookups[host] += 1
        if host not in self:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return self[host]


def install_fake_dns(monkeypatch: pytest.MonkeyPatch, **records: str) -> FakeDns:
    """Makes the resolver of this process resolve only the given host names."""
    dns = FakeDns(**records)
    monkeypatch.setattr(RESOLVER, "_lookup_function", dns)
    monkeypatch.setattr(RESOLVER, "_cache_ttl_s", 0.0)
    return dns
