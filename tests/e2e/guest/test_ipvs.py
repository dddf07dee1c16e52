"""The IPVS agent with the real kernel and keepalived."""

import time
from dataclasses import replace

import pytest

from rocinante.agents.ipvs.constants import BACKUP_PORT, DEFAULT_GROUP, MASTER_PORT, SYNC_ADDRESS
from rocinante.client import FlowSelection
from rocinante.flows import Backend, FlowRecord
from tests.e2e.ansible.modules import import_plugin
from tests.e2e.guest.directors import ENTRIES, PERSISTENT, Directors, wait
from tests.e2e.guest.lab import AGENT_USER, PERSISTENCE_S, SERVICES, VIP
from tests.e2e.guest.machine import TEST_TIMEOUT_S, GuestLab
from tests.support.datacenters import Datacenters
from tests.support.ipvs_kernel import build_datagram, connection
from tests.support.keepalived import PRIORITY_MAX, count_takeovers

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(TEST_TIMEOUT_S)]


@pytest.fixture
def directors(lab: GuestLab, datacenters: Datacenters, request: pytest.FixtureRequest) -> Directors:
    return Directors(lab, datacenters, request.node.name[:60])


def test_connections_break_without_agent(directors: Directors, lab: GuestLab) -> None:
    directors.boot("director1", agent=False)
    directors.wait_active("director1")
    directors.boot("director2", agent=False)
    lab.connect(*SERVICES)
    directors.assert_all_survive()
    lab.power_off("director1")
    directors.wait_active("director2")
    assert lab.check_connections() == {**dict.fromkeys(SERVICES, "reset"), "udp": "moved"}
    assert lab.check_templates() == dict.fromkeys(PERSISTENT, "moved")


def test_connections_survive_killed_director_and_failback(directors: Directors, lab: GuestLab) -> None:
    directors.start_with_connections()
    lab.power_off("director1")
    directors.wait_active("director2")
    directors.assert_all_survive()

    directors.boot("director1", agent=False)
    # Without the check of /ready, the empty director would take over after its preempt_delay of 5 s.
    deadline_s = time.monotonic() + 15
    while time.monotonic() < deadline_s:
        assert not lab.has_address("director1", VIP)
        time.sleep(0.5)
    directors.set_up("director1")
    directors.start_agent("director1")
    directors.wait_active("director1")
    wait(lambda: not lab.has_address("director2", VIP), "director2 has released the address")
    directors.assert_all_survive()


def test_filter_of_the_collection_forwards_only_the_services(directors: Directors, lab: GuestLab) -> None:
    directors.boot("director1", agent=False)
    directors.wait_active("director1")
    assert lab.reaches_server_directly()
    rules = import_plugin("module_utils.balancers.director").Director().filter.render_rules(covers_ipv6=False)
    lab.run("director1", "nft", "-f", lab.write_file("director1", "filter.nft", rules))
    lab.connect(*SERVICES)
    assert lab.check_connections() == dict.fromkeys(SERVICES, "alive")
    assert not lab.reaches_server_directly()


def test_connections_survive_restart_of_keepalived(directors: Directors, lab: GuestLab) -> None:
    """The connections stay idle, so that director1 must install the entries that it reported itself."""
    directors.start_with_connections()
    table = directors.table("director1")
    for name, other in (("director2", "director1"), ("director1", "director2")):
        lab.run(name, "sysctl", "-qw", "net.ipv4.vs.expire_nodest_conn=1")
        lab.stop_keepalived(name)
        wait(lambda name=name: len(directors.table(name)) <= len(PERSISTENT), "the kernel has dropped the connections")
        directors.wait_status(name, ready=False)
        directors.wait_active(other)
        lab.start_keepalived(name, swap_servers=True)
        directors.wait_active("director1")
        directors.wait_status(name, healthy=True)
        directors.wait_same_table(name, other)
    assert directors.table("director1") == table
    wait(lambda: not lab.has_address("director2", VIP), "director2 has released the address")
    directors.assert_all_survive()

    lab.stop_keepalived("director1")
    directors.wait_active("director2")
    directors.assert_all_survive()
    entries = [line.split() for line in lab.read_file("director2", "/proc/thread-self/net/ip_vs_conn").splitlines()]
    template_timeouts_s = [int(entry[8]) for entry in entries if entry[2] == "0000"]
    assert len(template_timeouts_s) == len(PERSISTENT)
    assert all(PERSISTENCE_S / 2 < timeout_s <= PERSISTENCE_S for timeout_s in template_timeouts_s)


