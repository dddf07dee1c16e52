"""The load generator, which runs as a separate process (`python -m tests.faults.load`) and reads commands from stdin.

    {"do": "begin", "round": 3, "nodes": [["10.77.0.1:35001", "http://10.77.0.1:8001"], …], "seed": "…"}
    {"do": "end", "file": "/…/history.jsonl"}      stops the load, reads every key once more, writes the history

Each command is acknowledged with a line `{"did": …}`, and the process exits at the end of its input. As a separate
process, it is not slowed down by the harness, and the checker runs while there is no load.

Key names contain the round number, so each round's history starts from an empty state."""

import json
import random
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any, Final

from tests.faults.clients import (
    TIMEOUT_S,
    FlowClaimClient,
    FlowWriter,
    KeyClient,
    RestKeyClient,
    RetryingClient,
    SingleNodeClient,
)
from tests.faults.history import FLOW_READ, FLOW_WRITE, RecordedCall, write_history

CLIENTS: Final = 8
SINGLE_NODE_CLIENTS: Final = 5
FLOW_CLIENTS: Final = 2
CLAIM_CLIENTS: Final = 2
KEYS: Final = 10
CALLS_PER_S: Final = 40.0
"""Maximum call rate of each client. A client sends no calls while it waits for a response."""
FLOW_CALLS_PER_S: Final = 15.0
OP_WEIGHTS: Final = {"get": 40, "put": 30, "cas": 20, "delete": 10}
FINAL_READ_TIMEOUT_S: Final = 20.0
"""Timeout for the final reads, including retries. The cluster has recovered by then."""


class KeyCaller:
    """Generates and records the random key operations of one client during one round."""

    def __init__(self, client: KeyClient, round_: int, rng: random.Random) -> None:
        self.client = client
        self.history: list[RecordedCall] = []
        self._round = round_
        self._rng = rng
        self._last_values: dict[str, str | None] = {}
        self._value_counter = 0

    def issue_call(self) -> None:
        ops = self.client.supported_ops
        op = self._rng.choices(ops, [OP_WEIGHTS[name] for name in ops])[0]
        key = self.client.key_prefix + key_name(self._round, self._rng.randrange(KEYS))
        call = RecordedCall(self.client.name, key, op, 0.0)
        if op in ("put", "cas"):
            self._value_counter += 1
            call.value = f"{self.client.name}/{self._value_counter}"
        if op == "cas":
            call.expected = self._last_values.get(call.key)
        self.client.execute(call)
        self.history.append(call)
        if call.outcome == "ok":
            self._remember_value(call)

    def _remember_value(self, call: RecordedCall) -> None:
        """Remembers the last value that this client observed, so that a compare-and-swap can succeed."""
        if call.op == "get":
            self._last_values[call.key] = call.output
        elif call.op == "delete":
            self._last_values[call.key] = None
        elif call.op == "put" or call.output is True:
            self._last_values[call.key] = call.value


class FlowCaller:
    """Generates and records the flow writes and reads of one client during one round."""

    def __init__(self, client: FlowWriter, round_: int) -> None:
        self.client = client
        self.history: list[RecordedCall] = []
        self._round = round_
        self._counter = 0

    def issue_call(self) -> None:
        self._counter += 1
        for op in (FLOW_WRITE, FLOW_READ):
            call = RecordedCall(
                self.client.name, f"{self._round}/{self.client.name}", op, 0.0, value=str(self._counter)
            )
            self.client.execute(call, self._round % 0xFFFF)
            self.history.append(call)


def key_name(round_: int, number: int) -> str:
    return f"faults/{round_:05}/{number}"


