"""Starts proxies that keep sessions by a method of their own, optionally with the handover file."""

from __future__ import annotations

import json
import re

from tests.integration.agents.affinity.generated import find_current, generate
from tests.integration.agents.affinity.harness import load_recipe

TYPES = "type.googleapis.com/envoy.extensions"
COOKIE_METHODS = {"nginx": "sticky cookie own", "caddy": "cookie", "envoy": "cookie"}


def start_own(site, kind, method, backends, handover=None):
    """`handover` is the path of a services file."""
    directory, port = site.allocate()
    if kind == "envoy":
        return site.start_envoy(directory, port, _format_envoy(port, backends))
    if kind == "caddy":
        text = load_recipe("caddy/Caddyfile.handover", backend_ports=[item.port for item in backends])
        text = text.replace("www.example.com", f"http://:{port}").replace("lb_policy cookie", f"lb_policy {method}")
        if handover:
            (directory / "rocinante.caddy").write_text(generate(handover, "caddy", "--handover"))
        else:
            text = remove_caddy_handover(text)
        return site.start_caddy(directory, port, text.replace("/etc/caddy", str(directory)))
    text = f"upstream app {{ {method}; {''.join(f'server {item.address}; ' for item in backends)}}}\n"
    text += "set_real_ip_from 127.0.0.1;\n" + load_recipe("nginx/site.conf").replace(
        "listen 80", f"listen 127.0.0.1:{port}"
    )
    if handover:
        text = generate(handover, "nginx", "--handover", "--upstream=app") + text
    else:
        text = text.replace("$rocinante_web", "app").replace("$rocinante_connection", '""')
    return site.start_nginx(
        directory, port, http=text, program=find_current("nginx") if "sticky" in method else "nginx"
    )


def remove_caddy_handover(text):
    """Returns the manual's site for a handover as it is without Rocinante."""
    return re.sub(r"(?m)reverse_proxy /\{_\} \{[^}]*\}|import .*rocinante.*$", "", text)


def _format_envoy(port, backends):
    def format_address(port):
        return {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}}

    route = {"cluster": "app", "hash_policy": [{"cookie": {"name": "own", "ttl": "3600s"}}]}
    manager = {
        "@type": f"{TYPES}.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "app",
        "route_config": {
            "virtual_hosts": [{"name": "app", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": route}]}]
        },
        "http_filters": [{"name": "router", "typed_config": {"@type": f"{TYPES}.filters.http.router.v3.Router"}}],
    }
    listener = format_address(port) | {"filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}]}
    endpoints = [{"lb_endpoints": [{"endpoint": format_address(item.port)} for item in backends]}]
    cluster = {
        "name": "app",
        "lb_policy": "RING_HASH",
        "load_assignment": {"cluster_name": "app", "endpoints": endpoints},
    }
    return json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}})
