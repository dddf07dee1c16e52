"""`python -m tests.e2e.operator`, as root: days of operations with real kernels and programs, each from a seed.

Half an hour by default. Exit status 1 when a user was harmed.
"""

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
    """`only`: a part; None: the seed chooses one."""
    name = only or list(PARTS)[seed % len(PARTS)]
    print(f"{name}, seed {seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="operations-") as directory:
        scenario.live(PARTS[name], seed, Path(directory), partial(print, flush=True))
    return Lived(1, counts=Counter({name: 1}))


def main() -> int:
    parser = parser_for("operations", __doc__, processes=1)
    parser.add_argument("--only", choices=PARTS, metavar="PART", help=f"one of {', '.join(PARTS)}; default: in turns")
    first = time.time_ns() // 1_000_000 % 1_000_000
    parser.set_defaults(seeds=range(first, first + 1_000_000), minutes=30.0)
    chosen = parser.parse_args()
    return live("operations", partial(run, chosen.only), chosen)


if __name__ == "__main__":
    sys.exit(main())
