"""Tests in which real HAProxy processes share stick tables through the agent."""

from __future__ import annotations

import re
import subprocess
import textwrap
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path

import pytest

from rocinante.agents.control_client import ask
from rocinante.agents.haproxy import bounds
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.processes import LIMITED, Agent, LoadBalancer, Process, wait_until
from tests.support.ports import free_ports
from tests.support.tools import ROOT, requires

pytestmark = requires("haproxy")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def started(stack: ExitStack, *processes: Process) -> None:
    for process in processes:
        stack.callback(process.stop)
        process.start()


def test_an_address_above_a_rate_over_all_load_balancers_is_refused_by_each(stack: ExitStack, tmp_path: Path) -> None:
    agent = stack.enter_context(Agent(MemoryCluster(), sums={"web": "everywhere"}))
    balancers = [LoadBalancer(tmp_path, f"lb{n}", agent.port, LIMITED, {}) for n in range(3)]
    started(stack, *balancers)
    wait_until(lambda: agent.figures.load_balancers == 3, "all load balancers are connected")
    greedy, modest = "127.0.2.1", "127.0.2.2"
    for balancer in balancers:  # the limit is 20, and the sum may propagate between any two requests
        assert [balancer.get(greedy)[0] for _ in range(7)] == [200] * 7
        assert balancer.get(modest) == (200, "served")

    def rates(balancer: LoadBalancer, table: str) -> dict[str, str]:
        return {client: columns["http_req_rate(60000)"] for client, columns in balancer.table(table).items()}

    sums = {greedy: "21", modest: "3"}
    wait_until(lambda: all(rates(each, "everywhere") == sums for each in balancers), "all load balancers have the sums")
    for balancer in balancers:
        assert rates(balancer, "web") == {greedy: "7", modest: "1"}  # the source table holds only local counts
    assert [balancer.get(greedy)[0] for balancer in balancers] == [429] * 3
    assert [balancer.get(modest)[0] for balancer in balancers] == [200] * 3


def test_containers_with_same_name_and_pid_share_entries(stack: ExitStack, tmp_path: Path) -> None:
    """Both containers use the host network, and each has its own agent."""
    container = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")
    if subprocess.run([*container, "true"], check=False, capture_output=True).returncode:
        pytest.skip("the current user cannot create PID namespaces")
    text = """
frontend web
  bind {address}:{port}
  stick-table type ip size 1k expire 1h store http_req_cnt peers cluster
  http-request track-sc0 src
  http-request return status 200
"""
    cluster, balancers = MemoryCluster(), []
    for directory in (tmp_path / "one", tmp_path / "two"):
        directory.mkdir()
        balancer = LoadBalancer(directory, "gateway", stack.enter_context(Agent(cluster)).port, text, {})
        stack.callback(balancer.stop)
        balancer.start(*container)
        assert "\nPid: 1\n" in balancer.ask("show info")
        balancers.append(balancer)
    wait_until(lambda: all("last_status=ESTA" in each.ask("show peers") for each in balancers), "both load balancers are connected")
    clients = [f"127.0.1.{n}" for n in range(1, 21)]
    for number, client in enumerate(clients):
        balancers[number % 2].get(client)
    wait_until(lambda: all(each.table("web").keys() == set(clients) for each in balancers), "both load balancers have all entries")


