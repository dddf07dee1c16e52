"""Tests of the agent with a real conntrack table. `test_kernel.py` runs them in a network namespace.

The node and the agent run in this process, so that tests can read the agent's metrics. Timeouts are shorter than in
production."""

import errno
import io
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from rocinante import limits
from rocinante.agents import writer
from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack import consistency_check, constants, ctnetlink, helper_monitor, packet_hold
from rocinante.agents.conntrack.agent import ConntrackAgent, ConntrackOptions
from rocinante.agents.conntrack.ctnetlink import ConntrackEventReader, ConntrackTableDumper, CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.orphans import Orphans
from rocinante.agents.conntrack.packet_hold import NetfilterQueue
from rocinante.agents.conntrack.record_codec import entry_to_record, record_to_entry
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.agents.conntrack.sysctl import check_sysctls
from rocinante.agents.conntrack.table_scanner import TableScanner
from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.runner import AgentDriver
from rocinante.agents.writer import ClientFlowCluster
from rocinante.client import Client
from rocinante.flows import (
    FlowRecord,
    TcpState,
    encode_batch,
    iter_pairs,
    parse_address,
    unpack_record,
    validate_batch,
)
from rocinante.flows.extensions import ExtensionKind, unpack_extensions
from rocinante.flows.extensions import mark_as_cut as cut_record
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.tools.netns.gateway import SERVER, SERVER_V6
from rocinante.tools.netns.network import NamespaceHost
from tests.e2e.demo import transfer
from tests.integration.agents.sniffer_process import FlowServer
from tests.support.conntrack_entries import entry
from tests.support.polling import wait_until
from tests.support.tools import requires

WAIT_TIMEOUT_S = 30.0


class AgentThread:
    """A conntrack agent that runs in a thread. Unknown attributes are read from its metrics."""

    def __init__(
        self,
        served: FlowServer,
        directory: Path,
        install: InstallMode,
        scope: ReplicationScope,
        timeout_s: float,
        hold: int | None,
    ) -> None:
        self.control = directory / "control"
        self.output = io.StringIO()
        client = Client(served.endpoint, discover=False, timeout_s=timeout_s)
        options = ConntrackOptions(scope, install, self.control, "127.0.0.1:9435", hold)
        report = ProgressPrinter(self.output, interval_s=float("inf"))
        agent = ConntrackAgent(ClientFlowCluster(client, timeout_s), options, report.print_line, HostClock())
        self.driver, self.gateway = AgentDriver(agent, report, options.control, options.metrics), agent.gateway
        self.thread = threading.Thread(target=self.driver.run)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.driver.collect_metrics(), name)


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "SCAN_INTERVAL_S", 0.2)
    monkeypatch.setattr(constants, "FINAL_FLUSH_S", 0.5)
    monkeypatch.setattr(consistency_check, "AUDIT_SETTLED_S", 0.0)


@pytest.fixture
def external_client() -> Iterator[CtnetlinkClient]:
    """A ctnetlink client that acts as another process modifying the conntrack table. It empties the table on
    teardown."""
    client = CtnetlinkClient()
    yield client
    client.delete(dump_table())
    client.close()


def dump_table() -> list[ConntrackEntry]:
    """Returns the kernel's conntrack entries, excluding loopback connections."""
    entries: list[ConntrackEntry] = []
    dump = ConntrackTableDumper()
    dump.start()
    while dump.running:
        entries += dump.read()
    dump.close()
    return [item for item in entries if item.source[:1] != b"\x7f"]


@contextmanager
def run_agent(
    served: FlowServer,
    directory: Path,
    install: InstallMode = InstallMode.ON_TAKEOVER,
    scope: ReplicationScope | None = None,
    timeout_s: float = 2.0,
    hold: int | None = None,
) -> Iterator[AgentThread]:
    agent = AgentThread(served, directory, install, scope or ReplicationScope(), timeout_s, hold)
    agent.thread.start()
    try:
        wait_until(lambda: agent.ready, "the agent is ready")
        yield agent
    finally:
        agent.driver.stop()
        agent.thread.join()


