"""Parsing of the IPVS files in /proc, whose samples have the format of Linux 6.1."""

from pathlib import Path

import pytest

from rocinante.agents.ipvs.kernel_state import IpvsKernel, read_jiffies_per_s
from rocinante.agents.ipvs.record_conversion import entries_to_records
from rocinante.flows import FlowFlag
from rocinante.flows.value import unpack_record

V6 = "2001:0db8:0000:0000:0000:0000:0000:00"
SERVICES = f"""\
IP Virtual Server version 1.2.1 (size=4096)
Prot LocalAddress:Port Scheduler Flags
  -> RemoteAddress:Port Forward Weight ActiveConn InActConn
TCP  C0000201:0050 rr persistent 150000 FFFFFFFF
  -> 0A010015:0050      Masq    1      1          0
TCP  [{V6}01]:0050 rr
  -> [{V6}21]:0050      Tunnel  1      0          0
FWM  00000007 rr persistent 150000 FFFFFFFF
  -> 0A010016:0000      Route   1      0          0
"""
CONNECTIONS = f"""\
Pro FromIP   FPrt ToIP     TPrt DestIP   DPrt State       Origin Expires
TCP C0000202 9C40 C0000201 0050 0A010015 0050 ESTABLISHED LOCAL      899
TCP C0000202 0000 C0000201 0050 0A010015 0050 ASSURED     SYNC       599
TCP {V6}02 9C40 {V6}01 0050 {V6}21 0050 FIN_WAIT    LOCAL      100
UDP C0000202 9C41 C0000201 0035 0A010016 0035 UDP         LOCAL      299
IP  C0000202 0000 00000007 0000 0A010016 0000 NONE        LOCAL      599
SCTP C0000202 9C42 C0000201 0055 0A010017 1F95 ESTABLISHED LOCAL      899
TCP C0000202 9C43 C0000201 0050 0A010015 0050 SYN_RECV    LOCAL       59
TCP C0000202 9C44 C0000201 0050 0A010015 0050 CLOSE       LOCAL        0
"""


@pytest.fixture
def kernel(tmp_path: Path) -> IpvsKernel:
    (tmp_path / "net").mkdir()
    (tmp_path / "net/ip_vs").write_text(SERVICES)
    (tmp_path / "net/ip_vs_conn_sync").write_text(CONNECTIONS)
    return IpvsKernel(tmp_path)


def test_scan_infers_method_and_mark_from_services(kernel: IpvsKernel) -> None:
    ((local, installed),) = kernel.scan_connections(kernel.read_services())
    records = [unpack_record(*pair) for pair in entries_to_records([*local, *installed], 0, 0, 0)]
    assert [
        (str(record.backend), bool(record.flags & FlowFlag.NAT_DST), record.mark, record.deadline_ms // 1000)
        for record in records
    ] == [
        ("10.1.0.21:80", True, 0, 899),
        ("[2001:db8::21]:80", False, 0, 100),
        ("10.1.0.22:53", False, 7, 299),
        ("10.1.0.22:0", False, 7, 599),
        ("10.1.0.23:8085", True, 0, 899),
        ("10.1.0.21:80", True, 0, 597),
    ]


def test_scan_joins_lines_across_pages(kernel: IpvsKernel) -> None:
    (kernel.proc / "net/ip_vs_conn_sync").write_text(CONNECTIONS * 100)
    assert sum(len(local) for local, _ in kernel.scan_connections(kernel.read_services())) == 500


def test_services_are_read_across_pages(kernel: IpvsKernel) -> None:
    servers = "".join(f"  -> 0A02{number:04X}:0000      Route   1      1          0\n" for number in range(500))
    (kernel.proc / "net/ip_vs").write_text(SERVICES + servers)
    assert kernel.read_services().connection_count == 501


def test_services_have_addresses_timeouts_and_connection_count(kernel: IpvsKernel) -> None:
    services = kernel.read_services()
    assert sorted(map(len, services.addresses)) == [4, 16]
    assert list(services.persistence_s.values()) == [150_000 // read_jiffies_per_s()] * 2
    assert services.connection_count == 1


@pytest.mark.parametrize(("source", "can_send"), [("0100007F", True), ("010200C0", False)])
def test_master_daemon_counts_only_with_local_source_address(kernel: IpvsKernel, source: str, can_send: bool) -> None:
    (kernel.proc / "net/udp").write_text(f"  1: {source}:9C40 510000E0:2290 01 00000000:00000000 0 0 0 0 7 2 0 0\n")
    assert kernel.has_master_daemon() == can_send
