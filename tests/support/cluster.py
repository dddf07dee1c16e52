"""A cluster of real node processes on the loopback interface, for end-to-end tests and benchmarks.

    with Cluster(tmp_path, nodes=3, storage={"compactEntries": 500}) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        cluster.kill(leader)
        cluster.wait_leader()

Nodes are numbered from 1 and named `node1`, `node2` and so on. Keyword arguments become keys in the `cluster` section
of the configuration file. Each node has its own data directory and log file under `directory`. Every wait has a
deadline and fails early if a node exits unexpectedly. Leaving the `with` block kills all started processes by PID. If
the block raised an exception, the tail of each log is printed."""

import http.client
import json
import os
import signal
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Final, Self

import grpc
import yaml
from google.protobuf.message import Message

from rocinante.error_fragments import Alarm
from rocinante.identity import is_loopback
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import admin_pb2
from tests.support import forkserver
from tests.support.ports import free_ports
from tests.support.rpc import RawRpcClient

ADDRESS: Final = "127.0.0.1"
START_TIMEOUT_S: Final = 90.0
"""Timeout for a started node to become ready. Python's imports take seconds on two busy cores. Only a failing test
waits for the full duration of this or any other timeout here."""
STOP_TIMEOUT_S: Final = 60.0
WAIT_TIMEOUT_S: Final = 60.0
CALL_TIMEOUT_S: Final = 30.0
"""Timeout of one call. It is long enough that a busy host or a leader change does not fail the test."""
STATUS_TIMEOUT_S: Final = 5.0
"""Timeout of one status request. It is short so that an unresponsive node does not prevent polling the others."""
POLL_S: Final = 0.02
POLL_S_MAX: Final = 0.1
"""Maximum poll interval. The interval grows because each poll costs the nodes and this process a few milliseconds."""
LOG_TAIL_LINES: Final = 40

Status = dict[str, object]


class ClusterFailure(AssertionError):
    """The cluster did not reach an expected state in time. The message includes the last observed state."""


class NodeProcess:
    """The ports, files and process of one test node."""

    def __init__(self, number: int, directory: Path, grpc: int, rest: int, address: str = ADDRESS) -> None:
        self.number = number
        self.name = f"node{number}"
        self.address = address
        self.grpc = grpc
        self.rest = rest
        self.data = directory / self.name
        self.log = directory / f"{self.name}.log"
        self.output: Path | None = None
        """A pipe that receives the process output instead of `log`."""
        self.process: subprocess.Popen[bytes] | None = None
        self.paused = False
        self.expected_to_run = False
        self.config: Path | None = None
        """A configuration file that this node uses instead of the cluster's."""
        self.arguments: list[str] = []
        """Extra arguments for `rocinante node`."""
        self.wrapper: list[str] = []
        """A command prefix that runs the node, such as `prlimit`."""
        self.network: Path | None = None
        """Path of the network namespace that the node runs in, or `None` for the namespace of this process."""
        self.environment: dict[str, str] = {}
        self.headers: dict[str, str] = {}
        """HTTP headers for the requests that `status` sends."""
        self.tls: ssl.SSLContext | None = None
        """TLS context for REST requests, or `None` for plaintext."""

    @property
    def endpoint(self) -> str:
        return f"{self.address}:{self.grpc}"

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.rest}"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def tail(self, lines: int = LOG_TAIL_LINES) -> str:
        text = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        return "\n".join(text[-lines:])

    def status(self, timeout_s: float = STATUS_TIMEOUT_S) -> Status | None:
        return self.get("/v1/status", timeout_s)

    def get(self, path: str, timeout_s: float = STATUS_TIMEOUT_S) -> Status | None:
        """Returns the JSON response to a REST GET request, or `None` if the request fails (the node is dead, paused or
        not listening yet)."""
        if not self.running or self.paused:
            return None
        connection = (
            http.client.HTTPConnection(self.address, self.rest, timeout=timeout_s)
            if self.tls is None
            else http.client.HTTPSConnection(self.address, self.rest, timeout=timeout_s, context=self.tls)
        )
        try:
            connection.request("GET", path, headers=self.headers)
            response = connection.getresponse()
            body = response.read()
        except OSError, http.client.HTTPException:
            return None
        finally:
            connection.close()
        if response.status != 200:
            return None
        document: Status = json.loads(body)
        return document


