"""Mutants that remove one protective line from a template of the proxies. The table of guarantees detects each."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_ONCE: Final = "post_arrives_once"
_REFUSED: Final = "refused_request_stays_refused"
_KEPT: Final = "users_are_spread_and_keep_their_backend"
_PRIVATE: Final = "response_with_the_route_cookie_is_private"
_LISTED: Final = "fallback_follows_a_cookie_to_any_listed_backend"
_UNKNOWN: Final = "fallback_keeps_an_unknown_cookie_and_gives_it_one_backend"
_OUTDATED: Final = "fallback_ignores_a_directory_that_knows_no_backend_of_its_file"
_RULES: Final = {
    "nginx/router.conf.j2": (
        ("a retry repeats a POST", "if ($upstream_bytes_sent != 0) { return 502; }", "", f"{_ONCE}[nginx-agent]"),
        (
            "the fallback repeats a POST",
            "if ($upstream_bytes_sent != 0) { return 418; }",
            "",
            f"{_ONCE}[nginx-fallback]",
        ),
        ("an unknown cookie is replaced", 'set ${{ name }}__mark "";', "", f"{_UNKNOWN}[nginx-fallback]"),
        (
            "an unknown cookie has no backend",
            "new-${{ name }}__digit",
            "new-$rocinante__digit",
            f"{_UNKNOWN}[nginx-fallback]",
        ),
        (
            "the directory hides a newer backend",
            "listed) { set $rocinante__routes /dev/null; }",
            "listed) { }",
            f"{_LISTED}[nginx-fallback]",
        ),
        ("another host's backend is unknown", "set $rocinante__user published;", "", f"{_LISTED}[nginx-fallback]"),
        ("an outdated directory counts", "/dev/null;    # a directory", "{{ routes }};    #", f"{_OUTDATED}[nginx]"),
        (
            "the cookie is cacheable",
            "add_header Cache-Control $rocinante__private always;",
            "",
            f"{_PRIVATE}[nginx-agent]",
        ),
        (
            "the marker is cacheable",
            "add_header Cache-Control ${{ name }}__cache always;",
            "",
            f"{_PRIVATE}[nginx-fallback]",
        ),
        (
            "the fallback sets no marker",
            "add_header Set-Cookie ${{ name }}__mark always;",
            "",
            f"{_PRIVATE}[nginx-fallback]",
        ),
    ),
    "nginx/blocks.j2": (
        ("address rules apply twice", " allow all;", "", f"{_KEPT}[nginx-agent]"),
        ("passwords apply twice", " auth_basic off;", "", f"{_KEPT}[nginx-agent]"),
        ("body limits apply twice", "client_max_body_size 0; client_body", "client_body", f"{_ONCE}[nginx-agent]"),
    ),
    "nginx/handover.conf.j2": (
        (
            "the old upstream replaces a cookie",
            '$" ${{ name }}__first;',
            '$" ${{ name }}__mark;',
            "location_with_the_old_upstream_replaces_no_cookie[nginx-handover]",
        ),
    ),
    "nginx/limiter.conf.j2": (
        (
            "all clients have one address",
            "set_real_ip_from 127.0.0.1;",
            "",
            "balancing_method_of_the_site_applies[nginx-limiter]",
        ),
        (
            "a probe has no Host",
            "Host $limiter_host;",
            "Host $http_host;",
            "limiter_passes_a_probe_without_a_host[nginx-limiter]",
        ),
        ("no limit applies", "auth_request /../limit;", "", "limit_applies_to_each_location[nginx-limiter]"),
        (
            "a limit looks like a denial",
            "error_page 403 = @limited;",
            "",
            "limit_applies_to_each_location[nginx-limiter]",
        ),
    ),
    "caddy/snippets.caddy.j2": (
        (
            "a rejected request takes the fallback",
            "vars_regexp {http.reverse_proxy.upstream.max_requests} ^1000000009$",
            "",
            f"{_REFUSED}[caddy-fallback-caddy/Caddyfile.route]",
        ),
        (
            "the service's snippet is a route",
            "    import rocinante_{{ name }}:route\n    import rocinante_{{ name }}:errors",
            "    route {\nimport rocinante_{{ name }}:route\n}\n    import rocinante_{{ name }}:errors",
            f"{_REFUSED}[caddy-agent-Caddyfile.short]",
        ),
        ("a retry repeats a POST", "route @rocinante_not_connected {", "route {", f"{_ONCE}[caddy-agent]"),
        (
            "an unknown cookie is replaced",
            'vars @rocinante_is_unknown rocinante_tag ""',
            "",
            f"{_UNKNOWN}[caddy-fallback]",
        ),
        ("an outdated directory counts", "    route @rocinante_has_directory {", "    route {", f"{_OUTDATED}[caddy]"),
        (
            "the cookie is cacheable",
            'Cache-Control "private, {http.response.header.Cache-Control}"',
            "",
            f"{_PRIVATE}[caddy-agent]",
        ),
    ),
    "caddy/blocks.j2": (
        ("the marker is cacheable", "+Cache-Control private", "", f"{_PRIVATE}[caddy-fallback-caddy/Caddyfile.route]"),
    ),
    "caddy/handover.caddy.j2": (
        (
            "the handover is a route",
            "    }\n    import rocinante_{{ service.name }}:by_cookie\n",
            "    import rocinante_{{ service.name }}:by_cookie\n    }\n",
            f"{_REFUSED}[caddy-handover-Caddyfile.short-handover]",
        ),
    ),
    "envoy/http.yaml.j2": (
        ("a retry repeats a POST", "{retry_on: connect-failure, num", "{retry_on: reset, num", f"{_ONCE}[envoy-agent]"),
    ),
    "envoy/http.lua.j2": (
        ("an unknown cookie is replaced", " and not request.is_unknown", "", f"{_UNKNOWN}[envoy-fallback]"),
        ("the directory hides a newer backend", "backend = backend or listed[tag]", "", f"{_LISTED}[envoy-fallback]"),
        ("an outdated directory counts", "return next(listed) == nil", "return true", f"{_OUTDATED}[envoy]"),
        ("a backend's address leaks", 'headers:remove("x-affinity-guess")', "", f"{_OUTDATED}[envoy]"),
        (
            "the cookie is cacheable",
            'local directives = "private"',
            'local directives = ""',
            f"{_PRIVATE}[envoy-agent]",
        ),
        (
            "the fallback is delayed",
            "if is_retry then    -- a first",
            "if true then    --",
            "envoy_falls_back_without_repeating_its_call",
        ),
    ),
}

PROXY_TEMPLATES: Final = (
    *(
        agent_mutant(
            "affinity",
            f"template {file}: {name}",
            "docs/internals/affinity.md",
            (f"agents/affinity/proxy_config/templates/{file}", old, new),
            script=f"tests/differential/proxies/test_guarantees.py::test_{test}",
        )
        for file, rules in _RULES.items()
        for name, old, new, test in rules
    ),
    agent_mutant(
        "affinity",
        "the check accepts a Caddy error page before the retry",
        "docs/caddy.md",
        ("agents/affinity/caddy_check.py", "if services & recovered and _has_early_error_page(errors):", "if False:"),
        script="tests/differential/proxies/test_guarantees.py::"
        "test_check_finds_a_caddy_error_page_that_runs_before_the_retry[caddy-fallback]",
    ),
)
