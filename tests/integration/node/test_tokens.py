"""Tests access tokens for gRPC, REST and peer connections on real nodes, and token rotation without downtime."""

from __future__ import annotations

import base64
import shutil
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import grpc
import httpx
import pytest

from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.errors import EXIT_TEMPORARY, ConfigError, RocinanteError, Unauthenticated
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.net.tokens import VARIABLE, bearer, read_tokens
from tests.integration.node.helpers import FAST, are_connected, reload, rocinante
from tests.support.cluster import Cluster
from tests.support.policy_stores import NEW, OLD


def write_tokens(path: Path, *lines: str) -> None:
    path.touch(mode=0o600)
    path.write_text("".join(f"{line}\n" for line in lines))


def change(cluster: Cluster, path: Path, *lines: str) -> None:
    """Rewrites the shared token file and reloads the nodes one at a time. All peers must be connected after each
    reload."""
    write_tokens(path, *lines)
    tokens = [line for line in lines if line != "anonymous"]
    for number in cluster.nodes:
        for node in cluster.nodes.values():
            node.headers = bearer(tokens[0] if tokens else "")
        reload(cluster, number, "configuration reloaded: the access tokens")
        cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")


@pytest.fixture(autouse=True)
def no_token_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)


@pytest.fixture
def closed(tmp_path: Path) -> Iterator[tuple[Cluster, Path]]:
    """Yields a three-node cluster that requires the token `OLD`, and the path of its token file."""
    path = tmp_path / "tokens"
    write_tokens(path, "# the only one", "", OLD)
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST, auth={"tokenFile": str(path)}) as cluster:
        for node in cluster.nodes.values():
            node.headers = bearer(OLD)
        cluster.start()
        cluster.wait_leader()
        yield cluster, path


def test_who_has_no_token_is_refused(closed: tuple[Cluster, Path]) -> None:
    cluster, _ = closed
    url = cluster.nodes[1].url
    with Client(cluster.endpoints(), token=OLD) as client, RestClient(url, token=OLD) as rest:
        client.kv.put("k", b"v")
        found = rest.kv.get("k")
        assert found is not None
        assert found.value == b"v"
    for token in ("", NEW):
        with Client(cluster.endpoints(), token=token) as client, pytest.raises(Unauthenticated):
            client.kv.put("k", b"stranger")
        with Client(cluster.endpoints(), token=token) as client, pytest.raises(Unauthenticated):
            list(client.kv.watch("k"))
        with RestClient(url, token=token) as rest, pytest.raises(Unauthenticated):
            rest.kv.put("k", b"stranger")
    with Client(cluster.endpoints(), token=OLD) as client:
        found = client.kv.get("k")
        assert found is not None
        assert found.value == b"v"
    metrics = httpx.get(f"{url}/metrics", headers=bearer(OLD)).text
    refused = [line for line in metrics.splitlines() if line.startswith("rocinante_requests_unauthenticated_total")]
    assert float(refused[0].split()[-1]) >= 2
    for path in ("/", "/v1/status", "/metrics", "/v1/events"):
        answer = httpx.get(url + path)
        assert answer.status_code == 401
        assert answer.headers["www-authenticate"].startswith("Basic realm=")
        assert OLD not in answer.text
        script = httpx.get(url + path, headers={"X-Requested-With": "XMLHttpRequest"})
        assert (script.status_code, script.headers["www-authenticate"]) == (401, 'Bearer realm="Rocinante"')
    assert httpx.get(f"{url}/livez").status_code == 200
    assert httpx.get(f"{url}/readyz").status_code == 200
    browser = base64.b64encode(f"me:{OLD}".encode()).decode()
    assert httpx.get(url, headers={"Authorization": f"Basic {browser}"}).status_code == 200
    assert not any(OLD in node.log.read_text() for node in cluster.nodes.values())


def test_as_etcds_clients_present_it_and_health_without(closed: tuple[Cluster, Path]) -> None:
    cluster, _ = closed
    with grpc.insecure_channel(cluster.endpoint(1)) as channel:
        status = channel.unary_unary("/rocinante.v1.Cluster/Status", response_deserializer=bytes)
        assert status(b"", metadata=(("token", OLD),), timeout=30)
        assert status(b"", metadata=(("authorization", OLD),), timeout=30), "clients of etcd's JSON gateway send the token this way"
        for metadata in ((), (("token", NEW),), (("authorization", NEW),), (("authorization", "Basic !"),)):
            with pytest.raises(grpc.RpcError) as refused:
                status(b"", metadata=metadata, timeout=30)
            assert refused.value.code() is grpc.StatusCode.UNAUTHENTICATED
        assert channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=30)


