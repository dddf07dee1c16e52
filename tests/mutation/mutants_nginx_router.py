"""Mutants that remove one rule for the names in an nginx configuration."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_RULES: Final = (
    (
        "similar names are equal",
        "sha256(service_name.encode())",
        "sha256(service_name.lower()[:1].encode())",
        "public_names_are_valid_and_distinct",
    ),
    (
        "a name may be reserved",
        " and service_name not in _RESERVED_NAMES",
        "",
        "public_names_avoid_those_of_the_named_locations",
    ),
    (
        "services share a listener",
        " {role} {service_name}",
        " {role}",
        "listener_depends_on_the_service_the_role_and_the_base",
    ),
    ("a collision is accepted", "if value in owners:", "if False:", "services_with_the_same_public_name_are_rejected"),
)

NGINX_ROUTER: Final = tuple(
    agent_mutant(
        "affinity",
        f"nginx's router: {name}",
        "docs/internals/affinity.md",
        ("agents/affinity/proxy_config/nginx_names.py", old, new),
        script=f"tests/unit/agents/affinity/test_nginx_names.py::test_{test}",
    )
    for name, old, new, test in _RULES
)
