"""Defines a mutant: its name, the origin of the bug, the patches that inject it, and the check that must detect it."""

from typing import NamedTuple

from tests.mutation.patching import Patch


class Mutant(NamedTuple):
    name: str
    """Description of the incorrect behavior."""
    source: str
    """The project that shipped this bug or the document that forbids it; "found here" for Rocinante's own bugs."""
    patches: tuple[Patch, ...]
    script: str
    """The golden file in tests/unit/raft or the test (`FILE::NAME`) that must detect the mutant; "" if only a
    simulation does."""
    seed: int
    """The first simulator seed that detects the mutant, if no script does."""
    simulator: str = "cluster"
    """Name of the simulator package (`tests.sim.NAME`) that can reach the mutated code."""
    is_linked: bool = False
    """Whether only a simulation with several datacenters can reach the mutated code."""
    rule: str = ""
    """ID of the rule in docs/internals/links.md that the mutant removes."""


def mutant(name: str, source: str, *patches: tuple[str, str, str], script: str = "", seed: int = 0) -> Mutant:
    return Mutant(name, source, tuple(Patch(*patch) for patch in patches), script, seed)


def linked_mutant(name: str, source: str, *patches: tuple[str, str, str], script: str = "", seed: int = 0) -> Mutant:
    return mutant(name, source, *patches, script=script, seed=seed)._replace(is_linked=True)


def rule_mutant(rule: str, name: str, *patches: tuple[str, str, str], test: str) -> Mutant:
    """Defines a mutant that removes a rule of the link protocol. `test` (`FILE::NAME`) checks that rule directly."""
    return linked_mutant(f"{rule}: {name}", "docs/internals/links.md", *patches, script=test)._replace(rule=rule)
