"""Tests `rocinante limit` and the `/v1/limits` REST routes against a real server."""

import json
import urllib.request
from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.cli.runner import RunCli, split_columns
from tests.integration.cli.terminal import Terminal
from tests.integration.client.servers import InProcessCluster, in_process_cluster
from tests.support.polling import wait_until


def exceed_limit(cluster: InProcessCluster) -> None:
    with Client(cluster.endpoints) as client:
        client.limits.front_end = "lb1"
        for _ in range(7):
            client.limits.take("shop.user", "ann", limit=0, window_s=86_400)  # a new window would reset the count
        wait_until(lambda: [item.refused for item in client.limits.limited()] == [7])


def test_rate_limited_clients_are_listed(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    for subcommand in ("list", "top"):
        assert cluster_cli("limit", subcommand).text == "no clients are currently rate limited\n"
    exceed_limit(cluster)
    for subcommand in ("list", "top"):
        header, row = cluster_cli("limit", subcommand).text.splitlines()
        assert split_columns(header) == ["LIMIT", "KEY", "RATE", "REFUSED/S", "REFUSED", "RESETS", "FRONT ENDS"]
        assert [split_columns(row)[column] for column in (0, 1, 2, 4, 6)] == [
            "shop.user",
            "ann",
            "0/24 h",
            "7",
            "lb1 7",
        ]
    assert cluster_cli("limit", "clear", "shop.user", "ann").text == "restored 0 to the quota of ann\n"
    assert cluster_cli("limit", "clear", "shop.user", "bob").status == 1
    (document,) = json.loads(cluster_cli("limit", "list", "-o", "json").out)
    assert (document["name"], document["refused"], document["front_ends"]) == (
        "shop.user",
        7,
        [{"name": "lb1", "refused": 7}],
    )


def test_rest_lists_rate_limited_clients() -> None:
    with in_process_cluster(rest=True) as cluster:
        exceed_limit(cluster)
        with urllib.request.urlopen(f"{cluster.urls[0]}/v1/limits", timeout=30) as response:
            (document,) = json.load(response)["limited"]
        assert (document["key"], document["limit"], document["window_s"], document["refused"]) == ("ann", 0, 86_400, 7)
        assert 0 <= document["resets_ms"] <= 86_400_000


def test_clear_resets_client_without_recent_rejections(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    """The agent counts `user=ann` in the domain `shop` under this name and key. Rejections are listed for only a few
    seconds, so `clear` must not depend on them."""
    with Client(cluster.endpoints) as client:
        assert client.limits.take("shop/user", "ann", limit=3, window_s=86_400, units=3)
    assert cluster_cli("limit", "clear", "shop.user", "user=ann").text == "restored 3 to the quota of user=ann\n"
    assert cluster_cli("limit", "clear", "shop.user", "user=bob").status == 1


def test_rest_clears_counter() -> None:
    with in_process_cluster(rest=True) as cluster, Client(cluster.endpoints) as client:
        client.limits.wait()
        for _ in range(2):
            assert client.limits.take("shop/user", "ann", limit=3, window_s=86_400, units=3)
            wait_until(lambda: client.limits.exchange.counts.unpublished_key_count == 0)
            url = f"{cluster.urls[0]}/v1/limits?name=shop.user&key=user%3Dann"
            with urllib.request.urlopen(urllib.request.Request(url, method="DELETE"), timeout=30) as response:
                assert json.load(response) == {"given_back": 3}
            wait_until(lambda: client.limits.take("shop/user", "ann", limit=3, window_s=86_400, units=0).remaining == 3)


@pytest.mark.slow
def test_live_top_survives_cluster_outage(cluster: InProcessCluster) -> None:
    terminal = Terminal("-c", cluster.endpoints[0], "--timeout", "0.5", "limit", "top", "--interval", "200ms")
    try:
        terminal.read_until("no clients are currently rate limited")
        exceed_limit(cluster)
        terminal.read_until(
            r"1 key is rate limited, [\d.]+ requests rejected per second.*LIMIT.*shop\.user +ann.*lb1 7"
        )
        cluster.stop_server(0)
        terminal.read_until("rocinante: .*rocinante: ")
    finally:
        status = terminal.close()
    assert status == 0, terminal.text


RULES_YAML = "domain: shop\ndescriptors:\n  - key: user\n    rate_limit: {unit: year, requests_per_unit: 10}\n"
YEAR_S = 365 * 86_400


@pytest.mark.slow
def test_get_shows_remaining_quota(cluster_cli: RunCli, cluster: InProcessCluster, tmp_path: Path) -> None:
    def get_quota(*arguments: str) -> tuple[int, int | None, int | None]:
        (document,) = json.loads(cluster_cli("limit", "get", *arguments, "-o", "json").out)
        return document["used"], document["limit"], document["left"]

    (file := tmp_path / "limits.yaml").write_text(RULES_YAML)
    with Client(cluster.endpoints) as client:
        assert client.limits.take("shop/user", "ann", limit=10, window_s=YEAR_S, units=3)
    assert get_quota("shop.user", "user=ann") == (3, None, None)
    assert "use --limits FILE" in cluster_cli("limit", "get", "shop.user", "user=ann").text
    assert get_quota("shop.user", "user=ann", "--limits", str(file)) == (3, 10, 7)
    assert get_quota("shop.user", "user=bob", "--limits", str(file)) == (0, 10, 10)
    with Client(cluster.endpoints) as client:
        assert client.limits.take("login", "ann", limit=5, window_s=YEAR_S, units=4)
        wait_until(
            lambda: (
                not client.limits.take("login", "ann", limit=5, window_s=YEAR_S, units=2)
                and bool(client.limits.limited())
            )
        )
        wait_until(lambda: client.limits.exchange.counts.unpublished_key_count == 0)
        assert get_quota("login", "ann") == (4, 5, 1)


@pytest.mark.slow
def test_clear_and_get_suggest_correction_for_mistyped_limit_or_key(
    cluster_cli: RunCli, cluster: InProcessCluster
) -> None:
    with Client(cluster.endpoints) as client:
        assert client.limits.take("shop/user", "ann", limit=3, window_s=YEAR_S)
    for command, name, key, problem in (
        ("clear", "shop.user", "ann", "did you mean `rocinante limit clear shop.user user=ann`?"),
        ("clear", "shop.usr", "user=ann", "unknown limit 'shop.usr'; did you mean `rocinante limit clear shop.user "),
        ("get", "shop.user", "ann", "did you mean `rocinante limit get shop.user user=ann`?"),
        ("clear", "other", "bob", "the limit is unknown, or the key has not used it"),
    ):
        result = cluster_cli("limit", command, name, key)
        assert (result.status, problem in result.err) == (1, True), result.err


def test_rest_lists_all_rate_limited_clients() -> None:
    with in_process_cluster(rest=True) as cluster:
        for name, total in (("shop.user", 501), ("api.user", 1002)):  # each front end publishes only its busiest keys
            with Client(cluster.endpoints) as client:
                for number in range(501):
                    client.limits.take(name, str(number), limit=0, window_s=86_400)
                wait_until(lambda: len(client.limits.limited()) >= total)  # noqa: B023
        with urllib.request.urlopen(f"{cluster.urls[0]}/v1/limits", timeout=30) as response:
            assert len(json.load(response)["limited"]) == 1002
