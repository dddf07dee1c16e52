"""`unshare --net python -m tests.sim.conntrack.kernel`, as root: compares the simulated kernel with this machine's.

It plays the scripts of `scripts/`, then some that are drawn from seeds. `--write` records in the scripts what this
machine's kernel did. Exit status 1 when the two differ.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from difflib import unified_diff
from pathlib import Path
from typing import Final

from .generator import drawn
from .real import RealKernel
from .runner import SimulatedKernel, play

SCRIPTS: Final = sorted((Path(__file__).parent / "scripts").iterdir())
_DIFFERENCES_MAX: Final = 3
_QUICK_S: Final = 1.5
"""UDP's time-out depends on whether two seconds have passed. A script that took this long is played again."""
_TRIES: Final = 5


def steps_of(script: str) -> list[str]:
    """The steps of a script, without the recorded outcomes below them."""
    return [line for line in script.splitlines() if line and not line[0].isspace()]


def simulated(steps: Sequence[str]) -> str:
    """The outcome of these steps in the simulated kernel."""
    return play(SimulatedKernel(), steps)


def really(kernel: RealKernel, steps: Sequence[str]) -> str:
    """The outcome of these steps in this machine's kernel."""
    for _ in range(_TRIES):
        began, waits = (
            time.monotonic(),
            sum(int(step[5:]) for step in steps if step.startswith("wait ") and len(step) < 7),
        )
        outcome = play(kernel, [*steps, "flush"])
        if time.monotonic() - began < _QUICK_S + waits:
            break
    return outcome[: outcome.rindex("flush\n")]


def differs(name: str, expected: str, real: str) -> bool:
    if expected == real:
        return False
    print(f"{name}: this machine's kernel does something else")
    print("".join(unified_diff(expected.splitlines(True), real.splitlines(True), "expected", "real", n=30)))
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.conntrack.kernel", description=__doc__)
    parser.add_argument("--seeds", type=int, default=30, metavar="N", help="scripts that are drawn (default 30)")
    parser.add_argument("--write", action="store_true", help="record what this machine's kernel does")
    chosen = parser.parse_args()
    kernel, wrong = RealKernel(), 0
    for path in SCRIPTS:
        steps = steps_of(path.read_text())
        kernel.begin()
        real = really(kernel, steps)
        if chosen.write:
            path.write_text(real)
        wrong += differs(path.name, simulated(steps), real) or differs(path.name, path.read_text(), real)
    for seed in range(1, chosen.seeds + 1):
        steps = drawn(seed)
        kernel.begin()
        wrong += differs(f"seed {seed}", simulated(steps), really(kernel, steps))
        if wrong >= _DIFFERENCES_MAX:
            break
    kernel.close()
    print(f"{len(SCRIPTS)} scripts, {chosen.seeds} drawn: {wrong or 'none'} differ")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
