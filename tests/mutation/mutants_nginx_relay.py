"""Mutants that remove one rule from the Lua program of nginx's relay."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_RULES: Final = (
    (
        "a response is sent before its ID is stored",
        "if decision then observe(request, response, address) end",
        "if decision then ngx.thread.spawn(observe, request, response, address) end",
        "regenerated_id_is_held_until_the_agent_has_stored_it[upstreams]",
    ),
    (
        "a connection is reused after Connection: close",
        " and is_persistent(response)",
        "",
        "connection_is_not_reused_after_a_doubtful_response",
    ),
    (
        "a lookup is cached",
        "if lookups[key] == lookup then lookups[key] = nil end\n    if lookup.done then",
        "lookup.done = lookup.done or semaphore.new(9)\n    if lookup.done then",
        "parallel_requests_share_only_a_plain_lookup_of_their_key[known]",
    ),
    (
        "requests without a key share a lookup",
        "key:find(settings.key_prefix, 1, true)",
        "true",
        "parallel_requests_share_only_a_plain_lookup_of_their_key[keyless]",
    ),
    (
        "a cacheable response gets the route cookie",
        "if is_shareable(response, cache_control) and",
        "if false and",
        "route_cookie_stays_out_of_shared_caches",
    ),
    (
        "a certificate is not verified",
        "settings.server_name, true)",
        "settings.server_name, false)",
        "https_backend_is_verified",
    ),
)

NGINX_RELAY: Final = tuple(
    agent_mutant(
        "affinity",
        f"nginx's relay: {name}",
        "docs/internals/affinity.md",
        ("agents/affinity/proxy_config/scripts/relay.lua", old, new),
        script=f"tests/integration/agents/affinity/test_nginx_relay.py::test_{test}",
    )
    for name, old, new, test in _RULES
)
