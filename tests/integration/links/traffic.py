"""Generates background load and reads flow watches in link tests."""

from __future__ import annotations

import threading
from collections import defaultdict
from typing import Self

from rocinante.client import EventKind, FlowWatch
from tests.support.link_data import flow

APPLIED = "applied:dc2"
Seen = dict[str, list[tuple[EventKind, int]]]
"""The events of each flow by flow ID, each with the flow's packet counter."""


class Beside:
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


def id_of(number: int) -> str:
    return flow(number).key.hex()


def read(changes: FlowWatch, last: int) -> Seen:
    """Collects events from a watch, up to the first change of flow number `last`."""
    seen: Seen = defaultdict(list)
    for change in changes:
        for entry in change.flows:
            seen[entry.id].append((change.kind, entry.record.packets_original))
        for key in change.keys:
            seen[key.hex()].append((change.kind, 0))
        if id_of(last) in seen:
            break
    return seen
