"""Tests of the agent with a real conntrack table. `test_kernel.py` runs them in a network namespace.

The node and the agent run in this process, so that tests can read the agent's metrics. Timeouts are shorter than in
production."""

from __future__ import annotations

import errno
import io
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from rocinante import limits
from rocinante.agents import writer
from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack import audit, bounds, ctnetlink, packet_hold
from rocinante.agents.conntrack.agent import ConntrackAgent, Options
from rocinante.agents.conntrack.convert import record_of
from rocinante.agents.conntrack.ctnetlink import Dump, Events, Installer
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.local_flows import Table
from rocinante.agents.conntrack.packet_hold import Queue
from rocinante.agents.conntrack.roles import Install
from rocinante.agents.conntrack.scope import Scope
from rocinante.agents.conntrack.sysctl import shortcomings
from rocinante.agents.control_client import ask
from rocinante.agents.errors import AgentError
from rocinante.agents.progress import Report
from rocinante.agents.runner import Frame
from rocinante.agents.writer import ClientCluster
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
from rocinante.flows.extensions import cut_off as cut_record
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.tools.netns.gateway import SERVER, SERVER_V6
from rocinante.tools.netns.network import Host
from tests.e2e.demo import transfer
from tests.integration.agents.sniffer_process import Served
from tests.support.conntrack_entries import entry
from tests.support.polling import wait_until
from tests.support.tools import requires

WAIT_S = 30.0


class Running:
    """A conntrack agent that runs in a thread. Unknown attributes are read from its metrics."""

    def __init__(
        self, served: Served, directory: Path, install: Install, scope: Scope, timeout_s: float, hold: int | None
    ) -> None:
        self.control = directory / "control"
        self.said = io.StringIO()
        client = Client(served.endpoint, discover=False, timeout_s=timeout_s)
        options = Options(scope, install, self.control, "127.0.0.1:9435", hold)
        report = Report(self.said, interval_s=float("inf"))
        agent = ConntrackAgent(ClientCluster(client, timeout_s), options, report.say, HostClock())
        self.frame, self.gateway = Frame(agent, report, options.control, options.metrics), agent.gateway
        self.thread = threading.Thread(target=self.frame.run)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.frame.figures(), name)


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "SURVEY_S", 0.2)
    monkeypatch.setattr(bounds, "FINAL_FLUSH_S", 0.5)
    monkeypatch.setattr(audit, "AUDIT_SETTLED_S", 0.0)


@pytest.fixture
def other() -> Iterator[Installer]:
    """A ctnetlink client that acts as another process modifying the conntrack table. It empties the table on
    teardown."""
    made = Installer()
    yield made
    made.delete(table())
    made.close()


def table() -> list[Entry]:
    """Returns the kernel's conntrack entries, excluding loopback connections."""
    found: list[Entry] = []
    dump = Dump()
    dump.begin()
    while dump.running:
        dump.read(found.append)
    dump.close()
    return [each for each in found if each.source[:1] != b"\x7f"]


@contextmanager
def running(
    served: Served,
    directory: Path,
    install: Install = Install.ON_TAKEOVER,
    scope: Scope | None = None,
    timeout_s: float = 2.0,
    hold: int | None = None,
) -> Iterator[Running]:
    made = Running(served, directory, install, scope or Scope(), timeout_s, hold)
    made.thread.start()
    try:
        wait_until(lambda: made.ready, "the agent is ready")
        yield made
    finally:
        made.frame.stop()
        made.thread.join()


def record(given: Entry, **fields: object) -> FlowRecord:
    """Returns the record that another gateway would write for a connection."""
    made = unpack_record(*record_of(given, int(time.time() * 1000) - 1, 15_000))
    for name, value in fields.items():
        setattr(made, name, value)
    return made


def several(count: int) -> list[Entry]:
    return [entry(f"192.0.2.{1 + number // 250}:{1000 + number} > 203.0.113.9:443") for number in range(count)]