def test_a_node_that_is_far_behind_gets_a_snapshot(tmp_path: Path) -> None:
    write_tokens(tmp_path / "tokens", OLD)
    auth = {"tokenFile": str(tmp_path / "tokens")}
    storage = {"compactEntries": 100, "keepEntries": 0}
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST, auth=auth, storage=storage) as cluster:
        for node in cluster.nodes.values():
            node.headers = bearer(OLD)
        cluster.start()
        behind = next(number for number in cluster.nodes if number != cluster.wait_leader())
        cluster.stop(behind)
        last = max(int(str(status["last_index"])) for status in cluster.statuses().values())  # upper bound of the stopped node's last index
        with Client(cluster.endpoints(), token=OLD) as client:
            while any(int(str(status["first_index"])) <= last + 1 for status in cluster.statuses().values()):
                for number in range(100):
                    client.kv.put(f"k{number}", b"")
        cluster.start(behind)
        log = cluster.nodes[behind].log
        cluster.wait_until(lambda: "restoring state from the snapshot" in log.read_text(), "the node restores the snapshot")
        cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")


def test_a_saved_cluster_begins_again_and_a_node_without_data_finds_it(
    closed: tuple[Cluster, Path], tmp_path: Path
) -> None:
    cluster, path = closed
    file = tmp_path / "state.snap"

    with Client(cluster.endpoints(), token=OLD) as client:
        client.kv.put("k", b"v")
    nodes = ",".join(cluster.endpoints())
    saved = rocinante("snapshot", "save", str(file), "--cluster", nodes, "--token-file", str(path))
    assert saved.returncode == 0, saved.stderr
    for number in cluster.nodes:
        cluster.stop(number)
    for number in (1, 2):
        node = cluster.nodes[number]
        where = ("--config", str(cluster.config), "--name", node.name, "--data-dir", str(node.data))
        restored = rocinante("snapshot", "restore", str(file), *where, "--lineage", "second", "--force")
        assert restored.returncode == 0, restored.stderr
    cluster.start(1, 2)
    cluster.wait_leader()
    shutil.rmtree(cluster.nodes[3].data)
    cluster.start(3)
    cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
    assert [cluster.status(number)["lineage"] for number in cluster.nodes] == ["second"] * 3
    with Client([cluster.endpoint(3)], token=OLD) as client:
        found = client.kv.get("k")
        assert found is not None
        assert found.value == b"v"


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ((), "has 0 tokens, expected 1 to 8"),
        ([f"{OLD}{number}" for number in range(9)], "has 9 tokens, expected 1 to 8"),
        ((OLD, "", OLD), ":3: duplicate token"),
        ((f"{OLD} {NEW}",), ":1: invalid token"),
        (("x" * 129,), ":1: invalid token"),
        (("#" * 20_000,), "is larger than 16384 bytes"),
    ],
)
def test_a_wrong_file(lines: Sequence[str], problem: str, tmp_path: Path) -> None:
    write_tokens(tmp_path / "tokens", *lines)
    with pytest.raises(ConfigError) as refused:
        read_tokens(tmp_path / "tokens")
    assert problem in str(refused.value)
    assert OLD not in str(refused.value)


def test_a_node_with_another_token_is_no_peer(closed: tuple[Cluster, Path], tmp_path: Path) -> None:
    cluster, _ = closed
    follower = next(number for number in cluster.nodes if number != cluster.wait_leader())
    node = cluster.nodes[follower]
    cluster.stop(follower)
    write_tokens(tmp_path / "others", NEW)
    node.config = tmp_path / "other.yaml"
    node.config.write_text(cluster.config.read_text().replace(str(tmp_path / "tokens"), str(tmp_path / "others")))
    node.headers = bearer(NEW)
    cluster.start(follower, wait=False)
    cluster.wait_until(lambda: "UNAUTHENTICATED" in node.log.read_text(), "the node's token is rejected")
    assert not are_connected(cluster)
    for _ in range(10):  # repeat, because each client may try a different node first
        with Client(cluster.endpoints(), token=OLD) as client:
            client.kv.put("k", b"the others go on")
            with client.flows.writer() as writer:
                writer.put(FlowRecord(FlowTuple.from_text("udp", "10.0.0.1:7", "192.0.2.1:53")), until="committed")
        with Client(cluster.endpoints(), token=OLD) as client, client.kv.watch("k", from_revision=1) as watch:
            assert next(iter(watch))
        with RestClient([node.url for node in cluster.nodes.values()], token=OLD) as rest:
            assert rest.kv.get("k") is not None
    with Client([cluster.endpoint(follower)], token=OLD) as client, pytest.raises(Unauthenticated):
        client.kv.put("k", b"")
    node.config = None
    node.headers = bearer(OLD)
    cluster.stop(follower)
    cluster.start(follower)
    cluster.wait_until(lambda: are_connected(cluster), "the node reconnects to its peers")


def test_a_node_with_another_token_and_without_data_does_not_begin(
    closed: tuple[Cluster, Path], tmp_path: Path
) -> None:
    """The node cannot query its peers for the cluster identity."""
    cluster, _ = closed
    node = cluster.nodes[2]
    cluster.stop(2)
    shutil.rmtree(node.data)
    write_tokens(tmp_path / "others", NEW)
    node.config = tmp_path / "other.yaml"
    node.config.write_text(cluster.config.read_text().replace(str(tmp_path / "tokens"), str(tmp_path / "others")))
    cluster.start(2, wait=False)
    assert cluster.wait_exit(2) == EXIT_TEMPORARY
    assert "rejected its access token" in node.log.read_text()
    node.config = None
    cluster.start(2)
    cluster.wait_until(lambda: are_connected(cluster), "the node connects to its peers")


