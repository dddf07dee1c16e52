"""Tests which services a kernel balancer accepts."""

import pytest

from rocinante.agents.balancer.config import load_balanced_services
from rocinante.agents.services.config import load_services
from rocinante.errors import ConfigError
from tests.unit.agents.balancer.fake_plane import FakePlane


def load(directory, settings):
    (directory / "services.yaml").write_text(
        "x-base: &base {protocol: tcp, listen: '192.0.2.1:80', backends: ['10.0.0.5:80']}\n"
        f"services:\n  site: {{backends: ['10.0.0.5:80']}}\n  web: {{<<: *base, {settings}}}\n"
    )
    return load_balanced_services(directory / "services.yaml", FakePlane().explain_unsupported)


def test_http_services_are_skipped_and_a_name_may_have_any_family(tmp_path):
    assert list(load(tmp_path, "listen: '[2001:db8::1]:80', backends: ['app.test:80']")) == ["web"]


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("proxyProtocol: true", "proxyProtocol requires a proxy"),
        ("listen: '0.0.0.0:80'", "listen 0.0.0.0:80 requires a proxy"),
        ("listen: ['192.0.2.1:80', '[2001:db8::1]:80']", "has no IPv6 backend"),
        ("backends: ['10.0.0.5:80', '[2001:db8::5]:80']", "has no IPv6 listen address"),
        ("extraPorts: 81", "no extra ports"),
    ],
)
def test_setting_that_the_kernel_cannot_honor_is_refused(tmp_path, settings, cause):
    with pytest.raises(ConfigError, match=rf"services.yaml:4: services.web: .*{cause}"):
        load(tmp_path, settings)


@pytest.mark.parametrize(
    ("settings", "kernel", "proxy"),
    [("", True, False), ("failover: false", False, False), ("failover: true", True, True)],
)
def test_failover_is_the_default_only_for_kernel_balancers(tmp_path, settings, kernel, proxy):
    assert load(tmp_path, settings)["web"].has_failover is kernel
    assert load_services(tmp_path / "services.yaml")["web"].has_failover is proxy
