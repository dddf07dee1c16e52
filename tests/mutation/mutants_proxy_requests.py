"""Mutants that remove one rule of the affinity agent's fast path."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_RULES: Final = (
    ("a body is ignored", "|content-length|", "|"),
    ("a connection stays open", "|connection|", "|"),
    ("any Host may send a fingerprint", 'host != b"agent" or ', ""),
    ("Caddy's client may send a fingerprint", 'b"\\naccept-encoding:" in lowercase or ', ""),
    ("a repeated header counts once", "if lowercase.find(prefix, end) < 0 else None", ""),
    ("a key loses its case", "return data[start +", "return lowercase[start +"),
)

PROXY_REQUESTS: Final = tuple(
    agent_mutant(
        "affinity",
        f"agent's fast path: {name}",
        "docs/internals/affinity.md",
        ("agents/affinity/fast_path.py", old, new),
        script="tests/unit/agents/affinity/test_fast_path.py::test_fast_path_agrees_with_the_parser",
    )
    for name, old, new in _RULES
)