def test_tokens_change_while_all_goes_on(closed: tuple[Cluster, Path]) -> None:
    cluster, path = closed
    stopping = threading.Event()
    failures: list[RocinanteError] = []
    written: list[int] = []

    def write(token: str) -> None:
        with Client(cluster.endpoints(), token=token) as client:
            while not stopping.is_set():
                try:
                    client.kv.put(f"{token}/{len(written)}", b"")
                    written.append(1)
                except RocinanteError as error:
                    failures.append(error)
                    return

    leader, term = cluster.wait_leader(), cluster.status(1)["term"]
    old = threading.Thread(target=write, args=(OLD,))
    old.start()
    change(cluster, path, OLD, NEW)
    change(cluster, path, NEW, OLD)
    new = threading.Thread(target=write, args=(NEW,))
    new.start()
    with Client(cluster.endpoints(), token=OLD) as client:
        ended: list[BaseException] = []

        def follow() -> None:
            try:
                list(client.kv.watch("never"))
            except RocinanteError as error:
                ended.append(error)

        # Use many watchers, so that some start just as the token is revoked.
        watchers = [threading.Thread(target=follow) for _ in range(20)]
        for watcher in watchers:
            watcher.start()
        assert not failures
        change(cluster, path, NEW)
        for watcher in watchers:
            watcher.join(30)
    old.join(30)
    assert not old.is_alive()
    assert [type(error) for error in failures] == [Unauthenticated], "the client with the old token should be rejected"
    assert [type(error) for error in ended] == [Unauthenticated] * len(watchers), "open streams should be rejected too"
    count = len(written)
    cluster.wait_until(lambda: len(written) > count, "the client with the new token keeps writing")
    stopping.set()
    new.join(30)
    assert len(failures) == 1
    assert (cluster.wait_leader(), cluster.status(1)["term"]) == (leader, term), "the leader should not have changed"


def test_a_cluster_begins_and_ends_to_ask_for_tokens_while_all_goes_on(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    write_tokens(path, "anonymous")
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST, auth={"tokenFile": str(path)}) as cluster:
        cluster.start()
        cluster.wait_leader()
        for lines in (("anonymous", NEW), (NEW, "anonymous"), (NEW,), (NEW, "anonymous"), ("anonymous",)):
            change(cluster, path, *lines)
            with Client(cluster.endpoints(), token=NEW) as client:
                client.kv.put("k", b"")
            with Client(cluster.endpoints()) as client:
                if "anonymous" in lines:
                    client.kv.put("k", b"")
                else:
                    with pytest.raises(Unauthenticated):
                        client.kv.put("k", b"")


def test_the_command_presents_the_token_that_it_is_given(closed: tuple[Cluster, Path], tmp_path: Path) -> None:
    cluster, path = closed
    write_tokens(tmp_path / "wrong", NEW)

    def status(*options: str, **environment: str) -> tuple[int, str]:
        done = rocinante("kv", "put", "k", "v", *options, **environment)
        return done.returncode, done.stderr

    nodes = ("--cluster", ",".join(cluster.endpoints()))
    assert status(*nodes, "--token-file", str(path)) == (0, "")
    assert status(*nodes, **{VARIABLE: OLD}) == (0, "")
    assert status("--config", str(cluster.config)) == (0, "")
    for wrong in (status(*nodes), status(*nodes, "--token-file", str(tmp_path / "wrong"))):
        assert wrong[0] == 1
        assert "the access token is missing" in wrong[1]
        assert "use --token-file" in wrong[1]
    assert "cannot be read" in status(*nodes, "--token-file", str(tmp_path / "none"))[1]


def test_a_file_that_is_wrong_changes_nothing(closed: tuple[Cluster, Path]) -> None:
    cluster, path = closed
    path.write_text(f"{OLD}\nshort\n")
    reload(cluster, 1, f"{path}:2: invalid token: expected 16 to 128 letters")
    write_tokens(path, NEW)
    path.chmod(0o644)
    reload(cluster, 1, "is accessible to all users on this host")
    with Client(cluster.endpoints(), token=OLD) as client:
        client.kv.put("k", b"")
    log = cluster.nodes[1].log.read_text()
    assert "the configuration was not reloaded" in log
    assert "short" not in log
    before = cluster.config.read_text()
    cluster.config.write_text("artifact: [")
    reload(cluster, 1, "ALARM: the configuration on the disk cannot be used")
    alarms = cluster.status(1)["alarms"]
    assert isinstance(alarms, list)
    assert [alarm.partition(" on the disk")[0] for alarm in alarms] == ["the access files", "the configuration"]
    # One invalid file does not prevent the others from being reloaded.
    path.chmod(0o600)
    write_tokens(path, OLD, NEW)
    reload(cluster, 1, "alarm cleared: the access files can be used again")
    cluster.config.write_text(before)
    reload(cluster, 1, "alarm cleared: the configuration can be used again")
    assert not cluster.status(1)["alarms"]
