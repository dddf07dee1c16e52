"""Tests `rocinante limit` and the `/v1/limits` REST routes against a real server."""

from __future__ import annotations

import json
import urllib.request
from pathlib import Path

from rocinante.client import Client
from tests.integration.cli.runner import Run, columns
from tests.integration.cli.terminal import Terminal
from tests.integration.client.servers import Cluster, serving
from tests.support.polling import wait_until


def limited(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        client.limits.front_end = "lb1"
        for _ in range(7):
            client.limits.take("shop.user", "ann", limit=0, window_s=60)
        wait_until(lambda: bool(client.limits.limited()))


def test_who_is_limited_is_listed(on: Run, cluster: Cluster) -> None:
    for verb in ("list", "top"):
        assert on("limit", verb).text == "no clients are currently rate limited\n"
    limited(cluster)
    for verb in ("list", "top"):
        head, row = on("limit", verb).text.splitlines()
        assert columns(head) == ["LIMIT", "KEY", "RATE", "REFUSED/S", "REFUSED", "RESETS", "FRONT ENDS"]
        assert [columns(row)[at] for at in (0, 1, 2, 4, 6)] == ["shop.user", "ann", "0/60 s", "7", "lb1 7"]
    assert on("limit", "clear", "shop.user", "ann").text == "restored 0 to the quota of ann\n"
    assert on("limit", "clear", "shop.user", "bob").status == 1
    (found,) = json.loads(on("limit", "list", "-o", "json").out)
    assert (found["name"], found["refused"], found["front_ends"]) == ("shop.user", 7, [{"name": "lb1", "refused": 7}])


def test_the_same_by_rest() -> None:
    with serving(rest=True) as cluster:
        limited(cluster)
        with urllib.request.urlopen(f"{cluster.urls[0]}/v1/limits", timeout=30) as answer:
            (found,) = json.load(answer)["limited"]
        assert (found["key"], found["limit"], found["window_s"], found["refused"]) == ("ann", 0, 60, 7)
        assert 0 <= found["resets_ms"] <= 60_000


def test_somebody_who_has_stopped_trying_is_let_in(on: Run, cluster: Cluster) -> None:
    """The agent counts `user=ann` in the domain `shop` under this name and key. Rejections are listed for only a few
    seconds, so `clear` must not depend on them."""
    with Client(cluster.endpoints) as client:
        assert client.limits.take("shop/user", "ann", limit=3, window_s=86_400, units=3)
    assert on("limit", "clear", "shop.user", "user=ann").text == "restored 3 to the quota of user=ann\n"
    assert on("limit", "clear", "shop.user", "user=bob").status == 1


def test_the_same_clear_by_rest() -> None:
    with serving(rest=True) as cluster, Client(cluster.endpoints) as client:
        client.limits.wait()
        for _ in range(2):
            assert client.limits.take("shop/user", "ann", limit=3, window_s=86_400, units=3)
            wait_until(lambda: client.limits.exchange.counts.waiting == 0)
            url = f"{cluster.urls[0]}/v1/limits?name=shop.user&key=user%3Dann"
            with urllib.request.urlopen(urllib.request.Request(url, method="DELETE"), timeout=30) as answer:
                assert json.load(answer) == {"given_back": 3}
            wait_until(lambda: client.limits.take("shop/user", "ann", limit=3, window_s=86_400, units=0).left == 3)


def test_live_in_a_terminal_also_while_the_cluster_is_away(cluster: Cluster) -> None:
    terminal = Terminal("-c", cluster.endpoints[0], "--timeout", "0.5", "limit", "top", "--interval", "200ms")
    try:
        terminal.read_until("no clients are currently rate limited")
        limited(cluster)
        terminal.read_until(r"1 key is rate limited, [\d.]+ requests rejected per second.*LIMIT.*shop\.user +ann.*lb1 7")
        cluster.shut(0)
        terminal.read_until("rocinante: .*rocinante: ")
    finally:
        status = terminal.close()
    assert status == 0, terminal.text


RULES = "domain: shop\ndescriptors:\n  - key: user\n    rate_limit: {unit: year, requests_per_unit: 10}\n"
YEAR_S = 365 * 86_400


def test_get_shows_remaining_quota(on: Run, cluster: Cluster, tmp_path: Path) -> None:
    def quota(*arguments: str) -> tuple[int, int | None, int | None]:
        (found,) = json.loads(on("limit", "get", *arguments, "-o", "json").out)
        return found["used"], found["limit"], found["left"]

    (file := tmp_path / "limits.yaml").write_text(RULES)
    with Client(cluster.endpoints) as client:
        assert client.limits.take("shop/user", "ann", limit=10, window_s=YEAR_S, units=3)
    assert quota("shop.user", "user=ann") == (3, None, None)
    assert "use --limits FILE" in on("limit", "get", "shop.user", "user=ann").text
    assert quota("shop.user", "user=ann", "--limits", str(file)) == (3, 10, 7)
    assert quota("shop.user", "user=bob", "--limits", str(file)) == (0, 10, 10)
    with Client(cluster.endpoints) as client:
        assert client.limits.take("login", "ann", limit=5, window_s=YEAR_S, units=4)
        wait_until(
            lambda: (
                not client.limits.take("login", "ann", limit=5, window_s=YEAR_S, units=2)
                and bool(client.limits.limited())
            )
        )
        wait_until(lambda: client.limits.exchange.counts.waiting == 0)
        assert quota("login", "ann") == (4, 5, 1)


def test_clear_and_get_suggest_counted_key(on: Run, cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        assert client.limits.take("shop/user", "ann", limit=3, window_s=YEAR_S)
    for command, name, key, problem in (
        ("clear", "shop.user", "ann", "did you mean `rocinante limit clear shop.user user=ann`?"),
        ("clear", "shop.usr", "user=ann", "unknown limit 'shop.usr'; did you mean `rocinante limit clear shop.user "),
        ("get", "shop.user", "ann", "did you mean `rocinante limit get shop.user user=ann`?"),
        ("clear", "other", "bob", "the limit is unknown, or the key has not used it"),
    ):
        ran = on("limit", command, name, key)
        assert (ran.status, problem in ran.err) == (1, True), ran.err
