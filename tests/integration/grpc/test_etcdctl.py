"""Tests of the unmodified etcdctl (Debian's etcd-client package) against the gRPC server."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from rocinante.net.tokens import REFUSAL, Tokens
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.policy_store import AccessKeyring
from tests.integration.grpc import etcdctl_subcommands
from tests.integration.grpc.etcdctl_subcommands import ELSEWHERE, OF_FILES, STEPS, VERSION_SPECIFIC, run_all
from tests.support.etcd import EtcdProcess
from tests.support.local_node import LocalNode
from tests.support.policy_stores import NEW, OLD
from tests.support.tools import requires

pytestmark = requires("etcdctl")
Serve = Callable[..., GrpcServer]
Run = Callable[..., subprocess.CompletedProcess[str]]


def runs_at(endpoint: str) -> Run:
    return lambda *words, stdin="": etcdctl_subcommands.run(["etcdctl", f"--endpoints={endpoint}", *words], stdin)


@pytest.fixture
def run(server: GrpcServer) -> Run:
    return runs_at(f"127.0.0.1:{server.port}")


def test_every_subcommand(node: LocalNode, serve: Serve) -> None:
    assert {step[0] for step in STEPS} | OF_FILES | ELSEWHERE.keys() == etcdctl_subcommands.subcommands(
        "etcdctl"
    ) | VERSION_SPECIFIC
    with LocalNode() as mirror:
        run_all("etcdctl", node, serve(node), mirror, serve(mirror))


@requires("etcd")
def test_a_snapshot_is_the_way_to_an_etcd(run: Run, tmp_path: Path) -> None:
    """The snapshot contains leases, users and roles but no passwords, so etcd starts with authentication disabled."""
    lease = run("lease", "grant", "1000").stdout.split()[1]
    for words in (
        f"put held value --lease={lease}",
        "user add root:secret",
        "role add orders",
        "role grant-permission orders readwrite /orders/ --prefix",
        "user add shop:secret",
        "user grant-role shop orders",
        "auth enable",
        f"--user=root:secret snapshot save {tmp_path}/etcd.db",
        f"snapshot restore {tmp_path}/etcd.db --data-dir {tmp_path}/etcd",
    ):
        done = run(*words.split())
        assert done.returncode == 0, done.stderr
    etcd = EtcdProcess(tmp_path)
    try:
        for words, expected in (
            ("get held", "held\nvalue"),
            (f"lease timetolive {lease} --keys", "granted with TTL(1000s)"),
            (f"lease timetolive {lease} --keys", "attached keys([held])"),
            ("user get shop --detail", "[/orders/, /orders0)"),
            ("user passwd root --interactive=false", "Password updated"),
            ("user passwd shop --interactive=false", "Password updated"),
            ("user grant-role root root", "is granted"),
            ("auth enable", "Authentication Enabled"),
            ("--user=shop:better put /orders/1 x", "OK"),
            ("--user=shop:better put held x", "permission denied"),
            (f"--user=root:better lease revoke {lease}", "revoked"),
            ("--user=root:better get held -w fields", '"Count" : 0'),
        ):
            done = runs_at(etcd.endpoint)(*words.split(), stdin="better\n")
            assert expected in done.stdout + done.stderr, (words, done)
    finally:
        etcd.close()


def test_the_size_of_the_database_is_that_of_the_keys(run: Run) -> None:
    def size() -> int:
        (found,) = json.loads(run("endpoint", "status", "-w", "json").stdout)
        return int(found["Status"].get("dbSize", 0))

    before = size()
    run("put", "large", stdin="v" * 100_000)
    assert 100_000 <= size() - before < 110_000


@pytest.mark.parametrize(
    ("anonymous", "options", "code", "output"),
    [
        (False, ("--user", f"anybody:{OLD}"), 0, "OK"),
        (False, ("--user", "anybody", "--password", OLD), 0, "OK"),
        (False, ("--user", f"anybody:{NEW}"), 1, "authentication failed, invalid user ID or password"),
        (False, (), 1, REFUSAL),
        (True, ("--user", f"anybody:{OLD}"), 0, "OK"),
        (True, ("--user", f"anybody:{NEW}"), 0, "OK"),  # etcdctl ignores "authentication is not enabled" and continues anonymously
        (True, (), 0, "OK"),
    ],
)
def test_a_token_is_the_password_of_any_user(
    anonymous: bool, options: tuple[str, ...], code: int, output: str, node: LocalNode, serve: Serve
) -> None:
    server = serve(node, keyring=AccessKeyring(Tokens(accepted=(OLD,), anonymous=anonymous)))
    done = runs_at(f"127.0.0.1:{server.port}")(*options, "put", "k", "v")
    assert (done.returncode != 0) == bool(code), done.stderr
    assert output in done.stdout + done.stderr
    assert not any(token in done.stdout + done.stderr for token in (OLD, NEW))
