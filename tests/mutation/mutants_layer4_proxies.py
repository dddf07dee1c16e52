"""Mutants that remove one rule for the proxies of TCP and UDP services."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_MOVES: Final = "clients_move_only_after_a_disable_a_removal_or_an_agreed_failure"
_SCAN: Final = "scan_counts_the_services_protocol_on_all_ports"
_RULES: Final = (
    ("a suspicion moves clients", "service", "return decision not in _STAYS and ", "return ", _MOVES),
    (
        "clients move without a replacement",
        "service",
        " and has_replacement(self.pool, (backend,))",
        "",
        _MOVES,
    ),
    (
        "a disable or a removal moves no client",
        "service",
        "                return True\n",
        "                pass\n",
        _MOVES,
    ),
    (
        "an outage moves clients",
        "service",
        "(backend,))\n        return False",
        "(backend,))\n        return True",
        _MOVES,
    ),
    ("extra ports do not count", "service_connections", "in self.config.extra_ports", "in ()", _SCAN),
    ("a TCP service counts UDP", "service_connections", "config.protocol is Protocol.TCP or ", "", _SCAN),
    (
        "the fingerprint omits the listeners",
        "proxy_config/options",
        "if service.protocol.is_layer4:",
        "if False:",
        "fingerprint_covers_layer4_settings",
    ),
    (
        "any ports get a queue",
        "proxy_config/options",
        "for address in addresses}) != 1",
        "for address in addresses}) < 1",
        "queue_requires_backends_with_one_port",
    ),
)

LAYER4_PROXIES: Final = [
    agent_mutant(
        "affinity",
        f"layer-4 proxies: {name}",
        "docs/tcp-udp-proxies.md",
        (f"agents/affinity/{module}.py", old, new),
        script=f"tests/unit/agents/affinity/test_layer4_proxies.py::test_{test}",
    )
    for name, module, old, new, test in _RULES
]
