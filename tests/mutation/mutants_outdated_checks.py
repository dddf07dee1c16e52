"""Mutants that remove one rule for the outdated results of health checks."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_CONTRADICTED: Final = "round_discards_a_result_that_a_newer_one_contradicts"
_UNCONTRADICTED: Final = "round_counts_a_failure_that_nothing_contradicts"
_FIRST: Final = "outdated_first_check_is_repeated_and_revives_no_backend"
_RULES: Final = (
    ("a round records every result", _CONTRADICTED, " if not self._is_outdated(backend, item)", ""),
    ("an equal outcome outdates", _UNCONTRADICTED, "outcome is not observation.result.outcome and ", ""),
    ("a connection proves health", _UNCONTRADICTED, " and kind is not CheckKind.CONNECTION", ""),
    (
        "an earlier result outdates",
        "connection_attempt_is_not_repeated_for_a_pass_from_before_it",
        " and end_tick > observation.start_tick",
        "",
    ),
    (
        "only a later start outdates",
        "round_discards_a_pass_from_during_a_check_that_then_fails",
        "(result, _, end_tick, _)",
        "(result, end_tick, _, _)",
    ),
    (
        "a check from before an enable counts",
        "round_does_not_verify_a_backend_that_was_enabled_after_its_check",
        "if self._is_enabled(backend) and not observation.was_enabled:",
        "if False:",
    ),
    ("a single check is not repeated", _FIRST, "if self._is_outdated(backend, observation):", "if False:"),
    ("a second pass always counts", _FIRST, "or not self._is_outdated(backend, observation):", "or True:"),
    (
        "a second failure is discarded",
        "second_failed_connection_counts_although_the_check_passes",
        "if observation.result.is_failure or not",
        "if not",
    ),
)

OUTDATED_CHECKS: Final = tuple(
    agent_mutant(
        "affinity",
        f"outdated checks: {name}",
        "docs/internals/backend-status.md",
        ("agents/services/checker.py", old, new),
        script=f"tests/unit/agents/affinity/test_checker.py::test_{test}",
    )
    for name, test, old, new in _RULES
)
