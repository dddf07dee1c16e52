"""Worker process for test_claim_race.py that claims every flow for its own backend and saves the outcomes.

    python -m tests.integration.client.claim_racer ENDPOINTS BACKEND_PORT FLOWS ROUNDS FILE

In each round it prints one line when it is ready and another after a quarter of its claims. It waits for a line on
stdin before the first batch, so that all processes start together, and before the last batch, so that no round ends
before the leader has been killed."""

import sys

import numpy as np
from numpy.typing import NDArray

from rocinante.client import Client
from rocinante.flows import FlowColumns

BATCH_FLOWS = 100
TIMEOUT_S = 120.0


def make_columns(numbers: NDArray[np.int64], backend_port: int = 0) -> FlowColumns:
    return FlowColumns(
        source=numbers + (10 << 24),
        destination="192.0.2.1",
        protocol="tcp",
        source_port=7,
        destination_port=443,
        backend="10.255.0.1",
        backend_port=backend_port,
    )


def claim_flows(endpoints: str, port: int, flows: int, rounds: int, file: str) -> None:
    applied, winners = np.zeros(flows, bool), np.zeros(flows, int)
    with Client(endpoints, timeout_s=TIMEOUT_S) as client:
        for numbers in np.array_split(np.arange(flows), rounds):
            # All processes advance through the flows together, in batches that overlap differently.
            jitter = np.random.default_rng(port).uniform(0, 3 * BATCH_FLOWS, len(numbers))
            batches = np.array_split(numbers[np.argsort(numbers + jitter)], len(numbers) // BATCH_FLOWS)
            input("ready\n")
            for position, batch in enumerate(batches):
                if position == len(batches) // 4:
                    print("racing", flush=True)
                if position == len(batches) - 1:
                    input()
                outcomes = client.flows.put(make_columns(batch, port), if_absent=True, ttl="1h")
                applied[batch] = outcomes.applied
                winners[batch] = [outcome.backend.port if outcome.backend else 0 for outcome in outcomes]
    np.savez(file, applied=applied, winners=winners)


if __name__ == "__main__":
    claim_flows(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), sys.argv[5])