def remote_record(source: ConntrackEntry, **fields: object) -> FlowRecord:
    """Returns the record that another gateway would write for a connection."""
    flow_record = unpack_record(*entry_to_record(source, int(time.time() * 1000) - 1, 15_000))
    for name, value in fields.items():
        setattr(flow_record, name, value)
    return flow_record


def make_entries(count: int) -> list[ConntrackEntry]:
    return [entry(f"192.0.2.{1 + number // 250}:{1000 + number} > 203.0.113.9:443") for number in range(count)]


def test_agent_replicates_connection_lifecycle(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    before, during = entry("192.0.2.1:1 > 203.0.113.9:443"), entry("192.0.2.2:2 > 203.0.113.9:443")
    external_client.create([before])
    with run_agent(flow_server, tmp_path):
        external_client.create([during, entry("127.0.0.1:5 > 203.0.113.9:443")])
        flow_server.wait_for(lambda texts: len(texts) == 2)
        assert [str(item.reply) for item in flow_server.flows()] == [
            "tcp 203.0.113.9:443 > 198.51.100.1:1",
            "tcp 203.0.113.9:443 > 198.51.100.1:2",
        ]
        external_client.change([before._replace(tcp_state=5)])
        flow_server.wait_for(lambda texts: any("CLOSE_WAIT" in text for text in texts))
        external_client.change([before._replace(tcp_state=7), during._replace(timeout_s=1)])
        flow_server.wait_for(lambda texts: any("TIME_WAIT" in text for text in texts))
        external_client.change([before._replace(tcp_state=8, timeout_s=1)])
        flow_server.wait_for(lambda texts: not texts)


def test_flow_ends_if_its_entry_expires_while_a_dump_waits_to_be_read(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection, start_scan = entry(), TableScanner.start

    def expire_during_scan(scanner: TableScanner) -> None:
        monkeypatch.setattr(TableScanner, "start", start_scan)
        external_client.change([connection._replace(timeout_s=1)])
        start_scan(scanner)
        wait_until(lambda: not dump_table(), "the entry has expired")

    with run_agent(flow_server, tmp_path):
        external_client.create([connection])
        flow_server.wait_for(lambda texts: len(texts) == 1)
        monkeypatch.setattr(TableScanner, "start", expire_during_scan)
        flow_server.wait_for(lambda texts: not texts)


def test_takeover_installs_remote_flows(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    virtual = parse_address("198.51.100.1", "")
    stale = entry("192.0.2.1:1000 > 203.0.113.9:443", mark=5, timeout_s=100)
    handshake = entry("192.0.2.9:999 > 203.0.113.9:443", tcp_state=1, status=8)
    with run_agent(flow_server, tmp_path, scope=ReplicationScope(frozenset({virtual}))) as agent:
        external_client.create([handshake, stale])
        flow_server.wait_for(lambda texts: len(texts) == 1)
        assert flow_server.flows()[0].mark == 5, "an incomplete handshake must not be replicated"
        expired = remote_record(make_entries(5)[4], deadline_ms=1)
        closed = remote_record(make_entries(5)[3], tcp_state=TcpState.TIME_WAIT)
        flow_server.client.flows.put([*map(remote_record, make_entries(3)), closed, expired])
        wait_until(lambda: agent.others == 4, "the agent has received the remote flows")
        external_client.delete([handshake])
        assert len(dump_table()) == 1, "a standby gateway must only update existing entries"
        status, response = send_control_request(agent.control, "POST", "/takeover", WAIT_TIMEOUT_S)
        assert (status, response["installed"]) == (200, 2)
        installed = sorted(dump_table())
        assert [item._replace(status=item.status & 0x16, timeout_s=300) for item in installed] == [
            item._replace(status=0x16, timeout_s=300, has_counters=True) for item in make_entries(3)
        ]
        assert all(290 <= item.timeout_s <= 316 for item in installed[1:])
        assert installed[0].timeout_s > 400_000, (
            "an established connection has a timeout of days, regardless of its last event"
        )


def test_always_install_mode_applies_remote_flow_changes_to_kernel(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    flow = entry(tcp_state=2)
    with run_agent(flow_server, tmp_path, InstallMode.ALWAYS):
        flow_server.client.flows.put(remote_record(flow))
        wait_until(lambda: [item.tcp_state for item in dump_table()] == [2], "the flow is installed")
        flow_server.client.flows.put(remote_record(flow._replace(tcp_state=3)))
        wait_until(lambda: [item.tcp_state for item in dump_table()] == [3], "the state change is applied")
        flow_server.client.flows.put(remote_record(flow._replace(tcp_state=1, mark=7)))
        flow_server.client.flows.put(remote_record(flow._replace(tcp_state=3, mark=9)))
        wait_until(
            lambda: [(item.tcp_state, item.mark) for item in dump_table()] == [(3, 9)],
            "the TCP state has not regressed",
        )

        def has_final_timeout() -> bool:
            if flow_server.flows():  # a write by the agent may have been in flight
                flow_server.client.flows.delete(remote_record(flow))
            return [item.timeout_s <= 30 for item in dump_table()] == [True]

        wait_until(has_final_timeout, "the entry has its short final timeout")


def test_externally_deleted_entries_are_reinstalled_if_all_gateways_are_active(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    local, remote = make_entries(2)
    with run_agent(flow_server, tmp_path, InstallMode.ALWAYS) as agent:
        external_client.create([local])
        flow_server.client.flows.put(remote_record(remote))
        wait_until(lambda: len(dump_table()) == 2, "both entries exist")
        flow_server.wait_for(lambda texts: len(texts) == 2)
        external_client.delete([local, remote])
        scan_number = agent.gateway._local_flows.table.scan_number
        wait_until(lambda: agent.gateway._local_flows.table.scan_number > scan_number + 3, "several more table scans")
        assert {item[:4] for item in dump_table()} == {local[:4], remote[:4]}
        flow_server.wait_for(lambda texts: sum("ESTABLISHED" in text for text in texts) == 2)
        flow_server.client.flows.put(make_cut_record(remote_record(local)))
        wait_until(lambda: len(dump_table()) == 1, "the remote cut is applied")
        assert agent.cut == 1


def test_restarted_agent_keeps_live_flows_and_removes_closed_ones(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    scope = ReplicationScope(frozenset({parse_address("10.1.0.1", "")}))  # an address of this host
    surviving, ending = make_entries(4)[:2], make_entries(4)[2:]
    with run_agent(flow_server, tmp_path, scope=scope) as agent:
        external_client.create([*surviving, *ending])
        flow_server.wait_for(lambda texts: len(texts) == 4)
        gateway = agent.gateway
        wait_until(lambda: not agent.waiting, "all flows are written")
        wait_until(
            lambda: gateway._scanner.has_scanned and not gateway._flow_installer.is_installing,
            "all flows are installed",
        )
    external_client.delete(ending)
    created, destroyed = list[ConntrackEntry](), list[ConntrackEntry]()
    events = ConntrackEventReader(0)
    with run_agent(flow_server, tmp_path, InstallMode.ALWAYS, scope=scope) as agent:
        flow_server.wait_for(lambda texts: len(texts) == 2)
        scan_number = agent.gateway._local_flows.table.scan_number
        wait_until(lambda: agent.gateway._local_flows.table.scan_number > scan_number + 3, "several more table scans")
        events.read(created.append, lambda entry, _by: destroyed.append(entry))
    events.close()
    assert not destroyed
    assert not [entry for entry in created if entry.source_port in (1_002, 1_003)]
    assert len(dump_table()) == 2


def test_connection_that_ends_after_a_new_master_has_stopped_its_agent_does_not_return(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    scope = ReplicationScope(frozenset({parse_address("10.1.0.77", "")}))
    surviving, ending, copied = make_entries(3)
    flow_server.client.flows.put(remote_record(copied))
    try:
        with run_agent(flow_server, tmp_path, scope=scope) as agent:
            subprocess.run(["ip", "address", "add", "10.1.0.77/32", "dev", "lan0"], check=True)
            wait_until(lambda: dump_table() and not agent.gateway.is_taking_over, "the takeover has finished")
            external_client.create([surviving, ending])
            flow_server.wait_for(lambda texts: len(texts) == 3)
        external_client.delete([ending, copied])
        with run_agent(flow_server, tmp_path, scope=scope) as agent:
            wait_until(lambda: not agent.gateway.is_taking_over, "all flows are installed")
            assert [item[:4] for item in dump_table()] == [surviving[:4]]
            flow_server.wait_for(lambda texts: len(texts) == 1)
    finally:
        subprocess.run(["ip", "address", "delete", "10.1.0.77/32", "dev", "lan0"], check=True)


def make_cut_record(source: FlowRecord) -> FlowRecord:
    now_ms = int(time.time() * 1000)
    return unpack_record(source.original.key(), cut_record(*pack_key_value(source), now_ms, now_ms, 60_000))


def pack_key_value(source: FlowRecord) -> tuple[bytes, bytes]:
    (batch,) = encode_batch([source])
    ((key, value),) = iter_pairs(batch, validate_batch(batch, records_max=1, bytes_max=1_000))
    return key, value


def test_audit_lowers_replication_coverage_when_cluster_lacks_flows(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The flows are deleted without the agent noticing. Its audit detects that, lowers the coverage, and writes them
    again."""
    with run_agent(flow_server, tmp_path) as agent:
        external_client.create(make_entries(40))
        flow_server.wait_for(lambda texts: len(texts) == 40)
        wait_until(
            lambda: agent.coverage == 1.0 and agent.gateway._auditor.result.compared == 40, "coverage is complete"
        )
        coverages = []
        original_finish = consistency_check.FlowAuditor.finish_audit

        def recording_finish(self: consistency_check.FlowAuditor) -> None:
            original_finish(self)
            coverages.append(self.result.coverage)

        monkeypatch.setattr(consistency_check.FlowAuditor, "finish_audit", recording_finish)
        # Otherwise the flows are rewritten immediately.
        monkeypatch.setattr(Orphans, "handle_deleted_records", lambda _self, _keys: None)
        flow_server.client.flows.delete([remote_record(item) for item in make_entries(10)])
        wait_until(lambda: 0.75 in coverages, "coverage drops")
        flow_server.wait_for(lambda texts: len(texts) == 40)
        wait_until(lambda: agent.coverage == 1.0, "coverage is complete again")


def test_rescan_recovers_events_lost_to_overflow(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ctnetlink, "EVENTS_BUFFER_BYTES", 4_096)
    with run_agent(flow_server, tmp_path) as agent:
        monkeypatch.setattr(constants, "SCAN_INTERVAL_S", 1000.0)
        wait_until(lambda: agent.gateway._scanner.due_s > time.monotonic() + 500, "the long scan interval takes effect")
        external_client.create(make_entries(2_000))
        wait_until(lambda: agent.overruns, "the event buffer overflows")
        wait_until(lambda: flow_server.client.flows.count().flows == 2_000, "all flows are written")
        assert "the conntrack event buffer overflowed" in agent.output.getvalue()


def test_agent_works_without_events_and_enables_accounting(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    settings = {Path("/proc/sys/net/netfilter", f"nf_conntrack_{name}"): name for name in ("events", "acct")}
    before = {path: path.read_text() for path in settings}
    for path in settings:
        path.write_text("0")
    try:
        with run_agent(flow_server, tmp_path):
            assert {name: path.read_text() for path, name in settings.items()} == {"events": "0\n", "acct": "1\n"}
            assert [line for line in check_sysctls() if "set net.netfilter.nf_conntrack_events=1" in line]
            external_client.create(make_entries(3))
            flow_server.wait_for(lambda texts: len(texts) == 3)
    finally:
        for path, text in before.items():
            path.write_text(text)


def test_missing_capability_prints_one_actionable_line(tmp_path: Path) -> None:
    command = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", sys.executable, "-m", "rocinante.cli.main"]
    command += ["-c", "127.0.0.1:35001", "agent", "conntrack", "--control", str(tmp_path / "control")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False)
    line = (
        "rocinante: agent conntrack: no permission to read the conntrack table: "
        "run the agent as root or with CAP_NET_ADMIN\n"
    )
    assert (result.returncode, result.stderr) == (1, line)


def test_rejected_entries_are_counted_and_logged_once(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = {0xBAD1: errno.ENOMEM, 0xBAD2: errno.EINVAL}
    send = CtnetlinkClient.send

    def rejecting_send(self: CtnetlinkClient, requests: list[bytes]) -> dict[int, int]:
        rejected = {
            number: error
            for number, request in enumerate(requests)
            for mark, error in errors.items()
            if mark.to_bytes(4) in request
        }
        accepted = [request for number, request in enumerate(requests) if number not in rejected]
        return (send(self, accepted) if accepted else {}) | rejected

    monkeypatch.setattr(CtnetlinkClient, "send", rejecting_send)
    with run_agent(flow_server, tmp_path) as agent:
        valid, invalid = (
            make_entries(5)[:3],
            [item._replace(mark=mark) for item, mark in zip(make_entries(5)[3:], errors, strict=True)],
        )
        flow_server.client.flows.put([remote_record(item) for item in (*valid, *invalid)])
        wait_until(lambda: agent.others == 5, "the agent has received the remote flows")
        assert send_control_request(agent.control, "POST", "/takeover", WAIT_TIMEOUT_S)[1]["installed"] == 3
        wait_until(lambda: agent.refused >= 4, "the rejected entries are retried")
        external_client.create([entry("192.0.2.99:1 > 203.0.113.9:443")])
        flow_server.wait_for(lambda texts: len(texts) == 6)
        output = agent.output.getvalue()
    assert output.count("the conntrack table is full") == 1
    assert output.count("the kernel rejected flows from other gateways: Invalid argument") == 1


def test_flows_are_written_after_cluster_regains_capacity(
    flow_server: FlowServer,
    external_client: CtnetlinkClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(constants, "CLUSTER_FULL_BACKOFF_S", 0.2)
    monkeypatch.setattr(writer, "AGENT_RETRY_PAUSE_S_MAX", 0.2)
    monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 6)
    with run_agent(flow_server, tmp_path, timeout_s=0.5) as agent:
        external_client.create(make_entries(5))
        flow_server.wait_for(lambda texts: len(texts) == 5)
        external_client.create(make_entries(8)[5:])
        wait_until(
            lambda: "cannot write flows to the cluster (traffic is not affected)" in caplog.text,
            "the write failure is logged",
        )
        assert "at most 6 flows" in caplog.text
        assert agent.failures
        external_client.change([make_entries(1)[0]._replace(mark=7)])
        flow_server.wait_for(lambda _: flow_server.flows()[0].mark == 7)
        monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 100)
        flow_server.wait_for(lambda texts: len(texts) == 8)


def test_changes_are_coalesced_during_cluster_outage(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    with run_agent(flow_server, tmp_path) as agent:
        flow_server.server.set_serving(False)
        flow_server.server.stop(0.1)
        for mark in range(20):
            external_client.create([entry()]) if not mark else external_client.change([entry(mark=mark)])
        wait_until(lambda: agent.waiting == 1 and agent.failures, "one flow is pending and a write has failed")
        assert agent.coverage == 0.0
        wait_until(lambda: not agent.ready, "the agent is not ready")
        restarted_server = GrpcServer(flow_server.node, host="127.0.0.1", port=flow_server.server.port)
        restarted_server.start()
        restarted_server.set_serving(True)
        try:
            flow_server.wait_for(lambda texts: len(texts) == 1)
            assert flow_server.flows()[0].mark == 19
            wait_until(lambda: agent.ready and agent.coverage == 1.0, "the agent is ready again")
        finally:
            restarted_server.stop(0.5)


QUEUE_NUMBER = 35
FIREWALL_SCRIPT = """
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
for each in "iptables 10.2.0.1" "ip6tables fd00:2::1"; do
    set -- $each
    $1 -t nat $0 POSTROUTING -o wan0 -j SNAT --to-source $2
    $1 -t mangle $0 PREROUTING -m conntrack --ctdir REPLY -p tcp --tcp-flags SYN,ACK SYN,ACK \\
        -j NFQUEUE --queue-num 35 --queue-bypass
done
"""
CONNECT_SCRIPT = """
import socket, sys
there = socket.create_connection((sys.argv[1], 80), 30)
print("connected", flush=True)
sys.stdin.read()
"""
WAIT_FOR_SERVER_SCRIPT = """
import socket, sys, time
while socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET).connect_ex((sys.argv[1], 80)):
    time.sleep(0.01)
"""
"""A script that waits on the server's host until the server accepts connections."""


@requires("iptables")
def test_first_reply_is_held_until_flow_commits(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packet_hold, "HOLD_TIMEOUT_S", WAIT_TIMEOUT_S)
    user, server = (NamespaceHost(name, os.environ[f"ROCINANTE_TEST_{name.upper()}"]) for name in ("user", "server"))
    log = tmp_path / "log"

    def try_connect(address: str = SERVER) -> bool:
        process = user.start_python("-I", "-S", "-c", CONNECT_SCRIPT, address, log=log, pipe=True)
        assert process.stdout is not None
        return process.stdout.readline() == b"connected\n"

    subprocess.run(["/bin/sh", "-euc", FIREWALL_SCRIPT, "-A"], check=True)
    try:
        for address in (SERVER, SERVER_V6):
            server.start_python("-I", "-S", transfer.__file__, "serve", address, "80", log=log)
            server.run(sys.executable, "-I", "-S", "-c", WAIT_FOR_SERVER_SCRIPT, address)
        with run_agent(flow_server, tmp_path, hold=QUEUE_NUMBER) as agent:
            assert try_connect(SERVER), log.read_text()
            assert len(flow_server.flows()) == 1
            assert try_connect(SERVER_V6), log.read_text()
            assert [str(flow.reply).rpartition(":")[0] for flow in flow_server.flows()] == [
                "tcp 10.2.0.9:80 > 10.2.0.1",
                "tcp [fd00:2::9]:80 > [fd00:2::1]",
            ]
            assert agent.held
            assert not agent.held_in_vain
            with pytest.raises(AgentError, match="the queue is in use by another process"):
                NetfilterQueue(QUEUE_NUMBER)
            flow_server.server.set_serving(False)
            flow_server.server.stop(0.1)
            wait_until(lambda: not agent.ready, "the agent detects the outage")
            assert try_connect(), "packets must not be held while the cluster is unavailable"
        assert try_connect(), "packets must not be held after the agent has stopped"
    finally:
        for host in (user, server):
            host.kill()
        subprocess.run(["/bin/sh", "-euc", FIREWALL_SCRIPT, "-D"], check=True)


FTP_RULES = """
table ip ftp {
 ct helper control { type "ftp" protocol tcp; }
 chain helpers { type filter hook prerouting priority 0; tcp dport 21 ct helper set "control"; }
 chain sources { type nat hook postrouting priority 100; oifname "wan0" snat to 10.2.0.100; }
}
"""
"""The translated address is longer than the user's, so the helper lengthens each PORT command."""
ECHO_SERVER_SCRIPT = """
import socket
listener = socket.create_server(("", 21))
print("listening", flush=True)
connection, _ = listener.accept()
while data := connection.recv(1000):
    connection.sendall(data)
"""
ECHO_CLIENT_SCRIPT = """
import socket, sys
connection = socket.create_connection((sys.argv[1], 21), 30)
for line in sys.stdin.buffer:
    connection.sendall(line.rstrip() + b"\\r\\n")
    print(connection.recv(1000).decode().rstrip(), flush=True)
"""


@pytest.fixture
def send_ftp_command(tmp_path: Path) -> Iterator[Callable[[str], str]]:
    """Sends a line from the user's host through the kernel's FTP helper, and returns what the server received."""
    user, server = (NamespaceHost(name, os.environ[f"ROCINANTE_TEST_{name.upper()}"]) for name in ("user", "server"))
    clients: list[Any] = []

    def send(line: str) -> str:
        if not clients:
            clients.append(user.start_python("-I", "-S", "-c", ECHO_CLIENT_SCRIPT, SERVER, log=log, pipe=True))
        clients[0].stdin.write(f"{line}\n".encode())
        clients[0].stdin.flush()
        return str(clients[0].stdout.readline().decode().rstrip())

    log = tmp_path / "log"
    forwarding = Path("/proc/sys/net/ipv4/ip_forward")
    was_forwarding = forwarding.read_text()
    subprocess.run(["nft", "-f", "-"], input=FTP_RULES, text=True, check=True)
    subprocess.run(["ip", "address", "add", "10.2.0.100/24", "dev", "wan0"], check=True)
    try:
        forwarding.write_text("1")
        listener = server.start_python("-I", "-S", "-c", ECHO_SERVER_SCRIPT, log=log, pipe=True)
        assert listener.stdout is not None
        assert listener.stdout.readline() == b"listening\n", log.read_text()
        yield send
    finally:
        for host in (user, server):
            host.kill()
        forwarding.write_text(was_forwarding)
        subprocess.run(["ip", "address", "del", "10.2.0.100/24", "dev", "wan0"], check=True)
        subprocess.run(["nft", "delete table ip ftp"], check=True)


@pytest.mark.parametrize(
    "disabled",
    [(helper_monitor, "HELPER_CHECK_BATCH_SIZE", 0), (ctnetlink, "_EVENT_GROUPS", 0b111)],
    ids=["expectation", "turns"],
)
def test_adjustment_of_a_nat_helper_is_written_without_a_scan(
    flow_server: FlowServer,
    external_client: CtnetlinkClient,
    send_ftp_command: Callable[[str], str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    disabled: tuple[Any, str, int],
) -> None:
    monkeypatch.setattr(constants, "SCAN_INTERVAL_S", 3600)
    monkeypatch.setattr(*disabled)

    def read_offsets() -> list[int]:
        extensions = (unpack_extensions(flow.application_data) for flow in flow_server.flows())
        return [int.from_bytes(item.get(ExtensionKind.SEQ_ADJUST, b"")[8:12]) for item in extensions]

    with run_agent(flow_server, tmp_path):
        assert send_ftp_command("USER ann") == "USER ann"
        for count in 1, 2:
            assert send_ftp_command(f"PORT 10,1,0,2,200,{count}") == f"PORT 10,2,0,100,200,{count}"
            wait_until(lambda offset=2 * count: read_offsets() == [offset], "the record has the adjustment")
    (record,) = flow_server.flows()
    replica = record_to_entry(*pack_key_value(record), int(time.time() * 1000))
    assert replica is not None
    assert external_client.replace([replica]) == {}
    assert send_ftp_command("NOOP") == "NOOP", "the connection must continue with an entry from the record"


def test_control_and_metrics_endpoints_serve_requests(
    flow_server: FlowServer, external_client: CtnetlinkClient, tmp_path: Path
) -> None:
    with run_agent(flow_server, tmp_path) as agent:
        for _ in range(3):
            slow = socket.create_connection(("127.0.0.1", 9435))
            slow.send(b"GET /metr")
        assert send_control_request(agent.control, "GET", "/ready", WAIT_TIMEOUT_S) == (200, "ready\n")
        status, text = send_control_request(agent.control, "GET", "/metrics", WAIT_TIMEOUT_S)
        assert status == 200
        assert "rocinante_conntrack_coverage 1.0\n" in text
        assert send_control_request(agent.control, "GET", "/else", WAIT_TIMEOUT_S)[0] == 404
        with socket.create_connection(("127.0.0.1", 9435)) as scraper:
            scraper.send(b"GET /metrics HTTP/1.1\r\nHost: agent\r\n\r\n")
            assert b"rocinante_conntrack_events_total" in scraper.makefile("rb").read()
        with socket.create_connection(("127.0.0.1", 9435)) as tcp_client:
            tcp_client.send(b"POST /takeover HTTP/1.1\r\n\r\n")
            assert tcp_client.makefile("rb").read().startswith(b"HTTP/1.1 404")
        with pytest.raises(AgentError, match="is in use by another agent"):
            AgentThread(flow_server, tmp_path, InstallMode.ALWAYS, ReplicationScope(), 2.0, None).driver.run()
