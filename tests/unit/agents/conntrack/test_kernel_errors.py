"""Tests that each request rejected by a kernel without some feature produces a specific, actionable warning."""

import errno
import struct

import pytest

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.netlink import ATTRIBUTE, align_length
from rocinante.agents.conntrack.request_encoder import (
    encode_create,
    encode_delete,
    encode_lookup,
    encode_set_liberal,
    encode_set_timeout,
    encode_update,
)
from rocinante.agents.conntrack.sysctl import ConntrackWarningReporter
from rocinante.flows.extensions import ExtensionKind, pack_extensions
from tests.support.conntrack_entries import entry

TUPLE, ZONE, HELP, NAT_SRC = 1, 18, 5, 6


def attribute_types(message: bytes) -> set[int]:
    kinds, offset = set(), netlink.HEADER_BYTES + 4
    while offset < len(message):
        length, kind = ATTRIBUTE.unpack_from(message, offset)
        kinds.add(kind & 0x3FFF)
        offset += align_length(length)
    return kinds


class KernelWithoutFeature:
    """A fake netlink socket that rejects all messages with one of the `missing` attributes. `accepted` holds the
    attribute types of all other messages."""

    def __init__(self, *missing: int, error: int = errno.EOPNOTSUPP) -> None:
        self.missing, self.error = set(missing), error
        self.accepted: list[set[int]] = []
        self._responses: list[bytes] = []

    def __call__(self, groups: int = 0, *, bpf_filter: bytes = b"", buffer_bytes: int = 0) -> KernelWithoutFeature:
        return self

    def send(self, data: bytes, /) -> int:
        for header in netlink.split_messages(data):
            kinds = attribute_types(header.data)
            if kinds & self.missing:
                error_payload = struct.pack("=i", -self.error) + header.data[: netlink.HEADER_BYTES]
                self._responses.append(netlink.encode_request(netlink.ERROR, 0, error_payload))
            else:
                self.accepted.append(kinds)
        return len(data)

    def recv(self, size: int, /) -> bytes:
        if not self._responses:
            raise BlockingIOError
        return self._responses.pop(0)

    def getsockname(self) -> tuple[int, int]:
        return 1, 0

    def fileno(self) -> int:
        return -1

    def close(self) -> None:
        pass


def install_warnings(source: ConntrackEntry, kernel: KernelWithoutFeature) -> list[str]:
    lines: list[str] = []
    installer = CtnetlinkClient(kernel)
    installer.create([source])
    ConntrackWarningReporter(lines.append).check_counters(installer.failed, 0, 1_000.0)
    return lines


@pytest.mark.parametrize("zone", [0, 7])
def test_requests_omit_zone_attribute_for_zone_0(zone: int) -> None:
    source = entry(zone=zone)
    requests = [encode_create(source, 0), encode_update(source, 0), encode_delete(source), encode_delete(source, True)]
    requests += [encode_lookup(source), encode_set_liberal(source), encode_set_timeout(source, 5)]
    assert [ZONE in attribute_types(request) for request in requests] == [bool(zone)] * len(requests)


def test_missing_zone_support_rejects_only_zoned_flows() -> None:
    assert install_warnings(entry(), KernelWithoutFeature(ZONE)) == []
    (line,) = install_warnings(entry(zone=7), KernelWithoutFeature(ZONE))
    assert "the kernel has no conntrack zone support" in line


def test_missing_nat_support_suggests_module() -> None:
    for zone in (0, 7):
        (line,) = install_warnings(entry(zone=zone), KernelWithoutFeature(NAT_SRC))
        assert "load the nf_nat module" in line


def test_flow_is_installed_when_kernel_lacks_conntrack_helper() -> None:
    kernel = KernelWithoutFeature(HELP)
    assert install_warnings(entry()._replace(extras=pack_extensions({ExtensionKind.HELPER: b"ftp"})), kernel) == []
    assert len(kernel.accepted) == 1


def test_full_hash_bucket_suggests_more_buckets() -> None:
    (line,) = install_warnings(entry(), KernelWithoutFeature(TUPLE, error=errno.ENOSPC))
    assert "nf_conntrack_buckets" in line


def test_update_succeeds_despite_label_error() -> None:
    """If no rule uses labels, the kernel also returns ENOSPC, but only after it has applied the rest of the update."""
    installer = CtnetlinkClient(KernelWithoutFeature(TUPLE, error=errno.ENOSPC))
    assert installer.change([entry()]) == {}
    assert not installer.failed