def test_the_cluster_hears_of_a_connection_and_of_its_end(served: Served, other: Installer, tmp_path: Path) -> None:
    before, during = entry("192.0.2.1:1 > 203.0.113.9:443"), entry("192.0.2.2:2 > 203.0.113.9:443")
    other.create([before])
    with running(served, tmp_path):
        other.create([during, entry("127.0.0.1:5 > 203.0.113.9:443")])
        served.wait_for(lambda texts: len(texts) == 2)
        assert [str(each.reply) for each in served.flows()] == [
            "tcp 203.0.113.9:443 > 198.51.100.1:1",
            "tcp 203.0.113.9:443 > 198.51.100.1:2",
        ]
        other.change([before._replace(tcp_state=5)])
        served.wait_for(lambda texts: any("CLOSE_WAIT" in text for text in texts))
        other.change([before._replace(tcp_state=7), during._replace(timeout_s=1)])
        served.wait_for(lambda texts: any("TIME_WAIT" in text for text in texts))
        other.change([before._replace(tcp_state=7, timeout_s=1)])
        served.wait_for(lambda texts: not texts)


def test_a_take_over_installs_what_the_others_have(served: Served, other: Installer, tmp_path: Path) -> None:
    virtual = parse_address("198.51.100.1", "")
    stale = entry("192.0.2.1:1000 > 203.0.113.9:443", mark=5, timeout_s=100)
    handshake = entry("192.0.2.9:999 > 203.0.113.9:443", tcp_state=1, status=8)
    with running(served, tmp_path, scope=Scope(frozenset({virtual}))) as agent:
        other.create([handshake, stale])
        served.wait_for(lambda texts: len(texts) == 1)
        assert served.flows()[0].mark == 5, "an incomplete handshake must not be replicated"
        gone = record(several(5)[4], deadline_ms=1)
        closed = record(several(5)[3], tcp_state=TcpState.TIME_WAIT)
        served.client.flows.put([*map(record, several(3)), closed, gone])
        wait_until(lambda: agent.others == 4, "the agent has received the remote flows")
        other.delete([handshake])
        assert len(table()) == 1, "a standby gateway must only update existing entries"
        status, answer = ask(agent.control, "POST", "/takeover", WAIT_S)
        assert (status, answer["installed"]) == (200, 2)
        there = sorted(table())
        assert [each._replace(status=each.status & 0x16, timeout_s=300) for each in there] == [
            each._replace(status=0x16, timeout_s=300) for each in several(3)
        ]
        assert all(290 <= each.timeout_s <= 316 for each in there[1:])
        assert there[0].timeout_s > 400_000, "an established connection has a timeout of days, regardless of its last event"


def test_all_gateways_follow_each_other(served: Served, other: Installer, tmp_path: Path) -> None:
    flow = entry(tcp_state=2)
    with running(served, tmp_path, Install.ALWAYS):
        served.client.flows.put(record(flow))
        wait_until(lambda: [each.tcp_state for each in table()] == [2], "the flow is installed")
        served.client.flows.put(record(flow._replace(tcp_state=3)))
        wait_until(lambda: [each.tcp_state for each in table()] == [3], "the state change is applied")
        served.client.flows.put(record(flow._replace(tcp_state=1, mark=7)))
        served.client.flows.put(record(flow._replace(tcp_state=3, mark=9)))
        wait_until(lambda: [(each.tcp_state, each.mark) for each in table()] == [(3, 9)], "the TCP state has not regressed")

        def has_a_last_time() -> bool:
            if served.flows():  # a write by the agent may have been in flight
                served.client.flows.delete(record(flow))
            return [each.timeout_s <= 30 for each in table()] == [True]

        wait_until(has_a_last_time, "the entry has its short final timeout")


def test_a_connection_that_a_program_deletes_stays_cut_off(served: Served, other: Installer, tmp_path: Path) -> None:
    """This also holds with `InstallMode.ALWAYS`. A new connection with the same tuple is not affected."""
    here, elsewhere = several(2)
    with running(served, tmp_path, Install.ALWAYS) as agent:
        other.create([here])
        served.client.flows.put(record(elsewhere))
        wait_until(lambda: len(table()) == 2, "both entries exist")
        served.wait_for(lambda texts: len(texts) == 2)
        other.delete([here, elsewhere])
        served.wait_for(lambda texts: all("CLOSE" in text for text in texts))
        surveyed = agent.gateway._table._survey
        wait_until(lambda: agent.gateway._table._survey > surveyed + 3, "several more table scans")
        assert not table()
        other.create([here])
        served.wait_for(lambda texts: sum("ESTABLISHED" in text for text in texts) == 1)
        served.client.flows.put(cut_off(record(here)))
        wait_until(lambda: not table(), "the remote cut is applied")
        assert agent.cut == 1


