"""Tests `rocinante dev` with real nodes: its interactive commands, the ways it can exit, and that it leaves no process
behind."""

import os
import pty
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.error_fragments import Alarm
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.tools.bench.worker_pool import wait_until
from tests.integration.dev.dev_run import CLI_COMMAND, TIMEOUT_S, DevRun, find_processes_by_command
from tests.support.ports import free_port_range

pytestmark = pytest.mark.slow

PORT_COUNT = 6
"""Number of ports that the largest run needs: two for each of three nodes, or two single-node datacenters plus two
forwarded ports."""


@pytest.fixture
def start_dev(tmp_path: Path) -> Iterator[Callable[..., DevRun]]:
    runs, base_port = list[DevRun](), free_port_range(PORT_COUNT)

    def start(*arguments: str) -> DevRun:
        runs.append(DevRun(tmp_path / "dev", base_port, *arguments))
        return runs[-1]

    yield start
    for run in runs:
        run.close()


def get_status(url: str) -> dict[str, object]:
    document: dict[str, object] = httpx.get(f"{url}v1/status", timeout=30, trust_env=False).json()
    return document


def is_voting(url: str) -> bool:
    """A node that starts after the first election must catch up first."""
    try:
        status = get_status(url)
    except httpx.HTTPError, ValueError:
        return False
    return bool(status.get("leader")) and Alarm.CATCHING_UP not in str(status["alarms"])


def transfer_leadership(run: DevRun, number: int, url: str) -> None:
    """Repeats the command, because the leader abandons a transfer to a node that stalls for an election timeout."""

    def try_transfer() -> bool:
        run.send_command(f"t {number}")
        has_moved = run.wait_for_line(rf"^(node{number} is now the leader)$|^leadership transfer to node{number} ")[1]
        return bool(has_moved) and get_status(url)["role"] == "leader"

    wait_until(try_transfer, f"node{number} is the leader")


def kill_leader(run: DevRun, urls: dict[int, str], command: str = "k leader") -> int:
    """Checks that the command kills the current leader, and returns its number. Repeats it while the launcher knows
    none, as after one slow response."""
    killed: list[int] = []

    def try_kill() -> bool:
        if leaders := [number for number, url in urls.items() if get_status(url)["role"] == "leader"]:
            run.send_command(command)
            if number := run.wait_for_line(r"^node(\d) killed$|there is currently no leader$")[1]:
                assert int(number) in leaders
                killed.append(int(number))
        return bool(killed)

    wait_until(try_kill, "the leader is killed", pause_s=0.1)
    return killed[0]


def test_interactive_commands_control_nodes(start_dev: Callable[..., DevRun]) -> None:
    run = start_dev("--storage", "memory")
    urls = [run.wait_for_line(rf"^node{n}: .*web UI (\S+)")[1] for n in (1, 2, 3)]
    endpoints = run.wait_for_line(r"export ROCINANTE_CLUSTER=(\S+)$")[1].split(",")
    assert len(endpoints) == 3, "non-default ports must be announced"
    leader = int(run.wait_for_line(r"^node(\d): leader in term \d")[1])
    other, third = [number for number in (1, 2, 3) if number != leader]

    wait_until(lambda: all(map(is_voting, urls)), "all nodes vote", pause_s=0.1)
    transfer_leadership(run, other, urls[other - 1])

    run.send_command(f"k {other}")
    run.wait_for_line(rf"^node{other} killed$")
    run.wait_for_line(rf"^node({leader}|{third}): leader in term \d")
    run.send_command(f"k {other}")
    run.wait_for_line(rf"^node{other} is not running$")
    run.send_command(f"s {other}")
    run.wait_for_line(rf"^node{other} started, pid \d+")
    run.wait_for_line(rf"^node{other}: follower in term \d")

    run.send_command(f"p {other}")
    run.wait_for_line(rf"^node{other} paused$")
    run.send_command(f"c {other}")
    run.wait_for_line(rf"^node{other} running$")
    run.send_command(f"c {other}")
    run.wait_for_line(rf"^node{other} is not paused$")

    for invalid_command, message in (
        ("k 4", "expected a node number from 1 to 3"),
        ("x 1", "unknown command"),
        ("k", "unknown command"),
    ):
        run.send_command(invalid_command)
        run.wait_for_line(message)
    run.send_command("?")
    run.wait_for_line("to simulate a crash")

    survivor = kill_leader(run, dict(enumerate(urls, 1))) % 3 + 1
    run.send_command(f"p {survivor}")  # a paused process is the hardest to terminate
    run.wait_for_line(rf"^node{survivor} paused$")
    assert run.end(signal.SIGTERM) == 0
    assert run.find_processes() == []


