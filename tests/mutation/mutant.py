"""The definition of a bug: its name, the software that shipped it, the patches that put it into the product, and who
must see it."""

from __future__ import annotations

from typing import NamedTuple

from tests.mutation.patching import Patch


class Bug(NamedTuple):
    name: str
    """The wrong behaviour, in words."""
    source: str
    """The software that shipped it, or the text that rules it out; "found here" for one of our own."""
    patches: tuple[Patch, ...]
    script: str
    """The golden file of tests/unit/raft whose point it breaks, or the test (`FILE::NAME`). "": only a life sees it."""
    seed: int
    """The first life that sees the bug, if no script does."""
    lives: str = "cluster"
    """The NAME of `tests.sim.NAME`, whose lives may reach it."""
    is_linked: bool = False
    """Only a life with several datacenters can reach it."""


def bug(name: str, source: str, *patches: tuple[str, str, str], script: str = "", seed: int = 0) -> Bug:
    return Bug(name, source, tuple(Patch(*patch) for patch in patches), script, seed)


def linked_bug(name: str, source: str, *patches: tuple[str, str, str], script: str = "", seed: int = 0) -> Bug:
    return bug(name, source, *patches, script=script, seed=seed)._replace(is_linked=True)


def agents_bug(
    lives: str, name: str, source: str, *patches: tuple[str, str, str], script: str = "", seed: int = 0
) -> Bug:
    """A bug in an agent: `lives` are those of what it serves (`gateways`)."""
    return bug(name, source, *patches, script=script, seed=seed)._replace(lives=lives)