def test_an_agent_that_starts_again_leaves_the_kernel_alone_and_ends_what_ended_meanwhile(
    served: Served, other: Installer, tmp_path: Path
) -> None:
    scope = Scope(frozenset({parse_address("10.1.0.1", "")}))  # an address of this host
    lasting, ending = several(4)[:2], several(4)[2:]
    with running(served, tmp_path, scope=scope) as agent:
        other.create([*lasting, *ending])
        served.wait_for(lambda texts: len(texts) == 4)
        gateway = agent.gateway
        wait_until(lambda: not agent.waiting, "all flows are written")
        wait_until(lambda: gateway._is_surveyed and not gateway._installing.under_way, "all flows are installed")
    other.delete(ending)
    made, gone = list[Entry](), list[Entry]()
    events = Events(0)
    with running(served, tmp_path, Install.ALWAYS, scope=scope) as agent:
        served.wait_for(lambda texts: len(texts) == 2)
        surveyed = agent.gateway._table._survey
        wait_until(lambda: agent.gateway._table._survey > surveyed + 3, "several more table scans")
        events.read(made.append, lambda entry, _by: gone.append(entry))
    events.close()
    assert not gone
    assert not [entry for entry in made if entry.source_port in (1_002, 1_003)]
    assert len(table()) == 2


def cut_off(given: FlowRecord) -> FlowRecord:
    now_ms = int(time.time() * 1000)
    return unpack_record(given.original.key(), cut_record(*packed(given), now_ms, now_ms, 60_000))


def packed(given: FlowRecord) -> tuple[bytes, bytes]:
    (batch,) = encode_batch([given])
    ((key, value),) = iter_pairs(batch, validate_batch(batch, records_max=1, bytes_max=1_000))
    return key, value


