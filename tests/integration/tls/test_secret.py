"""Tests real clusters whose TLS and authentication come from the secret."""

import ssl
import subprocess

import httpx
import pytest

from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.errors import InvalidArgument, PermissionDenied, Unauthenticated, Unavailable
from rocinante.net.secret import create_secret
from rocinante.net.tls import read_authorities
from rocinante.net.tokens import attach_authorities, bearer_header, read_client_token, split_token
from tests.integration.node.helpers import FAST_TIMERS, are_connected, background_writes, install_secret, reload_config
from tests.integration.tls.helpers import issue_token, run_command
from tests.support.cluster import Cluster, allow_anonymous
from tests.support.tools import requires

pytestmark = pytest.mark.slow

FAKETIME = "/usr/lib/x86_64-linux-gnu/faketime"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("secure"), 1) as cluster:
        install_secret(cluster, create_secret())
        cluster.start()
        yield cluster


@pytest.fixture(scope="module")
def token(cluster):
    token = issue_token(cluster, "app", "keys: write /app/")
    reload_config(cluster, 1, "1 callers in the access file")
    return token


def test_token_alone_admits_our_clients_with_its_permissions(cluster, token):
    with Client(cluster.endpoints(), token=token) as client:
        client.kv.put("/app/a", "1")
        with pytest.raises(PermissionDenied):
            client.kv.put("/other", "1")
    with RestClient(f"https://localhost:{cluster.nodes[1].rest}", token=token) as client:
        assert client.kv.get("/app/a").value == b"1"
    assert "/app/a" in run_command("-c", cluster.endpoint(1), "kv", "get", "/app/a", token=token).stdout


@requires("etcdctl")
def test_other_tools_need_only_the_printed_ca(cluster, token, tmp_path):
    (ca := tmp_path / "ca.crt").write_text(run_command("secret", "ca", token=token).stdout)
    assert ca.read_text() == run_command("secret", "ca", "--config", cluster.config).stdout
    assert "PRIVATE" not in ca.read_text()
    url = f"https://127.0.0.1:{cluster.nodes[1].rest}"
    with httpx.Client(base_url=url, verify=ssl.create_default_context(cafile=ca), trust_env=False) as http:
        assert http.get("/v1/snapshot").status_code == 401
        assert http.get("/v1/login", headers={"Authorization": f"Bearer {token}"}).json()["name"] == "app"
        node_token = run_command("secret", "token", "--config", cluster.config).stdout.strip()
        assert http.post("/v1/login", json={"token": node_token}).is_success
        assert http.get("/v1/snapshot").status_code == 200
    etcdctl = ["etcdctl", "--endpoints", f"https://{cluster.endpoint(1)}", "--cacert", ca, "--user", f"app:{token}"]
    subprocess.run([*etcdctl, "put", "/app/b", "2"], check=True)


def test_plaintext_and_foreign_tokens_are_refused(cluster, token, tmp_path):
    with Client(cluster.endpoints()) as client, pytest.raises(Unauthenticated, match="this port speaks TLS"):
        client.kv.get("a")
    with pytest.raises(InvalidArgument, match="expected https://"):
        RestClient(cluster.url(1), token=token)
    foreign = install_secret(Cluster(tmp_path, 1), create_secret())
    client = Client(cluster.endpoints(), token=foreign, timeout_s=5)
    with client, pytest.raises(Unavailable, match="not signed by the configured CA"):
        client.kv.get("a")


def test_trust_changes_only_the_authorities_in_a_file(token, tmp_path):
    (ca := tmp_path / "new.secret").write_text(create_secret())
    (file := tmp_path / "agents.env").write_bytes(
        text := f'# caf\xe9\r\nROCINANTE_TOKEN="{token}"\r\n'.encode("latin-1")
    )
    file.chmod(0o640)
    assert run_command("secret", "trust", ca, file).returncode == 0
    assert file.read_bytes() == text.replace(token.encode(), attach_authorities(token, read_authorities(ca)).encode())
    assert file.stat().st_mode & 0o777 == 0o640
    assert "has no token that carries a CA" in run_command("secret", "trust", ca, ca).stderr
    assert run_command("secret", "trust", file, file).returncode != 0, "a file without a CA removes none"


def test_added_name_is_certified_and_allowed_after_a_reload(cluster, token):
    def request():
        with httpx.Client(verify=cluster.nodes[1].tls, headers=bearer_header(token), trust_env=False) as http:
            url = f"https://127.0.0.1:{cluster.nodes[1].rest}/v1/status"
            return http.get(url, headers={"Host": "lb.example.net"}, extensions={"sni_hostname": "lb.example.net"})

    with pytest.raises(httpx.ConnectError, match="Hostname mismatch"):
        request()
    cluster.options["tls"] = {"names": ["lb.example.net"]}
    cluster.write_config(cluster.config)
    reload_config(cluster, 1, "configuration reloaded: tls.names")
    assert request().status_code == 200


