"""Uses a cluster through the API of the previous release: `python client_scenario.py ENDPOINT ...`.

Prints the client's version. For each round number on its input, it then checks that one client's writes reach the
other's affinity, mirrors and watches, which stay open throughout, and prints "ok"."""

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack

from rocinante import __version__
from rocinante.client import Client
from rocinante.flows import FlowTuple

TIMEOUT_S = 30


def wait_for(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


class Scenario:
    def __init__(self, stack: ExitStack, endpoints: list[str]) -> None:
        self.writer = stack.enter_context(Client(endpoints, timeout_s=TIMEOUT_S))
        reader = stack.enter_context(Client(endpoints, timeout_s=TIMEOUT_S))
        self.first = stack.enter_context(self.writer.flows.affinity(timeout_s=TIMEOUT_S))
        self.second = stack.enter_context(reader.flows.affinity(timeout_s=TIMEOUT_S, port=443))
        self.flows = stack.enter_context(reader.flows.mirror())
        self.keys = stack.enter_context(reader.kv.mirror("round/"))

    def run_round(self, number: int) -> None:
        flow = FlowTuple.from_text("tcp", f"192.0.2.1:{1000 + number}", "198.51.100.7:443")
        self.writer.kv.put(f"round/{number}", "1")
        wait_for(lambda: self.keys.get(f"round/{number}") is not None)
        backend = self.first.get_or_assign(flow, lambda: "10.0.0.1:80")
        wait_for(lambda: self.second.get(flow) == backend and self.flows.get(flow) is not None)
        moved = self.second.reassign(flow, backend, lambda: "10.0.0.2:80")
        assert moved != backend
        wait_for(lambda: self.first.get(flow) == moved)
        assert [outcome.applied for outcome in self.writer.flows.renew([flow], "1h")] == [True]
        self.first.release(flow)
        wait_for(lambda: self.second.get(flow) is None and self.flows.get(flow) is None)
        idle_since_s = time.monotonic()
        wait_for(lambda: time.monotonic() - self.flows.age_s > idle_since_s)
        wait_for(lambda: self.first.problem is None and self.second.problem is None)
        self.writer.cluster.agents()


if __name__ == "__main__":
    with ExitStack() as resources:
        scenario = Scenario(resources, sys.argv[1:])
        print(__version__, flush=True)
        for line in sys.stdin:
            scenario.run_round(int(line))
            print("ok", flush=True)