def test_the_figure_says_when_the_cluster_lacks_flows(
    served: Served, other: Installer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The flows are deleted without the agent noticing. Its audit detects that, lowers the coverage, and writes them
    again."""
    with running(served, tmp_path) as agent:
        other.create(several(40))
        served.wait_for(lambda texts: len(texts) == 40)
        wait_until(lambda: agent.coverage == 1.0 and agent.gateway._audit.found.asked == 40, "coverage is complete")
        shares = []
        end = audit.Audit.end

        def noted(self: audit.Audit) -> None:
            end(self)
            shares.append(self.found.share)

        monkeypatch.setattr(audit.Audit, "end", noted)
        monkeypatch.setattr(Table, "deleted", lambda _self, _keys: set())  # otherwise the flows are rewritten immediately
        served.client.flows.delete([record(each) for each in several(10)])
        wait_until(lambda: 0.75 in shares, "coverage drops")
        served.wait_for(lambda texts: len(texts) == 40)
        wait_until(lambda: agent.coverage == 1.0, "coverage is complete again")


def test_events_that_were_lost_are_made_up_for(
    served: Served, other: Installer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ctnetlink, "EVENTS_BUFFER_BYTES", 4_096)
    with running(served, tmp_path) as agent:
        monkeypatch.setattr(bounds, "SURVEY_S", 1000.0)
        wait_until(lambda: agent.gateway._survey_at > time.monotonic() + 500, "the long scan interval takes effect")
        other.create(several(2_000))
        wait_until(lambda: agent.overruns, "the event buffer overflows")
        wait_until(lambda: served.client.flows.count().flows == 2_000, "all flows are written")
        assert "the conntrack event buffer overflowed" in agent.said.getvalue()


def test_a_kernel_without_events_and_counters(served: Served, other: Installer, tmp_path: Path) -> None:
    settings = {Path("/proc/sys/net/netfilter", f"nf_conntrack_{name}"): name for name in ("events", "acct")}
    before = {path: path.read_text() for path in settings}
    for path in settings:
        path.write_text("0")
    try:
        with running(served, tmp_path):
            for name in settings.values():
                assert [line for line in shortcomings() if f"set net.netfilter.nf_conntrack_{name}=1" in line]
            other.create(several(3))
            served.wait_for(lambda texts: len(texts) == 3)
    finally:
        for path, text in before.items():
            path.write_text(text)


def test_without_the_right_to_netlink_one_line_says_what_to_do(tmp_path: Path) -> None:
    command = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", sys.executable, "-m", "rocinante.cli.main"]
    command += ["-c", "127.0.0.1:35001", "agent", "conntrack", "--control", str(tmp_path / "control")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    line = "rocinante: agent conntrack: no permission to read the conntrack table: run the agent as root or with CAP_NET_ADMIN\n"
    assert (done.returncode, done.stderr) == (1, line)


def test_what_the_kernel_refuses_is_counted_and_named_once_and_the_others_are_installed(
    served: Served, other: Installer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = {0xBAD1: errno.ENOMEM, 0xBAD2: errno.EINVAL}
    send = Installer.send

    def refusing(self: Installer, orders: list[bytes]) -> dict[int, int]:
        wrong = {
            number: error
            for number, order in enumerate(orders)
            for mark, error in errors.items()
            if mark.to_bytes(4) in order
        }
        right = [order for number, order in enumerate(orders) if number not in wrong]
        return (send(self, right) if right else {}) | wrong

    monkeypatch.setattr(Installer, "send", refusing)
    with running(served, tmp_path) as agent:
        good, bad = (
            several(5)[:3],
            [each._replace(mark=mark) for each, mark in zip(several(5)[3:], errors, strict=True)],
        )
        served.client.flows.put([record(each) for each in (*good, *bad)])
        wait_until(lambda: agent.others == 5, "the agent has received the remote flows")
        assert ask(agent.control, "POST", "/takeover", WAIT_S)[1]["installed"] == 3
        wait_until(lambda: agent.refused >= 4, "the rejected entries are retried")
        other.create([entry("192.0.2.99:1 > 203.0.113.9:443")])
        served.wait_for(lambda texts: len(texts) == 6)
        said = agent.said.getvalue()
    assert said.count("the conntrack table is full") == 1
    assert said.count("the kernel rejected flows from other gateways: Invalid argument") == 1


def test_a_cluster_without_room_gets_the_rest_once_it_has_some(
    served: Served,
    other: Installer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(bounds, "NO_ROOM_S", 0.2)
    monkeypatch.setattr(writer, "AGENT_RETRY_PAUSE_S_MAX", 0.2)
    monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 6)
    with running(served, tmp_path, timeout_s=0.5) as agent:
        other.create(several(5))
        served.wait_for(lambda texts: len(texts) == 5)
        other.create(several(8)[5:])
        wait_until(lambda: "cannot write flows to the cluster (traffic is not affected)" in caplog.text, "the write failure is logged")
        assert "at most 6 flows" in caplog.text
        assert agent.failures
        other.change([several(1)[0]._replace(mark=7)])
        served.wait_for(lambda _: served.flows()[0].mark == 7)
        monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 100)
        served.wait_for(lambda texts: len(texts) == 8)


def test_while_the_cluster_is_away_what_changed_is_kept_and_merged(
    served: Served, other: Installer, tmp_path: Path
) -> None:
    with running(served, tmp_path) as agent:
        served.server.set_serving(False)
        served.server.stop(0.1)
        for mark in range(20):
            other.create([entry()]) if not mark else other.change([entry(mark=mark)])
        wait_until(lambda: agent.waiting == 1 and agent.failures, "one flow is pending and a write has failed")
        assert agent.coverage == 0.0
        wait_until(lambda: not agent.ready, "the agent is not ready")
        again = GrpcServer(served.node, host="127.0.0.1", port=served.server.port)
        again.start()
        again.set_serving(True)
        try:
            served.wait_for(lambda texts: len(texts) == 1)
            assert served.flows()[0].mark == 19
            wait_until(lambda: agent.ready and agent.coverage == 1.0, "the agent is ready again")
        finally:
            again.stop(0.5)


QUEUE = 35
FIREWALL = """
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
for each in "iptables 10.2.0.1" "ip6tables fd00:2::1"; do
    set -- $each
    $1 -t nat $0 POSTROUTING -o wan0 -j SNAT --to-source $2
    $1 -t mangle $0 PREROUTING -m conntrack --ctdir REPLY -p tcp --tcp-flags SYN,ACK SYN,ACK \\
        -j NFQUEUE --queue-num 35 --queue-bypass
done
"""
CONNECTS = """
import socket, sys
there = socket.create_connection((sys.argv[1], 80), 30)
print("connected", flush=True)
sys.stdin.read()
"""
LISTENS = """
import socket, sys, time
while socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET).connect_ex((sys.argv[1], 80)):
    time.sleep(0.01)
