"""Mutants of the rule by which a node reports that it is open."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import mutant

_TESTS: Final = "tests/unit/server/auth/test_open_access.py"

OPEN_ACCESS: Final = tuple(
    mutant(
        f"open access: {name}",
        "docs/access.md",
        ("server/auth/policy_store.py", "self.is_exposed and self._tokens.anonymous", remaining),
        script=f"{_TESTS}::test_node_is_open_only_if_exposed_and_without_required_token",
    )
    for name, remaining in (("loopback counts", "self._tokens.anonymous"), ("tokens do not count", "self.is_exposed"))
)
