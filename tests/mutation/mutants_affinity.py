"""Mutants that make a client lose its backend. Each is a fault of 0.5.0, which the affinity simulation must find."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_SIMULATION: Final = "tests/sim/affinity/test_affinity.py::test_clients_keep_their_backends"


def _affinity_mutant(name: str, *patches: tuple[str, str, str]) -> Mutant:
    return agent_mutant("affinity", f"affinity: {name}", "found here", *patches, script=_SIMULATION)


AFFINITY: Final = (
    _affinity_mutant(
        "a renewal outranks a move in another datacenter",
        ("state/applier.py", "neutral_renewals = state.cluster_version.neutral_renewals", "neutral_renewals = False"),
    ),
    _affinity_mutant(
        "a balancer serves clients while it still waits for a dead node",
        ("client/affinity/table.py", "lambda: self.is_ready or self.is_closed", "lambda: True"),
        ("client/connection.py", "self._check_first_contact(first_contact, deadline)", "pass"),
    ),
    _affinity_mutant(
        "a stream resumes by its index in another history",
        ("client/mirror/flow_stream.py", "self._request.history = self._history", "pass"),
    ),
    _affinity_mutant(
        "lost records are not written back",
        ("client/affinity/view.py", "_of_load = StreamHistory.LOST", "_of_load = StreamHistory.UNKNOWN"),
    ),
    _affinity_mutant(
        "moves and releases wait behind claims that a full table rejects",
        (
            "client/affinity/write_queue.py",
            "if assignment.awaits_space:",
            "if assignment.awaits_space or (self._rejected and not isinstance(assignment.state, Claim)):",
        ),
        ("client/affinity/write_queue.py", "last=not assignment.state.known_ms", "last=True"),
    ),
)
