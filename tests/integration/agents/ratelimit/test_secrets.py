"""Tests that credentials used as rate limit keys are neither stored nor displayed, and that their counters can still be
cleared."""

import json
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.errors import NotFound
from rocinante.ratelimit import (
    REJECTIONS_TABLE,
    RejectionTracker,
    decode_rejection,
    find_digests_for_text,
    get_window_id,
    rejected_keys,
)
from rocinante.ratelimit.counter_encoding import compute_descriptor_digest, format_descriptor
from rocinante.ratelimit.redaction import is_secret
from tests.integration.agents.ratelimit.harness import get_status, run_agent
from tests.integration.client.servers import WAIT_TIMEOUT_S, in_process_cluster
from tests.support.polling import wait_until

LIMITS = """
domain: shop
descriptors:
  - {key: user, detailed_metric: true, rate_limit: {unit: year, requests_per_unit: 1}}
  - {key: api_key, value: opensesame-vip, rate_limit: {unit: year, requests_per_unit: 1}}
  - key: token
    value_to_metric: true
    descriptors: [{key: route, rate_limit: {unit: year, requests_per_unit: 1}}]
"""
LONG_TOKEN = "Bearer opensesame" + "x" * 900
REQUESTS: list[tuple[str, dict[str, str]]] = [
    ("user=@authorization", {"authorization": LONG_TOKEN}),
    ("user=@x-api-key", {"x-api-key": "opensesame"}),
    ("user=@cookie", {"cookie": "a=opensesame; b=1"}),
    ("user=Bearer+opensesame", {}),
    ("api_key=opensesame-vip", {}),
    ("token=opensesame&route=/cart", {}),
]


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("Authorization", "abc", True),
        ("x-auth-token", "abc", True),
        ("session_id", "abc", True),
        ("user_secret", "123e4567-e89b-42d3-a456-426614174000", True),
        ("user", "basic YW5uOnB3", True),
        ("user", "eyJhbGciOiJub25lIn0.e30.", True),
        ("user", "theme=dark; PHPSESSID=abc", True),
        ("user", "9f86d081884c7d659a2feaa0c55ad015", True),
        ("path", "/feed?access_token=abc", True),
        ("path", "/hooks/9f86d081884c7d659a2feaa0c55ad015", True),
        ("user", "ann@example.org", False),
        ("user", "123e4567-e89b-42d3-a456-426614174000", False),
        ("auth", "2001:db8:a1b2:c3d4::7", False),
        ("generic_key", "basic", False),
        ("tokens", "ann", False),
        ("token_type", "premium", False),
        ("path", "/shop.v1.OrderService/GetUserProfileByName", False),
    ],
)
def test_secret_is_recognized_by_name_or_form(name: str, value: str, expected: bool) -> None:
    assert is_secret(name.encode(), value.encode()) is expected


def fetch(url: str, method: str = "GET") -> str:
    try:
        with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=WAIT_TIMEOUT_S) as response:
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()


@pytest.mark.slow
def test_secret_keys_are_hidden_and_can_be_cleared(tmp_path: Path) -> None:
    (tmp_path / "limits.yaml").write_text(LIMITS)
    with (
        in_process_cluster(rest=True) as cluster,
        run_agent(cluster, tmp_path / "limits.yaml", "lb1") as agent,
        Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S) as client,
    ):
        url = f"{cluster.urls[0]}/v1/limits"

        def get_statuses() -> list[int]:
            return [get_status(agent.port, f"/limit/shop?{query}", **headers) for query, headers in REQUESTS]

        def are_all_listed() -> bool:
            assert get_statuses() == [429] * len(REQUESTS)
            assert not client.limits.take("api_token", "opensesame", limit=0, window_s=86_400)
            return len(client.limits.limited()) == len(REQUESTS) + 1

        assert get_statuses() == [200] * len(REQUESTS)
        wait_until(are_all_listed)
        listed = fetch(url)
        stored = repr([entry.data for entry in client.sticks.list(REJECTIONS_TABLE.name)])
        metrics, rules = (fetch(f"http://127.0.0.1:{agent.port}/{path}") for path in ("metrics", "rlconfig"))
        for text in (listed, stored, metrics, rules):
            assert "hidden:" in text
            assert "opensesame" not in text
        assert ", route=/cart" in listed

        wait_until(lambda: agent.collect_metrics().waiting == 0)
        for row in json.loads(listed)["limited"]:
            fetch(f"{url}?{urllib.parse.urlencode({'name': row['name'], 'key': row['key']})}", "DELETE")
        for query, headers in REQUESTS:
            wait_until(lambda: get_status(agent.port, f"/limit/shop?{query}", **headers) == 200)  # noqa: B023
        wait_until(lambda: agent.collect_metrics().waiting == 0)
        wait_until(lambda: client.limits.clear("shop.user", f"user={LONG_TOKEN}") == 1)

        with pytest.raises(NotFound, match="'user=hidden'"):
            client.limits.clear("shop.user", "user=Bearer unknown")
        assert "'user=hidden'" in fetch(f"{url}?name=shop.user&key=user%3DBearer%20unknown", "DELETE")


@pytest.mark.parametrize("value", [LONG_TOKEN, 'Digest username="ann", response="opensesame"'], ids=["long", "commas"])
def test_decoding_redacts_secret_written_in_plaintext_by_older_agent(
    monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    entries = [(b"route", b"/cart"), (b"user", value.encode())]
    digest, now_ms = compute_descriptor_digest(b"shop", entries), 1_800_000_000_000
    with monkeypatch.context() as patch:
        patch.setattr(rejected_keys, "redact", lambda name, key, _digest: (name, key))
        writer = RejectionTracker(b"12345678", "lb1")
        writer.record_rejection(
            get_window_id(60, now_ms), digest, f"shop.route.user_{value}", format_descriptor(entries), 3, 1
        )
        (key,), (data,) = writer.collect_entries(now_ms, 1.0)
    assert b"opensesame" in data
    rejection = decode_rejection(data, now_ms, key)
    assert rejection is not None
    assert (rejection.name, rejection.key) == ("shop.route.user_hidden", f"route=/cart, user=hidden:{digest.hex()}")
    assert digest in find_digests_for_text(rejection.name, rejection.key)
