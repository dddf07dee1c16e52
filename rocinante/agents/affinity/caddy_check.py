"""Finds the parts of a Caddy site that do not work with the generated snippets."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import IO, Any, Final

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


def check_site(stream: IO[bytes]) -> list[str]:
    """Returns the problems in the output of `caddy adapt`, which has no line numbers. Raises ConfigError."""
    try:
        servers = list(json.loads(stream.read(_CONFIG_BYTES_MAX))["apps"]["http"]["servers"].values())
        problems = [problem for server in servers for problem in _check_server(server)]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise ConfigError(["--caddy: expected the output of a successful `caddy adapt`, with a site"]) from None
    if "rocinante" not in json.dumps([handler for server in servers for handler in _list_handlers(server, "vars")]):
        problems.append("--caddy: no site imports a snippet of Rocinante (docs/caddy.md)")
    return list(dict.fromkeys(problems))


def _check_server(server: Any) -> Iterator[str]:
    for site in server.get("routes", ()):
        hosts = [host for matcher in site.get("match", ()) for host in matcher.get("host", ())]
        name = ", ".join(hosts or server.get("listen", ()))
        yield from (f"{name}: {problem}" for problem in _find_skipped_rules([site]))
        errors = [item for item in server.get("errors", {}).get("routes", ()) if item.get("match") == site.get("match")]
        for service in sorted(_list_services(site, "step") - _list_services({"routes": errors}, "attempt")):
            yield f"{name}: retries and the fallback need `import rocinante_{service}:recover` in handle_errors"


def _list_services(route: Any, variable: str) -> set[str]:
    """Returns the services for which a route sets a variable. A lookup sets `step`, and a retry `attempt`."""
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
