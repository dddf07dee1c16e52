"""Mutants that let one service's flows or states harm another service."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, linked_mutant

_REPORT: Final = "backends/connection_report.py"
_METRICS: Final = "server/api/rest/metrics.py"


def _define(source: str, test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, its file, the old and the new text, and the test without its prefix."""
    return [
        linked_mutant(f"isolation: {name}", source, (file, old, new), script=f"{test_file}::test_{test}")
        for name, file, old, new, test in rules
    ]


_REMOVED_BACKENDS: Final = _define(
    "docs/internals/backend-status.md",
    "tests/unit/agents/affinity/test_connection_report.py",
    (
        "a removed backend is scanned forever",
        *(_REPORT, "min(now_s, self._unsettled[backend])", "math.inf"),
        "removed_backend_without_connection_is_no_longer_scanned",
    ),
    (
        "a new state of a removed backend needs no count",
        *(_REPORT, "self._states.get(backend) is not state", "backend not in self._states"),
        "removed_backend_is_counted_again_when_its_state_changes",
    ),
    (
        "a removed backend that was a guest again needs no count",
        *(_REPORT, "self._pool.records if backend in states)", "self._pool.records if False)"),
        "removed_backend_is_counted_again_after_it_was_a_guest",
    ),
    (
        "a scan settles a backend that has only just left the pool",
        *(_REPORT, "started_s < since_s + constants.CONNECTION_SETTLE_S or ", ""),
        "drained_backend_is_scanned_once_more_after_it_leaves_pool",
    ),
    (
        "a full scan omits removed backends",
        *(_REPORT, "*self._pool.states, ", ""),
        "removed_backend_is_counted_again_when_full_scan_finds_connection",
    ),
)
_METRICS_TEST: Final = "metrics_omit_least_important_backends_and_count_them"
_BACKEND_METRICS: Final = _define(
    "docs/backends.md",
    "tests/unit/server/test_backend_metrics.py",
    ("removed backends displace listed ones", _METRICS, "return not is_listed,", "return is_listed,", _METRICS_TEST),
    ("healthy backends displace a dead one", _METRICS, "not backend.failing,", "False,", _METRICS_TEST),
    ("unused backends displace one in use", _METRICS, "not (is_listed or backend.sessions)", "False", _METRICS_TEST),
    ("omitted backends are not reported", _METRICS, "omitted[True]", "0", _METRICS_TEST),
)
SERVICE_ISOLATION: Final = (*_REMOVED_BACKENDS, *_BACKEND_METRICS)
