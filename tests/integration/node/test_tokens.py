"""Tests access tokens for gRPC, REST and peer connections on real nodes, and token rotation without downtime."""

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
from rocinante.errors import ConfigError, RocinanteError, Unauthenticated
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.net.tokens import TOKEN_ENV_VAR, bearer_header, read_tokens
from tests.integration.node.helpers import FAST_TIMERS, are_connected, reload_config, run_cli
from tests.support.cluster import Cluster
from tests.support.policy_stores import NEW_TOKEN, OLD_TOKEN

pytestmark = pytest.mark.slow


def write_tokens(path: Path, *lines: str) -> None:
    path.touch(mode=0o600)
    path.write_text("".join(f"{line}\n" for line in lines))


def rotate_tokens(cluster: Cluster, path: Path, *lines: str) -> None:
    """Rewrites the shared token file and reloads the nodes one at a time. All peers must be connected after each
    reload."""
    write_tokens(path, *lines)
    tokens = [line for line in lines if line != "anonymous"]
    for number in cluster.nodes:
        for node in cluster.nodes.values():
            node.headers = bearer_header(tokens[0] if tokens else "")
        reload_config(cluster, number, "configuration reloaded: the access tokens")
        cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")


@pytest.fixture(autouse=True)
def unset_token_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(TOKEN_ENV_VAR, raising=False)


@pytest.fixture
def secured_cluster(tmp_path: Path) -> Iterator[tuple[Cluster, Path]]:
    """Yields a three-node cluster that requires the token `OLD`, and the path of its token file."""
    path = tmp_path / "tokens"
    write_tokens(path, "# the only one", "", OLD_TOKEN)
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST_TIMERS, auth={"tokenFile": str(path)}) as cluster:
        for node in cluster.nodes.values():
            node.headers = bearer_header(OLD_TOKEN)
        cluster.start()
        cluster.wait_leader()
        yield cluster, path


def test_requests_without_valid_token_are_rejected(secured_cluster: tuple[Cluster, Path]) -> None:
    cluster, _ = secured_cluster
    url = cluster.nodes[1].url
    with Client(cluster.endpoints(), token=OLD_TOKEN) as client, RestClient(url, token=OLD_TOKEN) as rest:
        client.kv.put("k", b"v")
        item = rest.kv.get("k")
        assert item is not None
        assert item.value == b"v"
    for token in ("", NEW_TOKEN):
        with Client(cluster.endpoints(), token=token) as client, pytest.raises(Unauthenticated):
            client.kv.put("k", b"stranger")
        with Client(cluster.endpoints(), token=token) as client, pytest.raises(Unauthenticated):
            list(client.kv.watch("k"))
        with RestClient(url, token=token) as rest, pytest.raises(Unauthenticated):
            rest.kv.put("k", b"stranger")
    with Client(cluster.endpoints(), token=OLD_TOKEN) as client:
        item = client.kv.get("k")
        assert item is not None
        assert item.value == b"v"
    metrics = httpx.get(f"{url}/metrics", headers=bearer_header(OLD_TOKEN)).text
    counter_lines = [
        line for line in metrics.splitlines() if line.startswith("rocinante_requests_unauthenticated_total")
    ]
    assert float(counter_lines[0].split()[-1]) >= 2
    for path in ("/", "/v1/status", "/metrics", "/v1/events"):
        response = httpx.get(url + path)
        assert response.status_code == 401
        assert response.headers["www-authenticate"].startswith("Basic realm=")
        assert OLD_TOKEN not in response.text
        xhr_response = httpx.get(url + path, headers={"X-Requested-With": "XMLHttpRequest"})
        assert (xhr_response.status_code, xhr_response.headers["www-authenticate"]) == (401, 'Bearer realm="Rocinante"')
    assert httpx.get(f"{url}/livez").status_code == 200
    assert httpx.get(f"{url}/readyz").status_code == 200
    basic_credentials = base64.b64encode(f"me:{OLD_TOKEN}".encode()).decode()
    assert httpx.get(url, headers={"Authorization": f"Basic {basic_credentials}"}).status_code == 200
    assert not any(OLD_TOKEN in node.log.read_text() for node in cluster.nodes.values())


