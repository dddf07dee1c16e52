"""Checks that the link specification and its mutants name the same rules."""

import re

from tests.mutation.mutants import MUTANTS
from tests.support.tools import ROOT

SPECIFICATION = ROOT / "docs/internals/links.md"
DIRECT_TEST = r"tests/(unit/.+|integration/.+|sim/failover/test_situations\.py|sim/affinity/test_releases\.py)::"
"""A test that scripts its case, unlike a seed, which drifts."""


def test_every_link_rule_has_mutant_with_direct_test() -> None:
    rules = re.findall(r"\*\*([A-Z]\d+)\*\*", SPECIFICATION.read_text())
    mutants = [mutant for mutant in MUTANTS.values() if mutant.rule]
    assert sorted(rules) == sorted({mutant.rule for mutant in mutants})
    assert [mutant.name for mutant in mutants if not re.match(DIRECT_TEST, mutant.script)] == []


def test_link_specification_defines_rules_that_it_cites() -> None:
    text = SPECIFICATION.read_text()
    assert [rule for rule in re.findall(r"\b[A-Z]\d+\b", text) if f"**{rule}**" not in text] == []
