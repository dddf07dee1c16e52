"""Tests how the agent notices generated files that do not match a service, in virtual time."""

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.proxy_config import caddy, envoy, nginx_router
from rocinante.agents.affinity.proxy_config.options import ProxyOptions, compute_fingerprint
from rocinante.agents.affinity.proxy_identity import Proxy, ProxyIdentity, identify_proxy
from rocinante.agents.affinity.stale_files import MissingServices, ProxyFiles
from rocinante.agents.services.constants import SERVICES_MAX
from rocinante.agents.services.leases import KEY_DIGITS
from rocinante.backends.settings import BackendConfig, BackendTls, Protocol, ServiceConfig
from rocinante.client.constants import AFFINITY_REPORT_PROBLEM_CHARS_MAX
from rocinante.net.http1 import HttpRequestParser
from tests.unit.agents.affinity.pools import A

ISSUED = ServiceConfig("web", (), cookie=b"sid", is_issued=True)
LEARNED = ServiceConfig("web", (), cookie=b"sid", is_learned=True)
SECURE = replace(ISSUED, protocol=Protocol.HTTPS, tls=BackendTls(Path("/ca.pem"), "app.test"))
NGINX = "Host: agent\nX-Forwarded-Proto: http\n"
ENVOY = "host: agent\nx-forwarded-proto: http\nx-envoy-internal: true\nx-forwarded-for: ::1\nx-envoy-max-retries: 3\n"
CADDY = "Host: agent\nX-Forwarded-Proto: http\nX-Forwarded-For: ::1\nX-Forwarded-Host: a\n"
FORGED = "X-Affinity-Config: abc\nX-Envoy-Internal: true\n"
CADDY_FILES = ProxyIdentity(Proxy.CADDY, b"abc")


def generated_for(config):
    return ProxyIdentity(Proxy.NGINX, compute_fingerprint(config).encode())


@pytest.mark.parametrize(
    ("target", "headers", "expected"),
    [
        ("GET /route/web", f"{NGINX}X-Affinity-Config: abc\nX-Forwarded-Host: a\n", (Proxy.NGINX, b"abc")),
        ("GET /retry/web", f"{ENVOY}x-affinity-config: abc\n", (Proxy.ENVOY, b"abc")),
        ("GET /route/web?config=def", f"{CADDY}Accept-Encoding: gzip\n{FORGED}", (Proxy.CADDY, b"def")),
        ("GET /route/web", f"{NGINX}cookie: a=1\n", None),
        ("GET /route/web?", f"{CADDY}Accept-Encoding: gzip\n{FORGED}", None),
        ("GET /route/web?", f"{CADDY}Range: bytes=0-\n{FORGED}", None),
        ("GET /route/web/?config=abc", ENVOY, None),
        ("GET /route/web", f"Host: affinity\nX-Forwarded-Proto: http\n{FORGED}", None),
    ],
)
def test_sender_is_identified_only_by_what_no_client_sets(target, headers, expected):
    parser = HttpRequestParser()
    parser.feed(f"{target} HTTP/1.1\n{headers}\n".replace("\n", "\r\n").encode())
    assert identify_proxy(parser.next_request()) == (expected and ProxyIdentity(*expected))


def test_fingerprint_changes_only_with_settings_that_need_new_files():
    same = replace(SECURE, backends=(BackendConfig(A),), ttl_s=5, check=None, has_mirror=False, move_after_s=1)
    assert compute_fingerprint(same) == compute_fingerprint(SECURE)
    different = [
        *(ISSUED, LEARNED, SECURE, replace(SECURE, protocol=Protocol.H2)),
        *(ServiceConfig("web", ()), ServiceConfig("web", (), header=b"x-user"), replace(ISSUED, is_issued=False)),
        replace(SECURE, tls=BackendTls(Path("/other.pem"), "app.test")),
        replace(SECURE, tls=BackendTls(Path("/ca.pem"), "other.test")),
    ]
    assert len(set(map(compute_fingerprint, different))) == len(different)


@pytest.mark.parametrize("config", [ISSUED, LEARNED, SECURE, replace(ISSUED, is_issued=False)])
@pytest.mark.parametrize(
    "change",
    [
        {"cookie": b"other"},
        {"ttl_s": 5, "check": None, "has_failover": True, "has_mirror": False, "move_after_s": 9},
    ],
)
def test_fingerprint_changes_exactly_if_the_generated_files_do(config, change):
    def render(service):
        options = ProxyOptions(("127.0.0.1", 8082))
        files = nginx_router.render_upstreams_part([service], options, options.agent, "0" * KEY_DIGITS)
        files += caddy.render_snippets([service], options) + envoy.render_part([service], options)
        return files.replace(compute_fingerprint(service), "")

    config = replace(config, backends=(BackendConfig(A),))
    changed = replace(config, **change)
    assert (compute_fingerprint(changed) == compute_fingerprint(config)) == (render(changed) == render(config))


def test_mismatch_is_reported_until_current_files_replace_the_stale_ones(caplog):
    files = ProxyFiles(LEARNED)
    files.record_request(generated_for(LEARNED), 0)
    assert not files.problem
    for now_s in (1, 2):
        files.record_request(generated_for(ISSUED), now_s)
    assert "`rocinante proxy config nginx` again and reload nginx" in files.problem
    assert caplog.messages == [files.problem]
    files.advance(100)
    assert files.problem
    assert files.is_current(generated_for(LEARNED).fingerprint)
    files.advance(100)
    assert not files.problem


def test_current_proxy_does_not_hide_a_stale_one():
    files = ProxyFiles(LEARNED)
    reported = []
    for now_s in range(200):
        files.record_request(generated_for(LEARNED if now_s % 30 else ISSUED), now_s)
        files.advance(now_s)
        reported.append(bool(files.problem))
    assert reported[1]
    assert all(reported[30:])


def test_mismatch_ends_when_the_service_is_changed_back_or_the_proxy_has_stopped():
    files = ProxyFiles(LEARNED)
    files.record_request(generated_for(ISSUED), 0)
    files.configure(replace(LEARNED, ttl_s=5))
    assert files.problem
    files.configure(ISSUED)
    assert not files.problem
    files.record_request(generated_for(LEARNED), 0)
    files.advance(constants.STALE_MEMORY_S)
    assert not files.problem


def test_missing_service_is_reported_until_it_is_added_or_no_longer_requested():
    missing = MissingServices()
    for name in ("shop", "blog", "\x1b[2J"):
        missing.record_request(name, CADDY_FILES, 0)
    assert missing.names == ["shop", "blog"]
    missing.advance(["shop"], 1)
    assert "caddy requests the unknown service blog" in missing.problem
    missing.advance([], constants.MISSING_SERVICE_MEMORY_S)
    assert not missing.problem
    for number in range(1000):
        missing.record_request(f"web{number}", CADDY_FILES, 0)
    assert len(missing.names) == SERVICES_MAX


def test_remedy_fits_into_a_report_with_the_longest_name():
    files = ProxyFiles(replace(ISSUED, name="a" * 63))
    files.record_request(generated_for(LEARNED), 0)
    assert len(files.problem) <= AFFINITY_REPORT_PROBLEM_CHARS_MAX
