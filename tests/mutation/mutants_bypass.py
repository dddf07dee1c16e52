"""Mutants that each remove a rule of the DATA frames that bypass the HTTP/2 library."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import mutant

_DOCUMENT: Final = "docs/internals/decisions.md"
_TESTS: Final = "tests/unit/net/test_bypass.py"

BYPASS: Final = (
    mutant(
        "bypass: the library does not learn of the sent bytes",
        _DOCUMENT,
        ("net/bypass.py", "if usage.sent_bytes:", "if False:"),
        script=f"{_TESTS}::test_bypass_accepts_client_that_keeps_maximum_window",
    ),
    mutant(
        "bypass: responses are written to a full socket",
        _DOCUMENT,
        ("net/server.py", "if self.is_write_paused or transport is None or", "if transport is None or"),
        script=f"{_TESTS}::test_bypass_sends_nothing_to_full_socket",
    ),
    mutant(
        "bypass: requests fill the place that the reader needs",
        _DOCUMENT,
        ("server/api/grpc/flow_writes/sources.py", "- len(self.queue) - 1", "- len(self.queue)"),
        script=f"{_TESTS}::test_bypass_leaves_requests_beyond_queue_limit_to_flow_control",
    ),
)