def test_grpc_requires_valid_token_metadata_except_for_health_check(secured_cluster: tuple[Cluster, Path]) -> None:
    cluster, _ = secured_cluster
    with grpc.insecure_channel(cluster.endpoint(1)) as channel:
        status = channel.unary_unary("/rocinante.v1.Cluster/Status", response_deserializer=bytes)
        assert status(b"", metadata=(("token", OLD_TOKEN),), timeout=30)
        assert status(b"", metadata=(("authorization", OLD_TOKEN),), timeout=30), (
            "clients of etcd's JSON gateway send the token this way"
        )
        for metadata in ((), (("token", NEW_TOKEN),), (("authorization", NEW_TOKEN),), (("authorization", "Basic !"),)):
            with pytest.raises(grpc.RpcError) as exc_info:
                status(b"", metadata=metadata, timeout=30)
            assert exc_info.value.code() is grpc.StatusCode.UNAUTHENTICATED
        assert channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=30)


def test_snapshot_transfer_works_with_tokens(tmp_path: Path) -> None:
    write_tokens(tmp_path / "tokens", OLD_TOKEN)
    auth = {"tokenFile": str(tmp_path / "tokens")}
    storage = {"compactEntries": 100, "keepEntries": 0}
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST_TIMERS, auth=auth, storage=storage) as cluster:
        for node in cluster.nodes.values():
            node.headers = bearer_header(OLD_TOKEN)
        cluster.start()
        lagging = next(number for number in cluster.nodes if number != cluster.wait_leader())
        cluster.stop(lagging)
        # Upper bound of the stopped node's last index.
        last = max(int(str(status["last_index"])) for status in cluster.statuses().values())
        with Client(cluster.endpoints(), token=OLD_TOKEN) as client:
            while any(int(str(status["first_index"])) <= last + 1 for status in cluster.statuses().values()):
                for number in range(100):
                    client.kv.put(f"k{number}", b"")
        cluster.start(lagging)
        log = cluster.nodes[lagging].log
        cluster.wait_until(
            lambda: "restoring state from the snapshot" in log.read_text(), "the node restores the snapshot"
        )
        cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")


def test_wiped_node_joins_restored_cluster_with_tokens(secured_cluster: tuple[Cluster, Path], tmp_path: Path) -> None:
    cluster, path = secured_cluster
    file = tmp_path / "state.snap"

    with Client(cluster.endpoints(), token=OLD_TOKEN) as client:
        client.kv.put("k", b"v")
    nodes = ",".join(cluster.endpoints())
    saved = run_cli("snapshot", "save", str(file), "--cluster", nodes, "--token-file", str(path))
    assert saved.returncode == 0, saved.stderr
    for number in cluster.nodes:
        cluster.stop(number)
    for number in (1, 2):
        node = cluster.nodes[number]
        node_args = ("--config", str(cluster.config), "--name", node.name, "--data-dir", str(node.data))
        restored = run_cli("snapshot", "restore", str(file), *node_args, "--lineage", "second", "--force")
        assert restored.returncode == 0, restored.stderr
    cluster.start(1, 2)
    shutil.rmtree(cluster.nodes[3].data)
    cluster.start(3)
    cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
    assert [cluster.status(number)["lineage"] for number in cluster.nodes] == ["second"] * 3
    with Client([cluster.endpoint(3)], token=OLD_TOKEN) as client:
        item = client.kv.get("k")
        assert item is not None
        assert item.value == b"v"


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ((), "has 0 tokens, expected 1 to 8"),
        ([f"{OLD_TOKEN}{number}" for number in range(9)], "has 9 tokens, expected 1 to 8"),
        ((OLD_TOKEN, "", OLD_TOKEN), ":3: duplicate token"),
        ((f"{OLD_TOKEN} {NEW_TOKEN}",), ":1: invalid token"),
        (("x" * 129,), ":1: invalid token"),
        (("#" * 70_000,), "is larger than 65536 bytes"),
    ],
)
def test_invalid_token_file_is_rejected(lines: Sequence[str], problem: str, tmp_path: Path) -> None:
    write_tokens(tmp_path / "tokens", *lines)
    with pytest.raises(ConfigError) as exc_info:
        read_tokens(tmp_path / "tokens")
    assert problem in str(exc_info.value)
    assert OLD_TOKEN not in str(exc_info.value)