"""
"""A script that waits on the server's host until the server accepts connections."""


@requires("iptables")
def test_the_first_answer_waits_until_the_cluster_has_the_flow(
    served: Served, other: Installer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packet_hold, "HELD_S", WAIT_S)
    user, server = (Host(name, os.environ[f"ROCINANTE_TEST_{name.upper()}"]) for name in ("user", "server"))
    log = tmp_path / "log"

    def connected(address: str = SERVER) -> bool:
        made = user.python("-I", "-S", "-c", CONNECTS, address, log=log, pipe=True)
        assert made.stdout is not None
        return made.stdout.readline() == b"connected\n"

    subprocess.run(["/bin/sh", "-euc", FIREWALL, "-A"], check=True)
    try:
        for address in (SERVER, SERVER_V6):
            server.python("-I", "-S", transfer.__file__, "serve", address, "80", log=log)
            server.run(sys.executable, "-I", "-S", "-c", LISTENS, address)
        with running(served, tmp_path, hold=QUEUE) as agent:
            assert connected(SERVER), log.read_text()
            assert len(served.flows()) == 1
            assert connected(SERVER_V6), log.read_text()
            assert [str(flow.reply).rpartition(":")[0] for flow in served.flows()] == [
                "tcp 10.2.0.9:80 > 10.2.0.1",
                "tcp [fd00:2::9]:80 > [fd00:2::1]",
            ]
            assert agent.held
            assert not agent.held_in_vain
            with pytest.raises(AgentError, match="the queue is in use by another process"):
                Queue(QUEUE)
            served.server.set_serving(False)
            served.server.stop(0.1)
            wait_until(lambda: not agent.ready, "the agent detects the outage")
            assert connected(), "packets must not be held while the cluster is unavailable"
        assert connected(), "packets must not be held after the agent has stopped"
    finally:
        for host in (user, server):
            host.kill()
        subprocess.run(["/bin/sh", "-euc", FIREWALL, "-D"], check=True)


def test_who_asks(served: Served, other: Installer, tmp_path: Path) -> None:
    with running(served, tmp_path) as agent:
        for _ in range(3):
            slow = socket.create_connection(("127.0.0.1", 9435))
            slow.send(b"GET /metr")
        assert ask(agent.control, "GET", "/ready", WAIT_S) == (200, "ready\n")
        status, text = ask(agent.control, "GET", "/metrics", WAIT_S)
        assert status == 200
        assert "rocinante_conntrack_coverage 1.0\n" in text
        assert ask(agent.control, "GET", "/else", WAIT_S)[0] == 404
        with socket.create_connection(("127.0.0.1", 9435)) as scraper:
            scraper.send(b"GET /metrics HTTP/1.1\r\nHost: agent\r\n\r\n")
            assert b"rocinante_conntrack_events_total" in scraper.makefile("rb").read()
        with socket.create_connection(("127.0.0.1", 9435)) as stranger:
            stranger.send(b"POST /takeover HTTP/1.1\r\n\r\n")
            assert stranger.makefile("rb").read().startswith(b"HTTP/1.1 404")
        with pytest.raises(AgentError, match="is in use by another agent"):
            Running(served, tmp_path, Install.ALWAYS, Scope(), 2.0, None).frame.run()
