"""Parses the name of a system, such as `rocinante+flows+tls@../old`, and starts it."""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from tests.benchmarks.fleet.targets import MergingRedisTarget, RedisTarget, RocinanteTarget, Target

_OPTIONS: Final = {
    "rocinante": ("unary", "grpcio", "flows", "tls", "scoped", "audit"),
    "redis": ("tls", "merge"),
}


class Setup(NamedTuple):
    name: str
    product: str
    options: frozenset[str]
    tree: Path | None

    def start(self, stack: ExitStack) -> Target:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-fleet-")), self.product)
        target: Target
        if self.product == "rocinante":
            target = RocinanteTarget(stack, directory, self.tree, self.options)
        else:
            kind = MergingRedisTarget if "merge" in self.options else RedisTarget
            target = kind(stack, directory, has_tls="tls" in self.options)
        followers = [pid for pid in target.system.pids() if pid != target.leader_pid]
        print(f"    {self.name}: leader {target.leader_pid} followers", *followers, file=sys.stderr, flush=True)
        return target


def parse_setups(names: list[str]) -> list[Setup]:
    """Numbers the systems that occur more than once. Raises ValueError."""
    setups = []
    for position, name in enumerate(names):
        repetitions = names[:position].count(name)
        setups.append(_parse_setup(name)._replace(name=f"{name} #{repetitions + 1}" if repetitions else name))
    return setups


def _parse_setup(name: str) -> Setup:
    system, _, tree = name.partition("@")
    product, *options = system.split("+")
    if product not in _OPTIONS:
        raise ValueError(f"{product!r} is not one of {', '.join(_OPTIONS)}")
    if unknown := set(options) - set(_OPTIONS[product]):
        raise ValueError(f"{product} has no option {min(unknown)!r}")
    if {"unary", "grpcio"} <= set(options):
        raise ValueError(f"{name}: `unary` and `grpcio` exclude each other")
    if "scoped" in options and "tls" not in options:
        raise ValueError(f"{name}: `scoped` needs `tls`")
    if {"tls", "grpcio"} <= set(options):
        raise ValueError(f"{name}: `grpcio` runs only in plaintext")
    if tree and (product != "rocinante" or not Path(tree, "rocinante", "version.py").exists()):
        raise ValueError(f"{name}: {tree} is not a source tree of {product}")
    return Setup(name, product, frozenset(options), Path(tree) if tree else None)