def test_peer_with_wrong_token_is_rejected(secured_cluster: tuple[Cluster, Path], tmp_path: Path) -> None:
    cluster, _ = secured_cluster
    follower = next(number for number in cluster.nodes if number != cluster.wait_leader())
    node = cluster.nodes[follower]
    cluster.stop(follower)
    write_tokens(tmp_path / "others", NEW_TOKEN)
    node.config = tmp_path / "other.yaml"
    node.config.write_text(cluster.config.read_text().replace(str(tmp_path / "tokens"), str(tmp_path / "others")))
    node.headers = bearer_header(NEW_TOKEN)
    cluster.start(follower, wait=False)
    cluster.wait_until(lambda: "UNAUTHENTICATED" in node.log.read_text(), "the node's token is rejected")
    assert not are_connected(cluster)
    for _ in range(10):  # repeat, because each client may try a different node first
        with Client(cluster.endpoints(), token=OLD_TOKEN) as client:
            client.kv.put("k", b"the others go on")
            with client.flows.writer() as writer:
                writer.put(FlowRecord(FlowTuple.from_text("udp", "10.0.0.1:7", "192.0.2.1:53")), until="committed")
        with Client(cluster.endpoints(), token=OLD_TOKEN) as client, client.kv.watch("k", from_revision=1) as watch:
            assert next(iter(watch))
        with RestClient([node.url for node in cluster.nodes.values()], token=OLD_TOKEN) as rest:
            assert rest.kv.get("k") is not None
    with Client([cluster.endpoint(follower)], token=OLD_TOKEN) as client, pytest.raises(Unauthenticated):
        client.kv.put("k", b"")
    node.config = None
    node.headers = bearer_header(OLD_TOKEN)
    cluster.stop(follower)
    cluster.start(follower)
    cluster.wait_until(lambda: are_connected(cluster), "the node reconnects to its peers")


def test_empty_node_with_wrong_token_waits(secured_cluster: tuple[Cluster, Path], tmp_path: Path) -> None:
    cluster, _ = secured_cluster
    node = cluster.nodes[2]
    cluster.stop(2)
    shutil.rmtree(node.data)
    write_tokens(tmp_path / "others", NEW_TOKEN)
    node.config = tmp_path / "other.yaml"
    node.config.write_text(cluster.config.read_text().replace(str(tmp_path / "tokens"), str(tmp_path / "others")))
    cluster.start(2, wait=False)
    cluster.wait_until(lambda: "UNAUTHENTICATED" in node.log.read_text(), "the node's token is rejected")
    assert httpx.get(f"{node.url}/readyz").status_code == 503
    cluster.stop(2)
    node.config = None
    cluster.start(2)
    cluster.wait_until(lambda: are_connected(cluster), "the node connects to its peers")


def test_token_rotation_causes_no_downtime(secured_cluster: tuple[Cluster, Path]) -> None:
    cluster, path = secured_cluster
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
    old_writer = threading.Thread(target=write, args=(OLD_TOKEN,))
    old_writer.start()
    rotate_tokens(cluster, path, OLD_TOKEN, NEW_TOKEN)
    rotate_tokens(cluster, path, NEW_TOKEN, OLD_TOKEN)
    new_writer = threading.Thread(target=write, args=(NEW_TOKEN,))
    new_writer.start()
    with Client(cluster.endpoints(), token=OLD_TOKEN) as client:
        watch_errors: list[BaseException] = []

        def watch_key() -> None:
            try:
                list(client.kv.watch("never"))
            except RocinanteError as error:
                watch_errors.append(error)

        # Use many watchers, so that some start just as the token is revoked.
        watchers = [threading.Thread(target=watch_key) for _ in range(20)]
        for watcher in watchers:
            watcher.start()
        assert not failures
        rotate_tokens(cluster, path, NEW_TOKEN)
        for watcher in watchers:
            watcher.join(30)
    old_writer.join(30)
    assert not old_writer.is_alive()
    assert [type(error) for error in failures] == [Unauthenticated], "the client with the old token should be rejected"
    assert [type(error) for error in watch_errors] == [Unauthenticated] * len(watchers), (
        "open streams should be rejected too"
    )
    count = len(written)
    cluster.wait_until(lambda: len(written) > count, "the client with the new token keeps writing")
    stopping.set()
    new_writer.join(30)
    assert len(failures) == 1
    assert (cluster.wait_leader(), cluster.status(1)["term"]) == (leader, term), "the leader should not have changed"