class LoadGenerator:
    """All load clients of a cluster. The clients are reused across rounds, and each round starts new threads."""

    def __init__(self, nodes: list[list[str]]) -> None:
        endpoints = [endpoint for endpoint, _ in nodes]
        self._clients: list[KeyClient] = []
        for number in range(CLIENTS):
            if number < SINGLE_NODE_CLIENTS:
                node = number % len(nodes)
                self._clients.append(SingleNodeClient(f"plain-{number}-node{node + 1}", endpoints[node]))
            elif number < CLIENTS - 1:
                self._clients.append(RetryingClient(f"client-{number}", endpoints))
            else:
                self._clients.append(RestKeyClient(f"rest-{number}", [url for _, url in nodes]))
        self._clients += [FlowClaimClient(f"claims-{number}", endpoints) for number in range(CLAIM_CLIENTS)]
        self._flow_writers = [FlowWriter(number, endpoints) for number in range(FLOW_CLIENTS)]
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []
        self._callers: list[KeyCaller | FlowCaller] = []
        self._final_reader = RetryingClient("last-reader", endpoints)
        self._round = 0

    def start_round(self, round_: int, seed: str) -> None:
        self._round = round_
        self._stop.clear()
        keys = [KeyCaller(client, round_, random.Random(f"{seed}/{client.name}")) for client in self._clients]
        flows = [FlowCaller(client, round_) for client in self._flow_writers]
        self._callers = []
        self._callers += keys
        self._callers += flows
        self._threads = [
            threading.Thread(target=self._run, args=(caller,), name=caller.client.name) for caller in self._callers
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, caller: KeyCaller | FlowCaller) -> None:
        calls_per_s = CALLS_PER_S if isinstance(caller, KeyCaller) else FLOW_CALLS_PER_S
        rng = random.Random(caller.client.name)
        due = time.monotonic()
        while not self._stop.is_set():
            caller.issue_call()
            due = max(due + rng.uniform(0.5, 1.5) / calls_per_s, time.monotonic() - 1 / calls_per_s)
            self._stop.wait(max(0.0, due - time.monotonic()))

    def end(self, file: Path) -> int:
        """Stops the load, writes the history of the round, and returns the number of calls."""
        self._stop.set()
        for thread in self._threads:
            thread.join()
        history = [call for caller in self._callers for call in caller.history]
        history += self._read_all_keys()
        history += [call for client in self._flow_writers for call in self._read_flows(client)]
        write_history(file, sorted(history, key=lambda call: call.start_s))
        return len(history)

    def _read_all_keys(self) -> list[RecordedCall]:
        """Reads every key once more, to conclude each key's history."""
        deadline = time.monotonic() + FINAL_READ_TIMEOUT_S
        calls = []
        for number in range(KEYS):
            call = RecordedCall(self._final_reader.name, key_name(self._round, number), "get", 0.0)
            while call.outcome != "ok" and time.monotonic() < deadline:
                self._final_reader.execute(call)
            call.outcome = "error" if call.outcome != "ok" else call.outcome
            calls.append(call)
        return calls

    def _read_flows(self, client: FlowWriter) -> list[RecordedCall]:
        deadline = time.monotonic() + FINAL_READ_TIMEOUT_S
        call = RecordedCall(client.name, f"{self._round}/{client.name}", FLOW_READ, 0.0)
        while call.outcome != "ok" and time.monotonic() < deadline:
            client.execute(call, self._round % 0xFFFF)
        call.outcome = "error" if call.outcome != "ok" else call.outcome
        return [call]

    def close(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(2 * TIMEOUT_S)
        for client in self._clients:
            client.close()
        for writer in self._flow_writers:
            writer.close()
        self._final_reader.close()


def main() -> int:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # ignore Ctrl-C from the terminal; the harness stops this process
    load: LoadGenerator | None = None
    nodes: Any = None
    for line in sys.stdin:
        command = json.loads(line)
        if command["do"] == "begin":
            if command["nodes"] != nodes:
                if load is not None:
                    load.close()
                nodes = command["nodes"]
                load = LoadGenerator(nodes)
            assert load is not None
            load.start_round(command["round"], command["seed"])
            print(json.dumps({"did": "begin"}), flush=True)
        elif command["do"] == "end":
            assert load is not None
            print(json.dumps({"did": "end", "calls": load.end(Path(command["file"]))}), flush=True)
    if load is not None:
        load.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
