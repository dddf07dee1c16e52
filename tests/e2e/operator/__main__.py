"""`python -m tests.e2e.operator`: runs seeded operator scenarios against real kernels and processes. Requires root.

Runs for 30 minutes by default. The exit status is 1 if a scenario caused a user-visible failure."""

from __future__ import annotations

import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tests.e2e.operator import scenario
from tests.sim.runner import Lived, live, parser_for

from .balancers import Balancers
from .gateways import Gateways

PARTS: Final[Mapping[str, scenario.Make]] = {"gateways": Gateways, "balancers": Balancers}


def run(only: str | None, seed: int, *, verbose: bool = False) -> Lived:
    """Runs one scenario on the deployment named by `only`, or on the one that the seed selects if `only` is None."""
    name = only or list(PARTS)[seed % len(PARTS)]
    print(f"{name}, seed {seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="operations-") as directory:
        scenario.live(PARTS[name], seed, Path(directory), partial(print, flush=True))
    return Lived(1, counts=Counter({name: 1}))


def main() -> int:
    parser = parser_for("operations", __doc__, processes=1)
    parser.add_argument("--only", choices=PARTS, metavar="PART", help=f"one of {', '.join(PARTS)} (default: alternate between them)")
    first = time.time_ns() // 1_000_000 % 1_000_000
    parser.set_defaults(seeds=range(first, first + 1_000_000), minutes=30.0)
    chosen = parser.parse_args()
    return live("operations", partial(run, chosen.only), chosen)


if __name__ == "__main__":
    sys.exit(main())