def test_connections_survive_restart_of_agent(directors: Directors, lab: GuestLab) -> None:
    """Each director opens connections while it is active and its agent is stopped."""
    first_services = list(SERVICES)[::2]
    second_services = list(SERVICES)[1::2]
    directors.boot("director1")
    directors.wait_active("director1")
    directors.boot("director2")
    directors.wait_priority("director2", 200)
    directors.stop_agent("director1")
    directors.wait_priority("director1", PRIORITY_MAX)
    lab.connect(*first_services)
    directors.stop_agent("director2")
    for name in ("director2", "director1"):
        directors.start_agent(name)
        directors.wait_status(name, healthy=True, replicated=True)
    directors.wait_same_table("director1", "director2")
    assert count_takeovers(lab.read_keepalived_log("director2")) == 0

    lab.stop_keepalived("director1")
    directors.wait_active("director2")
    directors.stop_agent("director2")
    lab.connect(*second_services)
    lab.start_keepalived("director1", swap_servers=False)
    directors.wait_priority("director1", 210)
    directors.wait_priority("director2", PRIORITY_MAX)
    assert not lab.has_address("director1", VIP), "director1 is ready and preferred, but lacks the new connections"
    directors.start_agent("director2")
    directors.wait_active("director1")
    wait(lambda: not lab.has_address("director2", VIP), "director2 has released the address")
    directors.assert_all_survive()


def test_connections_survive_reboot_of_all_directors(directors: Directors, lab: GuestLab) -> None:
    directors.start_with_connections()
    table = directors.table("director1")
    for name in ("director2", "director1"):
        lab.power_off(name)
    for name in ("director1", "director2"):
        directors.boot(name)
        directors.wait_status(name, ready=True)
        assert directors.table(name) == table
    directors.wait_active("director1")
    directors.assert_all_survive()


def test_connections_survive_move_to_other_datacenter(
    directors: Directors, lab: GuestLab, datacenters: Datacenters
) -> None:
    directors.start_with_connections("director3", "dc2")
    lab.power_off("director1")
    datacenters["dc1"].kill(1)
    directors.wait_active("director3")
    directors.assert_all_survive()


def test_large_table_is_restored_completely(directors: Directors, lab: GuestLab) -> None:
    count = 20_000
    directors.boot("director1")
    directors.wait_status("director1", healthy=True)
    directors.wait_active("director1")
    lab.open_udp_flows(10_000, count)
    directors.wait_status("director1", local=count, waiting=0)
    table = directors.table("director1")
    assert len(table) == count
    lab.power_off("director1")
    directors.boot("director1")
    directors.wait_status("director1", ready=True)
    assert directors.table("director1") == table


def test_agent_shares_connections_that_predate_it_and_waits_for_servers(directors: Directors, lab: GuestLab) -> None:
    directors.boot("director1", agent=False)
    directors.wait_active("director1")
    lab.connect(*SERVICES)
    directors.set_up("director1")
    directors.start_agent("director1")
    directors.wait_status("director1", healthy=True, local=ENTRIES, waiting=0)

    directors.boot("director2", agent=False)
    wait(lambda: lab.run("director2", "ipvsadm", "-Sn").count("\n") == 3 * (len(SERVICES) + 1), "all services exist")
    servers = [line for line in lab.run("director2", "ipvsadm", "-Sn").splitlines() if line.startswith("-a")]
    late_servers = [line for line in servers if ":9 " not in line]
    deletions = [" ".join(["-d", *line.split()[1:5]]) for line in late_servers]
    lab.run("director2", "ipvsadm", "-R", text="\n".join(deletions) + "\n")
    directors.set_up("director2")
    directors.start_agent("director2")
    directors.wait_status("director2", ready=True, remote=ENTRIES)
    lab.run("director2", "ipvsadm", "-R", text="\n".join(late_servers) + "\n")

    def count_bound_connections() -> int:
        lines = lab.read_file("director2", "/proc/thread-self/net/ip_vs").splitlines()[3:]
        return sum(int(count) for line in lines if "->" in line for count in line.split()[-2:])

    wait(lambda: count_bound_connections() == len(SERVICES), "the connections are bound to their servers")
    lab.power_off("director1")
    directors.wait_active("director2")
    directors.assert_all_survive()


def test_newer_records_replace_entries_and_older_ones_do_not(directors: Directors, lab: GuestLab) -> None:
    directors.boot("director1")
    directors.wait_status("director1", healthy=True)
    directors.wait_active("director1")
    opened = lab.connect("nat", "udp")
    wait(lambda: len(directors.records()) == len(opened), "the cluster has the connections")
    tcp, udp = sorted(directors.records(), key=lambda record: record.original.protocol)

    def with_other_server(record: FlowRecord, shift_ms: int) -> FlowRecord:
        assert record.backend is not None
        address = record.backend.address[:3] + bytes([21 + 22 - record.backend.address[3]])
        times = {"updated_ms": record.updated_ms + shift_ms, "deadline_ms": record.deadline_ms + shift_ms}
        return replace(record, backend=Backend(address, record.backend.port), **times)

    template = replace(tcp, original=tcp.original._replace(source_port=0, destination_port=83), tcp_state=0)
    directors.client.flows.put([template])
    directors.wait_status("director1", remote=1, installed=1)
    changes = [with_other_server(tcp, -60_000), with_other_server(udp, 1), with_other_server(template, 1)]
    directors.client.flows.put(changes)
    directors.wait_status("director1", stale=1, remote=2, uninstalled=0, waiting=0, installed=5)
    assert lab.check_connections() == {"nat": "alive", "udp": "moved"}
    assert tcp.backend in [record.backend for record in directors.records() if record.original == tcp.original]
    (entry,) = (entry for entry in directors.table("director1") if entry[2] == "0000")
    assert bytes.fromhex(entry[5]) == changes[2].backend.address


