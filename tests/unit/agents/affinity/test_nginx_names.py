"""Tests that the names and listeners in an nginx configuration identify one service."""

import ipaddress
import re
from pathlib import Path

import pytest

from rocinante.agents.affinity.proxy_config.nginx_names import derive_listener, format_public_name
from rocinante.agents.affinity.proxy_config.nginx_router import render_handover, render_upstreams_part
from rocinante.agents.affinity.proxy_config.options import ProxyOptions
from rocinante.backends.settings import BackendConfig, ServiceConfig
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend

BASE = ("127.0.0.1", 8082)
OPTIONS = ProxyOptions(BASE)


def test_public_names_are_valid_and_distinct():
    services = ["web", "Web", "a_b", "a-b", "a.b", "a__b", "a_b_", "web__tls", "x" * 62 + "1", "x" * 62 + "2"]
    names = [format_public_name(service) for service in services]
    assert len(set(names)) == len(services)
    for name in names:
        assert re.fullmatch("rocinante(_[a-z0-9]+)+", name)
        assert len(name) <= 34


@pytest.mark.parametrize(
    ("service", "name"),
    [("web", "rocinante_web"), ("my_app2", "rocinante_my_app2"), ("my-app", "rocinante_my_app_4c9a75")],
)
def test_public_name_that_sites_contain_is_stable(service, name):
    assert format_public_name(service) == name


def test_listener_depends_on_the_service_the_role_and_the_base():
    bases = [BASE, ("127.0.0.2", 8082), Path("/run/a")]
    listeners = [derive_listener(service, role, base) for service in "aA" for role in "xy" for base in bases]
    assert len(set(listeners)) == len(listeners)
    for listener in listeners[::3]:
        host, port = listener.split(":")
        assert ipaddress.ip_address(host).is_loopback
        assert port == "8082"


def test_services_with_the_same_public_name_are_rejected():
    services = [ServiceConfig(name, ()) for name in ("my-app", "my_app_4c9a75")]
    with pytest.raises(InvalidArgument, match="my-app and my_app_4c9a75 would both use"):
        render_upstreams_part(services, OPTIONS, BASE)


def test_every_upstream_sets_its_pool():
    """nginx 1.29.7 would otherwise keep idle connections for a minute."""
    web = ServiceConfig("web", (BackendConfig(Backend("10.0.0.5", 80)),), cookie=b"route", is_issued=True)
    text = render_upstreams_part([web], OPTIONS, BASE, "0" * 32) + render_handover([web], {"web": "app"})
    upstreams = re.findall(r"(?m)^upstream [^}]*", text)
    assert len(upstreams) > 5
    assert [item for item in upstreams if "keepalive " not in item] == []
