"""Mutants with which Caddy's snippets bypass the rules of a site."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_RULES: Final = (
    (
        "a rejected request takes the fallback",
        "with_and_without_the_agent",
        "snippets.caddy.j2",
        "vars_regexp {http.reverse_proxy.upstream.max_requests} ^1000000009$",
        "",
    ),
    (
        "the service's snippet is a route",
        "with_and_without_the_agent",
        "snippets.caddy.j2",
        "    import rocinante_{{ name }}:route\n    import rocinante_{{ name }}:errors",
        "    route {\nimport rocinante_{{ name }}:route\n}\n    import rocinante_{{ name }}:errors",
    ),
    (
        "the handover is a route",
        "in_the_handover",
        "handover.caddy.j2",
        "    }\n    import rocinante_{{ service.name }}:by_cookie\n",
        "    import rocinante_{{ service.name }}:by_cookie\n    }\n",
    ),
)

CADDY_RULES: Final = tuple(
    agent_mutant(
        "affinity",
        f"Caddy's order: {name}",
        "docs/caddy.md",
        (f"agents/affinity/proxy_config/templates/caddy/{file}", old, new),
        script=f"tests/integration/agents/affinity/test_caddy_rules.py::test_rules_apply_{test}",
    )
    for name, test, file, old, new in _RULES
)
