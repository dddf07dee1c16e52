"""Tests of the unmodified etcdctl (Debian's etcd-client package) against the gRPC server."""

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from rocinante.net.tokens import INVALID_TOKEN_MESSAGE, TokenSet
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.policy_store import PolicyStore
from tests.integration.grpc import etcdctl_subcommands
from tests.integration.grpc.etcdctl_subcommands import (
    OFFLINE_SUBCOMMANDS,
    STEPS,
    TESTED_ELSEWHERE,
    VERSION_SPECIFIC,
    run_all_subcommands,
)
from tests.support.etcd import EtcdProcess
from tests.support.local_node import LocalNode
from tests.support.policy_stores import NEW_TOKEN, OLD_TOKEN
from tests.support.tools import requires

pytestmark = requires("etcdctl")
Serve = Callable[..., GrpcServer]
EtcdctlRunner = Callable[..., subprocess.CompletedProcess[str]]


def make_etcdctl_runner(endpoint: str) -> EtcdctlRunner:
    return lambda *arguments, stdin="": etcdctl_subcommands.run_etcdctl(
        ["etcdctl", f"--endpoints={endpoint}", *arguments], stdin
    )


@pytest.fixture
def etcdctl(server: GrpcServer) -> EtcdctlRunner:
    return make_etcdctl_runner(f"127.0.0.1:{server.port}")


@pytest.mark.slow
def test_every_etcdctl_subcommand_is_covered_and_works(node: LocalNode, serve: Serve) -> None:
    assert {
        step[0] for step in STEPS
    } | OFFLINE_SUBCOMMANDS | TESTED_ELSEWHERE.keys() == etcdctl_subcommands.list_subcommands(
        "etcdctl"
    ) | VERSION_SPECIFIC
    with LocalNode() as mirror:
        run_all_subcommands("etcdctl", node, serve(node), mirror, serve(mirror))


@pytest.mark.slow
@requires("etcd")
def test_snapshot_restores_into_etcd(etcdctl: EtcdctlRunner, tmp_path: Path) -> None:
    """The snapshot contains leases, users and roles but no passwords, so etcd starts with authentication disabled."""
    lease = etcdctl("lease", "grant", "1000").stdout.split()[1]
    for arguments in (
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
        result = etcdctl(*arguments.split())
        assert result.returncode == 0, result.stderr
    etcd = EtcdProcess(tmp_path)
    try:
        for arguments, expected in (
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
            result = make_etcdctl_runner(etcd.endpoint)(*arguments.split(), stdin="better\n")
            assert expected in result.stdout + result.stderr, (arguments, result)
    finally:
        etcd.close()


def test_db_size_tracks_key_data(etcdctl: EtcdctlRunner) -> None:
    def get_db_size() -> int:
        (status,) = json.loads(etcdctl("endpoint", "status", "-w", "json").stdout)
        return int(status["Status"].get("dbSize", 0))

    before = get_db_size()
    etcdctl("put", "large", stdin="v" * 100_000)
    assert 100_000 <= get_db_size() - before < 110_000


@pytest.mark.parametrize(
    ("anonymous", "options", "code", "output"),
    [
        (False, ("--user", f"anybody:{OLD_TOKEN}"), 0, "OK"),
        (False, ("--user", "anybody", "--password", OLD_TOKEN), 0, "OK"),
        (False, ("--user", f"anybody:{NEW_TOKEN}"), 1, "authentication failed, invalid user ID or password"),
        (False, (), 1, INVALID_TOKEN_MESSAGE),
        (True, ("--user", f"anybody:{OLD_TOKEN}"), 0, "OK"),
        # Etcdctl ignores "authentication is not enabled" and continues anonymously.
        (True, ("--user", f"anybody:{NEW_TOKEN}"), 0, "OK"),
        (True, (), 0, "OK"),
    ],
)
def test_access_token_works_as_password_for_any_user(
    anonymous: bool, options: tuple[str, ...], code: int, output: str, node: LocalNode, serve: Serve
) -> None:
    server = serve(node, policy_store=PolicyStore(TokenSet(accepted=(OLD_TOKEN,), anonymous=anonymous)))
    result = make_etcdctl_runner(f"127.0.0.1:{server.port}")(*options, "put", "k", "v")
    assert (result.returncode != 0) == bool(code), result.stderr
    assert output in result.stdout + result.stderr
    assert not any(token in result.stdout + result.stderr for token in (OLD_TOKEN, NEW_TOKEN))
