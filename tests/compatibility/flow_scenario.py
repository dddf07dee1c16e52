"""Runs a seeded sequence of flow operations: `python flow_scenario.py ENDPOINT SEED FLOWS`.

Prints the client's version, and then one line of JSON for each flow, with the result of each operation on it and the
record that a reader sees afterward. Times are described relative to the operation, so that two runs can be compared."""

import json
import sys
from dataclasses import fields, replace
from random import Random
from typing import Any, Final

from rocinante import __version__
from rocinante.client import Client, FlowSelection
from rocinante.errors import RocinanteError
from rocinante.flows import FlowFlag, FlowRecord

OPERATIONS_PER_FLOW: Final = 6
BACKENDS: Final = ("10.0.0.1:80", "10.0.0.2:80")
TCP_STATES: Final = ("NONE", "SYN_SENT", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "TIME_WAIT")
TTLS_S: Final = (90, 3_600, 1_000_000)
"""Lifetimes below, between and above the default timeouts."""
UPDATED_FIELDS: Final = ("tcp_state", "flags", "backend", "mark", "bytes_reply", "application_data")
_TIME_FIELDS: Final = ("updated_ms", "deadline_ms")
_CUT_EXTENSION: Final = b"RFX1\x02\x08"
"""The start of the application data of a flow that was cut. The time of the cut follows."""


def choose_record(rng: Random, flow: str) -> FlowRecord:
    return FlowRecord(
        flow,
        tcp_state=rng.choice(TCP_STATES) if flow.startswith("tcp") else "NONE",
        flags=rng.choice((FlowFlag(0), FlowFlag.SEEN_REPLY | FlowFlag.ASSURED)),
        backend=rng.choice((*BACKENDS, *BACKENDS, None)),
        mark=rng.randrange(3),
        bytes_reply=rng.randrange(1_000),
        application_data=rng.randbytes(rng.randrange(3)),
    )


def choose_operation(rng: Random, *, is_first: bool) -> tuple[str, dict[str, Any]]:
    """Returns the name of a method of `client.flows` and its keyword arguments."""
    ttl = {"ttl": rng.choice(TTLS_S)}
    optional_ttl = ttl if rng.random() < 0.4 else {}
    if_backend = {"if_backend": rng.choice(BACKENDS)}
    if is_first:
        return "put", optional_ttl
    condition = rng.choice(({}, if_backend, {"if_unassigned": True}, {"create": True}))
    operations: list[tuple[str, dict[str, Any]]] = [
        ("put", optional_ttl),
        ("put", {"if_absent": True, **optional_ttl}),
        ("put", {**if_backend, **optional_ttl}),
        ("update", {"fields": ["tcp_state"]}),
        ("update", {"fields": rng.sample(UPDATED_FIELDS, 1), **condition}),
        ("update", {"fields": rng.sample(UPDATED_FIELDS, 2), **condition, **optional_ttl}),
        ("renew", ttl),
        ("renew", {**ttl, **if_backend}),
        (rng.choice(("delete", "delete_where", "cut")), {}),
    ]
    return rng.choice(operations)


def describe_record(record: FlowRecord | None) -> dict[str, str] | None:
    if record is None:
        return None
    if record.application_data.startswith(_CUT_EXTENSION):
        record = replace(record, application_data=_CUT_EXTENSION)
    return {field.name: str(getattr(record, field.name)) for field in fields(record) if field.name not in _TIME_FIELDS}


def run_operation(client: Client, method: str, record: FlowRecord, options: dict[str, Any]) -> dict[str, object]:
    """Calls a method for the record's flow, and describes its result or its error."""
    selection = FlowSelection(port=record.original.source_port)
    target = {"put": record, "update": record, "delete_where": selection}.get(method, record.original)
    try:
        result = getattr(client.flows, method)(target, **options)
    except RocinanteError as error:
        return {"error": type(error).__name__}
    counts = {name: getattr(result, name, None) for name in ("applied", "records", "ended", "deleted", "cut")}
    return {**counts, "record": describe_record(getattr(result, "record", None))}


def run_flow(client: Client, rng: Random, port: int) -> list[dict[str, object]]:
    """Runs the operations on one flow. Each time in a record is "kept", or the range of its possible distances from the
    time of the operation, in milliseconds."""
    addresses = rng.choice((f"192.0.2.1:{port} > 198.51.100.7:443", f"[2001:db8::1]:{port} > [2001:db8::7]:443"))
    flow = f"{rng.choice(('tcp', 'tcp', 'tcp', 'udp'))} {addresses}"
    steps: list[dict[str, object]] = []
    previous = None
    end_ms = 0
    for number in range(OPERATIONS_PER_FLOW):
        written = choose_record(rng, flow)
        method, options = choose_operation(rng, is_first=number == 0)
        while (start_ms := client.cluster.status().now_ms) <= end_ms + 2:
            pass  # a time that is set again must differ from the one that is kept
        result = run_operation(client, method, written, options)
        end_ms = client.cluster.status().now_ms
        entry = client.flows.get(flow)
        stored = entry.record if entry else None
        step: dict[str, object] = {
            "method": method,
            "options": options,
            "result": result,
            "record": describe_record(stored),
            "listed": [describe_record(each.record) for each in client.flows.list(FlowSelection(port=port))],
        }
        for name in _TIME_FIELDS if stored else ():
            time_ms = getattr(stored, name)
            step[name] = "kept" if time_ms == getattr(previous, name, None) else [time_ms - end_ms, time_ms - start_ms]
        steps.append(step)
        previous = stored
    return steps


if __name__ == "__main__":
    endpoint, seed, flow_count = sys.argv[1:]
    print(__version__)
    with Client(endpoint, timeout_s=30) as connection:
        for source_port in range(1_000, 1_000 + int(flow_count)):
            print(json.dumps(run_flow(connection, Random(f"{seed}/{source_port}"), source_port)))
