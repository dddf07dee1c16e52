"""Starts proxies that keep sessions by a method of their own, optionally with the handover file."""

import json
import re

import yaml

from tests.integration.agents.affinity.generated import describe_envoy_cluster, find_current, generate, load_envoy_site
from tests.integration.agents.affinity.harness import load_recipe

TYPES = "type.googleapis.com/envoy.extensions"
COOKIE_METHODS = {"nginx": "sticky cookie own", "caddy": "cookie", "envoy": "cookie"}


def start_own(site, kind, method, backends, handover=None):
    """`handover` is the path of a services file."""
    directory, port = site.allocate()
    if kind == "envoy":
        if handover:
            (directory / "rocinante.lua").write_text(generate(handover, "envoy", "--handover"))
        config = load_own_envoy(directory, port, [item.port for item in backends], has_handover=bool(handover))
        return site.start_envoy(directory, port, json.dumps(config))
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


def load_own_envoy(directory, port, backend_ports, *, has_handover):
    """Returns the manual's site with `stateful_session`, and a cluster of its own whose backends it tries in turn."""
    config = yaml.safe_load(load_envoy_site(directory, port))
    config["static_resources"]["clusters"] = [describe_envoy_cluster("app", backend_ports)]
    manager = get_envoy_manager(config)
    (route,) = manager["route_config"]["virtual_hosts"][0]["routes"] = yaml.safe_load(
        load_recipe("envoy/handover.yaml")
    )
    predicate = {"@type": f"{TYPES}.retry.host.previous_hosts.v3.PreviousHostsPredicate"}
    route["route"]["retry_policy"] = {
        "retry_on": "connect-failure",
        "num_retries": len(backend_ports),
        "host_selection_retry_max_attempts": len(backend_ports),
        "retry_host_predicate": [{"name": "previous", "typed_config": predicate}],
    }
    if not has_handover:
        del route["metadata"], route["response_headers_to_add"], manager["http_filters"][0]
    cookie = {"@type": f"{TYPES}.http.stateful_session.cookie.v3.CookieBasedSessionState", "cookie": {"name": "own"}}
    state = {"name": "envoy.http.stateful_session.cookie", "typed_config": cookie}
    session = {"@type": f"{TYPES}.filters.http.stateful_session.v3.StatefulSession", "session_state": state}
    route["typed_per_filter_config"] = {
        "session": {"@type": "type.googleapis.com/envoy.config.route.v3.FilterConfig", "config": {}}
    }
    manager["http_filters"].insert(0, {"name": "session", "typed_config": session, "disabled": True})
    return config


def get_envoy_manager(config):
    return config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"]
