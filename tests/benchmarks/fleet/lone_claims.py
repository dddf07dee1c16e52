"""Claims one flow at a time with a real affinity, and prints metrics as JSON: `lone_claims.py ENDPOINTS SECONDS`.

It uses only the public client API, so that it also runs with the client of an older source tree."""

from __future__ import annotations

import json
import sys
import time
from statistics import median, quantiles
from typing import Final

from rocinante.client import Client
from rocinante.flows import FlowTuple

_WARM_UP_CLAIMS: Final = 50
_PAUSE_S: Final = 0.005
"""Lets the cluster finish replicating a claim before the next one starts."""
_TIMEOUT_S: Final = 60.0


def main() -> None:
    endpoints, seconds = sys.argv[1:]
    with Client(endpoints.split(",")) as client, client.flows.affinity(timeout_s=_TIMEOUT_S) as affinity:
        if not affinity.wait(_TIMEOUT_S):
            raise SystemExit(f"the affinity did not become ready: {affinity.problem}")

        def time_claim_us(number: int) -> float:
            flow = FlowTuple(0, 6, b"\x64" + number.to_bytes(3), 0, bytes((198, 51, 100, 7)), 443)
            time.sleep(_PAUSE_S)
            started_s = time.perf_counter()
            affinity.get_or_assign(flow, lambda: "10.0.0.5:8443")
            return 1e6 * (time.perf_counter() - started_s)

        for number in range(_WARM_UP_CLAIMS):
            time_claim_us(number)
        times_us: list[float] = []
        end_s = time.monotonic() + float(seconds)
        while len(times_us) < 2 or time.monotonic() < end_s:
            times_us.append(time_claim_us(_WARM_UP_CLAIMS + len(times_us)))
        if (stored := client.flows.count().flows) != _WARM_UP_CLAIMS + len(times_us):
            raise SystemExit(f"{_WARM_UP_CLAIMS + len(times_us)} flows were claimed, but {stored} are stored")
    p99_us = quantiles(times_us, n=100, method="inclusive")[-1]
    print(json.dumps({"claim_p50_us": median(times_us), "claim_p99_us": p99_us, "claims": len(times_us)}))


if __name__ == "__main__":
    main()
