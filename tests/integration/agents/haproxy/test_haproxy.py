"""Tests in which real HAProxy processes share stick tables through the agent."""

import re
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path

import pytest

from rocinante.agents.control_client import send_control_request
from rocinante.agents.haproxy import constants
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.processes import (
    RATE_LIMIT_CONFIG,
    STICKY_CONFIG,
    AgentRunner,
    HaproxyProcess,
    LoadBalancer,
    create_backend_servers,
    wait_until,
)
from tests.support.doc_examples import read_example
from tests.support.ports import free_ports
from tests.support.tools import requires

pytestmark = requires("haproxy")


def start_processes(stack: ExitStack, *processes: HaproxyProcess) -> None:
    for process in processes:
        stack.callback(process.stop)
        process.start()


def test_summed_rate_limit_applies_on_every_load_balancer(stack: ExitStack, tmp_path: Path) -> None:
    agent = stack.enter_context(AgentRunner(MemoryCluster(), sums={"web": "everywhere"}))
    balancers = [LoadBalancer(tmp_path, f"lb{n}", agent.port, RATE_LIMIT_CONFIG, {}) for n in range(3)]
    start_processes(stack, *balancers)
    wait_until(lambda: agent.metrics.load_balancers == 3, "all load balancers are connected")
    heavy_client, light_client = "127.0.2.1", "127.0.2.2"
    for balancer in balancers:  # the limit is 20, and the sum may propagate between any two requests
        assert [balancer.get(heavy_client)[0] for _ in range(7)] == [200] * 7
        assert balancer.get(light_client) == (200, "served")

    def request_rates(balancer: LoadBalancer, table: str) -> dict[str, str]:
        return {client: columns["http_req_rate(60000)"] for client, columns in balancer.table(table).items()}

    sums = {heavy_client: "21", light_client: "3"}
    wait_until(
        lambda: all(request_rates(lb, "everywhere") == sums for lb in balancers), "all load balancers have the sums"
    )
    for balancer in balancers:
        # The source table holds only local counts.
        assert request_rates(balancer, "web") == {heavy_client: "7", light_client: "1"}
    assert [balancer.get(heavy_client)[0] for balancer in balancers] == [429] * 3
    assert [balancer.get(light_client)[0] for balancer in balancers] == [200] * 3


@pytest.mark.slow
def test_containers_with_same_name_and_pid_share_entries(stack: ExitStack, tmp_path: Path) -> None:
    """Both containers use the host network, and each has its own agent."""
    container = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")
    if subprocess.run([*container, "true"], check=False, capture_output=True).returncode:
        pytest.skip("the current user cannot create PID namespaces")
    config = """
frontend web
  bind {address}:{port}
  stick-table type ip size 1k expire 1h store http_req_cnt peers cluster
  http-request track-sc0 src
  http-request return status 200
"""
    cluster, balancers = MemoryCluster(), []
    for directory in (tmp_path / "one", tmp_path / "two"):
        directory.mkdir()
        balancer = LoadBalancer(directory, "gateway", stack.enter_context(AgentRunner(cluster)).port, config, {})
        stack.callback(balancer.stop)
        balancer.start(*container)
        assert "\nPid: 1\n" in balancer.run_command("show info")
        balancers.append(balancer)
    wait_until(
        lambda: all("last_status=ESTA" in lb.run_command("show peers") for lb in balancers),
        "both load balancers are connected",
    )
    clients = [f"127.0.1.{n}" for n in range(1, 21)]
    for number, client in enumerate(clients):
        balancers[number % 2].get(client)
    wait_until(
        lambda: all(lb.table("web").keys() == set(clients) for lb in balancers), "both load balancers have all entries"
    )