def _start_process(
    node: NodeProcess, arguments: Sequence[str], environment: Mapping[str, str], log: IO[bytes]
) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "rocinante.cli.main", *arguments]
    if threading.current_thread() is threading.main_thread():
        # The kernel kills the node when this process exits, even on SIGKILL. The signal is tied to the parent *thread*,
        # so only the main thread can use it.
        command = ["setpriv", "--pdeathsig", "KILL", "--", *command]
    command = [*node.wrapper, *command]
    if node.network is not None:
        command = ["nsenter", f"--net={node.network}", "--", *command]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, env=environment)


def allow_anonymous(directory: Path) -> dict[str, str]:
    """Returns the `auth` section that lets a node listen beyond loopback without a secret."""
    file = directory / "anonymous.tokens"
    if not file.exists():
        file.touch(mode=0o600)
        file.write_text("anonymous\n")
    return {"tokenFile": str(file)}


class Cluster:
    """A test cluster of real node processes.

    `options` are keys in the `cluster` section of the configuration file. `environment` is added to the environment of
    each process."""

    def __init__(
        self, directory: Path, nodes: int = 3, *, environment: Mapping[str, str] | None = None, **options: object
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.config = directory / "cluster.yaml"
        self.nodes: Final = {number: self.allocate_node(number) for number in range(1, nodes + 1)}
        self._environment = {**os.environ, "PYTHONUNBUFFERED": "1", **(environment or {})}
        self._rpc = RawRpcClient()
        self.options: dict[str, object] = {"name": "test", **options}
        self.write_config(self.config)

    def allocate_node(self, number: int) -> NodeProcess:
        """Returns a new node on this host, with free ports allocated for it."""
        grpc, rest = free_ports(2)
        return NodeProcess(number, self.directory, grpc, rest)

    def add(self) -> NodeProcess:
        """Allocates ports and paths for one more node, without adding it to the configuration file or the cluster
        membership."""
        number = max(self.nodes) + 1
        node = self.nodes[number] = self.allocate_node(number)
        return node

    def write_config(self, path: Path) -> None:
        """Writes a configuration file with the current nodes and `options`."""
        controllers = [self.node_config(node) for node in self.nodes.values()]
        cluster = {**self.options, "controllers": controllers}
        is_exposed = any("listen" in node or not is_loopback(str(node["address"])) for node in controllers)
        if is_exposed and "auth" not in cluster and not path.with_suffix(".secret").exists():
            cluster["auth"] = allow_anonymous(self.directory)
        document = {"artifact": {"cleanupOnFailure": True, "cluster": cluster}}
        path.write_text(yaml.safe_dump(document, sort_keys=False))

    def list_all_nodes(self) -> None:
        """Lists all nodes in every configuration file and reloads the running ones, which a promotion requires."""
        for path in {node.config or self.config for node in self.nodes.values()}:
            self.write_config(path)
        for number in self.running():
            os.kill(self.pid(number), signal.SIGHUP)

    def node_config(self, node: NodeProcess) -> dict[str, object]:
        """Returns the node's entry in the configuration file."""
        return {"address": node.address, "port": node.grpc, "rest": node.rest, "name": node.name}

    # --- processes

    def start(self, *numbers: int, wait: bool = True) -> None:
        """Starts the given nodes (default: all). If `wait` is true, waits until each of them is ready."""
        nodes = [self.nodes[number] for number in numbers or self.nodes]
        for node in nodes:
            if node.running:
                raise ClusterFailure(f"{node.name} is already running")
            self._spawn(node)
        if wait:
            for node in nodes:
                self.wait_ready(node.number)

    def _spawn(self, node: NodeProcess) -> None:
        arguments = ["node", "--config", str(node.config or self.config)]
        arguments += ["--name", node.name, "--data-dir", str(node.data), *node.arguments]
        environment = {**self._environment, **node.environment}
        with (node.output or node.log).open("ab") as log:
            node.process = None if node.wrapper else forkserver.start(arguments, environment, log, node.network)
            if node.process is None:
                node.process = _start_process(node, arguments, environment, log)
        self._rpc.reset_channel(node.endpoint)
        node.paused = False
        node.expected_to_run = True

    def kill(self, number: int) -> None:
        """Sends SIGKILL to a node and waits for it to exit."""
        node = self.nodes[number]
        node.expected_to_run = False
        if node.process is not None:
            node.process.kill()
            node.process.wait(STOP_TIMEOUT_S)
        node.paused = False

    def terminate(self, number: int) -> None:
        """Sends SIGTERM to a node without waiting for it to exit."""
        process = self._running(self.nodes[number])
        self.nodes[number].expected_to_run = False
        process.terminate()

    def stop(self, number: int, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Stops a node with SIGTERM and returns its exit status. Raises `ClusterFailure` if it does not exit in
        time."""
        self.terminate(number)
        return self.wait_exit(number, timeout_s)

    def wait_exit(self, number: int, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Waits for a node to exit on its own and returns its exit status."""
        node = self.nodes[number]
        assert node.process is not None, f"{node.name} was never started"
        node.expected_to_run = False
        try:
            return node.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ClusterFailure(f"{node.name} did not exit within {timeout_s} s\n{node.tail()}") from None

    def pause(self, number: int) -> None:
        """Sends SIGSTOP to a node and waits until the kernel has stopped it."""
        node = self.nodes[number]
        process = self._running(node)
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
        node.paused = True

    def resume(self, number: int) -> None:
        node = self.nodes[number]
        self._running(node).send_signal(signal.SIGCONT)
        node.paused = False

    def restart(self, number: int, *, wait: bool = True) -> None:
        """Stops a node gracefully if it is running, then starts it with its existing data."""
        if self.nodes[number].running:
            self.stop(number)
        self.start(number, wait=wait)

    def wipe(self, number: int) -> None:
        """Deletes the data directory of a stopped node, as in the recovery procedure for a corrupt disk."""
        node = self.nodes[number]
        if node.running:
            raise ClusterFailure(f"cannot wipe {node.name}: it is still running")
        subprocess.run(["rm", "-rf", "--", str(node.data)], check=True)

    def running(self) -> list[int]:
        """Returns the numbers of the nodes that are running and not paused."""
        return [node.number for node in self.nodes.values() if node.running and not node.paused]

    def pid(self, number: int) -> int:
        return self._running(self.nodes[number]).pid

    def _running(self, node: NodeProcess) -> subprocess.Popen[bytes]:
        if node.process is None or node.process.poll() is not None:
            raise ClusterFailure(f"{node.name} is not running\n{node.tail()}")
        return node.process

    # --- status

    def endpoint(self, number: int) -> str:
        """Returns the node's gRPC endpoint as IP:PORT."""
        return self.nodes[number].endpoint

    def endpoints(self) -> list[str]:
        return [node.endpoint for node in self.nodes.values()]

    def url(self, number: int) -> str:
        return self.nodes[number].url

    def status(self, number: int) -> Status:
        """Returns `GET /v1/status` of a running node. Raises `ClusterFailure` if the node does not respond."""
        node = self.nodes[number]
        status = node.status(CALL_TIMEOUT_S)
        if status is None:
            raise ClusterFailure(f"node{number} is not responding\n{node.tail()}")
        return status

    def statuses(self) -> dict[int, Status]:
        """Returns the status of every node that responds, by node number."""
        by_node = {number: node.status() for number, node in self.nodes.items()}
        return {number: status for number, status in by_node.items() if status is not None}

    def leader(self) -> int | None:
        """Returns the node that a majority of all nodes recognizes as leader, or `None` if there is none."""
        statuses = self.statuses()
        leaders = [number for number, status in statuses.items() if status["role"] == "leader"]
        for number in leaders:
            leader_id, term = statuses[number]["id"], statuses[number]["term"]
            supporters = [
                s for s in statuses.values() if s["term"] == term and _get_leader_id(s["leader"]) == leader_id
            ]
            if 2 * len(supporters) > len(self.nodes):
                return number
        return None

    # --- waits

    def wait_until(self, condition: Callable[[], bool], description: str, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Polls until `condition()` is true. Raises `ClusterFailure` on timeout, or as soon as a node exits
        unexpectedly."""
        deadline, pause_s = time.monotonic() + timeout_s, POLL_S
        while not condition():
            self._check_alive()
            if time.monotonic() > deadline:
                summary = "\n".join(
                    f"  node{number}: {_format_status(status)}" for number, status in self.statuses().items()
                )
                raise ClusterFailure(f"timed out after {timeout_s} s: {description}\n{summary or '  no node responds'}")
            time.sleep(pause_s)
            pause_s = min(1.2 * pause_s, POLL_S_MAX)

    def _check_alive(self) -> None:
        for node in self.nodes.values():
            if node.expected_to_run and not node.running:
                assert node.process is not None
                node.expected_to_run = False
                raise ClusterFailure(f"{node.name} exited with status {node.process.returncode}\n{node.tail()}")

    def wait_ready(self, number: int, timeout_s: float = START_TIMEOUT_S) -> None:
        """Waits until the node responds and is ready."""
        node = self.nodes[number]

        def is_ready() -> bool:
            status = node.status()
            return status is not None and status["role"] != "not_ready"

        self.wait_until(is_ready, f"{node.name} is ready", timeout_s)

    def wait_leader(self, timeout_s: float = WAIT_TIMEOUT_S, *, other_than: int | None = None) -> int:
        """Waits until a majority agrees on a leader other than `other_than`, and returns its number. Also waits until
        the nodes that know the leader have served their first read."""
        leaders: list[int] = []

        def has_leader() -> bool:
            leader = self.leader()
            if leader is not None and leader != other_than and not any(map(_is_starting, self.statuses().values())):
                leaders.append(leader)
            return bool(leaders)

        self.wait_until(has_leader, "a leader that a majority agrees on", timeout_s)
        return leaders[-1]

    def wait_voting(self) -> None:
        """Waits until all nodes may vote and campaign. One that starts after the first election must catch up first."""

        def are_voting() -> bool:
            statuses = self.statuses()
            return len(statuses) == len(self.nodes) and not any(
                Alarm.CATCHING_UP in str(status["alarms"]) for status in statuses.values()
            )

        self.wait_until(are_voting, "all nodes have caught up and vote")

    def wait_cluster_version(self, version: int, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Waits until all nodes have reached at least this cluster version."""

        def is_upgraded() -> bool:
            statuses = self.statuses()
            return len(statuses) == len(self.nodes) and all(
                _to_int(status["rules"]) >= version for status in statuses.values()
            )

        self.wait_until(is_upgraded, f"all nodes are at cluster version {version}", timeout_s)

    def wait_applied(self, index: int | None = None, timeout_s: float = WAIT_TIMEOUT_S) -> int:
        """Waits until all running nodes have applied `index`, and returns it. The default is the highest commit index
        that any node currently reports."""
        target = index if index is not None else max(_to_int(s["commit"]) for s in self.statuses().values())

        def all_applied() -> bool:
            statuses = self.statuses()
            running = self.running()
            return all(number in statuses and _to_int(statuses[number]["applied"]) >= target for number in running)

        self.wait_until(all_applied, f"all running nodes have applied entry {target}", timeout_s)
        return target

    # --- requests

    def call[Response: Message](
        self, number: int, method: str, request: Message, response: type[Response], timeout_s: float = CALL_TIMEOUT_S
    ) -> Response:
        """Makes one gRPC call to a node, without retries. Raises `grpc.RpcError` on failure."""
        return self._rpc.call(self.endpoint(number), method, request, response, timeout_s)

    def put(self, number: int, key: str, value: str, timeout_s: float = CALL_TIMEOUT_S) -> int:
        """Writes a key through the given node and returns the revision."""
        request = rpc_pb2.PutRequest(key=key.encode(), value=value.encode())
        return self.call(number, "/etcdserverpb.KV/Put", request, rpc_pb2.PutResponse, timeout_s).header.revision

    def get(
        self, number: int, key: str, *, serializable: bool = False, timeout_s: float = CALL_TIMEOUT_S
    ) -> str | None:
        """Reads a key through the given node. Returns its value, or `None` if the key does not exist."""
        request = rpc_pb2.RangeRequest(key=key.encode(), serializable=serializable)
        response = self.call(number, "/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse, timeout_s)
        return response.kvs[0].value.decode() if response.kvs else None

    def digest(self, number: int, at_index: int = 0, timeout_s: float = CALL_TIMEOUT_S) -> tuple[int, bytes]:
        """Returns a log index and the digest of the node's full state at that index, once the node has applied
        `at_index`."""
        request = admin_pb2.DigestRequest(at_index=at_index)
        response = self.call(number, "/rocinante.v1.Admin/Digest", request, admin_pb2.DigestResponse, timeout_s)
        return response.index, response.digest

    def wait_equal_digests(self, timeout_s: float = WAIT_TIMEOUT_S) -> bytes:
        """Waits until all running nodes report the same state digest at the same log index, and returns the digest.

        The cluster can write on its own (expiry, the no-op entry of a new term), so a node may be ahead of the others,
        in which case the query is repeated. Different digests at the same index violate safety and raise
        `ClusterFailure` immediately."""
        digest_by_index: dict[int, bytes] = {}
        result: list[bytes] = []

        def digests_match() -> bool:
            try:
                digests = {number: self.digest(number) for number in self.running()}
            except grpc.RpcError as error:
                # The channel to a restarted node may not have reconnected yet.
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
                return False
            for number, (index, digest) in digests.items():
                if digest_by_index.setdefault(index, digest) != digest:
                    raise ClusterFailure(
                        f"the state of node{number} at log index {index} differs from that of another node"
                    )
            if len(set(digests.values())) == 1:
                result.append(next(iter(digests.values()))[1])
            return bool(result)

        self.wait_until(digests_match, "all running nodes report the same digest at the same index", timeout_s)
        return result[-1]

    # --- cleanup

    def close(self) -> None:
        """Kills all remaining node processes by PID."""
        self._rpc.close()
        for node in self.nodes.values():
            node.expected_to_run = False
            if node.process is not None:
                node.process.kill()
        for node in self.nodes.values():
            if node.process is not None:
                node.process.wait(STOP_TIMEOUT_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: object, _trace: object) -> None:
        self.close()
        if error is not None:
            for node in self.nodes.values():
                print(f"--- {node.name}: tail of {node.log}\n{node.tail()}", file=sys.stderr)


def _get_leader_id(leader: object) -> object:
    """Returns the leader's ID from a status field that is either the ID or an object that contains it."""
    return leader.get("id") if isinstance(leader, dict) else leader


def _is_starting(status: Mapping[str, Any]) -> bool:
    return any(alert["kind"] == "starting" for alert in status.get("headline", {}).get("concerns", ()))


def _to_int(value: object) -> int:
    return int(str(value))


def _format_status(status: Status) -> str:
    names = ("role", "term", "leader", "commit", "applied", "last_index", "not_ready_reason", "alarms")
    return ", ".join(f"{name}={status[name]}" for name in names if status.get(name))