def test_tokens_can_be_enabled_and_disabled_online(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    write_tokens(path, "anonymous")
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST_TIMERS, auth={"tokenFile": str(path)}) as cluster:
        cluster.start()
        cluster.wait_leader()
        for lines in (
            ("anonymous", NEW_TOKEN),
            (NEW_TOKEN, "anonymous"),
            (NEW_TOKEN,),
            (NEW_TOKEN, "anonymous"),
            ("anonymous",),
        ):
            rotate_tokens(cluster, path, *lines)
            with Client(cluster.endpoints(), token=NEW_TOKEN) as client:
                client.kv.put("k", b"")
            with Client(cluster.endpoints()) as client:
                if "anonymous" in lines:
                    client.kv.put("k", b"")
                else:
                    with pytest.raises(Unauthenticated):
                        client.kv.put("k", b"")


def test_cli_sends_configured_token(secured_cluster: tuple[Cluster, Path], tmp_path: Path) -> None:
    cluster, path = secured_cluster
    write_tokens(tmp_path / "wrong", NEW_TOKEN)

    def run_put(*options: str, **environment: str) -> tuple[int, str]:
        result = run_cli("kv", "put", "k", "v", *options, **environment)
        return result.returncode, result.stderr

    nodes = ("--cluster", ",".join(cluster.endpoints()))
    assert run_put(*nodes, "--token-file", str(path)) == (0, "")
    assert run_put(*nodes, **{TOKEN_ENV_VAR: OLD_TOKEN}) == (0, "")
    assert run_put("--config", str(cluster.config)) == (0, "")
    for rejected in (run_put(*nodes), run_put(*nodes, "--token-file", str(tmp_path / "wrong"))):
        assert rejected[0] == 1
        assert "the access token is missing" in rejected[1]
        assert "use --token-file" in rejected[1]
    assert "cannot be read" in run_put(*nodes, "--token-file", str(tmp_path / "none"))[1]


def test_reload_with_invalid_file_keeps_settings(secured_cluster: tuple[Cluster, Path]) -> None:
    cluster, path = secured_cluster
    path.write_text(f"{OLD_TOKEN}\nshort\n")
    reload_config(cluster, 1, f"{path}:2: invalid token: expected the output")
    write_tokens(path, NEW_TOKEN)
    path.chmod(0o644)
    reload_config(cluster, 1, "is accessible to all users on this host")
    with Client(cluster.endpoints(), token=OLD_TOKEN) as client:
        client.kv.put("k", b"")
    log = cluster.nodes[1].log.read_text()
    assert "the access files were not reloaded" in log
    assert "the configuration was not reloaded" not in log
    assert "short" not in log
    before = cluster.config.read_text()
    cluster.config.write_text("artifact: [")
    reload_config(cluster, 1, "ALARM: the configuration on the disk cannot be used")
    alarms = cluster.status(1)["alarms"]
    assert isinstance(alarms, list)
    assert [alarm.partition(" on the disk")[0] for alarm in alarms] == ["the access files", "the configuration"]
    # One invalid file does not prevent the others from being reloaded.
    path.chmod(0o600)
    write_tokens(path, OLD_TOKEN, NEW_TOKEN)
    reload_config(cluster, 1, "alarm cleared: the access files can be used again")
    cluster.config.write_text(before)
    reload_config(cluster, 1, "alarm cleared: the configuration can be used again")
    assert not cluster.status(1)["alarms"]