def test_datacenters_are_partitioned_and_reconnected(start_dev: Callable[..., DevRun]) -> None:
    run = start_dev("--datacenters", "2", "--nodes", "1", "--storage", "memory")
    urls = [run.wait_for_line(rf"^node{n}: .*web UI (\S+)")[1] for n in (1, 2)]
    endpoints = [run.wait_for_line(rf"^dc{n}, .*export ROCINANTE_CLUSTER=(\S+)$")[1] for n in (1, 2)]
    assert {run.wait_for_line(r"^(dc\d → dc\d): live")[1] for _ in urls} == {"dc1 → dc2", "dc2 → dc1"}
    first, second = (FlowRecord(FlowTuple.from_text("udp", f"192.0.2.1:{n}", "198.51.100.7:53")) for n in (1, 2))
    with Client(endpoints[0]) as dc1_client, Client(endpoints[1]) as dc2_client:
        dc1_client.flows.put(first, until="applied:dc2")
        entry = dc2_client.flows.get(first.original)
        assert entry is not None
        assert entry.origin == "dc1"
        run.send_command("x dc1")
        run.wait_for_line("^dc1 is partitioned from the others$")
        dc1_client.flows.put(second)
        run.wait_for_line("^dc1 → dc2: down$")
        assert dc2_client.flows.get(second.original) is None
        assert [get_status(url)["role"] for url in urls] == ["leader", "leader"], "only the links may be affected"
        run.send_command("x dc1")
        run.wait_for_line("^dc1 is reconnected$")
        wait_until(lambda: dc2_client.flows.get(second.original), "the flow written during the partition")

    for invalid_command, message in (
        ("x dc3", "^'x dc3': unknown datacenter; the datacenters are dc1 and dc2$"),
        ("x", "unknown command"),
        ("k leader", "^'k leader': specify the leader's datacenter"),
        ("k 3", "expected a node number from 1 to 2 or 'leader', or one of the datacenters dc1 and dc2$"),
    ):
        run.send_command(invalid_command)
        run.wait_for_line(message)
    kill_leader(run, {2: urls[1]}, "k leader dc2")
    run.send_command("s dc2")
    run.wait_for_line("^node2 started")
    run.send_command("k dc1")
    run.wait_for_line("^node1 killed$")
    assert run.end(signal.SIGTERM) == 0
    assert run.find_processes() == []


def test_crash_is_reported_and_data_persists(start_dev: Callable[..., DevRun]) -> None:
    run = start_dev("--nodes", "1")
    url = run.wait_for_line(r"web UI (\S+)")[1]
    run.wait_for_line(r"^node1: leader")
    assert httpx.put(f"{url}v1/kv/greeting", content=b"hello", timeout=30, trust_env=False).status_code == 200
    (pid,) = find_processes_by_command(f"{run.directory}/node1")
    os.kill(pid, signal.SIGSEGV)
    assert run.wait_for_line(r"^node1 died: (.*)")[1].startswith("signal SIGSEGV: ")
    run.send_command("s 1")
    run.wait_for_line(r"^node1: leader")
    assert _fetch_body(f"{url}v1/kv/greeting?raw") == b"hello"
    run.send_command("q")
    assert run.end() == 0
    assert run.find_processes() == []

    rejected_run = start_dev("--nodes", "3")
    assert rejected_run.end() == 2

    second_run = start_dev("--nodes", "1")
    wait_until(lambda: _fetch_body(f"{url}v1/kv/greeting?raw") == b"hello", "the key of the first run")
    second_run.send_command("q")
    assert second_run.end() == 0


def test_next_run_uses_restored_snapshot(start_dev: Callable[..., DevRun], tmp_path: Path) -> None:
    """Given only the cluster's YAML, `snapshot restore` creates the data directories that the next run uses."""
    first = start_dev("--nodes", "1")
    endpoint, url = first.wait_for_line(r"gRPC (\S+), web UI (\S+)").groups()
    first.wait_for_line(r"^node1: leader")
    saved, config = str(tmp_path / "b.snap"), str(first.directory / "cluster.yaml")
    _run_cli("kv", "put", "greeting", "then", "-c", endpoint)
    _run_cli("snapshot", "save", saved, "-c", endpoint)
    _run_cli("kv", "put", "greeting", "later", "-c", endpoint)
    first.send_command("q")
    assert first.end() == 0
    with pytest.raises(subprocess.CalledProcessError):
        _run_cli("snapshot", "restore", saved, "--config", config)
    output = _run_cli("snapshot", "restore", saved, "--config", config, "--force")
    assert f"restored to {first.directory}/node1: " in output
    second_run = start_dev("--nodes", "1")
    wait_until(lambda: _fetch_body(f"{url}v1/kv/greeting?raw") == b"then", "the restored key")
    second_run.send_command("q")
    assert second_run.end() == 0


def _run_cli(*arguments: str) -> str:
    return subprocess.run(
        [*CLI_COMMAND, *arguments], capture_output=True, text=True, check=True, timeout=TIMEOUT_S
    ).stdout


def test_killed_launcher_leaves_no_process(start_dev: Callable[..., DevRun]) -> None:
    run = start_dev("--nodes", "2", "--storage", "memory")
    run.wait_for_line(r"^node\d: leader")
    assert len(run.find_processes()) == 3
    run.send_command("p 2")
    run.wait_for_line("^node2 paused")
    assert run.end(signal.SIGKILL) == -signal.SIGKILL
    wait_until(lambda: not run.find_processes(), "processes were left behind")


