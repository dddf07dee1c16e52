"""Mutants that each remove a rule of the fallbacks for ngh2."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import mutant

_GRPCIO: Final = "server/api/grpc/grpcio_transport.py"
_CALL_TESTS: Final = "tests/unit/server/test_grpcio_call.py"

TRANSPORTS: Final = (
    mutant(
        "transport: grpcio starts a second concurrent write",
        "docs/install.md",
        (_GRPCIO, "if self._unfinished_writes or self._has_ended:", "if self._has_ended:"),
        script=f"{_CALL_TESTS}::test_background_write_precedes_later_messages_and_the_status",
    ),
    mutant(
        "transport: large responses on grpcio do not share their limit",
        "docs/etcd.md",
        (_GRPCIO, "if self._used_bytes + size > GRPCIO_BUFFERED_BYTES_MAX:", "if False:"),
        script=f"{_CALL_TESTS}::test_failed_large_response_sends_no_chunk_and_frees_its_memory",
    ),
)