def test_open_cluster_is_secured_and_its_secret_replaced_under_writes(tmp_path):
    def reload_all(content, expected="configuration reloaded"):
        token = install_secret(cluster, content)
        for number in cluster.nodes:
            reload_config(cluster, number, expected)
        cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
        return token

    def trust_current_authorities():
        (ca := tmp_path / "ca.crt").write_text(run_command("--config", cluster.config, "secret", "ca").stdout)
        assert run_command("secret", "trust", ca, tmp_path / "app.token").returncode == 0
        return read_client_token(tmp_path / "app.token")

    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints()) as client, background_writes(client, "open"):
            install_secret(cluster, migrating := create_secret(allows_anonymous=True))
            for number in cluster.nodes:
                cluster.stop(number)
                cluster.start(number)
                cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
                assert run_command("--config", cluster.config, "kv", "put", "a", "b").returncode == 0
        old, new = migrating.replace("anonymous\n", ""), create_secret()
        issue_token(cluster, "app", "keys: write")
        reload_all(migrating)
        client = Client(cluster.endpoints(), token=read_client_token(tmp_path / "app.token"))
        with client, background_writes(client, "closed"):
            old_token = reload_all(old)
            with Client(cluster.endpoints()) as anonymous, pytest.raises(Unauthenticated):
                anonymous.kv.get("a")
            reload_all(old + new)
        client = Client(cluster.endpoints(), token=trust_current_authorities())
        with client, background_writes(client, "rotated"):
            reload_all(new + old)
            reload_all(new)
            cluster.restart(cluster.wait_leader())
        secret = cluster.config.with_suffix(".secret")
        assert split_token(trust_current_authorities()).authorities == read_authorities(secret)
        with Client(cluster.endpoints(), token=old_token, cacert=secret) as client, pytest.raises(Unauthenticated):
            client.kv.get("a")


@pytest.mark.parametrize("transport", ["lean", "grpcio"])
def test_datacenters_with_separate_secrets_link_by_one_token_each(transport, tmp_path):
    options = {"grpc": {"transport": transport}}
    with (
        Cluster(tmp_path / "dc1", 1, datacenter="dc1", **options) as dc1,
        Cluster(tmp_path / "dc2", 1, datacenter="dc2", **options) as dc2,
    ):
        tokens = [install_secret(cluster, create_secret()) for cluster in (dc1, dc2)]
        for here, there in (dc1, dc2), (dc2, dc1):
            name = here.options["datacenter"]
            issue_token(there, name, f"link: {name}")
            remote = {
                "name": there.options["datacenter"],
                "controllers": [{"address": "127.0.0.1", "port": there.nodes[1].grpc}],
                "tokenFile": str(there.directory / f"{name}.token"),
            }
            here.options |= {"datacenters": [remote], "links": {"keys": [""]}}
            here.write_config(here.config)
        dc1.start()
        dc2.start()
        with Client(dc1.endpoints(), token=tokens[0]) as first, Client(dc2.endpoints(), token=tokens[1]) as second:
            dc1.wait_until(lambda: any(link.state == "live" for link in first.links()), "the link is live")
            first.kv.put("a", "1")
            dc2.wait_until(lambda: second.kv.get("a") is not None, "the key has arrived")


def test_node_with_its_own_secret_is_reported(tmp_path):
    with Cluster(tmp_path, 2) as cluster:
        install_secret(cluster, create_secret())
        cluster.start(1)
        other = cluster.nodes[2].config = tmp_path / "other.yaml"
        cluster.write_config(other)
        assert run_command("secret", "create", other.with_suffix(".secret")).returncode == 0
        cluster.start(2, wait=False)
        cluster.wait_until(lambda: "it has another secret" in str(cluster.status(1)["alarms"]), "the cause is named")


def test_node_beyond_loopback_runs_only_with_authentication(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[1]
        node.arguments = ["--listen", "0.0.0.0"]
        cluster.start(wait=False)
        assert cluster.wait_exit(1) == 2
        assert f"rocinante secret create {tmp_path}/cluster.secret" in node.log.read_text()
        assert not node.data.exists()

        cluster.options["auth"] = allow_anonymous(tmp_path)
        cluster.write_config(cluster.config)
        cluster.start()
        (tmp_path / "anonymous.tokens").write_text("a-token-of-sufficient-length\n")
        reload_config(cluster, 1, "configuration reloaded")
        del cluster.options["auth"]
        cluster.write_config(cluster.config)
        reload_config(cluster, 1, "requires authentication")
        assert httpx.get(f"{node.url}/v1/status", trust_env=False).status_code == 401

        install_secret(cluster, create_secret())
        reload_config(cluster, 1, "only when it restarts")
        assert httpx.get(f"{node.url}/v1/status", trust_env=False).status_code == 401


@requires(FAKETIME)
def test_untouched_cluster_serves_three_years_later(tmp_path):
    def move_clocks(offset):
        (staged := tmp_path / "offset.new").write_text(offset)
        staged.replace(tmp_path / "offset")

    def put():
        return run_command("-c", ",".join(cluster.endpoints()), "kv", "put", "a", "b", token=token, **clock)

    move_clocks("+0d")
    clock = {
        "LD_PRELOAD": f"{FAKETIME}/libfaketimeMT.so.1",
        "FAKETIME_TIMESTAMP_FILE": str(tmp_path / "offset"),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    with Cluster(tmp_path, environment=clock) as cluster:
        token = install_secret(cluster, create_secret())
        for node in cluster.nodes.values():
            node.wrapper = ["env"]  # a forked node would not load the library with these settings
        cluster.start()
        cluster.wait_leader()
        move_clocks("+1096d")
        logs = [node.log for node in cluster.nodes.values()]
        cluster.wait_until(lambda: all("loaded new certificates" in log.read_text() for log in logs), "the renewal")
        for node in cluster.nodes.values():
            node.tls.verify_flags |= 0x200000  # X509_V_FLAG_NO_CHECK_TIME, because this process keeps its clock
        cluster.restart(cluster.wait_leader())
        cluster.wait_until(lambda: are_connected(cluster), "all peers have reconnected")
        assert (result := put()).returncode == 0, result.stderr
        assert not any("certificate" in str(node.status()["alarms"]) for node in cluster.nodes.values())

        move_clocks("+31y")
        assert "certificate or its CA has expired" in put().stderr
