"""Fuzz target for the IPVS agent: sync datagrams, through flow records, and back to the kernel."""

from typing import Final

from rocinante.agents.ipvs.record_conversion import entries_to_records, record_to_cut_entry, record_to_entry
from rocinante.agents.ipvs.sync_protocol import MalformedDatagram, decode_datagram, encode_datagram
from rocinante.flows.value import unpack_record
from tests.fuzz.targets import FuzzTarget
from tests.support.ipvs_kernel import build_datagram, connection, template, udp_flow

NOW_MS: Final = 1_700_000_000_000


def fuzz_sync_datagram(data: bytes) -> None:
    """Decodes a datagram as it is, and with a corrected size. Every record must be valid, because the node would reject
    its whole batch, and must survive a round trip."""
    for datagram in (data, data[:2] + len(data).to_bytes(2) + data[4:]):
        try:
            entries = decode_datagram(datagram)
        except MalformedDatagram:
            continue
        for key, value in entries_to_records(entries, 7, NOW_MS, 0):
            record = unpack_record(key, value)
            assert len(decode_datagram(encode_datagram([record_to_cut_entry(key, value, 0)]))) == 1
            if 0 < record.deadline_ms - NOW_MS < 1000 * 2**31:
                encoded = encode_datagram([record_to_entry(key, value, NOW_MS, displace=True)])
                assert entries_to_records(decode_datagram(encoded), 7, NOW_MS, 0) == [(key, value)]


def sync_datagram_seeds() -> list[bytes]:
    ipv6 = connection(client="2001:db8::2", virtual="2001:db8::1", server="2001:db8::3")
    with_options = template(options=b"\x02\x03abc\x03\x03sip")
    return [build_datagram(entries) for entries in ([connection()], [ipv6, udp_flow()], [with_options, template()])]


TARGETS: Final = [FuzzTarget("ipvs_sync", fuzz_sync_datagram, sync_datagram_seeds, 512, 300)]