def test_cut_ends_connections_on_all_directors(directors: Directors, lab: GuestLab) -> None:
    directors.start_with_connections()
    streams = [name for name in SERVICES if name != "udp"]
    result = directors.client.flows.cut(FlowSelection(zone=directors.zone))
    assert result.cut == ENTRIES
    assert result.gateways >= 2
    deadline_s = time.monotonic() + 60
    while streams and time.monotonic() < deadline_s:  # the connections are busy, so a short timeout would not end them
        streams = [name for name, state in lab.check_connections(*streams).items() if state != "reset"]
    assert not streams

    def list_forwarded() -> list[tuple[str, ...]]:
        tables = directors.table("director1") | directors.table("director2")
        return [entry for entry in tables if entry[5].strip("0:")]

    wait(lambda: not list_forwarded(), lambda: str(list_forwarded()))
    assert lab.connect("nat")


def test_packaged_unit_shares_connections_without_privileges(lab: GuestLab, datacenters: Datacenters) -> None:
    directors = Directors(lab, datacenters, DEFAULT_GROUP)
    directors.boot("director1")
    directors.wait_active("director1")
    lab.connect(*SERVICES)
    wait(lambda: len(directors.records()) == ENTRIES, "the cluster has the connections")
    # Starting the unit takes all of the guest's CPU, so nothing else runs. As at boot, keepalived starts after it.
    lab.power_off("director1")
    lab.boot_director("director2", datacenters["dc1"].nodes[1].grpc)
    lab.start_service("director2")
    directors.wait_status("director2", remote=ENTRIES, problem="the kernel has no virtual service with a real server")
    lab.start_keepalived("director2", swap_servers=True)
    directors.wait_status("director2", healthy=True, active=True, uninstalled=0)
    directors.wait_active("director2")
    directors.assert_all_survive()
    wait(lambda: lab.status("director2")["records"] >= len(SERVICES), "the agent has written the connections")


def test_setup_restricts_ports_and_agent_names_fixes(directors: Directors, lab: GuestLab) -> None:
    def wait_problem(text: str) -> None:
        wait(lambda: text in lab.status("director1")["problem"], lambda: str(lab.status("director1")))

    directors.boot("director1")
    directors.wait_status("director1", healthy=True)
    datagram = build_datagram([connection(1)]).hex()
    for user, port in (("daemon", BACKUP_PORT), ("root", BACKUP_PORT), ("daemon", MASTER_PORT)):
        assert not lab.can_send("director1", user, SYNC_ADDRESS, port, datagram)
    assert not directors.table("director1")

    lab.run("director1", "nft", "delete", "table", "ip", "rocinante-ipvs")
    wait_problem(f"every local user can send to the sync daemons: run `rocinante agent ipvs setup --user {AGENT_USER}`")
    lab.run("director1", "ipvsadm", "--stop-daemon", "master")
    wait_problem("the master sync daemon does not send")
    lab.run("director1", "sysctl", "-qw", "net.ipv4.vs.sync_threshold=3 50")
    wait_problem('run `sysctl net.ipv4.vs.sync_threshold="0 0"`')

    lab.run("director1", "ipvsadm", "--start-daemon", "master", "--mcast-interface", "lan0")
    status, output = lab.rocinante("director1", "agent", "ipvs", "setup", "--user", AGENT_USER)
    assert status == 1
    assert "remove lvs_sync_daemon" in output
    lab.run("director1", "ipvsadm", "--stop-daemon", "master")

    lab.run("director1", "sysctl", "-qw", "net.ipv4.vs.backup_only=1")
    wait_problem("backup_only=1")
    lab.run("director1", "ipvsadm", "--stop-daemon", "backup")
    status, output = lab.rocinante("director1", "agent", "ipvs", "setup", "--user", AGENT_USER)
    assert (status, "backup_only=1" in output) == (1, True)
    directors.wait_active("director1")
    assert lab.connect("nat"), "the refused setup has not stopped the traffic"
    lab.run("director1", "sysctl", "-qw", "net.ipv4.vs.backup_only=0")
    directors.set_up("director1")
    directors.wait_status("director1", healthy=True)
    assert lab.stop_agent("director1") == 0
