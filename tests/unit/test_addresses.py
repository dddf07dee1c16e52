"""Tests that the shortcuts for IPv4 addresses agree with `ipaddress`."""

import ipaddress

import pytest

from rocinante.config.parsers import _is_unusable_address
from rocinante.identity import is_ip, normalize_address


@pytest.mark.parametrize("text", ["1.2.3", "1.2.3.4.5", "1.2.3.256", "01.2.3.4", "1..3.4", "1.2.3.4.", "1.2.3.\u0664"])
def test_text_that_resembles_an_ipv4_address_is_rejected(text):
    assert not is_ip(text)
    with pytest.raises(ValueError, match="not"):
        normalize_address(text)


def test_ipv4_address_is_unusable_if_unspecified_multicast_or_broadcast():
    for text in (f"{first}.{rest}" for first in range(256) for rest in ("0.0.0", "0.0.1", "255.255.255")):
        address = ipaddress.IPv4Address(text)
        assert normalize_address(text) == str(address)
        assert _is_unusable_address(text) == (
            address.is_unspecified or address.is_multicast or int(address) == 2**32 - 1
        )
