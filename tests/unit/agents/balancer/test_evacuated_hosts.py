"""Tests the routes and files of evacuated gateways and directors, and the traffic that a director measures."""

from types import SimpleNamespace

from rocinante.agents.balancer.metrics import BalancingMetrics
from rocinante.agents.ipvs import traffic_meter
from rocinante.agents.ipvs.kernel_state import IpvsKernel
from rocinante.backends.evacuation.window import TrafficWindow
from tests.support import serving_hosts

COUNTERS = """\
       Total Incoming Outgoing         Incoming         Outgoing
CPU    Conns  Packets  Packets            Bytes            Bytes
  0        1 {0:8X} {1:8X}              100              100
  1        1 {0:8X} {1:8X}              100              100
  ~        2        0        0              200              200

     Conns/s   Pkts/s   Pkts/s          Bytes/s          Bytes/s
           0        0        0                0                0
"""


def test_routed_gateway_is_the_last_resort_without_its_responses(tmp_path):
    host = serving_hosts.RoutedGateway(tmp_path)
    host.run()
    host.is_evacuated, host.gets_responses = True, False
    host.run()
    assert host.metrics == [5, 5, 4]
    assert host.fault is None
    assert host.replication.is_withdrawn
    assert host.host.collect_takeover_facts().path_problem == ""


def test_evacuated_pair_does_not_tie(tmp_path):
    host = serving_hosts.Gateway(tmp_path)
    host.is_evacuated = True
    host.run()
    assert host.metrics[0] == 5
    host.replication.is_standby = True
    host.run()
    assert host.metrics[0] == 6


def test_gateway_shares_its_delayed_flows(tmp_path):
    host = serving_hosts.Gateway(tmp_path)
    host.replication.sync_delay_ms = 5000
    host.host.share_flows()
    host.run(1)
    assert host.replication.sync_delay_ms == 0


def test_director_has_the_fault_file_only_while_another_datacenter_can_serve(tmp_path):
    host = serving_hosts.Director(tmp_path)
    host._plane.serving_sites = frozenset({"dc2"})
    host.run()
    assert host.fault is None
    host.is_evacuated = True
    host.run()
    assert host.fault == "evacuated, and dc2 can serve its clients\n"
    host._plane.serving_sites = frozenset()
    host.run()
    assert host.fault is None


def test_evacuation_fails_only_the_readiness_that_keepalived_reads():
    metrics = BalancingMetrics(ready=True, why="", can_serve=True, evacuated=True)
    assert metrics.health()[:2] == (False, "this host is evacuated")
    assert metrics.reported_health().ready


def test_director_measures_the_packet_rate_of_all_cpus(tmp_path, monkeypatch):
    monkeypatch.setattr(traffic_meter, "time", SimpleNamespace(monotonic=iter([0, 2]).__next__))
    (path := tmp_path / "net/ip_vs_stats_percpu").parent.mkdir()
    path.write_text(COUNTERS.format(1000, 500))
    meter = traffic_meter.IpvsTrafficMeter(IpvsKernel(tmp_path))
    meter.start({}, {"web": 1})
    path.write_text(COUNTERS.format(1300, 700))
    assert meter.read()["web"] == TrafficWindow(2000, 1, requests=300, responses=200)
