"""Mutants that each remove a rule of the rounds of flow writes, or of their audit records."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import mutant

_ROUNDS: Final = "server/api/grpc/flow_writes/rounds.py"
_ACCESS_TESTS: Final = "tests/integration/auth/test_write_stream.py"

FLOW_ROUNDS: Final = (
    mutant(
        "flow rounds: a narrow permission covers every flow",
        "docs/access.md",
        (_ROUNDS, "if is_restricted and not is_permitted(", "if False and not is_permitted("),
        script=f"{_ACCESS_TESTS}::test_foreign_zone_fails_only_its_request",
    ),
    mutant(
        "flow rounds: a rejected retry leaves an unknown outcome unaudited",
        "docs/access.md",
        (_ROUNDS, "if call.status is not GrpcStatus.DEADLINE_EXCEEDED:", "if False:"),
        script=f"{_ACCESS_TESTS}::test_request_of_failed_round_has_at_most_one_record",
    ),
    mutant(
        "flow rounds: a stopping node drops the records of uncommitted requests",
        "docs/access.md",
        (_ROUNDS, "shared.close_callbacks.append(self._auditor.close)", "pass"),
        script=f"{_ACCESS_TESTS}::test_uncommitted_request_is_audited_when_server_stops",
    ),
    mutant(
        "flow rounds: the outcomes of a reopened session are evicted in their former order",
        "docs/internals/decisions.md",
        ("state/sessions.py", "self._oldest.clear()", "pass"),
        script="tests/unit/state/test_sessions.py::test_reopened_session_does_not_inherit_eviction_order",
    ),
)
