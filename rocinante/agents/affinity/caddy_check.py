"""Finds the parts of a Caddy site that do not work with the generated snippets."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import IO, Any, Final

from rocinante.agents.affinity.proxy_config.digests import compute_caddy_digest
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import ConfigError
from rocinante.limits import MIB

_CONFIG_BYTES_MAX: Final = 64 * MIB
_RULES: Final = {
    "static_response": "respond or abort",
    "error": "error",
    "metrics": "metrics",
    "reverse_proxy": "reverse_proxy",
}
"""The directives that Caddy runs after a `handle` block, by the name of their handler."""
_ERROR_PAGE_HANDLERS: Final = ("rewrite", "static_response", "error", "file_server", "reverse_proxy")
_CHOSEN_BACKEND: Final = re.compile(r"\{rocinante\.backend\.([^}]+)\}")
_GATEWAY_ERROR: Final = re.compile(r"status_code\}.*(?:(?:==|[\[,]) *502\b|>= *500\b)")
"""Finds an expression that selects the status of a refused connection, such as that of `handle_errors 5xx`."""


def check_site(stream: IO[bytes], services: Mapping[str, ServiceConfig]) -> list[str]:
    """Returns the problems in the output of `caddy adapt`, which has no line numbers. Raises ConfigError."""
    try:
        servers = list(json.loads(stream.read(_CONFIG_BYTES_MAX))["apps"]["http"]["servers"].values())
        problems = [problem for server in servers for problem in _check_server(server)]
        routes = {"routes": [route for server in servers for route in server.get("routes", ())]}
        problems += _find_outdated(routes, services)
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        raise ConfigError(["--caddy: expected the output of a successful `caddy adapt`, with a site"]) from None
    if not problems and "rocinante" not in json.dumps(list(_list_handlers(routes, "vars"))):
        problems.append("--caddy: no site imports a snippet of Rocinante (docs/caddy.md)")
    return list(dict.fromkeys(problems))


def _find_outdated(routes: Any, services: Mapping[str, ServiceConfig]) -> Iterator[str]:
    variables = {key: value for handler in _list_handlers(routes, "vars") for key, value in handler.items()}
    for name in sorted(_list_services(routes, "operation")):
        if name not in services:
            yield f"--caddy: a site imports rocinante_{name}:choose, but the services file has no service {name}"
        elif variables.get(f"digest.{name}") != f"sha256:{compute_caddy_digest(services[name])}":
            yield f"--caddy: the snippets of {name} are outdated: run `rocinante proxy config caddy` again"


def _check_server(server: Any) -> Iterator[str]:
    for site in server.get("routes", ()):
        hosts = _list_hosts(site)
        name = ", ".join(hosts or server.get("listen", ()))
        yield from (f"{name}: {problem}" for problem in _find_skipped_rules([site]))
        errors = {"routes": [item for item in server.get("errors", {}).get("routes", ()) if _list_hosts(item) == hosts]}
        services, recovered = _list_services(site, "operation"), _list_services(errors, "attempt")
        upstreams = json.dumps([handler.get("upstreams") for handler in _list_handlers(site, "reverse_proxy")])
        for service in sorted(set(_CHOSEN_BACKEND.findall(upstreams)) - services):
            yield f"{name}: no backend is chosen: add `import rocinante_{service}:choose` before the reverse_proxy"
        for service in sorted(services - recovered):
            yield f"{name}: retries need `import rocinante_{service}:recover` in handle_errors"
        for service in sorted(services):
            yield from (f"{name}: {problem}" for problem in _check_upstreams(site, service))
        if services & recovered and _has_early_error_page(errors):
            yield (
                f"{name}: an error page runs before the retry: move it to the end of the `route` block "
                "that imports `recover`"
            )


def _check_upstreams(site: Any, service: str) -> Iterator[str]:
    """Finds a `reverse_proxy` that would ignore the backend which the agent has chosen."""
    chosen = {"dial": f"{{rocinante.backend.{service}}}"}
    all_upstreams = (handler.get("upstreams", ()) for handler in _list_handlers(site, "reverse_proxy"))
    counts = [len(upstreams) for upstreams in all_upstreams if chosen in upstreams]
    if not counts:
        yield f"no reverse_proxy uses the chosen backend: add `import rocinante_{service}:backend` to it"
    elif max(counts) > 1:
        yield f"remove the other backends from the reverse_proxy that imports rocinante_{service}:backend"


def _list_hosts(route: Any) -> list[str]:
    return [host for matcher in route.get("match", ()) for host in matcher.get("host", ())]


def _has_early_error_page(errors: Any) -> bool:
    """Returns whether a refused request gets a response or another URI before it reaches `:recover`."""
    for handler in _list_gateway_error_handlers(errors):
        if handler["handler"] == "vars" and _list_services(handler, "step"):
            break
        if handler["handler"] in _ERROR_PAGE_HANDLERS:
            return True
    return False


def _list_gateway_error_handlers(node: Any) -> Iterator[Any]:
    """Yields the handlers in their order, without those of the site that apply only to other errors or some paths."""
    for route in node.get("routes", ()):
        matchers = route.get("match", ())
        conditions = json.dumps(matchers)
        is_general = all(matcher.keys() <= {"host"} for matcher in matchers)
        if is_general or "rocinante." in conditions or _GATEWAY_ERROR.search(conditions):
            for handler in route.get("handle", ()):
                yield handler
                yield from _list_gateway_error_handlers(handler)


def _list_services(route: Any, variable: str) -> set[str]:
    """Returns the services for which a route sets a variable. A lookup sets `operation`, and a retry `attempt`."""
    keys = (key for handler in _list_handlers(route, "vars") for key in handler)
    prefix = f"rocinante.{variable}."
    return {key.removeprefix(prefix) for key in keys if key.startswith(prefix)}


def _find_skipped_rules(routes: Sequence[Any]) -> Iterator[str]:
    is_served = False
    for route in routes:
        for handler in route.get("handle", ()):
            if is_served and "match" in route and (directive := _RULES.get(handler["handler"])):
                yield (
                    f"the {directive} for {json.dumps(route['match'])} never applies: move it into the block that has "
                    "the imports of Rocinante"
                )
            yield from _find_skipped_rules(handler.get("routes", ()))
        is_served |= _serves_all_requests(route)


def _serves_all_requests(route: Any) -> bool:
    return "match" not in route and any(
        "rocinante.backend." in json.dumps(handler.get("upstreams"))
        or any(map(_serves_all_requests, handler.get("routes", ())))
        for handler in route.get("handle", ())
    )


def _list_handlers(node: Any, name: str) -> Iterator[Any]:
    """Yields the handlers with this name in a server, a route or a handler."""
    if node.get("handler") == name:
        yield node
    for child in (*node.get("routes", ()), *node.get("handle", ())):
        yield from _list_handlers(child, name)