def _fetch_body(url: str) -> bytes:
    try:
        return httpx.get(url, timeout=10, trust_env=False).content
    except httpx.HTTPError:
        return b""


def test_launcher_exits_when_terminal_closes(tmp_path: Path) -> None:
    directory = tmp_path / "dev"
    master_fd, child_fd = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "120", "LINES": "30"}
    arguments = ["dev", "--dir", str(directory), "--nodes", "1", "--storage", "memory", "--base-port"]
    process = subprocess.Popen(
        [*CLI_COMMAND, *arguments, str(free_port_range(PORT_COUNT))],
        stdin=child_fd, stdout=child_fd, stderr=child_fd, start_new_session=True, env=environment,
    )  # fmt: skip
    os.close(child_fd)
    screen = bytearray()

    def screen_contains(text: bytes) -> bool:
        screen.extend(os.read(master_fd, 65_536))
        return text in screen

    try:
        wait_until(lambda: screen_contains(b"leader"), "a leader in the table")
        os.write(master_fd, b"k 1\r")
        wait_until(lambda: screen_contains(b"node1 killed"), "the message")
        os.write(master_fd, b"s 1\r")
        wait_until(lambda: screen_contains(b"node1 started"), "the message")
    finally:
        os.close(master_fd)
        process.wait(TIMEOUT_S)
    wait_until(lambda: not find_processes_by_command(str(directory)), "processes were left behind")
    assert process.returncode == 0


def test_sample_traffic_is_labeled_and_leaves_a_disabled_backend(start_dev: Callable[..., DevRun]) -> None:
    run = start_dev("--nodes", "1", "--storage", "memory", "--sample-traffic")
    endpoint = run.wait_for_line(r"export ROCINANTE_CLUSTER=(\S+)$")[1]
    run.wait_for_line("is simulated; --no-sample-traffic turns it off")
    run.wait_for_line(r"^node1: leader")
    with Client(endpoint) as client:

        def used_backends() -> set[str]:
            services = client.backends.list("sample")
            return {backend.address for service in services for backend in service.backends if backend.sessions}

        wait_until(lambda: len(used_backends()) == 3, "sessions on all backends")
        wait_until(
            lambda: all(item.connections == item.sessions for item in client.backends.list("sample")[0].backends),
            "one connection for each session",
        )
        client.backends.set_state("127.99.0.1:9000", "disabled")
        wait_until(lambda: used_backends() == {"127.99.0.2:9000", "127.99.0.3:9000"}, "the sessions move")
        connections = [entry.record for entry in client.flows.list(protocol="tcp")]
        assert connections
        assert all(str(record.backend).startswith("127.99.0.") and record.bytes_reply for record in connections)
        assert not any(record.backend_name for record in connections), "the web UI would list each backend twice"
    assert run.end(signal.SIGINT) == 0
    assert run.find_processes() == []
    assert not find_processes_by_command(endpoint)


@pytest.mark.parametrize("flags", [(), ("--sample-traffic", "--no-sample-traffic")])
def test_only_nodes_run_without_sample_traffic(start_dev: Callable[..., DevRun], flags: tuple[str, ...]) -> None:
    run = start_dev("--nodes", "1", "--storage", "memory", *flags)
    run.send_command("q")
    run.wait_for_line("^stopping 1 processes$")


@pytest.mark.root
def test_sniffer_captures_local_connections(start_dev: Callable[..., DevRun]) -> None:
    run = start_dev("--nodes", "1", "--storage", "memory", "--sniff")
    url = run.wait_for_line(r"web UI (\S+)")[1]
    run.wait_for_line(r"^the sniffer is capturing on lo")
    run.wait_for_line(r"^node1: leader")
    # The launcher's own status requests are local connections, too.
    port = url.rsplit(":", 1)[1].rstrip("/")
    wait_until(lambda: b'"tcp_state"' in _fetch_body(f"{url}v1/flows?port={port}"), "a flow of the REST port")
    assert run.end(signal.SIGINT) == 0
    assert run.find_processes() == []


def test_sniffer_without_capability_suggests_sudo(tmp_path: Path) -> None:
    drop_capabilities = ("setpriv", "--bounding-set=-net_raw,-net_admin", "--inh-caps=-net_raw,-net_admin")
    if os.geteuid() == 0 and os.spawnlp(os.P_WAIT, drop_capabilities[0], *drop_capabilities, "true"):
        pytest.skip("setpriv cannot drop capabilities here")
    prefix = drop_capabilities if os.geteuid() == 0 else ()
    arguments = ["dev", "--dir", str(tmp_path / "dev"), "--nodes", "1", "--storage", "memory", "--sniff", "--base-port"]
    run = subprocess.run(
        [*prefix, *CLI_COMMAND, *arguments, str(free_port_range(PORT_COUNT))],
        input="q\n",
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=True,
    )
    assert re.search(r"the sniffer requires root and was not started\. .*:\nsudo .* agent sniff -i lo", run.stdout)
