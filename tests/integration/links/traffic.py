"""Generates background load and reads flow watches in link tests."""

import threading
from collections import defaultdict
from typing import Self

from rocinante.client import EventKind, FlowWatch
from tests.support.link_data import make_flow

APPLIED_IN_DC2 = "applied:dc2"
FlowEvents = dict[str, list[tuple[EventKind, int]]]
"""The events of each flow by flow ID, each with the flow's packet counter."""


class BackgroundWorker:
    """Base class for a context manager that runs `run` in a background thread during a test."""

    def __init__(self) -> None:
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self.run)

    def run(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


def flow_id(number: int) -> str:
    return make_flow(number).key.hex()


def read_events(changes: FlowWatch, last: int) -> FlowEvents:
    """Collects events from a watch, up to the first change of flow number `last`."""
    events: FlowEvents = defaultdict(list)
    for change in changes:
        for entry in change.flows:
            events[entry.id].append((change.kind, entry.record.packets_original))
        for key in change.keys:
            events[key.hex()].append((change.kind, 0))
        if flow_id(last) in events:
            break
    return events