def test_agent_without_haproxy_is_reported_but_lets_haproxy_start(
    stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """HAProxy uses the configuration from the manual, on a host with a different name."""
    agent = stack.enter_context(Agent(MemoryCluster(), control=tmp_path / "control"))
    assert agent.figures.reported_health().ready, "within the grace period"
    monkeypatch.setattr(bounds, "DISCONNECTED_S", 0.3)

    def is_reported() -> bool:
        return bool(agent.reported) and agent.reported[-1].problem.startswith("no HAProxy connected")

    wait_until(is_reported, "HAProxy is reported missing")
    assert not agent.reported[-1].ready
    assert ask(tmp_path / "control", "GET", "/ready", 20) == (200, "ready\n")
    (text,) = re.findall(r"^ +global\n.*?(?=^ +server )", (ROOT / "docs/haproxy.md").read_text(), re.M | re.S)
    text = text.replace("35010", str(agent.port)).replace("10000", str(free_ports(1)[0]))
    balancer = Process(tmp_path, "lb1", "")
    head = f"global\n  stats socket {balancer.socket}\n"
    (tmp_path / "lb1.cfg").write_text(f"{head}{textwrap.dedent(text)}frontend web\n  bind {tmp_path}/web\n")
    started(stack, balancer)
    wait_until(lambda: agent.reported[-1].ready, "the agent is ready")
    balancer.stop()
    wait_until(is_reported, "HAProxy is reported missing again")


def test_haproxy_with_tls_is_told_to_remove_ssl(
    stack: ExitStack, tmp_path: Path, agent: Agent, logged: list[str]
) -> None:
    text = f"""
peers cluster
  bind 127.0.0.1:{free_ports(1)[0]}
  server lb1
  server rocinante 127.0.0.1:{agent.port} ssl verify none
  table web type ip size 1k
"""
    started(stack, Process(tmp_path, "lb1", text))
    wait_until(lambda: any("uses TLS" in line and "remove `ssl`" in line for line in logged), "the TLS warning is logged")


@contextmanager
def busy(balancer: LoadBalancer) -> Iterator[None]:
    """Sends requests in the background so that the load balancer always has updates to push."""
    ended = threading.Event()

    def ask() -> None:
        while not ended.wait(0.02):
            balancer.get("127.0.0.9")

    asking = threading.Thread(target=ask)
    asking.start()
    try:
        yield
    finally:
        ended.set()
        asking.join()


@pytest.mark.parametrize("load", [nullcontext, busy], ids=["quiet", "busy"])
def test_open_connections_are_summed_and_a_restart_closes_them(
    stack: ExitStack, tmp_path: Path, load: Callable[[LoadBalancer], AbstractContextManager[object]]
) -> None:
    agent = stack.enter_context(Agent(MemoryCluster(), sums={"web": "everywhere"}))
    one, two = (LoadBalancer(tmp_path, name, agent.port, LIMITED, {}) for name in ("lb1", "lb2"))
    started(stack, one, two)
    wait_until(lambda: agent.figures.load_balancers == 2, "both load balancers are connected")

    def connections() -> set[str]:
        return {each.table("everywhere").get("127.0.0.1", {}).get("gpc0", "0") for each in (one, two)}

    held = [one.connected(), one.connected(), two.connected()]
    wait_until(lambda: connections() == {"3"}, "both load balancers count three connections")
    held[0].close()
    wait_until(lambda: connections() == {"2"}, "one connection is closed")
    one.stop()
    one.start()
    with load(one):
        wait_until(lambda: connections() == {"1"}, "the restarted load balancer counts no connections")
    for each in held:
        each.close()


KEYS = {"integer": "4000000000", "ip": "192.0.2.1", "ipv6": "2001:db8::1", "string len 32": "a-user"}
STORE = (
    "gpt0,gpc0,gpc0_rate(10m),gpc1,gpc1_rate(10m),conn_cnt,conn_rate(10m),sess_cnt,sess_rate(10m),http_req_cnt,"
    "http_req_rate(10m),http_err_cnt,http_err_rate(10m),http_fail_cnt,http_fail_rate(10m),bytes_in_cnt,"
    "bytes_in_rate(10m),bytes_out_cnt,bytes_out_rate(10m)"
)
ARRAYS = """
frontend web
  bind {address}:{port}
  http-request track-sc0 src table arrays
  http-request sc-set-gpt(1,0) 70000
  http-request sc-inc-gpc(2,0)
  http-request return status 200
backend arrays
  stick-table type ip size 1k expire 1h store gpt(3),gpc(3),gpc_rate(3,10m) peers cluster
"""


def test_every_key_and_every_type_of_data_arrives(stack: ExitStack, tmp_path: Path) -> None:
    tables = {f"table{number}": kind for number, kind in enumerate(KEYS)}
    text = ARRAYS + "".join(
        f"backend {name}\n  stick-table type {kind} size 1k expire 1h store {STORE} peers cluster\n"
        for name, kind in tables.items()
    )
    agent = stack.enter_context(Agent(MemoryCluster()))
    one, two = (LoadBalancer(tmp_path, name, agent.port, text, {}) for name in ("lb1", "lb2"))
    started(stack, one, two)
    wait_until(lambda: agent.figures.load_balancers == 2, "both load balancers are connected")
    columns = re.sub(r"\([^)]*\)", "", STORE).split(",")
    values = " ".join(f"data.{column} {10 ** (at % 9) + at}" for at, column in enumerate(columns))
    for name, kind in tables.items():
        assert not one.ask(f"set table {name} key {KEYS[kind]} {values}").strip()
    one.get()

    def same() -> bool:
        found = [[each.table(name) for name in (*tables, "arrays")] for each in (one, two)]
        for entry in [entry for half in found for table in half for entry in table.values()]:
            del entry["exp"]
        return found[0] == found[1] and all(found[0])

    wait_until(same, "both load balancers have the same entries")
    assert two.table("arrays")["127.0.0.1"]["gpt1"] == "70000"


SECTIONS = """
peers one
  peer {name} 127.0.0.1:{first}
  peer rocinante 127.0.0.1:{agent}
  table bans type ip size 1k expire 1h store gpc0
peers two
  peer {name} 127.0.0.1:{second}
  peer rocinante 127.0.0.1:{agent}
  table bans type ip size 1k expire 1h store gpc0
"""


def test_tables_of_two_peers_sections_with_one_name_are_one(stack: ExitStack, tmp_path: Path) -> None:
    """HAProxy does not send the section name. The manual documents this limitation."""
    cluster = MemoryCluster()
    agent = stack.enter_context(Agent(cluster))
    balancers = []
    for name in ("lb1", "lb2"):
        first, second = free_ports(2)
        text = SECTIONS.format(name=name, first=first, second=second, agent=agent.port)
        balancers.append(Process(tmp_path, name, text))
    started(stack, *balancers)
    wait_until(lambda: agent.figures.load_balancers == 4, "every peers section is connected")
    one, two = balancers
    assert not one.ask("set table one/bans key 192.0.2.1 data.gpc0 5").strip()
    wait_until(lambda: "192.0.2.1" in two.table("two/bans"), "the entry reaches the other section")
    assert {table.name for table, _ in cluster.tables} == {"/bans"}
