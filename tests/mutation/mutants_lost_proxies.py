"""Mutants of the rules that keep a proxy that is gone for good, such as a replaced pod, from blocking drains."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import mutant

_SOURCE: Final = "docs/kubernetes.md"
_REGISTRY: Final = "server/monitoring/balancers.py"
_FORGET_TEST: Final = (
    "tests/unit/server/monitoring/test_balancers.py::test_only_silent_balancers_are_forgotten_on_every_node"
)

LOST_PROXIES: Final = (
    mutant(
        "lost proxy: a live balancer is forgotten",
        _SOURCE,
        (_REGISTRY, "if now_s - entry.heard_s > silent_s and (", "if ("),
        script=_FORGET_TEST,
    ),
    mutant(
        "lost proxy: a balancer stays registered after its status report is forgotten",
        _SOURCE,
        (_REGISTRY, "constants.BALANCER_ROUND_S if is_absent else _SILENT_S", "_SILENT_S"),
        script=_FORGET_TEST,
    ),
    mutant(
        "lost proxy: an agent without users does not wait for its last reports",
        _SOURCE,
        ("agents/services/service_runtime.py", "if service.pool.is_connected and not is_serving:", "if False:"),
        script="tests/integration/agents/affinity/test_absent_balancers.py"
        "::test_agent_without_users_waits_for_its_slow_last_reports",
    ),
)
