"""Tests a running agent with a real kernel: lost events, closed entries, and `--sync-delay`."""

import os
import signal
from contextlib import closing, contextmanager

import pytest

from rocinante.agents.conntrack.constants import EVENT_BUFFER_SHARE_BYTES, EVENTS_BUFFER_BYTES
from rocinante.agents.conntrack.ctnetlink import ConntrackEventReader, ConntrackTableDumper, CtnetlinkClient
from rocinante.agents.conntrack.message_decoder import ClosedEntries
from rocinante.agents.conntrack.request_encoder import encode_update
from rocinante.agents.control_client import send_control_request
from rocinante.cli.main import run
from rocinante.flows import TcpState
from rocinante.tools.bench.gateway_load import build_entry
from rocinante.tools.netns.gateway import VIRTUAL_ADDRESSES
from rocinante.tools.netns.topology import GatewayLab
from tests.support.namespaces import enter_namespace
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]


def read_status(gateway):
    return send_control_request(gateway.control_socket, "GET", "/status", TIMEOUT_S)[1]


@contextmanager
def open_in(gateway, kind):
    with enter_namespace(gateway.host):
        resource = kind()
    with closing(resource):
        yield resource


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with GatewayLab(tmp_path_factory.mktemp("lab")) as lab:
        lab.add_datacenters("dc1")
        options = "--install", "always", "--sync-delay", "10s"
        active, standby = lab.add_gateways("dc1", "dc1", keepalived=False, options=options)
        active.host.run_ip_batch(*(f"address add {address} dev lo" for address in VIRTUAL_ADDRESSES))
        wait_until(lambda: read_status(active)["active"] and read_status(active)["replicated"], active.read_agent_log)
        yield active, standby


def test_share_command_sends_a_delayed_flow_to_the_standby(pair):
    active, standby = pair
    exchange = build_entry(0)._replace(protocol=17, status=10, timeout_s=600)
    with open_in(active, CtnetlinkClient) as table, open_in(standby, CtnetlinkClient) as copies:
        active.host.run("sysctl", "-qw", "net.netfilter.nf_conntrack_udp_timeout=600")
        assert not table.create([exchange])
        wait_until(lambda: read_status(active)["delayed"] == 1, lambda: read_status(active))
        assert not copies.look_up([exchange])
        assert run(["agent", "conntrack", "share", "--control", str(active.control_socket)]) == 0
        assert read_status(active)["delayed"] == 0
        wait_until(lambda: copies.look_up([exchange]), standby.read_agent_log)


def test_agent_reads_events_again_after_its_buffer_has_overflowed(pair):
    active, _ = pair
    entry = build_entry(1)._replace(tcp_state=TcpState.ESTABLISHED, status=14)
    with open_in(active, CtnetlinkClient) as table:
        assert not table.create([entry])
        os.kill(int(active.agent_pid), signal.SIGSTOP)
        try:
            table.send([encode_update(entry, 0)] * (4 * EVENTS_BUFFER_BYTES // EVENT_BUFFER_SHARE_BYTES))
        finally:
            os.kill(int(active.agent_pid), signal.SIGCONT)
        wait_until(lambda: (status := read_status(active))["overruns"] and status["healthy"], active.read_agent_log)
        events = read_status(active)["events"]
        table.delete([entry])
        wait_until(lambda: read_status(active)["events"] > events, active.read_agent_log)


def test_kernel_drops_only_the_expiry_of_an_entry_in_time_wait(pair):
    _, standby = pair
    states = TcpState.TIME_WAIT, TcpState.TIME_WAIT, TcpState.CLOSE
    entries = [build_entry(5_000 + n)._replace(tcp_state=state, status=14) for n, state in enumerate(states)]
    updated, destroyed = [], []
    with open_in(standby, CtnetlinkClient) as table, open_in(standby, lambda: ConntrackEventReader(1)) as events:
        assert not table.create(entries)
        table.delete(entries[:1])
        table.set_timeouts([(entry, 0) for entry in entries[1:]])
        wait_until(lambda: not table.look_up(entries))
        events.read(updated.append, lambda entry, _port: destroyed.append(entry))
    assert {entry[:4] for entry in updated} == {entry[:4] for entry in entries}
    assert [entry[:4] for entry in destroyed] == [entries[0][:4], entries[2][:4]]


def test_dump_skips_and_counts_the_closed_entries_of_the_kernel(pair):
    _, standby = pair
    states = [TcpState.TIME_WAIT] * 9 + [TcpState.ESTABLISHED]
    entries = [build_entry(n)._replace(tcp_state=states[n % 10], status=14) for n in range(1_000, 2_000)]
    found, closed = [], ClosedEntries()
    with open_in(standby, CtnetlinkClient) as table, open_in(standby, ConntrackTableDumper) as dump:
        assert not table.create(entries)
        dump.start(skips_closed=True, closed=closed)
        while dump.running:
            found += dump.read()
    assert dump.is_complete
    found_states = [entry.tcp_state for entry in found if entry.source_port >= entries[0].source_port > 0]
    skipped = sum(count for (source, *_), count in closed.items() if source == entries[0].reply_source)
    assert found_states.count(TcpState.ESTABLISHED) >= 100
    assert 890 <= skipped <= 900