@pytest.mark.slow
def test_missing_haproxy_is_reported_without_blocking_startup(
    stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """HAProxy uses the configuration from the manual, on a host with a different name."""
    agent = stack.enter_context(AgentRunner(MemoryCluster(), control=tmp_path / "control"))
    assert agent.metrics.reported_health().ready, "within the grace period"
    monkeypatch.setattr(constants, "DISCONNECTED_GRACE_S", 0.3)

    def is_reported() -> bool:
        return bool(agent.health_reports) and agent.health_reports[-1].problem.startswith("no HAProxy connected")

    wait_until(is_reported, "HAProxy is reported missing")
    assert not agent.health_reports[-1].ready
    assert send_control_request(tmp_path / "control", "GET", "/ready", 20) == (200, "ready\n")
    config = re.sub(r" +server .*\n", "", read_example("haproxy/peers.cfg"))
    config = config.replace("35010", str(agent.port)).replace("10000", str(free_ports(1)[0]))
    balancer = HaproxyProcess(tmp_path, "lb1", "")
    config_header = f"global\n  stats socket {balancer.socket}\n"
    (tmp_path / "lb1.cfg").write_text(f"{config_header}{config}frontend web\n  bind {tmp_path}/web\n")
    start_processes(stack, balancer)
    wait_until(lambda: agent.health_reports[-1].ready, "the agent is ready")
    balancer.stop()
    wait_until(is_reported, "HAProxy is reported missing again")


def test_tls_peer_triggers_remove_ssl_warning(
    stack: ExitStack, tmp_path: Path, agent: AgentRunner, log_lines: list[str]
) -> None:
    config = f"""
peers cluster
  bind 127.0.0.1:{free_ports(1)[0]}
  server lb1
  server rocinante 127.0.0.1:{agent.port} ssl verify none
  table web type ip size 1k
"""
    start_processes(stack, HaproxyProcess(tmp_path, "lb1", config))
    wait_until(
        lambda: any("uses TLS" in line and "remove `ssl`" in line for line in log_lines), "the TLS warning is logged"
    )


@contextmanager
def background_load(balancer: LoadBalancer) -> Iterator[None]:
    """Sends requests in the background so that the load balancer always has updates to push."""
    stop = threading.Event()

    def send_requests() -> None:
        while not stop.wait(0.02):
            balancer.get("127.0.0.9")

    thread = threading.Thread(target=send_requests)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("load", [nullcontext, background_load], ids=["quiet", "busy"])
def test_connection_sum_drops_after_haproxy_restart(
    stack: ExitStack, tmp_path: Path, load: Callable[[LoadBalancer], AbstractContextManager[object]]
) -> None:
    agent = stack.enter_context(AgentRunner(MemoryCluster(), sums={"web": "everywhere"}))
    lb1, lb2 = (LoadBalancer(tmp_path, name, agent.port, RATE_LIMIT_CONFIG, {}) for name in ("lb1", "lb2"))
    start_processes(stack, lb1, lb2)
    wait_until(lambda: agent.metrics.load_balancers == 2, "both load balancers are connected")

    def connection_sums() -> set[str]:
        return {lb.table("everywhere").get("127.0.0.1", {}).get("gpc0", "0") for lb in (lb1, lb2)}

    open_connections = [lb1.open_connection(), lb1.open_connection(), lb2.open_connection()]
    wait_until(lambda: connection_sums() == {"3"}, "both load balancers count three connections")
    open_connections[0].close()
    wait_until(lambda: connection_sums() == {"2"}, "one connection is closed")
    lb1.stop()
    lb1.start()
    with load(lb1):
        wait_until(lambda: connection_sums() == {"1"}, "the restarted load balancer counts no connections")
    for lb in open_connections:
        lb.close()


KEYS_BY_TYPE = {"integer": "4000000000", "ip": "192.0.2.1", "ipv6": "2001:db8::1", "string len 32": "a-user"}
STORED_COLUMNS = (
    "gpt0,gpc0,gpc0_rate(10m),gpc1,gpc1_rate(10m),conn_cnt,conn_rate(10m),sess_cnt,sess_rate(10m),http_req_cnt,"
    "http_req_rate(10m),http_err_cnt,http_err_rate(10m),http_fail_cnt,http_fail_rate(10m),bytes_in_cnt,"
    "bytes_in_rate(10m),bytes_out_cnt,bytes_out_rate(10m)"
)
ARRAYS_CONFIG = """
frontend web
  bind {address}:{port}
  http-request track-sc0 src table arrays
  http-request sc-set-gpt(1,0) 70000
  http-request sc-inc-gpc(2,0)
  http-request return status 200
backend arrays
  stick-table type ip size 1k expire 1h store gpt(3),gpc(3),gpc_rate(3,10m) peers cluster
"""


def test_all_key_and_data_types_replicate(stack: ExitStack, tmp_path: Path) -> None:
    tables = {f"table{number}": key_type for number, key_type in enumerate(KEYS_BY_TYPE)}
    config = ARRAYS_CONFIG + "".join(
        f"backend {name}\n  stick-table type {key_type} size 1k expire 1h store {STORED_COLUMNS} peers cluster\n"
        for name, key_type in tables.items()
    )
    agent = stack.enter_context(AgentRunner(MemoryCluster()))
    lb1, lb2 = (LoadBalancer(tmp_path, name, agent.port, config, {}) for name in ("lb1", "lb2"))
    start_processes(stack, lb1, lb2)
    wait_until(lambda: agent.metrics.load_balancers == 2, "both load balancers are connected")
    columns = re.sub(r"\([^)]*\)", "", STORED_COLUMNS).split(",")
    values = " ".join(f"data.{column} {10 ** (index % 9) + index}" for index, column in enumerate(columns))
    for name, key_type in tables.items():
        assert not lb1.run_command(f"set table {name} key {KEYS_BY_TYPE[key_type]} {values}").strip()
    lb1.get()

    def tables_match() -> bool:
        dumps = [[lb.table(name) for name in (*tables, "arrays")] for lb in (lb1, lb2)]
        for entry in [entry for dump in dumps for table in dump for entry in table.values()]:
            del entry["exp"]
        return dumps[0] == dumps[1] and all(dumps[0])

    wait_until(tables_match, "both load balancers have the same entries")
    assert lb2.table("arrays")["127.0.0.1"]["gpt1"] == "70000"


TWO_SECTIONS_CONFIG = """
peers one
  peer {name} 127.0.0.1:{first}
  peer rocinante 127.0.0.1:{agent}
  table bans type ip size 1k expire 1h store gpc0
peers two
  peer {name} 127.0.0.1:{second}
  peer rocinante 127.0.0.1:{agent}
  table bans type ip size 1k expire 1h store gpc0
"""


def test_peers_sections_share_table_with_same_name(stack: ExitStack, tmp_path: Path) -> None:
    """HAProxy does not send the section name. The manual documents this limitation."""
    cluster = MemoryCluster()
    agent = stack.enter_context(AgentRunner(cluster))
    balancers = []
    for name in ("lb1", "lb2"):
        first, second = free_ports(2)
        config = TWO_SECTIONS_CONFIG.format(name=name, first=first, second=second, agent=agent.port)
        balancers.append(HaproxyProcess(tmp_path, name, config))
    start_processes(stack, *balancers)
    wait_until(lambda: agent.metrics.load_balancers == 4, "every peers section is connected")
    lb1, lb2 = balancers
    assert not lb1.run_command("set table one/bans key 192.0.2.1 data.gpc0 5").strip()
    wait_until(lambda: "192.0.2.1" in lb2.table("two/bans"), "the entry reaches the other section")
    assert {table.name for table, _ in cluster.tables} == {"/bans"}


@pytest.mark.slow
def test_clients_keep_server_whose_name_is_also_in_foreign_table(stack: ExitStack, tmp_path: Path) -> None:
    """The second load balancer lists the servers in another order, so only their names identify them."""
    agent = stack.enter_context(AgentRunner(MemoryCluster()))
    servers, ports = create_backend_servers(tmp_path, 2)
    foreign = [LoadBalancer(tmp_path, name, agent.port, STICKY_CONFIG.replace("app", "admin"), ports) for name in "ab"]
    first = LoadBalancer(tmp_path, "lb1", agent.port, STICKY_CONFIG, ports)
    second = LoadBalancer(tmp_path, "lb2", agent.port, STICKY_CONFIG, dict(reversed(ports.items())))
    start_processes(stack, servers, *foreign, first, second)
    wait_until(lambda: agent.metrics.load_balancers == 4, "all load balancers are connected")
    clients = [f"127.0.3.{number}" for number in range(1, 11)]
    assert {foreign[0].get(client)[1] for client in clients} == set(ports)
    wait_until(lambda: len(foreign[1].table("admin")) == len(clients), "the agent has sent the foreign table")
    responses = [first.get(client) for client in clients]
    wait_until(lambda: len(second.table("app")) == len(clients), "the second load balancer has the entries")
    assert [second.get(client) for client in clients] == responses
